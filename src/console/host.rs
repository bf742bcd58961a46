//! What the console needs of the program that serves it.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::HeaderValue;
use http::request::Parts;
use http::uri::Authority;
use quorate_client::Client;
use quorate_health::{Access, Error};

use crate::backup::Backup;

/// The program that serves the console. In each method, `head` is the head of the browser's
/// request.
pub trait Host: Send + Sync {
    /// Checks that `name` is one of the host's own names, to prevent DNS rebinding.
    fn check_name(&self, head: &Parts, name: &Authority) -> Result<(), String>;

    fn is_tls(&self, head: &Parts) -> bool;

    /// Returns the visitor who sent a request. `token` is from a login on the page.
    fn visitor(&self, head: &Parts, token: Option<HeaderValue>) -> Visitor;

    /// Returns the client through which a visitor logs in. It must not depend on a password of the
    /// host, which may have changed.
    fn login_client(&self, head: &Parts) -> Result<Client, Error> {
        Ok(self.visitor(head, None).access.client)
    }

    /// Reserves capacity for a WebSocket, or returns `None` if there is none. The future completes
    /// when the socket has to close, and holds the reservation until it is dropped.
    fn hold_socket(&self, head: &Parts) -> Option<BoxFuture<'static, ()>>;
}

/// One visitor's access to the cluster, and what the page knows about the visitor.
pub struct Visitor {
    pub access: Access,
    /// The flags with which `quorate ctl` reaches the cluster, except for the user.
    pub flags: Vec<String>,
    /// Whether the user logs in with a password rather than a certificate.
    pub has_password: bool,
    pub backup: Option<Arc<Backup>>,
}
