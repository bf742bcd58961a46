//! What the console needs of the program that serves it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::HeaderValue;
use http::request::Parts;
use http::uri::Authority;
use quorate_client::Client;
use quorate_inspect::Inspector;
use serde::Serialize;

use crate::backup::Backup;
use crate::connections::{Connections, Server};

/// The program that serves the console. In each method, `head` is the head of the browser's
/// request.
pub trait Host: Send + Sync {
    /// Checks that `name` is one of the host's own names, to prevent DNS rebinding.
    fn check_name(&self, head: &Parts, name: &Authority) -> Result<(), String>;

    fn is_tls(&self, head: &Parts) -> bool;

    /// Returns the visitor who sent a request. `token` is from a login on the page.
    fn visitor(&self, head: &Parts, token: Option<HeaderValue>) -> Visitor;

    /// Reserves capacity for a WebSocket, or returns `None` if there is none. The future completes
    /// when the socket has to close, and holds the reservation until it is dropped.
    fn hold_socket(&self, head: &Parts) -> Option<BoxFuture<'static, ()>>;
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    Command,
    Member,
}

/// The clients and settings with which one visitor accesses the cluster.
pub struct Visitor {
    pub mode: Mode,
    pub client: Client,
    /// A separate client for each server behind `client`.
    pub servers: Vec<Server>,
    /// The connections to all other members, or why they cannot be reached.
    pub peers: Result<Peers, &'static str>,
    /// The timeout of each call to a member during a survey.
    pub patience: Duration,
    /// The token from a login on the page.
    pub token: Option<HeaderValue>,
    /// The user, if its name is known.
    pub user: Option<String>,
    /// The flags with which `quorate ctl` reaches the cluster, except for the user.
    pub flags: Vec<String>,
    /// Whether `user` logs in with a password rather than a certificate.
    pub has_password: bool,
    pub backup: Option<Arc<Backup>>,
    /// Whether reads are served from the responding member's local state, and may be stale.
    pub serializable: bool,
}

impl Visitor {
    pub(crate) fn inspector(&self) -> Inspector {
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
