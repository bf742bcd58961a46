//! Cuts applied writes into batches for the committer, as `BatchRule` and `SnapshotRule` decide.
//!
//! The committer has one batch at a time, and further batches queue up here. A batch is usually
//! buffered, because the WAL is durable. It is synced:
//!
//! - before a snapshot is recorded, every `snapshot-count` entries or 256 MiB of WAL
//! - 10 s after the first buffered commit
//! - for a defragmentation, `etcdctl snapshot save`, the call `Hash`, and a compaction with
//!   `--physical`
//! - at shutdown
//! - always with the engine `bbolt`, because other tools read its file
//!
//! Until a value is in the engine, reads find it in the MVCC snapshot's overlay. From 16 MiB there,
//! the applier slows down to the speed of the engine (`src/core/write_throttle.rs`). At 64 MiB it
//! stops. A small memory budget lowers both limits.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use engine_api::Durability;
use failpoint::failpoint;
use tokio::sync::oneshot;

use super::backlog::OVERLAY_BATCHES;
use super::{Applier, Options};
use crate::actors::answer;
use crate::actors::committer::{BatchCommitted, Commit};
use crate::actors::raft::VersionLowered;
use crate::actors::snapshotter::TakeSnapshot;
use crate::core::apply::Effects;
use crate::core::batch_rule::{Action, BatchRule, Unbatched};
use crate::core::durability::DurabilityPolicy;
use crate::core::membership::Membership;
use crate::core::mvcc::saved_index::Encoder;
use crate::core::types::{Index, Term, Uptime};
use crate::core::v2::StoreSnapshot;

/// Brings all applied entries to the engine's disk. The answer is the last index on the disk.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Checkpoint(pub oneshot::Sender<Index>);

/// Brings all applied entries into the engine, where views show them. The answer is the last index in the engine. A
/// crash may undo it.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Flush(pub oneshot::Sender<Index>);

/// Asks for a snapshot at this applied index or later, unless one is under way. The answer is false if that needs
/// another entry first: a received database may be ahead of its snapshot.
#[derive(Message)]
#[rtype(result = "bool")]
pub struct RecordSnapshot(pub Index);

/// The batches on their way to the engine, and what the next one is needed for.
pub(super) struct Batches {
    rule: BatchRule,
    pub(super) durability: DurabilityPolicy,
    /// Whether the next batch has to be durable.
    pub(super) wants_durable: bool,
    has_durability_timer: bool,
    /// These callers wait until the next batch is durable.
    checkpoints: Vec<oneshot::Sender<Index>>,
    /// These callers wait until the engine has the next batch.
    flushes: Vec<oneshot::Sender<Index>>,
    /// Empty while the committer is idle.
    queue: VecDeque<PendingBatch>,
    in_flight: InFlightBatch,
}

impl Batches {
    pub(super) fn new(options: &Options, now: Uptime) -> Self {
        Batches {
            rule: BatchRule::new(options.batch_interval, options.batch_limit),
            durability: DurabilityPolicy::new(now),
            wants_durable: false,
            has_durability_timer: false,
            checkpoints: Vec::new(),
            flushes: Vec::new(),
            queue: VecDeque::new(),
            in_flight: InFlightBatch::default(),
        }
    }
}

/// A batch that waits for the committer.
struct PendingBatch {
    commit: Commit,
    waits: InFlightBatch,
    /// The number of its operations that delete revisions for a compaction, or belong to other tables than `key`.
    deletes: usize,
    /// The bytes of its changes of keys.
    bytes: usize,
}

/// The state at a batch, and the callers that wait for the batch.
#[derive(Default)]
struct InFlightBatch {
    term: Term,
    members: Option<Arc<Membership>>,
    v2: Option<StoreSnapshot>,
    checkpoints: Vec<oneshot::Sender<Index>>,
    flushes: Vec<oneshot::Sender<Index>>,
    /// The index of the store, if a file is due.
    index: Option<Encoder>,
}

impl Applier {
    /// Takes a snapshot of all applied entries, because the cluster's version was lowered. A server of the older
    /// release reads the log from its newest snapshot on. It would stop at the earlier entry that set the higher
    /// version.
    pub(super) fn force_snapshot(&mut self) {
        let applied = self.machine.applied();
        self.deps.raft.do_send(VersionLowered(applied));
        if !self.deps.installer.is_persistent() {
            // No other server can take over an in-memory engine.
            return;
        }
        tracing::info!(
            "applied-index" = applied.0,
            "Cluster version downgrade detected, forcing snapshot"
        );
        Arc::make_mut(&mut self.local).downgrade_snapshot = Some(applied);
        self.snapshots.request(applied);
        self.batches.wants_durable = true;
    }

    /// Cuts a batch if enough changes wait, and otherwise sets a timer for it. To be called after each change.
    pub(super) fn after_change(&mut self, ctx: &mut Context<Self>) {
        let v2_nodes = self.machine.v2.tree().size() as u64;
        if self.snapshots.becomes_due(self.machine.applied(), v2_nodes) {
            self.batches.wants_durable = true;
        }
        self.metrics.overlay_writes.set(self.machine.store.now().uncommitted() as f64);
        self.overlay_used.set(self.machine.store.overlay_bytes() as f64);
        match self.batches.rule.decide(self.unbatched()) {
            Action::Cut => self.cut(ctx),
            Action::StartTimer(interval) => {
                ctx.run_later(interval, |this, ctx| {
                    if this.batches.rule.timer_fired(this.unbatched()) {
                        this.cut(ctx);
                    }
                });
            }
            Action::Wait => {}
        }
    }

