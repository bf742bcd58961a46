//! The handle through which services use a running member. It hides the actors and their state.
//!
//! `state.rs` reads the published state, `gate.rs` checks that a write has space, `admit.rs` and
//! `propose.rs` submit requests to raft, `lease.rs` renews leases, `reconfig.rs` changes the
//! membership, `watch.rs` opens watch streams, `limits.rs` enforces rate and storage limits,
//! `defragment.rs` releases disk space, `refusal.rs` refuses calls so that clients try other
//! members, and `quorum_wait.rs` knows whether a start waits for a quorum.

mod admit;
mod auto_defrag;
mod defragment;
mod digest;
mod gate;
mod lease;
mod limits;
mod peer_queries;
mod probe;
mod propose;
pub mod quorum_wait;
mod reconfig;
mod refusal;
mod state;
#[cfg(test)]
pub(crate) mod tests;
mod times;
mod usage;
mod v2;
mod watch;

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use actix::prelude::*;
use parking_lot::Mutex;
use quorate_proto::etcdserverpb as pb;
use tokio::sync::oneshot;
use tokio::time::Instant;

pub use self::digest::NoDigest;
pub use self::lease::NotPrimary;
pub use self::limits::LimitActors;
pub use self::peer_queries::{Leader, LeaderFuture, NoAnswer, RETRY};
pub use self::reconfig::{ChangeError, NOT_LEARNER, is_dialable, peer_urls};
pub use self::refusal::refusable;
pub use self::usage::UsageGuard;
pub use self::watch::WatchStream;
use quorate_core::cluster::membership::{Version, server_version};
use quorate_core::etcd_changes::Call;
use quorate_core::header;
use quorate_core::mvcc::hash::KvHash;
use quorate_core::mvcc::{ReadError, ValueReader};
use quorate_core::raft::Status as RaftStatus;
use quorate_core::raft::failover::Refusals;
use quorate_core::space::quota::Quota;
use quorate_core::types::{Index, Term};
use quorate_storage::volumes::Volumes;
use quorate_telemetry::metrics::Metrics;

use crate::actors::applier::{Applier, Checkpoint};
use crate::actors::compactor::{AwaitCompaction, Compactor};
use crate::actors::hash_check::Peers;
use crate::actors::lease::LeaseManager;
use crate::actors::monitor;
use crate::actors::raft::{DropWaiters, GetStatus, RaftActor};
use crate::actors::request::RequestError;
use crate::actors::timekeeper::Timekeeper;
use crate::actors::transport::Transports;
use crate::actors::watch::WatchHub;
use crate::runtime::damage::EngineFailure;
use crate::runtime::exit::Exit;
use crate::state::shared::{PublishedState, Refused, Shared};

/// The limits and settings that apply to client requests.
#[derive(Clone, Copy, Debug)]
pub struct RequestLimits {
    /// The maximum size of a request, encoded as a raft entry.
    pub request_bytes_max: usize,
    pub txn_ops_max: usize,
    pub quota: Quota,
    /// The quota that `Status` reports. It is negative if the quota is disabled.
    pub quota_reported: i64,
    /// How long a request may wait for the cluster.
    pub request_timeout: Duration,
    pub election: Duration,
    pub heartbeat: Duration,
    /// Whether to reject membership changes that would break the quorum.
    pub strict_reconfig: bool,
    /// Whether a member that cannot serve refuses calls early, if their clients are known to retry
    /// on another member.
    pub fast_failover: bool,
    /// Whether to renew a known lease without waiting for committed entries to be applied.
    pub fast_keep_alive: bool,
    /// Whether lease revokes are still accepted when the apply lag rejects other proposals.
    pub priority_revoke: bool,
    /// Whether a watch's permissions are rechecked while it is open, not only when it is created.
    pub recheck_watches: bool,
    /// Whether any client may list the members while authentication is on.
    pub member_list_without_login: bool,
    /// Whether any client may ask for the status while authentication is on.
    pub status_without_login: bool,
    /// A unary call that takes longer than this is logged.
    pub warning_unary: Duration,
    /// A local read that takes longer than this is logged and counted.
    pub warning_apply: Duration,
}

/// The addresses of the actors that requests go to.
#[derive(Clone)]
pub struct Actors {
    pub raft: Addr<RaftActor>,
    pub applier: Addr<Applier>,
    pub leases: Addr<LeaseManager>,
    pub watch: Addr<WatchHub>,
    pub compactor: Addr<Compactor>,
    pub timekeeper: Addr<Timekeeper>,
}

