//! The applier: applies committed entries once, in index order. It makes replies, events and engine batches.
//!
//! in:  `Apply` (entries, or a snapshot that replaces the state) from actors/raft/mod.rs, `BatchCommitted` from
//!      actors/committer.rs, `CompactSlice` from actors/compactor.rs, `Checkpoint` from transport and the daemon,
//!      `Flush` from actors/snapshot_export.rs, `SaveIndex` from the daemon, `StateAt` from member/digest.rs
//! out: `Applied`, `ConfChanged` to actors/raft/mod.rs; `Events` to actors/watch/mod.rs; `LeaseChanges` to actors/lease.rs;
//!      `Members` to the peer network; `Commit` to actors/committer.rs; `Compacted` to actors/compactor.rs;
//!      `TakeSnapshot` to actors/snapshotter.rs; logins and revoked tokens to a [`TokenSink`]
//!
//! For each `Apply`, in this order:
//!
//! 1. A snapshot replaces the state (`install.rs`). Then the state machine applies the entries.
//! 2. The lease manager is informed, and the new state is published.
//! 3. The other actors that follow the state are informed.
//! 4. The callers get their answers.
//! 5. If enough has changed, a batch goes to the engine (`batches.rs`). If the engine falls behind, the next `Apply` waits
//!    (`backlog.rs`).
//!
//! So a caller that has its answer finds its write in every later read, watch and lease call.

mod alarms;
mod backlog;
mod batches;
mod compact;
mod install;
mod metrics;
mod save_index;
mod state_at;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, VecDeque};
use std::hash::BuildHasherDefault;
use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use failpoint::failpoint;
use quorate_proto::raftpb;
use rustc_hash::FxHasher;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::actors::committer::BatchCommitter;
use crate::actors::compactor::{Compacted, StoreReplaced};
use crate::actors::exit::Exit;
use crate::actors::lease::{LeaseChanges, LeasesReplaced, Promoted};
use crate::actors::peer_messages::Members;
use crate::actors::raft::{Applied, ConfChanged, DropWaiters, RaftActor};
use crate::actors::request::{AppliedReply, ProposalResult, RequestError};
use crate::actors::shared::{PublishedState, Shared};
use crate::actors::snapshotter::{Installed, TakeSnapshot};
use crate::actors::transport::{ReplyBatch, Waiter};
use crate::actors::v2_watchers::Waiters as V2Waiters;
use crate::actors::watch::Events;
use crate::backup::ship::Tap;
use crate::core::apply::{Effects, Kind, Outcome, Reply, StateMachine, TokenChange};
use crate::core::backup::backlog::Recorder;
use crate::core::durability::DurabilityPolicy;
use crate::core::membership::Membership;
use crate::core::mvcc::ValueReader;
use crate::core::mvcc::compact::Compaction;
use crate::core::mvcc::saved_index::SavePoint;
use crate::core::quota::Quota;
use crate::core::types::{Index, Term};
use crate::metrics::Metrics;
use crate::storage::install::Installer;

pub use batches::{Checkpoint, Flush, RecordSnapshot};
pub use compact::{CompactSlice, Slice};
pub use save_index::SaveIndex;
pub use state_at::StateAt;

use backlog::Backlog;
use batches::{InFlightBatch, PendingBatch};
use metrics::ApplierMetrics;
use save_index::IndexSaver;

/// Committed entries, and the callers that wait for these or for later entries.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Apply {
    /// A snapshot of a leader, which the log has recorded. It replaces all state before `entries` are applied.
    pub snapshot: Option<raftpb::Snapshot>,
    pub entries: Vec<raftpb::Entry>,
    /// The callers, each with the ID of its request.
    pub waiters: Vec<(u64, Waiter)>,
}

impl Apply {
    /// The applied index after this message; 0 for an empty one, which raft never sends.
    pub fn last_index(&self) -> Index {
        let snapshot = self.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
        let last = self.entries.last().map(|entry| entry.index);
        Index(last.or(snapshot.map(|metadata| metadata.index)).unwrap_or_default())
    }
}