    fn unbatched(&self) -> Unbatched {
        let (writes, is_dirty) = self.machine.waiting();
        Unbatched {
            writes,
            bytes: self.machine.store.pending_bytes(),
            is_dirty,
            is_awaited: self.batches.wants_durable || !self.batches.flushes.is_empty(),
            is_committing: self.is_committing(),
        }
    }

    /// Sets a timer for a durable batch, so that buffered batches reach the disk in time even without further changes.
    fn schedule_durable_batch(&mut self, ctx: &mut Context<Self>) {
        let Some(due) =
            self.batches.durability.due().filter(|_| !self.batches.has_durability_timer)
        else {
            return;
        };
        self.batches.has_durability_timer = true;
        let left = Duration::from_millis(due.since_ms(self.deps.shared.now()));
        ctx.run_later(left, |this, ctx| {
            this.batches.has_durability_timer = false;
            if this.batches.durability.due().is_some_and(|due| due <= this.deps.shared.now()) {
                this.batches.wants_durable = true;
                this.after_change(ctx);
            } else {
                // There was a durable batch in the meantime, and buffered batches after it.
                this.schedule_durable_batch(ctx);
            }
        });
    }

    /// Makes a batch of all waiting changes. The committer gets it when it has committed the batches before.
    pub(super) fn cut(&mut self, ctx: &mut Context<Self>) {
        if self.deps.exit.failed() {
            // There may be a part of an entry among the changes. The next start would apply the entry on top of it.
            return;
        }
        failpoint!("commitBeforePreCommitHook");
        let deletes = self.machine.waiting().0 - self.machine.store.pending();
        let bytes = self.machine.store.pending_bytes();
        let (mut batch, index) = self.machine.cut();
        failpoint!("commitAfterPreCommitHook");
        let now = self.deps.shared.published.load_full();
        let at_once = self.batches.wants_durable || now.engine.others_read();
        let durability = self.batches.durability.cut(self.deps.shared.now(), at_once);
        self.batches.wants_durable = false;
        let is_durable = durability == Durability::Durable;
        let saved = if is_durable { self.begin_key_index_save(&mut batch, ctx) } else { None };
        let waits = InFlightBatch {
            term: self.machine.term(),
            members: Some(now.members.clone()),
            v2: Some(self.machine.v2.freeze()),
            checkpoints: std::mem::take(&mut self.batches.checkpoints),
            flushes: std::mem::take(&mut self.batches.flushes),
            index: saved,
        };
        let engine = now.engine.clone();
        let commit = Commit { engine, batch, index, durability };
        self.batches.queue.push_back(PendingBatch { commit, waits, deletes, bytes });
        if !self.is_committing() {
            self.commit_next();
        }
        // Readers still find these changes in the published state.
        self.schedule_durable_batch(ctx);
    }

    /// Sends the next batch to the committer, which has none.
    fn commit_next(&mut self) {
        let Some(PendingBatch { commit, waits, bytes, .. }) = self.batches.queue.pop_front() else {
            return;
        };
        self.backlog.commit_begins(bytes);
        if let Some(v2) = &waits.v2 {
            self.publish_local(|local| local.push_v2(commit.index, v2.clone()));
        }
        self.batches.in_flight = waits;
        self.deps.committer.do_send(commit);
    }

    /// Whether so many deletes of a compaction wait for the engine that no more revisions may be dropped. Entries may
    /// have to wait for the batches that have them.
    pub(super) fn deletes_are_full(&self) -> bool {
        let cut: usize = self.batches.queue.iter().map(|cut| cut.deletes).sum();
        let deletes = cut + self.machine.waiting().0 - self.machine.store.pending();
        self.is_committing() && deletes >= OVERLAY_BATCHES * self.options.batch_limit
    }
}

impl Handler<BatchCommitted> for Applier {
    type Result = ();

    fn handle(&mut self, committed: BatchCommitted, ctx: &mut Self::Context) {
        self.backlog.commit_ends();
        self.machine.store.committed();
        self.publish(&Effects::default());
        let done = std::mem::take(&mut self.batches.in_flight);
        self.commit_next();
        for flush in done.flushes {
            answer(flush, committed.index);
        }
        if committed.durable {
            for checkpoint in done.checkpoints {
                answer(checkpoint, committed.index);
            }
            if let (Some(members), Some(v2)) = (done.members, done.v2)
                && self.snapshots.take_at(committed.index)
            {
                let (index, term) = (committed.index, done.term);
                self.deps.snapshotter.do_send(TakeSnapshot { index, term, members, v2 });
            }
        }
        if let Some(index) = done.index {
            self.write_index(index, ctx);
        }
        self.waiters.retain(|_, waiter| !waiter.is_closed());
        self.apply_held(ctx);
        self.after_change(ctx);
        self.tried_to_save(ctx);
    }
}

impl Handler<Checkpoint> for Applier {
    type Result = ();

    fn handle(&mut self, Checkpoint(reply): Checkpoint, ctx: &mut Self::Context) {
        self.batches.checkpoints.push(reply);
        self.batches.wants_durable = true;
        if !self.is_committing() {
            self.cut(ctx);
        }
    }
}

impl Handler<RecordSnapshot> for Applier {
    type Result = bool;

    fn handle(&mut self, RecordSnapshot(index): RecordSnapshot, ctx: &mut Self::Context) -> bool {
        if self.snapshots.has_taken(index) {
            return true;
        }
        self.snapshots.request(index);
        self.batches.wants_durable = true;
        self.after_change(ctx);
        self.machine.applied() > self.snapshots.last()
    }
}

impl Handler<Flush> for Applier {
    type Result = ();

    fn handle(&mut self, Flush(reply): Flush, ctx: &mut Self::Context) {
        self.batches.flushes.push(reply);
        if !self.is_committing() {
            self.cut(ctx);
        }
    }
}