pub struct Dependencies {
    pub shared: Arc<Shared>,
    pub actors: Actors,
    pub transports: Transports,
    pub leader: Box<dyn Leader>,
    pub exit: Exit,
    /// `None` only in tests.
    pub volumes: Option<Volumes>,
    pub metrics: &'static Metrics,
}

/// How often `log_is_on_disk` polls: about ten times the duration of an fsync.
const DISK_POLL: Duration = Duration::from_millis(10);

/// A running member.
pub struct Member {
    shared: Arc<Shared>,
    limits: RequestLimits,
    metrics: &'static Metrics,
    actors: Actors,
    limit_actors: OnceLock<LimitActors>,
    transports: Transports,
    leader: Box<dyn Leader>,
    exit: Exit,
    /// Becomes true when [`Member::stop`] is called.
    stopping: tokio::sync::watch::Sender<bool>,
    /// See [`Member::awaits_quorum`].
    awaits_quorum: tokio::sync::watch::Sender<bool>,
    /// The ID of the next watch stream.
    next_stream: AtomicU64,
    /// The total size of pending proposals.
    proposed_bytes: AtomicUsize,
    /// See [`Member::room_to_await_confirmation`].
    waiting_renewals: Arc<tokio::sync::Semaphore>,
    refusals: Mutex<Refusals>,
    /// When the last read-index round timed out.
    read_round_failed: Mutex<Option<Instant>>,
    defragmentation: defragment::Defragmentation,
    disk_probe: probe::DiskProbe,
    usage: usage::Sketches,
    v2_gets: v2::GetCounts,
}

impl Member {
    pub fn new(deps: Dependencies, limits: RequestLimits) -> Arc<Self> {
        let Dependencies { shared, actors, transports, leader, exit, volumes, metrics } = deps;
        Arc::new(Member {
            read_round_failed: Mutex::new(None),
            refusals: Mutex::new(Refusals::new(limits.heartbeat, limits.request_timeout)),
            shared,
            usage: usage::Sketches::default(),
            limits,
            metrics,
            actors,
            limit_actors: OnceLock::new(),
            leader,
            exit,
            stopping: tokio::sync::watch::Sender::new(false),
            awaits_quorum: tokio::sync::watch::Sender::new(false),
            transports,
            next_stream: AtomicU64::new(1),
            proposed_bytes: AtomicUsize::new(0),
            waiting_renewals: Arc::new(tokio::sync::Semaphore::new(lease::WAITING_RENEWALS_MAX)),
            defragmentation: Default::default(),
            disk_probe: probe::DiskProbe::new(volumes),
            v2_gets: Default::default(),
        })
    }

    /// Returns a response header with this revision and term.
    pub fn header_at(&self, revision: i64, term: Term) -> Option<pb::ResponseHeader> {
        header::of_member(self.cluster_id(), self.id(), revision, term, self.leader())
    }

    /// Returns a response header with `revision`, and the term of the last applied entry.
    pub fn header(&self, revision: i64) -> Option<pb::ResponseHeader> {
        self.header_at(revision, self.shared.published.load().term)
    }

    /// Returns the header for a response that was read from `state`.
    pub fn header_of(&self, state: &PublishedState) -> Option<pb::ResponseHeader> {
        self.header_at(state.store.revision(), state.term)
    }

    /// Returns a response header for the newest published state.
    pub fn current_header(&self) -> Option<pb::ResponseHeader> {
        self.header_of(&self.shared.published.load())
    }

