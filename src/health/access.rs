//! How one user reaches a cluster and each of its members.

use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;
use quorate_client::Client;
use quorate_inspect::Inspector;
use serde::Serialize;

use crate::connections::{Connections, Server};

/// The program that makes the calls.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    Command,
    Member,
}

/// The clients and settings with which one user reaches the cluster.
pub struct Access {
    pub mode: Mode,
    pub client: Client,
    /// A separate client for each server behind `client`.
    pub servers: Vec<Server>,
    /// The connections to all other members, or why they cannot be reached.
    pub peers: Result<Peers, &'static str>,
    /// The timeout of each call to a member during a survey.
    pub patience: Duration,
    /// The token from a login on the console's page.
    pub token: Option<HeaderValue>,
    /// The user, if its name is known.
    pub user: Option<String>,
    /// Whether reads are served from the responding member's local state, and may be stale.
    pub serializable: bool,
}

impl Access {
    pub fn inspector(&self) -> Inspector {
        let inspector = Inspector::new(self.client.clone());
        if self.serializable {
            // The user is omitted, because reading roles goes through raft.
            return inspector.serializable();
        }
        match &self.user {
            Some(user) => inspector.with_user(user),
            None => inspector,
        }
    }
}

/// Reaches members at the client URLs that they advertise.
pub struct Peers {
    pub connections: Arc<Connections>,
    /// Whether only TLS URLs may be used, so that credentials that were protected so far are never
    /// sent in plaintext.
    pub needs_tls: bool,
}
