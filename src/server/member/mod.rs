//! A running member as its services see it: one handle, with a method for each question.
//!
//! `state.rs` answers from the state that the member's actors publish. `propose.rs` brings commands and reads to raft,
//! `lease.rs` keeps leases alive, `reconfig.rs` changes the members of the cluster, `watch.rs` opens streams of events,
//! `defragment.rs` gives space back. Only these files know the actors and their state.

mod admit;
mod defragment;
mod digest;
mod lease;
mod peer_queries;
mod propose;
mod reconfig;
mod state;
#[cfg(test)]
pub(crate) mod tests;
mod timeout_waiters;
mod times;
mod usage;
mod v2;
mod watch;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use actix::prelude::*;
use futures_util::future::join_all;
use quorate_proto::etcdserverpb as pb;
use tokio::sync::oneshot;
use tokio::time::Instant;

pub use self::digest::NoDigest;
pub use self::lease::NotPrimary;
pub use self::peer_queries::{Leader, LeaderFuture, NoAnswer, RETRY};
pub use self::reconfig::{ChangeError, NOT_LEARNER, peer_urls};
pub use self::usage::UsageGuard;
pub use self::watch::WatchStream;
use crate::actors::applier::{Applier, Checkpoint};
use crate::actors::compactor::{AwaitCompaction, Compactor};
use crate::actors::damage::EngineFailure;
use crate::actors::exit::Exit;
use crate::actors::integrity::Peers;
use crate::actors::lease::LeaseManager;
use crate::actors::monitor;
use crate::actors::raft::{DropWaiters, GetStatus, RaftActor};
use crate::actors::request::RequestError;
use crate::actors::shared::{PublishedState, Shared};
use crate::actors::timekeeper::Timekeeper;
use crate::actors::watch::WatchHub;
use crate::core::downgrade::{self, DowngradeError};
use crate::core::header;
use crate::core::membership::{MemberRecord, Version, server_version};
use crate::core::mvcc::hash::KvHash;
use crate::core::mvcc::{ReadError, ValueReader};
use crate::core::quota::Quota;
use crate::core::raft::Status as RaftStatus;
use crate::core::types::{Index, MemberId, Term};
use crate::metrics::Metrics;

/// Limits that a client meets.
#[derive(Clone, Copy, Debug)]
pub struct RequestLimits {
    /// Encoded bytes of a request in the log.
    pub request_bytes_max: usize,
    pub txn_ops_max: usize,
    pub quota: Quota,
    /// The quota as `Status` reports it: negative if it is switched off.
    pub quota_reported: i64,
    /// How long a request may wait for the cluster.
    pub request_timeout: Duration,
    pub election: Duration,
    pub heartbeat: Duration,
    /// Membership changes that would cost the quorum are refused.
    pub strict_reconfig: bool,
    /// A known lease is renewed at once, before the committed entries are applied.
    pub fast_keep_alive: bool,
    /// A lease may be revoked while other proposals are refused because too little is applied.
    pub priority_revoke: bool,
    /// A unary call that takes longer is logged.
    pub warning_unary: Duration,
    /// A local read that takes longer is logged and counted.
    pub warning_apply: Duration,
}

/// The actors that answer a member's services.
#[derive(Clone)]
pub struct Actors {
    pub raft: Addr<RaftActor>,
    pub applier: Addr<Applier>,
    pub leases: Addr<LeaseManager>,
    pub watch: Addr<WatchHub>,
    pub compactor: Addr<Compactor>,
    pub timekeeper: Addr<Timekeeper>,
}

/// The parts that a member is connected to.
pub struct Dependencies {
    pub shared: Arc<Shared>,
    pub actors: Actors,
    pub leader: Box<dyn Leader>,
    pub exit: Exit,
    pub metrics: &'static Metrics,
}

/// The pause between two looks at the progress of the disk: about ten times the duration of a sync.
const DISK_POLL: Duration = Duration::from_millis(10);

/// Members that this process has had.
static MEMBERS: AtomicU64 = AtomicU64::new(0);

/// A running member.
pub struct Member {
    /// The state that its actors publish.
    shared: Arc<Shared>,
    limits: RequestLimits,
    metrics: &'static Metrics,
    actors: Actors,
    leader: Box<dyn Leader>,
    exit: Exit,
    /// True when the member stops: streams end, new requests are refused.
    stopping: tokio::sync::watch::Sender<bool>,
    /// A number that no other member of this process has had.
    number: u64,
    /// The number of the next watch stream.
    next_stream: AtomicU64,
    /// Bytes of proposals that wait for their result.
    proposed_bytes: AtomicUsize,
    defragmentation: defragment::Defragmentation,
    usage: usage::Sketches,
}

impl Member {
    /// The member behind `deps`.
    pub fn new(deps: Dependencies, limits: RequestLimits) -> Arc<Self> {
        let Dependencies { shared, actors, leader, exit, metrics } = deps;
        Arc::new(Member {
            shared,
            usage: usage::Sketches::default(),
            limits,
            metrics,
            actors,
            leader,
            exit,
            stopping: tokio::sync::watch::Sender::new(false),
            number: MEMBERS.fetch_add(1, Ordering::Relaxed),
            next_stream: AtomicU64::new(1),
            proposed_bytes: AtomicUsize::new(0),
            defragmentation: Default::default(),
        })
    }

    /// The header of a reply about `revision`, which this member learned at `term`.
    pub fn header_at(&self, revision: i64, term: Term) -> Option<pb::ResponseHeader> {
        header::of_member(self.cluster_id(), self.id(), revision, term)
    }

