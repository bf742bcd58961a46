//! Runs a started member: accepts connections, publishes the member to the cluster, and shuts down
//! in reverse order.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::prelude::*;
use quorate_config::Config;
use quorate_core::repair::Finding;
use quorate_server::actors::applier::SaveIndex;
use quorate_server::actors::backup::{BackupShipper, ShipRest};
use quorate_server::actors::hash_check::Peers;
use quorate_server::actors::raft::{DropWaiters, SaveCommit};
use quorate_server::actors::wal_writer::{Close, WalWriter};
use quorate_server::api::listener::ListenerServices;
use quorate_server::assembly;
use quorate_server::member::{Actors, Member};
use quorate_server::peer::context::PeerContext;
use quorate_server::peer::ledger::LedgerKeeper;
use quorate_server::runtime::exit::Reason;
use quorate_server::runtime::spawn::{Arbiters, blocking, task};
use quorate_server::state::shared::Shared;
use quorate_signals::StopSignals;
use quorate_telemetry::logging::with_causes;
use quorate_telemetry::systemd;
use tokio::sync::{mpsc, oneshot};

use super::election_ticks::advance_ticks;
use super::founding_record::FoundingRecord;
use super::listeners::Listeners;
use super::ports::Port;
use super::start::Process;
use super::{ExitReason, report};
use crate::signals;

/// How long a member waits for the exit reason after its own raft has refused to publish it.
const STOP_REASON: Duration = Duration::from_secs(2);

/// How long a failed member waits for a damage report. Damage can stop an engine, and a second
/// caller may report the stopped engine before the first caller reports the damage.
const LATE_FINDING: Duration = Duration::from_millis(100);

/// How long shutdown waits to export the remaining spans to the collector.
const LAST_SPANS: Duration = Duration::from_secs(2);

/// How long shutdown waits to upload the last writes to the backup store.
const LAST_SEGMENT: Duration = Duration::from_secs(2);

const NO_QUORUM: &str = "waiting for a quorum: start the other members";

/// A started member.
pub(super) struct Daemon {
    pub(super) process: Process,
    pub(super) member: Arc<Member>,
    /// The state that the member's actors publish.
    pub(super) shared: Arc<Shared>,
    pub(super) actors: Actors,
    pub(super) peers: Arc<dyn Peers>,
    pub(super) checks: assembly::Checks,
    pub(super) ledger_keeper: Arc<LedgerKeeper>,
    pub(super) wal: Addr<WalWriter>,
    pub(super) backup: Option<Addr<BackupShipper>>,
    /// Receives the exit reasons that the member's components report.
    pub(super) exits: mpsc::UnboundedReceiver<Reason>,
    /// Whether the member has failed because a snapshot's engine does not fit beside the old one.
    pub(super) lacks_room_for_snapshot: bool,
    /// The services of each socket. Each is taken when its socket starts accepting.
    pub(super) services: Vec<Option<ListenerServices>>,
    /// The ports for clients and metrics.
    pub(super) client_ports: Listeners,
    /// The peer ports, which stay open until the WAL is closed.
    pub(super) peer_ports: Listeners,
    pub(super) net: Arc<PeerContext>,
    pub(super) arbiters: Arbiters,
}