/// Follows the tokens of users, in the order of the log. It learns of each change before the change is published.
pub trait TokenSink: Send + Sync {
    /// A token was made, or tokens have become invalid.
    fn changed(&self, change: &TokenChange);
    /// A snapshot has replaced the users. The tokens of a user stay valid only if `lasts` answers true.
    fn replaced(&self, lasts: &dyn Fn(&str) -> bool);
}

/// The settings of the applier.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The longest time between a change and its engine batch.
    pub batch_interval: Duration,
    /// The number of changes that are cut as a batch at once.
    pub batch_limit: usize,
    pub quota: Quota,
    /// A snapshot is due after more than this number of applied entries.
    pub snapshot_count: u64,
    /// A snapshot is also due after so many bytes of applied entries.
    pub snapshot_bytes: usize,
    /// The index of the newest snapshot at the start.
    pub snapshot_index: Index,
    /// An entry that takes so long is logged.
    pub warning_apply: Duration,
    /// The index is saved when a start without it would read so many changes.
    pub index_changes: u64,
    /// The saved index that this start has used.
    pub saved_index: Option<SavePoint>,
}

/// The time between the removal of this member and its stop.
const REMOVED_STOPS_AFTER: Duration = Duration::from_secs(1);

/// Callers by the IDs of their requests.
type Waiters = HashMap<u64, Waiter, BuildHasherDefault<FxHasher>>;

/// The parts that the applier is connected to.
pub struct Dependencies {
    pub shared: Arc<Shared>,
    pub raft: Addr<RaftActor>,
    pub committer: Addr<BatchCommitter>,
    pub watch: Recipient<Events>,
    pub leases: Recipient<LeaseChanges>,
    pub promoted: Recipient<Promoted>,
    pub leases_replaced: Recipient<LeasesReplaced>,
    pub compactor: Recipient<Compacted>,
    pub store_replaced: Recipient<StoreReplaced>,
    pub snapshotter: Recipient<TakeSnapshot>,
    pub installed: Recipient<Installed>,
    pub installer: Installer,
    /// The peer network.
    pub peers: Recipient<Members>,
    pub tokens: Arc<dyn TokenSink>,
    /// Takes the applied entries, if there is a backup.
    pub backup: Option<Arc<Tap>>,
    pub exit: Exit,
}

/// Owns the state machine.
pub struct Applier {
    pub(super) machine: StateMachine,
    /// The watchers of the v2 API.
    pub(super) v2: V2Waiters,
    deps: Dependencies,
    options: Options,
    metrics: &'static Metrics,
    applier_metrics: ApplierMetrics,
    /// The callers on this member whose requests are not applied yet.
    waiters: Waiters,
    /// The callers that wait for the state at a later index.
    states_wanted: Vec<StateAt>,
    backlog: Backlog,
    overlay_used: ::metrics::Gauge,
    /// The compaction whose slices are under way.
    compaction: Option<Compaction>,
    /// A snapshot has replaced the store that compactions below this revision belong to.
    compaction_floor: i64,
    /// Whether a NOSPACE alarm is in force.
    nospace: bool,
    /// Whether the NOSPACE alarm of this member is in force.
    own_nospace: bool,

    /// The batches that the committer gets next. There are none while it is idle.
    cuts: VecDeque<PendingBatch>,
    /// Whether a timer will cut the next batch.
    cut_due: bool,
    batching: DurabilityPolicy,
    /// Whether the next batch must reach the disk.
    durable_wanted: bool,
    /// Whether a timer will check that buffered batches reach the disk.
    durable_due: bool,
    /// The callers that wait until the next batch is on disk.
    checkpoints: Vec<oneshot::Sender<Index>>,
    /// The callers that wait until the engine has the next batch.
    flushes: Vec<oneshot::Sender<Index>>,
    in_flight: InFlightBatch,
    /// The index of the last snapshot.
    snapshot_index: Index,
    /// Whether the next durable batch leads to a snapshot.
    snapshot_wanted: bool,
    /// The next snapshot has to contain this entry.
    snapshot_floor: Index,
    /// The bytes of the entries that were applied since a snapshot last became due.
    bytes_since_snapshot: usize,
    saving: IndexSaver,
}

