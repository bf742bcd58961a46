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

/// The program that serves the console. `head` is that of the browser's request.
pub trait Host: Send + Sync {
    /// Whether `name` is one of the host's own. Under any other, a foreign site may have pointed its DNS name here.
    fn check_name(&self, head: &Parts, name: &Authority) -> Result<(), String>;

    fn is_tls(&self, head: &Parts) -> bool;

    /// The sender of a request. `token` is from a login on the page.
    fn visitor(&self, head: &Parts, token: Option<HeaderValue>) -> Visitor;

    /// Ends when a WebSocket has to close, and holds what the connection costs until it is dropped.
    /// `None`: there is no capacity for one.
    fn hold_socket(&self, head: &Parts) -> Option<BoxFuture<'static, ()>>;
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    Command,
    Member,
}

/// The ways to the cluster, all with the credentials of one visitor.
pub struct Visitor {
    pub mode: Mode,
    pub client: Client,
    /// The servers behind `client`, one by one.
    pub servers: Vec<Server>,
    /// The way to all other members, or why there is none.
    pub peers: Result<Peers, &'static str>,
    /// How long an overview waits for a member.
    pub patience: Duration,
    /// The token from a login on the page.
    pub token: Option<HeaderValue>,
    /// The user, if its name is known.
    pub user: Option<String>,
    /// The flags that lead `quorate ctl` to the cluster, without a user.
    pub flags: Vec<String>,
    /// Whether `user` logs in by a password, and not by a certificate.
    pub has_password: bool,
    pub backup: Option<Arc<Backup>>,
    /// Reads come from the copy of the member that answers, and may be stale.
    pub serializable: bool,
}

impl Visitor {
    pub(crate) fn inspector(&self) -> Inspector {
        let inspector = Inspector::new(self.client.clone());
        if self.serializable {
            // Without the user, because roles are read through raft.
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
    /// Credentials that were kept from the network so far must not go to a URL without TLS.
    pub needs_tls: bool,
}
