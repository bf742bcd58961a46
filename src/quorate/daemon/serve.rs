//! The life of a started member: it accepts connections, publishes itself, and stops in the reverse order.

use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::prelude::*;
use nix::sys::signal::Signal;
use tokio::signal::unix::{self, SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};

use super::election_ticks::advance_ticks;
use super::ports::{Port, Socket};
use super::systemd::notify_ready;
use super::{ExitReason, report};
use crate::actors::applier::SaveIndex;
use crate::actors::exit::Reason;
use crate::actors::integrity::Peers;
use crate::actors::raft::{DropWaiters, SaveCommit};
use crate::actors::shared::Shared;
use crate::actors::spawn::{Arbiters, task};
use crate::actors::wal_writer::{Close, WalWriter};
use crate::api::listener::{self, ListenerServices, Workers};
use crate::assembly;
use crate::config::Config;
use crate::logging::with_causes;
use crate::member::{Actors, Member};
use crate::peer::witness::Witness;
use crate::storage::lock::DataDirLock;

/// How long a member that its own raft refuses waits for the reason.
const STOP_REASON: Duration = Duration::from_secs(2);

/// How long a member that stops waits for the collector of its spans.
const LAST_SPANS: Duration = Duration::from_secs(2);

/// A started member.
pub(super) struct Daemon {
    pub(super) config: Config,
    pub(super) member: Arc<Member>,
    /// The state that the member's actors publish.
    pub(super) shared: Arc<Shared>,
    pub(super) actors: Actors,
    pub(super) peers: Arc<dyn Peers>,
    pub(super) checks: assembly::Checks,
    pub(super) witness: Arc<Witness>,
    pub(super) wal: Addr<WalWriter>,
    /// Receives the reasons for which parts of the member cannot go on.
    pub(super) exits: mpsc::UnboundedReceiver<Reason>,
    /// The sockets that do not accept yet.
    pub(super) listeners: Vec<Listener>,
    pub(super) workers: Workers,
    pub(super) peer_workers: Workers,
    pub(super) options: listener::Options,
    pub(super) arbiters: Arbiters,
    pub(super) _lock: DataDirLock,
}

/// A socket, with the services for it.
pub(super) struct Listener {
    pub(super) socket: Socket,
    pub(super) served: ListenerServices,
}

/// The daemon's ends of two channels: it tells the listeners to stop, and they report failures.
struct ListenerControl {
    /// Stops the listeners for clients and metrics.
    stop: watch::Sender<bool>,
    /// Stops the port of the other members. This port stays open until the log is closed.
    stop_peers: watch::Sender<bool>,
    failures: mpsc::UnboundedSender<std::io::Error>,
}

impl Daemon {
    /// Serves until a signal or a failure ends the member.
    pub(super) async fn serve(mut self) -> ExitReason {
        let started = Instant::now();
        tracing::info!("starting etcd server");
        report::addresses(&self.shared, &self.config);
        let (failures, mut failed) = mpsc::unbounded_channel();
        let accepting = ListenerControl {
            stop: watch::Sender::new(false),
            stop_peers: watch::Sender::new(false),
            failures,
        };
        // A member publishes itself through a leader, and a leader needs the other members.
        self.accept(|port| port == Port::Peer, &accepting);
        self.accept(|port| port == Port::Metrics, &accepting);
        task(report::peer_urls(
            self.member.clone(),
            self.config.cluster.advertise_peer_urls.clone(),
        ));
        task(advance_ticks(
            self.member.clone(),
            self.actors.raft.clone(),
            self.config.raft.clone(),
        ));
        if let Err(ended) = self.publish(&mut failed).await {
            return ended;
        }
        // Until here a signal simply ends the process.
        let mut signals = match Signals::handle() {
            Ok(signals) => signals,
            Err(error) => {
                crate::fatal!(%error, "cannot handle signals");
                return ExitReason::Failed;
            }
        };
        self.witness.start(self.checks.dialer.clone()).await;
        self.accept(|_| true, &accepting);
        tracing::info!(took = ?started.elapsed(), "ready to serve client requests");
        notify_ready();
        report::client_traffic(&self.config);
        assembly::start_checks(&self.config, &self.checks);
        let ended = tokio::select! {
            signal = signals.next() => ExitReason::Signal(signal),
            reason = self.exits.recv() => self.ended(reason),
            Some(error) = failed.recv() => listener_ended(&error),
        };
        match ended {
            ExitReason::Failed => return ended,
            // Requests that wait for raft would get no answer.
            ExitReason::Removed => self.actors.raft.do_send(DropWaiters),
            ExitReason::Signal(signal) => {
                tracing::info!(signal = %signal_name(signal), "received signal; shutting down");
            }
        }
        self.stop(&accepting).await;
        ended
    }

