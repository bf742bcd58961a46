//! The applier: applies committed entries to the state machine, once and in index order.
//!
//! - in: `Apply` from raft, `BatchCommitted` from the committer, and the messages that the other
//!   files of this folder declare
//! - out: see [`Dependencies`]; replies go to the transport actors
//!
//! For each `Apply`:
//!
//! 1. **Apply.** Install the snapshot, if any (`install.rs`), and apply the entries (`entries.rs`).
//! 2. **Publish** the new state for readers (`publish.rs`).
//! 3. **Notify** the actors that track the state, then the callers, then raft (`notify.rs`).
//! 4. If a batch is due, send it to the committer (`batches.rs`). If the engine falls behind, the
//!    next `Apply` waits (`backlog.rs`).
//!
//! This order guarantees that once a caller has its reply, every later read, watch and lease call
//! sees the write.

mod alarms;
mod backlog;
mod batches;
mod compact;
mod entries;
mod etcd_members;
mod install;
mod metrics;
mod notify;
mod publish;
mod save_index;
pub mod snapshot_export;
mod state_at;
#[cfg(test)]
mod tests;
pub mod v2_watchers;

use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use quorate_backup::ship::Tap;
use quorate_core::apply::{StateMachine, TokenChange};
use quorate_core::cluster::membership::Membership;
use quorate_core::invariants::check_order;
use quorate_core::mvcc::compact::Compaction;
use quorate_core::mvcc::saved_index::SavePoint;
use quorate_core::policy::snapshot_rule::SnapshotRule;
use quorate_core::raft::failover::{Attempt, PendingProposals};
use quorate_core::space::quota::Quota;
use quorate_core::types::Index;
use quorate_proto::raftpb;
use quorate_storage::install::Installer;
use quorate_telemetry::metrics::Metrics;

use crate::actors::applier::v2_watchers::Waiters as V2Waiters;
use crate::actors::committer::BatchCommitter;
use crate::actors::compactor::{Compacted, StoreReplaced};
use crate::actors::invariants::uphold;
use crate::actors::lease::{LeaseChanges, LeasesReplaced, Promoted};
use crate::actors::peer_messages::Members;
use crate::actors::raft::{Applied, DropWaiters, RaftActor};
use crate::actors::snapshotter::{Installed, TakeSnapshot};
use crate::actors::transport::Waiter;
use crate::actors::watch::Events;
use crate::runtime::exit::Exit;
use crate::state::shared::{LocalState, Shared};

pub use batches::{Checkpoint, Flush, RecordSnapshot};
pub use compact::{CompactSlice, Slice};
pub use etcd_members::EtcdNews;
pub use publish::{SetCompactionHashes, SetDiverged, SnapshotRecorded};
pub use save_index::{IndexDropped, SaveIndex};
pub use state_at::StateAt;

use backlog::Backlog;
use batches::Batches;
use metrics::ApplierMetrics;
use save_index::IndexSaver;

/// Committed entries, and the callers that are waiting for them or for later entries.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Apply {
    /// A leader's snapshot, already recorded in the WAL. It replaces all state before `entries` are
    /// applied.
    pub snapshot: Option<raftpb::Snapshot>,
    pub entries: Vec<raftpb::Entry>,
    /// The waiting callers, each with its request ID and the data needed to retry its proposal.
    pub waiters: Vec<(u64, Waiter, Option<Attempt>)>,
    /// Whether raft gets `Applied` for this message.
    pub wants_ack: bool,
}

/// Asks for the `Applied` that the latest `Apply`, which ends at this index, did not ask for.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Acknowledge(pub Index);

impl Apply {
    /// Returns the applied index after this message, or 0 if the message is empty. Raft never sends
    /// an empty message.
    pub fn last_index(&self) -> Index {
        let last = self.entries.last().map(|entry| Index(entry.index));
        last.or(self.snapshot_index()).unwrap_or_default()
    }

    fn snapshot_index(&self) -> Option<Index> {
        Some(Index(self.snapshot.as_ref()?.metadata.as_ref()?.index))
    }
}

/// Receives changes to auth tokens in raft log order, before the state with the change is
/// published.
pub trait TokenSink: Send + Sync {
    /// A token was issued, or tokens were invalidated.
    fn changed(&self, change: &TokenChange);
    /// A snapshot has replaced all users. A user's tokens stay valid only if `lasts` returns true
    /// for that user.
    fn replaced(&self, lasts: &dyn Fn(&str) -> bool);
}

#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Cut an engine batch this long after a write.
    pub batch_interval: Duration,
    /// Cut a batch at once after this many writes.
    pub batch_limit: usize,
    pub quota: Quota,
    /// A snapshot is due after more than this many applied entries.
    pub snapshot_count: u64,
    /// A snapshot is also due after this many bytes of applied entries.
    pub snapshot_bytes: usize,
    /// The index of the newest snapshot at startup.
    pub snapshot_index: Index,
    /// The bytes of the entries after it.
    pub log_bytes: usize,
    /// A warning is logged if applying an entry takes at least this long.
    pub warning_apply: Duration,
    /// Save the key index once a restart would have to read this many changes from the engine.
    pub index_changes: u64,
    /// The saved key index that was loaded at startup.
    pub saved_index: Option<SavePoint>,
}

/// How long a removed member keeps running.
const REMOVED_STOPS_AFTER: Duration = Duration::from_secs(1);