impl Applier {
    /// An applier that continues from the state of `machine`.
    pub fn new(mut machine: StateMachine, deps: Dependencies, options: Options) -> Self {
        let now = deps.shared.now();
        deps.shared.note_v2(machine.applied(), machine.v2.freeze());
        let index_file = deps.installer.index_file();
        Applier {
            saving: IndexSaver::new(index_file, options.index_changes, options.saved_index),
            applier_metrics: ApplierMetrics::new(&machine.members, options.warning_apply),
            v2: V2Waiters::new(machine.v2.stats().expire_count),
            machine,
            deps,
            options,
            metrics: Metrics::global(),
            waiters: Waiters::default(),
            states_wanted: Vec::new(),
            backlog: Backlog::default(),
            overlay_used: Metrics::global().memory_used.with(&["overlay"]),
            nospace: false,
            own_nospace: false,
            compaction: None,
            compaction_floor: 0,
            cuts: VecDeque::new(),
            cut_due: false,
            batching: DurabilityPolicy::new(now),
            durable_wanted: false,
            durable_due: false,
            checkpoints: Vec::new(),
            flushes: Vec::new(),
            in_flight: InFlightBatch::default(),
            snapshot_index: options.snapshot_index,
            snapshot_wanted: false,
            snapshot_floor: Index(0),
            bytes_since_snapshot: 0,
        }
    }

