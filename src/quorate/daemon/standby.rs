//! Responds to clients and health probes, and extends systemd's start timeout, from the start of a
//! repair until the member is ready again.

use std::time::Duration;

use actix::Arbiter;
use quorate_config::Config;
use quorate_server::api::http::rules::ClientRules;
use quorate_server::api::listener::{ListenerServices, Workers};
use quorate_server::api::standby;
use quorate_telemetry::systemd;
use tokio::sync::watch;

use super::error::StartError;
use super::listeners::{Failures, Listeners};
use super::ports::{self, Port, Socket};

pub(super) struct Standby {
    /// A dedicated thread, because startup blocks the main thread while it installs the peer's
    /// copy.
    thread: Arbiter,
    listeners: Listeners,
    /// Dropping this sender releases the requests that are being held.
    repairing: watch::Sender<()>,
}

impl Standby {
    /// Starts serving on all ports except the peer port.
    pub(super) fn start(
        config: &Config,
        sockets: &[Socket],
        failures: Failures,
    ) -> Result<Self, StartError> {
        let thread = Arbiter::new();
        thread.spawn(systemd::extend_start_timeout());
        let workers = Workers::new(vec![thread.handle()], ports::connections_max()?);
        let listeners = Listeners::new(thread.handle(), workers, failures);
        let (repairing, repair) = watch::channel(());
        let heartbeat = Duration::from_millis(config.raft.heartbeat_ms);
        let hold = standby::Hold::new(heartbeat, config.raft.request_timeout(), repair);
        for socket in sockets {
            let router = match socket.port {
                Port::Peer => continue,
                Port::Metrics => standby::metrics_router(),
                Port::Client | Port::ClientHttp => {
                    let rules = |pages| ClientRules::new(socket.sites(config), pages);
                    standby::client_router(rules, hold.clone())
                }
            };
            listeners.accept(socket, ListenerServices { grpc: None, http: Some(router) });
        }
        Ok(Standby { thread, listeners, repairing })
    }

    /// Closes the standby connections, so that their clients reconnect to the member.
    pub(super) async fn end(self) {
        drop(self.repairing);
        self.listeners.retire().await;
        self.thread.stop();
    }
}