/// The recipients of the applier's output.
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
    /// Receives the applied entries, if continuous backup is enabled.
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
    waiters: PendingProposals<Waiter>,
    /// Pending requests for the state at an index that is not applied yet.
    states_wanted: Vec<StateAt>,
    backlog: Backlog,
    overlay_used: ::metrics::Gauge,
    /// The compaction in progress.
    compaction: Option<Compaction>,
    /// Compactions below this revision are obsolete, because a snapshot has since replaced the
    /// store.
    compaction_floor: i64,
    /// Whether any member's NOSPACE alarm is active.
    nospace: bool,
    /// Whether this member's NOSPACE alarm is active.
    own_nospace: bool,
    batches: Batches,
    /// The last entry of which the watch hub and the lease manager have been told.
    notified: Index,
    snapshots: SnapshotRule,
    /// Member-local state, which is included in each published state.
    local: Arc<LocalState>,
    saving: IndexSaver,
    warned_of_etcd: Option<tokio::time::Instant>,
}

impl Applier {
    pub fn new(mut machine: StateMachine, deps: Dependencies, options: Options) -> Self {
        let now = deps.shared.now();
        let index_file = deps.installer.index_file();
        let applied = machine.applied();
        Applier {
            saving: IndexSaver::new(index_file, options.index_changes, options.saved_index),
            applier_metrics: ApplierMetrics::new(&machine.members, options.warning_apply),
            v2: V2Waiters::new(machine.v2.stats().expire_count),
            machine,
            deps,
            options,
            metrics: Metrics::global(),
            waiters: PendingProposals::default(),
            states_wanted: Vec::new(),
            backlog: Backlog::default(),
            overlay_used: Metrics::global().memory_used.with(&["overlay"]),
            nospace: false,
            own_nospace: false,
            compaction: None,
            compaction_floor: 0,
            batches: Batches::new(&options, applied, now),
            notified: applied,
            snapshots: SnapshotRule::new(
                options.snapshot_count,
                options.snapshot_bytes,
                options.snapshot_index,
                options.log_bytes,
            ),
            local: Arc::default(),
            warned_of_etcd: None,
        }
    }

    /// Applies entries in memory. Callers get their replies before the engine commit, which is safe
    /// because a majority has the entries in its WAL.
    fn apply(&mut self, apply: Apply, ctx: &mut Context<Self>) {
        let preceding = apply.snapshot_index().unwrap_or(self.batches.last_entry);
        uphold(check_order(preceding, &apply.entries));
        let last = apply.last_index();
        self.batches.last_entry = last;
        for (id, waiter, attempt) in apply.waiters {
            self.waiters.insert(id, waiter, attempt);
        }
        if let Some(snapshot) = &apply.snapshot {
            self.waiters.snapshot_installed();
            match self.install(snapshot) {
                Ok(()) => {}
                Err(error) if error.is_full() => return self.deps.exit.lacks_room_for_snapshot(),
                Err(error) => return self.deps.exit.engine_failed("snapshot", &error),
            }
            if self.machine.members.removed().any(|id| id == self.deps.shared.member_id) {
                self.stop_removed(ctx);
            }
        }
        let overlay = self.deps.shared.disk.limits_deletes().then(|| self.overlay());
        let mut applied = match self.apply_entries(&apply.entries) {
            Ok(applied) => applied,
            Err(error) => {
                // Stop the actor, because the state may hold a half-applied entry that no message
                // or timer may see. The callers of this `Apply` get no reply, although their
                // entries stay committed.
                ctx.stop();
                return self.deps.exit.engine_failed("applier", &error);
            }
        };

        if let Some(before) = overlay {
            self.report_spent(before);
        }
        self.prepare_readers(&mut applied.effects);
        let previous = self.publish(&applied.effects);

        self.notify_actors(applied.effects, applied.new_term);
        self.notify_callers(applied.results);
        self.retry_lost(&apply.entries);
        self.notify_raft(applied.conf_changes, apply.wants_ack.then_some(last), ctx);
        self.metrics.proposals_applied.set(last.0 as f64);

        // Drop the old state last, so that no caller waits while its key index nodes are freed.
        drop(previous);
        self.after_change(ctx);
    }

    /// Stops this member after its removal. The delay lets peers learn of the removal, and callers
    /// get their replies.
    fn stop_removed(&self, ctx: &mut Context<Self>) {
        ctx.run_later(REMOVED_STOPS_AFTER, |this, _| this.deps.exit.removed());
    }
}

impl Actor for Applier {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        let (applied, v2) = (self.machine.applied(), self.machine.v2.freeze());
        self.publish_local(|local| local.push_v2(applied, v2));
        // The engine may hold alarms from before the restart.
        self.alarms_changed();
        // Force a snapshot if the previous process may have exited after lowering the cluster
        // version, but before taking the snapshot that a downgrade needs.
        let Membership { cluster_version, downgrade, .. } = self.machine.members;
        let is_lowered = downgrade.is_some() && cluster_version == downgrade;
        if is_lowered && self.machine.applied() > self.snapshots.last() {
            self.force_snapshot();
            self.publish_local(|_| {});
            self.after_change(ctx);
        }
        if !self.nospace {
            let shared = &self.deps.shared;
            shared.set_disarmed(self.options.quota.disarmed_before(shared.sizes().live));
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

impl Handler<Acknowledge> for Applier {
    type Result = ();

    fn handle(&mut self, Acknowledge(index): Acknowledge, _: &mut Self::Context) {
        match self.backlog.held.back_mut() {
            Some(held) => held.wants_ack = true,
            None if self.deps.exit.failed() => {}
            None => self.deps.raft.do_send(Applied(index)),
        }
    }
}

impl Handler<DropWaiters> for Applier {
    type Result = ();

    fn handle(&mut self, _: DropWaiters, _: &mut Self::Context) {
        self.waiters = PendingProposals::default();
        for apply in &mut self.backlog.held {
            apply.waiters.clear();
        }
    }
}