    /// Starts accepting on the ports that `wanted` picks.
    fn accept(&mut self, wanted: fn(Port) -> bool, accepting: &ListenerControl) {
        for listener in self.listeners.extract_if(.., |listener| wanted(listener.socket.port)) {
            let Listener { socket: Socket { port, urls, bound, security }, served } = listener;
            let mut options = self.options;
            let (workers, stop) = if port == Port::Peer {
                // A stream takes more for as long as its buffers do: this finds a peer that has gone.
                options.write_timeout = Some(self.config.raft.write_timeout);
                options.connection_age = None;
                (self.peer_workers.clone(), accepting.stop_peers.subscribe())
            } else {
                (self.workers.clone(), accepting.stop.subscribe())
            };
            for url in &urls {
                tracing::info!(address = url.as_str(), "{}", port.serving());
            }
            let accepted = listener::accept(bound, served, security, workers, options, stop);
            let failures = accepting.failures.clone();
            task(async move {
                if let Err(error) = accepted.await {
                    drop(failures.send(error));
                }
            });
        }
    }

    /// Publishes this member in the cluster, or answers how it ended before.
    async fn publish(
        &mut self,
        failed: &mut mpsc::UnboundedReceiver<std::io::Error>,
    ) -> Result<(), ExitReason> {
        let published = tokio::select! {
            published = assembly::publish(&self.member, &*self.peers, &self.config) => published,
            reason = self.exits.recv() => return Err(self.ended(reason)),
            Some(error) = failed.recv() => return Err(listener_ended(&error)),
        };
        if published {
            return Ok(());
        }
        // The reason comes a moment later: a member that was removed goes on for a second.
        let reason = tokio::time::timeout(STOP_REASON, self.exits.recv()).await;
        Err(self.ended(reason.ok().flatten()))
    }

    /// The member has stopped itself. Acknowledged writes are in the log; nothing more is written.
    fn ended(&self, reason: Option<Reason>) -> ExitReason {
        match reason {
            Some(Reason::Removed) => {
                report::removed(&self.config);
                ExitReason::Removed
            }
            Some(Reason::Failed { part, error }) => {
                let hint =
                    "if the error is about damaged data, `quorate utl check DIR` says what to do";
                crate::fatal!(part, error, hint, "member stopped");
                ExitReason::Failed
            }
            None => ExitReason::Failed,
        }
    }

    /// Stops the member's parts in order: clients first, the disk last.
    async fn stop(mut self, accepting: &ListenerControl) {
        let request_timeout = self.config.raft.request_timeout();
        let deadline = Instant::now() + request_timeout;
        accepting.stop.send_replace(true);
        self.member.stop();
        while self.workers.connections() > 0 && Instant::now() < deadline {
            // Cancelled each time, because another defragmentation may just have begun.
            self.member.cancel_defragmentation();
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        self.member.hand_over().await;
        self.witness.finish(&self.checks.dialer).await;
        if let Some(tracer) = self.member.tracer() {
            // While the log is open: raft would take a closed log for a disk that does not answer.
            tracer.shutdown(request_timeout.min(LAST_SPANS)).await;
        }
        match tokio::time::timeout(request_timeout, self.member.checkpoint()).await {
            Ok(Ok(index)) => tracing::info!("applied-index" = index.0, "engine is on disk"),
            _ => {
                tracing::warn!("engine was not brought to disk; the log is replayed at next start")
            }
        }
        let (reply, saved) = oneshot::channel();
        self.actors.applier.do_send(SaveIndex(reply));
        if tokio::time::timeout(request_timeout, saved).await.is_err() {
            tracing::warn!("index was not saved in time; the next start takes longer");
        }
        // A start does not need it, but tools read the commit index in the log.
        tokio::time::timeout(request_timeout, self.actors.raft.send(SaveCommit)).await.ok();
        if self.wal.send(Close).await.is_err() {
            tracing::warn!("write-ahead log was closed already");
        }
        accepting.stop_peers.send_replace(true);
        for arbiter in self.arbiters.0.drain(..) {
            arbiter.stop();
        }
        tracing::info!(
            name = %self.config.member.name,
            "data-dir" = %self.config.member.data_dir.display(),
            "closed etcd server"
        );
    }
}

/// A member that has lost a listener must not look as if it served.
fn listener_ended(error: &std::io::Error) -> ExitReason {
    crate::fatal!(error = %with_causes(error), "listener failed");
    ExitReason::Failed
}

/// The signals that stop a member in order.
struct Signals {
    interrupts: unix::Signal,
    terminations: unix::Signal,
}

impl Signals {
    /// From now on they no longer end the process by themselves.
    fn handle() -> std::io::Result<Self> {
        Ok(Signals {
            interrupts: signal(SignalKind::interrupt())?,
            terminations: signal(SignalKind::terminate())?,
        })
    }

    async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.interrupts.recv() => Signal::SIGINT,
            _ = self.terminations.recv() => Signal::SIGTERM,
        }
    }
}

fn signal_name(signal: Signal) -> &'static str {
    match signal {
        Signal::SIGINT => "interrupt",
        _ => "terminated",
    }
}