impl Daemon {
    /// Serves until a signal or a failure ends the member.
    pub(super) async fn serve(mut self) -> ExitReason {
        let started = Instant::now();
        tracing::info!("starting etcd server");
        report::addresses(&self.shared, &self.process.config);
        // A wait of the start has ended.
        systemd::show_status(if self.process.standby.is_some() { NO_QUORUM } else { "" });
        // The peer port opens first, because publishing needs a leader, and an election needs peer
        // connections.
        self.accept(|port| port == Port::Peer);
        self.log_serving(|port| port == Port::Peer);
        if self.process.standby.is_none() {
            self.accept(|port| port == Port::Metrics);
            self.log_serving(|port| port == Port::Metrics);
        }
        task(report::membership(self.member.clone(), self.process.config.cluster.clone()));
        task(advance_ticks(
            self.member.clone(),
            self.actors.raft.clone(),
            self.process.config.raft.clone(),
        ));
        // Before this point, a signal terminates the process directly.
        let mut signals = match StopSignals::install() {
            Ok(signals) => signals,
            Err(error) => {
                quorate_telemetry::fatal!(%error, "cannot handle signals");
                return ExitReason::Failed;
            }
        };
        let published = tokio::select! {
            published = self.publish() => published,
            signal = signals.next() => Err(ExitReason::Signal(signal)),
        };
        match published {
            Ok(()) => {}
            Err(ExitReason::Failed) => return self.restart_if_it_helps(signals).await,
            Err(ended) => {
                // A member that does not serve yet has nothing else to finish.
                self.net.snapshots.close().await;
                if let ExitReason::Signal(signal) = ended {
                    // etcd has no handler at this point, which shows in the exit code of PID 1.
                    signals::stop_handling().and_then(|()| nix::sys::signal::raise(signal)).ok();
                }
                return ended;
            }
        }
        self.ledger_keeper.start(self.checks.dialer.clone()).await;
        self.member.sample_times().await;
        if let Some(log) = &self.process.audit {
            log.start(self.member.published().store.revision());
        }
        self.shared.begin_disarming_alarms();
        self.member.end_quorum_wait();
        self.accept(|_| true);
        self.log_serving(|port| matches!(port, Port::Client | Port::ClientHttp));
        if let Some(standby) = self.process.standby.take() {
            self.log_serving(|port| port == Port::Metrics);
            standby.end().await;
        }
        self.process.restart.member_is_ready();
        tracing::info!(took = ?started.elapsed(), "ready to serve client requests");
        systemd::notify_ready();
        report::client_traffic(&self.process.config);
        // The checks get their own thread, because they call the engine and the main thread must
        // survive an engine crash.
        let (config, checks) = (self.process.config.clone(), self.checks.clone());
        self.arbiters.start("checks").spawn_fn(move || {
            assembly::start_checks(&config, &checks);
            if config.metrics_top_clients {
                task(super::top_metrics::follow(checks.member));
            }
        });
        super::memory::release_periodically(&self.arbiters.0);
        let ended = tokio::select! {
            signal = signals.next() => ExitReason::Signal(signal),
            reason = self.exits.recv() => self.ended(reason),
            Some(error) = self.process.failed_listeners.recv() => listener_ended(&error),
        };
        match ended {
            ExitReason::Failed => return self.restart_if_it_helps(signals).await,
            // Requests that are waiting for raft would never get a response.
            ExitReason::Removed => self.actors.raft.do_send(DropWaiters),
            ExitReason::Signal(signal) => {
                let name = quorate_signals::name(signal);
                tracing::info!(signal = %name, "received signal; shutting down");
            }
        }
        let (exit, restart) = (self.shared.exit.clone(), self.process.restart.clone());
        self.stop().await;
        if let Some(finding) = exit.finding() {
            restart.record(&finding);
        }
        ended
    }

    /// Starts accepting on the ports for which `wanted` returns true.
    fn accept(&mut self, wanted: fn(Port) -> bool) {
        for (socket, served) in self.process.sockets.iter().zip(&mut self.services) {
            let Some(served) = served.take_if(|_| wanted(socket.port)) else { continue };
            match socket.port {
                Port::Peer => self.peer_ports.accept(socket, served),
                _ => self.client_ports.accept(socket, served),
            }
        }
    }

    fn log_serving(&self, wanted: fn(Port) -> bool) {
        for socket in self.process.sockets.iter().filter(|socket| wanted(socket.port)) {
            for url in &socket.urls {
                tracing::info!(address = url.as_str(), "{}", socket.port.serving());
            }
        }
    }

    /// Opens the client ports of a member that is not ready, for its status alone.
    fn serve_status(&mut self) {
        tracing::warn!(
            hint = "start the other members; if they are lost, see docs/operations/recovery.md. \
                    A left-over --force-new-cluster is ignored: see the warning at the start",
            "waiting for a quorum; this member tells only its status and health"
        );
        systemd::show_status(NO_QUORUM);
        let workers = self.client_ports.workers.clone();
        self.client_ports.workers = workers.during_quorum_wait(self.member.clone());
        self.accept(|_| true);
    }

    /// Publishes this member's attributes to the cluster, and records the founding. Fails with the
    /// exit reason if the member stops first.
    async fn publish(&mut self) -> Result<(), ExitReason> {
        let (member, peers) = (self.member.clone(), self.peers.clone());
        let config = self.process.config.clone();
        let shared = self.shared.clone();
        let mut publishing = pin!(async {
            assembly::publish(&member, &*peers, &config).await
                && record_founding(&config, &shared).await
        });
        let published = loop {
            // After a repair, the standby has the client ports.
            let is_silent = self.process.standby.is_none() && !member.awaits_quorum();
            tokio::select! {
                published = &mut publishing => break published,
                () = member.begin_quorum_wait(), if is_silent => self.serve_status(),
                reason = self.exits.recv() => return Err(self.ended(reason)),
                Some(error) = self.process.failed_listeners.recv() => return Err(listener_ended(&error)),
            }
        };
        if published {
            return Ok(());
        }
        // The exit reason arrives a little later, because a removed member keeps running for a
        // second.
        let reason = tokio::time::timeout(STOP_REASON, self.exits.recv()).await;
        Err(self.ended(reason.ok().flatten()))
    }

    /// Logs why the member has stopped itself. Acknowledged writes are in the WAL, and nothing more
    /// is written.
    fn ended(&mut self, reason: Option<Reason>) -> ExitReason {
        match reason {
            Some(Reason::Removed) => {
                report::removed(&self.process.config);
                ExitReason::Removed
            }
            Some(Reason::NoRoomForSnapshot) => {
                self.lacks_room_for_snapshot = true;
                ExitReason::Failed
            }
            Some(Reason::Failed { part, error }) => {
                let hint = "for a full disk, see docs/operations/space.md; for damaged data, `quorate utl check DIR` says what to do";
                quorate_telemetry::fatal!(part, error, hint, "member stopped");
                ExitReason::Failed
            }
            Some(Reason::Damaged(_)) | None => ExitReason::Failed,
        }
    }