    /// Calls [`Shared::read`]. It checks no permissions.
    pub fn read<T>(
        &self,
        read: impl FnMut(&PublishedState, &ValueReader<'_>) -> Result<T, ReadError>,
    ) -> Result<T, ReadError> {
        self.shared.read(read)
    }

    /// Converts an engine error to the client's status. Corruption also stops the member.
    pub fn engine_error(&self, error: &dyn EngineFailure) -> tonic::Status {
        match self.exit.report_if_damage(error) {
            true => crate::status::damaged(),
            false => tonic::Status::unknown(error.to_string()),
        }
    }

    /// Returns the `HashKV` at revision `at` (0 for the newest), and the response header.
    pub fn hash_kv(&self, at: i64) -> Result<(KvHash, Option<pb::ResponseHeader>), ReadError> {
        let (hashed, revision, term) = self.shared.hash_kv(at)?;
        Ok((hashed, self.header_at(revision, term)))
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Waits until all applied entries are durable in the engine, and returns the last index.
    pub async fn checkpoint(&self) -> Result<Index, RequestError> {
        let (reply, durable) = oneshot::channel();
        self.actors.applier.do_send(Checkpoint(reply));
        self.answer_unless_damaged(durable).await
    }

    /// Waits for a reply that depends on an engine commit. Fails if the member finds corruption,
    /// because the engine then commits nothing more. During a normal shutdown, it keeps waiting.
    async fn answer_unless_damaged<T>(
        &self,
        answer: oneshot::Receiver<T>,
    ) -> Result<T, RequestError> {
        let is_damaged = async {
            self.stopped().await;
            self.is_damaged()
        };
        tokio::select! {
            biased;
            answer = answer => answer.map_err(|_| RequestError::Stopped),
            true = is_damaged => Err(RequestError::Stopped),
        }
    }

    /// Waits for the WAL writes that are currently in flight. Returns false if the disk is stalled,
    /// or the writes take longer than an election timeout.
    pub async fn log_is_on_disk(&self) -> bool {
        let raft = &self.shared.raft;
        let appended = raft.appended.load(Ordering::Acquire);
        let asked = Instant::now();
        while raft.persisted.load(Ordering::Acquire) < appended {
            let is_late = asked.elapsed() >= self.limits.election;
            if is_late || raft.disk_stalled.load(Ordering::Acquire) {
                return false;
            }
            tokio::time::sleep(DISK_POLL).await;
        }
        true
    }

    /// Waits until the compaction at revision `at` has deleted its revisions from the engine.
    pub async fn compacted(&self, at: i64) -> Result<(), RequestError> {
        let (reply, done) = oneshot::channel();
        self.actors.compactor.do_send(AwaitCompaction { at, reply });
        self.answer_unless_damaged(done).await
    }

    /// Returns the server versions of all members, with `None` for each that did not respond.
    pub async fn server_versions(&self, peers: &dyn Peers) -> Vec<Option<Version>> {
        monitor::server_versions(&self.shared, peers, server_version()).await
    }

    /// See [`Shared::note_refusal`].
    pub fn note_refusal(&self, call: Call, refused: Refused, is_routine: bool) {
        self.shared.note_refusal(call, refused, is_routine);
    }

    /// See [`Shared::refusals`].
    pub fn refusals(&self) -> Vec<quorate_proto::quoratepb::Refusal> {
        self.shared.refusals()
    }

    pub async fn raft_status(&self) -> Result<RaftStatus, RequestError> {
        self.actors.raft.send(GetStatus).await.map_err(|_| RequestError::Stopped)
    }

    /// Whether this member is the leader. If no quorum has confirmed that recently, another leader
    /// may have been elected, so this waits for a read-index round.
    pub async fn leads(self: &Arc<Self>) -> bool {
        self.is_leading()
            && (self.is_confirmed() || (self.read_index().await.is_ok() && self.is_leading()))
    }

    fn is_confirmed(&self) -> bool {
        let (shared, election_ms) = (&self.shared, self.limits.election.as_millis() as u64);
        shared.confirmation().covers(shared.term(), shared.now(), election_ms)
    }

    /// Ends all streams and refuses new ones. Unary calls are served until the connections have
    /// drained, because a client may have sent them before it saw the GOAWAY.
    pub fn stop(&self) {
        self.stopping.send_replace(true);
    }

    /// Takes a damaged member out of service: fails its calls, transfers the leadership if raft
    /// still runs, and halts raft.
    pub async fn withdraw(&self) {
        self.stop();
        self.actors.raft.do_send(DropWaiters);
        if !self.exit.halted() {
            // Two election timeouts are enough to try a second transferee. After that, an election
            // is quicker than further transfers.
            tokio::time::timeout(2 * self.limits.election, self.hand_over()).await.ok();
        }
        self.exit.halt();
    }

    /// Whether the member has found corruption, and has stopped serving.
    pub fn is_damaged(&self) -> bool {
        self.exit.is_damaged()
    }

    /// Whether an actor has failed, so that no call can be served.
    pub fn has_failed(&self) -> bool {
        self.exit.failed()
    }

    /// Whether the member is shutting down or has failed.
    pub fn is_stopping(&self) -> bool {
        *self.stopping.borrow() || self.exit.failed()
    }

    /// Waits until [`Member::stop`] is called.
    pub async fn stopped(&self) {
        // This cannot fail, because `self` owns the sender.
        drop(self.stopping.subscribe().wait_for(|stopping| *stopping).await);
    }
}