    /// Applies committed entries in memory, and replies before the engine commit: the WAL has made them durable.
    /// The module's head names the steps.
    fn apply(&mut self, apply: Apply, ctx: &mut Context<Self>) {
        self.waiters.extend(apply.waiters);
        let mut last = None;
        if let Some(snapshot) = &apply.snapshot {
            if let Err(error) = self.install(snapshot) {
                return self.deps.exit.engine_failed("snapshot", &error);
            }
            last = snapshot.metadata.as_ref().map(|metadata| Index(metadata.index));
            let local = self.deps.shared.member_id;
            if self.machine.members.removed().any(|id| id == local) {
                self.stop_removed(ctx);
            }
        }
        last = apply.entries.last().map(|entry| Index(entry.index)).or(last);
        self.bytes_since_snapshot += apply.entries.iter().map(|e| e.data.len()).sum::<usize>();
        let Some(last) = last else { return };
        let engine = self.deps.shared.published.load().engine.clone();
        let value_cache = self.deps.shared.published.load().value_cache.clone();
        let values = ValueReader::new(&*engine).with_cache(&*value_cache);
        let shared = self.deps.shared.clone();
        let count = apply.entries.len();
        let mut effects = Effects { events: Vec::with_capacity(count), ..Effects::default() };
        let mut answers: Vec<(u64, Result<Reply, RequestError>, Term)> = Vec::with_capacity(count);
        let mut changes = Vec::new();
        let mut begun = None;
        self.machine.now = shared.moment();
        let mut recorder = self.deps.backup.as_ref().map(|_| Recorder::new(&self.machine));
        let mut recorded = Vec::new();
        for entry in &apply.entries {
            match entry.r#type() {
                raftpb::EntryType::EntryNormal => failpoint!("beforeApplyOneEntryNormal"),
                _ => failpoint!("beforeApplyOneConfChange"),
            }
            let started = Instant::now();
            let waiters = &self.waiters;
            let outcome = self.machine.apply(
                &values,
                entry,
                |id| waiters.contains_key(&id),
                shared.quota(self.options.quota),
                || shared.sizes(),
                &mut effects,
            );
            match outcome {
                Ok(None) => {}
                Ok(Some(outcome)) => {
                    self.applier_metrics.entry(entry, &outcome, started.elapsed());
                    if let Some(tracer) = &shared.tracer {
                        tracer.entry_timings.applied(outcome.id, Index(entry.index));
                    }
                    if let Some(recorder) = &mut recorder {
                        recorded.push(recorder.record(
                            &self.machine,
                            entry,
                            outcome.id,
                            &effects.events,
                        ));
                    }
                    if let Kind::Empty = outcome.kind {
                        begun = Some(Term(entry.term));
                    }
                    self.settle(entry, outcome, &mut answers, &mut changes);
                    if !self.states_wanted.is_empty() {
                        self.hand_out_states();
                    }
                }
                Err(error) => {
                    // The member stops. No caller of this batch gets an answer, and the log still has all its entries.
                    // The state may have a part of this entry, so no message and no timer may use it any more.
                    ctx.stop();
                    return self.deps.exit.engine_failed("applier", &error);
                }
            }
        }
        drop(values);
        // Before the publication, so that the backup has the entries of each state that it sees.
        if let Some(backup) = &self.deps.backup {
            backup.push(recorded);
        }
        // Before the publication, so that a thread which finds the login applied also finds the token.
        for change in &effects.tokens {
            self.deps.tokens.changed(change);
        }
        // Before the publication, so that the lease manager knows of each grant and revoke that a read or an event shows.
        if !effects.leases.is_empty() {
            self.deps.leases.do_send(LeaseChanges(std::mem::take(&mut effects.leases)));
        }
        // Before the publication, so that a client which finds the alarm lifted also finds room.
        if effects.alarms {
            self.alarms_changed();
        }
        if effects.cluster_version_lowered {
            self.force_snapshot();
        }
        let before = self.publish(&effects);
        self.spread(effects);
        // After the changes of leases, because a new leader lets the leases run as these changes have left them.
        if let Some(term) = begun {
            self.deps.promoted.do_send(Promoted(term));
        }
        let mut leaving = ReplyBatch::default();
        for (id, result, term) in answers {
            let Some(waiter) = self.waiters.remove(&id) else { continue };
            leaving.add(waiter, result.map(|reply| AppliedReply { reply, term }));
        }
        leaving.send();
        // No caller waits while the parts of the index are freed that only the state before had.
        drop(before);
        // After the publication, so that the proposer of a change finds the new members. Before `Applied`, because the
        // raft node has to know the new members by then.
        for change in changes {
            self.conf_changed(change, ctx);
        }
        self.deps.raft.do_send(Applied(last));
        self.metrics.proposals_applied.set(last.0 as f64);
        self.after_change(ctx);
    }

    /// Prepares the answer to the caller of an entry, and the message to raft about a conf change.
    fn settle(
        &mut self,
        entry: &raftpb::Entry,
        outcome: Outcome,
        answers: &mut Vec<(u64, Result<Reply, RequestError>, Term)>,
        changes: &mut Vec<ConfChanged>,
    ) {
        let term = Term(entry.term);
        match outcome.kind {
            Kind::ConfChange(change) => {
                let result = outcome.result.map_err(RequestError::Apply);
                let result = result.map(|reply| AppliedReply { reply, term });
                let waiter = self.waiters.remove(&outcome.id);
                let answer = waiter.map(|waiter| (waiter, result));
                return changes.push(ConfChanged { index: Index(entry.index), change, answer });
            }
            Kind::Empty | Kind::Command(_) => {}
        }
        if outcome.id == 0 {
            return;
        }
        let result = outcome.result.map_err(RequestError::Apply);
        if let Some(limit) = outcome.over_quota {
            self.raise_nospace(outcome.id, limit, result.map(|reply| AppliedReply { reply, term }));
        } else {
            answers.push((outcome.id, result, term));
        }
    }

    /// Informs raft of an applied conf change.
    fn conf_changed(&mut self, changed: ConfChanged, ctx: &mut Context<Self>) {
        if let Some(change) = &changed.change {
            self.applier_metrics.conf_change(change, &self.machine.members);
            let remove = change.r#type == raftpb::ConfChangeType::RemoveNode as i32;
            if remove && change.node_id == self.deps.shared.member_id.0 {
                self.stop_removed(ctx);
            }
        }
        self.deps.raft.do_send(changed);
    }

    /// Stops this member, which was removed. Before it stops, other members learn of the removal, and callers get
    /// answers.
    fn stop_removed(&self, ctx: &mut Context<Self>) {
        ctx.run_later(REMOVED_STOPS_AFTER, |this, _| this.deps.exit.removed());
    }

    /// Adds the gets of the v2 API that were answered without the applier to the statistics.
    pub(super) fn count_v2_gets(&mut self) {
        let (done, failed) = self.deps.shared.v2_gets.take();
        self.machine.v2.count_gets(done, failed);
    }

    /// Publishes the state of the machine. `effects` are those of all entries since the last publication. Answers the state
    /// that was published before.
    fn publish(&mut self, effects: &Effects) -> Arc<PublishedState> {
        let shared = &self.deps.shared;
        let previous = shared.published.load_full();
        let engine = previous.engine.clone();
        let published = PublishedState::of(&self.machine, engine, Some((&*previous, effects)));
        failpoint!("beforeWritebackBuf");
        shared.published.store(Arc::new(published));
        failpoint!("afterWritebackBuf");
        previous
    }

    /// Informs the actors that follow the state. The messages are in their mailboxes before any caller gets its answer.
    fn spread(&mut self, effects: Effects) {
        self.v2.deliver(&mut self.machine.v2, &self.deps.shared.scheduler.watch);
        if !effects.compactions.is_empty() || !effects.events.is_empty() {
            let put_bytes = self.machine.store.take_put_bytes();
            let store = self.machine.store.now();
            self.applier_metrics.store(store, put_bytes);
            if self.deps.shared.has_streams() {
                self.deps.watch.do_send(self.deps.shared.hub_backlog.pack(
                    self.deps.shared.scheduler.plan(),
                    store.revision(),
                    effects.events,
                    effects.compactions.last().map(|last| (last.at, self.deps.shared.pins.pin())),
                ));
            }
        }
        for scheduled in effects.compactions {
            failpoint!("compactBeforeCommitScheduledCompact");
            self.applier_metrics.compacted(scheduled.at);
            self.deps.compactor.do_send(Compacted(scheduled));
        }
        if effects.members {
            let members = self.deps.shared.published.load().members.clone();
            self.deps.peers.do_send(Members(members));
        }
        if effects.auth {
            self.applier_metrics.auth(self.machine.auth.revision());
        }
        if effects.cluster_version
            && let Some(version) = self.machine.members.cluster_version
        {
            self.applier_metrics.cluster_version_set(version);
        }
    }
}

impl Actor for Applier {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        // The engine may hold alarms from before the start.
        self.alarms_changed();
        // The last process may have ended before it took the snapshot behind a lowered version.
        let Membership { cluster_version, downgrade, .. } = self.machine.members;
        let is_lowered = downgrade.is_some() && cluster_version == downgrade;
        if is_lowered && self.machine.applied() > self.snapshot_index {
            self.force_snapshot();
            self.after_change(ctx);
        }
        if !self.nospace {
            let shared = &self.deps.shared;
            shared.set_lifted(self.options.quota.lifted_before(shared.sizes().live));
        }
    }
}

impl Handler<Apply> for Applier {
    type Result = ();

    fn handle(&mut self, apply: Apply, ctx: &mut Self::Context) {
        self.backlog.held.push_back(apply);
        self.apply_held(ctx);
    }
}

impl Handler<DropWaiters> for Applier {
    type Result = ();

    fn handle(&mut self, _: DropWaiters, _: &mut Self::Context) {
        self.waiters.clear();
        for apply in &mut self.backlog.held {
            apply.waiters.clear();
        }
    }
}
