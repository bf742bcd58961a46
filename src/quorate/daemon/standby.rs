//! Keeps clients, probes and systemd informed from the start of a repair until the member is ready again.

use actix::Arbiter;

use super::error::StartError;
use super::listeners::{Failures, Listeners};
use super::ports::{self, Port, Socket};
use super::systemd;
use crate::api::listener::{ListenerServices, Workers};
use crate::api::standby;
use crate::config::Config;

pub(super) struct Standby {
    /// A thread of its own, because a start blocks the main thread while it installs the copy.
    thread: Arbiter,
    listeners: Listeners,
}

impl Standby {
    /// Serves all ports but the peers'.
    pub(super) fn start(
        config: &Config,
        sockets: &[Socket],
        failures: Failures,
    ) -> Result<Self, StartError> {
        let thread = Arbiter::new();
        thread.spawn(systemd::extend_start_timeout());
        let workers = Workers::new(vec![thread.handle()], ports::connections_max()?);
        let listeners = Listeners::new(thread.handle(), workers, failures);
        for socket in sockets {
            let router = match socket.port {
                Port::Peer => continue,
                Port::Metrics => standby::metrics_router(),
                Port::Client | Port::ClientHttp => {
                    standby::client_router(|pages| ports::client_rules(&config.listen, pages))
                }
            };
            listeners.accept(socket, ListenerServices { grpc: None, http: Some(router) });
        }
        Ok(Standby { thread, listeners })
    }

    /// Ends its connections, so that their clients connect to the member.
    pub(super) async fn end(self) {
        self.listeners.retire().await;
        self.thread.stop();
    }
}