    /// Re-executes this program if the member has failed because of damage, or has to close its
    /// engine to make room for a snapshot. Returns only if the process should exit instead.
    async fn restart_if_it_helps(&mut self, mut signals: StopSignals) -> ExitReason {
        if !self.shared.exit.is_damaged() {
            tokio::time::sleep(LATE_FINDING).await;
        }
        let first = self.shared.exit.finding();
        if first.is_none() && !self.lacks_room_for_snapshot {
            return ExitReason::Failed;
        }
        tokio::join!(self.record(first.clone()), self.member.withdraw());
        // From here on, a stop signal terminates the process directly.
        if let Err(error) = signals::stop_handling() {
            tracing::warn!(%error, "a signal during the restart may be lost");
        }
        match self.process.standby.take() {
            Some(standby) => standby.end().await,
            None => self.client_ports.retire().await,
        }
        let worst = self.shared.exit.finding();
        if worst != first {
            self.record(worst.clone()).await;
        }
        if let Ok(signal) = tokio::time::timeout(Duration::ZERO, signals.next()).await {
            return ExitReason::Signal(signal);
        }
        if let Some(log) = &self.process.audit {
            log.stop(self.member.published().store.revision(), true);
        }
        self.process.restart.exec(worst.as_ref());
        ExitReason::Failed
    }

    async fn record(&self, finding: Option<Finding>) {
        let Some(finding) = finding else { return };
        let restart = self.process.restart.clone();
        blocking(move || restart.record(&finding)).await.ok();
    }

    /// Shuts the member down in order: clients first, the disk last.
    async fn stop(mut self) {
        let request_timeout = self.process.config.raft.request_timeout();
        let deadline = Instant::now() + request_timeout;
        // Drop our handles to the sockets, so that each port closes when its listener stops.
        drop(self.process.sockets);
        self.client_ports.stop();
        self.member.stop();
        while self.client_ports.workers.connections() > 0 && Instant::now() < deadline {
            // Cancel on every iteration, because another defragmentation may have just started.
            self.member.cancel_defragmentation();
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        if let connections @ 1.. = self.client_ports.workers.connections() {
            tracing::warn!(connections, "client connections are still busy; closing them");
        }
        self.net.snapshots.close().await;
        self.member.save_times().await;
        self.member.hand_over().await;
        if let Some(backup) = &self.backup
            && tokio::time::timeout(LAST_SEGMENT, backup.send(ShipRest)).await.is_err()
        {
            tracing::warn!("the store of the backup has not taken the last writes in time");
        }
        self.ledger_keeper.finish(&self.checks.dialer).await;
        if let Some(tracer) = self.member.tracer() {
            // Flush the spans while the WAL is still open, because raft would mistake a closed WAL
            // for a stalled disk.
            tracer.shutdown(request_timeout.min(LAST_SPANS)).await;
        }
        match tokio::time::timeout(request_timeout, self.member.checkpoint()).await {
            Ok(Ok(index)) => tracing::info!("applied-index" = index.0, "engine is on disk"),
            _ => {
                tracing::warn!(
                    "engine was not synced to disk; the WAL is replayed at the next start"
                )
            }
        }
        let (reply, saved) = oneshot::channel();
        self.actors.applier.do_send(SaveIndex(reply));
        if tokio::time::timeout(request_timeout, saved).await.is_err() {
            tracing::warn!("index was not saved in time; the next start takes longer");
        }
        // Startup does not need the latest commit index in the WAL, but offline tools read it.
        tokio::time::timeout(request_timeout, self.actors.raft.send(SaveCommit)).await.ok();
        self.shared.disk.close();
        if self.wal.send(Close).await.is_err() {
            tracing::warn!("WAL was closed already");
        }
        self.peer_ports.stop();
        // The accepting tasks share this thread, and have not run if no call above had to wait.
        tokio::join!(self.client_ports.ended(), self.peer_ports.ended());
        for arbiter in self.arbiters.0.drain(..) {
            arbiter.stop();
        }
        tracing::info!(
            name = %self.process.config.member.name,
            "data-dir" = %self.process.config.member.data_dir.display(),
            "closed etcd server"
        );
    }
}

/// Writes the founding record, if there is one. Returns false after it has failed the member.
async fn record_founding(config: &Config, shared: &Shared) -> bool {
    let Some(record) = FoundingRecord::of(config) else { return true };
    if shared.published.load().has_client_data() {
        task(record.renew(shared.cluster_id));
    } else if let Err(error) = record.claim(shared.cluster_id).await {
        shared.exit.fail("bootstrap", &std::io::Error::other(error));
        return false;
    }
    true
}

/// Fails the member, which must not appear to be serving after it has lost a listener.
fn listener_ended(error: &std::io::Error) -> ExitReason {
    quorate_telemetry::fatal!(error = %with_causes(error), "listener failed");
    ExitReason::Failed
}