    /// The header of a reply about `revision`, with the term of the last applied entry.
    pub fn header(&self, revision: i64) -> Option<pb::ResponseHeader> {
        self.header_at(revision, self.shared.published.load().term)
    }

    /// The header of a reply that was read from `state`.
    pub fn header_of(&self, state: &PublishedState) -> Option<pb::ResponseHeader> {
        self.header_at(state.store.revision(), state.term)
    }

    /// The header of a reply about the newest state.
    pub fn current_header(&self) -> Option<pb::ResponseHeader> {
        self.header_of(&self.shared.published.load())
    }

    /// Reads from the newest published state, with this member's own rights. Reads again if a compaction has removed
    /// the data.
    ///
    /// # Errors
    /// The errors of `read`.
    pub fn read<T>(
        &self,
        read: impl FnMut(&PublishedState, &ValueReader<'_>) -> Result<T, ReadError>,
    ) -> Result<T, ReadError> {
        self.shared.read(read)
    }

    /// What a client is told of an error of the engine. Damage stops the member.
    pub fn engine_error(&self, error: &dyn EngineFailure) -> tonic::Status {
        match self.exit.report_if_damage(error) {
            true => crate::status::damaged(),
            false => tonic::Status::unknown(error.to_string()),
        }
    }

    /// The hash of all keys at revision `at`, 0 for the newest, with the header of the reply.
    ///
    /// # Errors
    /// As [`Member::read`].
    pub fn hash_kv(&self, at: i64) -> Result<(KvHash, Option<pb::ResponseHeader>), ReadError> {
        let (hashed, revision, term) = self.shared.hash_kv(at)?;
        Ok((hashed, self.header_at(revision, term)))
    }

    /// Waits until everything applied so far is in the engine, on disk. Answers the last index of that.
    ///
    /// # Errors
    /// `Stopped`.
    pub async fn checkpoint(&self) -> Result<Index, RequestError> {
        let (reply, durable) = oneshot::channel();
        self.actors.applier.do_send(Checkpoint(reply));
        self.answer_unless_damaged(durable).await
    }

    /// Waits for an answer that needs an engine commit. A damaged member makes none, but one that only stops does.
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

    /// Waits until the disk has everything that the log was given before this call. Answers false if the disk hangs.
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

    /// Waits until the engine holds nothing that a compaction at revision `at` superseded.
    ///
    /// # Errors
    /// `Stopped`.
    pub async fn compacted(&self, at: i64) -> Result<(), RequestError> {
        let (reply, done) = oneshot::channel();
        self.actors.compactor.do_send(AwaitCompaction { at, reply });
        self.answer_unless_damaged(done).await
    }

    /// The releases of all members. `None` stands for a member that did not answer.
    pub async fn server_versions(&self, peers: &dyn Peers) -> Vec<Option<Version>> {
        monitor::server_versions(&self.shared, peers, server_version()).await
    }

    /// Checks that all other members read the entries of a downgrade. Members that have never started do not count, because
    /// they may wait for the lower cluster version.
    ///
    /// # Errors
    /// `OldMembers`, `SilentMembers`.
    pub async fn check_downgrade_readers(&self) -> Result<(), DowngradeError> {
        let members = self.shared.published.load().members.clone();
        let others = members.members().filter(|member| member.id != self.id().0);
        let others: Vec<&MemberRecord> = others.filter(|member| !member.name.is_empty()).collect();
        let asking = others.iter().map(|member| self.leader.reads_downgrades(member));
        let told = join_all(asking.collect::<Vec<_>>()).await;
        let ids = others.iter().map(|member| MemberId(member.id));
        downgrade::check_members(&ids.zip(told).collect::<Vec<_>>())
    }

    /// The state of this member's raft node.
    ///
    /// # Errors
    /// `Stopped`.
    pub async fn raft_status(&self) -> Result<RaftStatus, RequestError> {
        self.actors.raft.send(GetStatus).await.map_err(|_| RequestError::Stopped)
    }

    /// Whether this member leads. A quorum is asked if raft has not ticked for a while: another member may lead by now.
    pub async fn leads(self: &Arc<Self>) -> bool {
        self.is_leading()
            && (self.shared.ticks(self.limits.heartbeat)
                || (self.read_index().await.is_ok() && self.is_leading()))
    }

    /// Ends all streams and refuses new requests from now on.
    pub fn stop(&self) {
        self.stopping.send_replace(true);
    }

    /// Takes a damaged member out of service: ends its calls, hands leadership over if raft still runs, and halts raft.
    pub async fn withdraw(&self) {
        self.stop();
        self.actors.raft.do_send(DropWaiters);
        if !self.exit.halted() {
            // Enough for a second transferee. Any longer, and an election would have been quicker.
            tokio::time::timeout(2 * self.limits.election, self.hand_over()).await.ok();
        }
        self.exit.halt();
    }

    /// Whether the member has found damage, and serves nothing any more.
    pub fn is_damaged(&self) -> bool {
        self.exit.is_damaged()
    }

    /// Whether the member is going down.
    pub fn is_stopping(&self) -> bool {
        *self.stopping.borrow() || self.exit.failed()
    }

    /// Waits until the member goes down.
    pub async fn stopped(&self) {
        // The sender lives in `self`, so waiting ends only with the value.
        drop(self.stopping.subscribe().wait_for(|stopping| *stopping).await);
    }
}
