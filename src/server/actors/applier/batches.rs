//! Cuts applied writes into batches for the committer, as `BatchRule` and `SnapshotRule` decide.
//!
//! The committer handles one batch at a time, and further batches queue up here. **A batch is sent
//! only once this member's WAL has its entries**, since the engine may write the batch to disk at
//! any time. Raft snapshots, saves of the key index and database exports all wait for a batch, so
//! they cannot get ahead of the WAL either.
//!
//! A batch is usually committed without an fsync, because the WAL is durable. The engine is synced:
//!
//! - before a snapshot is recorded, every `snapshot-count` entries or `snapshot_bytes` of WAL
//! - 10 s after the last sync, if anything was written since
//! - after 1,000 to 5,000 deletes of a compaction, so that the engine can reuse their space
//! - for a defragmentation, `etcdctl snapshot save`, the `Hash` call, and a compaction with
//!   `--physical`
//! - before the key index is saved, and at shutdown
//! - always with the `bbolt` engine, because other tools read its file
//!
//! Until a value is in the engine, reads find it in the MVCC snapshot's overlay. Once the overlay
//! holds 16 MiB, the applier slows down to the speed of the engine
//! (`src/core/policy/write_throttle.rs`). At 64 MiB the applier pauses. A small memory budget
//! lowers both limits.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use engine_api::Durability;
use failpoint::failpoint;
use quorate_core::apply::Effects;
use quorate_core::cluster::membership::Membership;
use quorate_core::invariants::check_committed;
use quorate_core::mvcc::saved_index::Encoder;
use quorate_core::policy::batch_rule::{Action, BatchRule, Unbatched};
use quorate_core::policy::durability::{DurabilityPolicy, deletes_per_sync};
use quorate_core::types::{Index, Term, Uptime};
use quorate_core::v2::StoreSnapshot;
use tokio::sync::oneshot;

use super::{Applier, Options};
use crate::actors::answer;
use crate::actors::committer::{BatchCommitted, Commit};
use crate::actors::invariants::uphold;
use crate::actors::raft::{AwaitSynced, VersionLowered};
use crate::actors::snapshotter::TakeSnapshot;
use crate::state::shared::Overlay;

/// Commits all applied entries to the engine, and syncs it. Replies with the last durable index.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Checkpoint(pub oneshot::Sender<Index>);

/// Commits all applied entries to the engine, so that engine views contain them. Replies with the
/// last index in the engine. The commit is not necessarily synced, so a crash may undo it.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Flush(pub oneshot::Sender<Index>);

/// Requests a raft snapshot at this applied index or later, unless such a snapshot exists. Returns
/// false if another entry has to be applied first. That happens when a database received from the
/// leader is ahead of the index of its raft snapshot.
#[derive(Message)]
#[rtype(result = "bool")]
pub struct RecordSnapshot(pub Index);

/// The batches that are queued or being committed, and the requirements for the next batch.
pub(super) struct Batches {
    rule: BatchRule,
    pub(super) durability: DurabilityPolicy,
    /// Whether the next batch has to be durable.
    pub(super) wants_durable: bool,
    /// The number of compaction deletes in the next batch.
    pub(super) deletes: usize,
    has_durability_timer: bool,
    /// The index of the last entry that raft has sent to the applier. The WAL must reach this index
    /// before the next batch is committed. The applied index can be higher after a snapshot
    /// install, but the batch does not wait for the WAL to reach the applied index.
    pub(super) last_entry: Index,
    /// The engine's applied index once it has all batches that have been cut.
    pub(super) last_cut: Index,
    /// Callers to reply to once the next batch is durable.
    checkpoints: Vec<oneshot::Sender<Index>>,
    /// Callers to reply to once the engine has the next batch.
    flushes: Vec<oneshot::Sender<Index>>,
    /// Batches not yet sent to the committer, oldest first.
    queue: VecDeque<PendingBatch>,
    in_flight: InFlightBatch,
}

impl Batches {
    pub(super) fn new(options: &Options, applied: Index, now: Uptime) -> Self {
        Batches {
            rule: BatchRule::new(options.batch_interval, options.batch_limit),
            durability: DurabilityPolicy::new(now),
            wants_durable: false,
            deletes: 0,
            has_durability_timer: false,
            last_entry: Index(0),
            last_cut: applied,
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
    /// The WAL must be synced up to this index before the batch is sent.
    last_entry: Index,
    waits: InFlightBatch,
    /// The size of the batch's writes to the `key` table.
    bytes: usize,
}

/// What is needed once a batch is committed: the state for a raft snapshot, and the waiting
/// callers.
#[derive(Default)]
struct InFlightBatch {
    index: Index,
    is_durable: bool,
    term: Term,
    members: Option<Arc<Membership>>,
    v2: Option<StoreSnapshot>,
    checkpoints: Vec<oneshot::Sender<Index>>,
    flushes: Vec<oneshot::Sender<Index>>,
    /// The key index as of this batch, if it is due to be saved.
    key_index: Option<Encoder>,
}

impl Applier {
    /// Requests a raft snapshot, because the cluster version was lowered. A server of the older
    /// release replays the WAL from the newest snapshot. Without a new snapshot, it would replay
    /// the entry that set the higher version, and exit.
    pub(super) fn force_snapshot(&mut self) {
        let applied = self.machine.applied();
        self.deps.raft.do_send(VersionLowered(applied));
        if !self.deps.installer.is_persistent() {
            // An in-memory engine needs no snapshot, because no other server can start from it.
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

    /// Cuts a batch or starts the batch timer, as the rules decide. Call this after each change.
    pub(super) fn after_change(&mut self, ctx: &mut Context<Self>) {
        let v2_nodes = self.machine.v2.tree().size() as u64;
        if self.snapshots.becomes_due(self.machine.applied(), v2_nodes) {
            self.batches.wants_durable = true;
        }
        self.metrics.overlay_writes.set(self.machine.store.now().uncommitted() as f64);
        self.overlay_used.set(self.machine.store.overlay_bytes() as f64);
        self.deps.shared.disk.set_overlay(self.overlay());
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

    pub(super) fn overlay(&self) -> Overlay {
        let store = &self.machine.store;
        let (rows, bytes) = (store.now().uncommitted() as u64, store.overlay_bytes() as u64);
        Overlay { index: self.machine.applied(), rows, bytes }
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

    /// Starts a timer, so that buffered batches are synced on time even without further writes.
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
                // A durable batch in the meantime has moved or cleared the deadline.
                this.schedule_durable_batch(ctx);
            }
        });
    }

    /// Whether a batch is queued or being committed.
    pub(super) fn is_committing(&self) -> bool {
        self.backlog.has_commit() || !self.batches.queue.is_empty()
    }

    /// Turns all unbatched writes into a batch, and queues it for the committer.
    pub(super) fn cut(&mut self, ctx: &mut Context<Self>) {
        if self.deps.exit.failed() {
            // Commit nothing after a failure: the writes may include a half-applied entry, which a
            // restart would apply again.
            return;
        }
        failpoint!("commitBeforePreCommitHook");
        self.batches.deletes = 0;
        let bytes = self.machine.store.pending_bytes();
        let (mut batch, index) = self.machine.cut();
        failpoint!("commitAfterPreCommitHook");
        let now = self.deps.shared.published.load_full();
        let at_once = self.batches.wants_durable || now.engine.abilities().others_read;
        let durability = self.batches.durability.cut(self.deps.shared.now(), at_once);
        self.batches.wants_durable = false;
        let is_durable = durability == Durability::Durable;
        let saved = if is_durable { self.begin_key_index_save(&mut batch, ctx) } else { None };
        let waits = InFlightBatch {
            index,
            is_durable,
            term: self.machine.term(),
            members: Some(now.members.clone()),
            v2: Some(self.machine.v2.freeze()),
            checkpoints: std::mem::take(&mut self.batches.checkpoints),
            flushes: std::mem::take(&mut self.batches.flushes),
            key_index: saved,
        };
        let engine = now.engine.clone();
        let previous = std::mem::replace(&mut self.batches.last_cut, index);
        let commit = Commit { engine, batch, previous, index, durability };
        let (is_first, last_entry) = (!self.is_committing(), self.batches.last_entry);
        self.batches.queue.push_back(PendingBatch { commit, last_entry, waits, bytes });
        if is_first {
            self.commit_next(ctx);
        }
        self.schedule_durable_batch(ctx);
    }

    /// Sends the next queued batch, as soon as the WAL has its entries. The committer must be idle.
    fn commit_next(&mut self, ctx: &mut Context<Self>) {
        if let Some(next) = self.batches.queue.front()
            && next.last_entry > self.deps.shared.synced().index
        {
            let (reply, synced) = oneshot::channel();
            self.deps.raft.do_send(AwaitSynced(next.last_entry, reply));
            ctx.spawn(synced.into_actor(self).map(|synced, this, ctx| {
                // The channel closes without a reply only if the member is stopping.
                if synced.is_ok() {
                    this.commit_next(ctx);
                }
            }));
            return;
        }
        let Some(PendingBatch { commit, waits, bytes, .. }) = self.batches.queue.pop_front() else {
            return;
        };
        self.backlog.commit_begins(bytes);
        if let Some(v2) = &waits.v2 {
            self.publish_local(|local| local.push_v2(commit.index, v2.clone()));
        }
        self.batches.in_flight = waits;
        self.deps.shared.disk.set_commit_due(Some(commit.due(self.deps.shared.now())));
        self.deps.committer.do_send(commit);
    }

    /// Whether the next batch has reached its limit of compaction deletes, so that compaction has
    /// to wait. The limit keeps commits short, since client writes can stall behind a long commit.
    /// It allows more deletes than writes, so that compaction keeps up even if the engine is the
    /// bottleneck.
    pub(super) fn deletes_are_full(&self) -> bool {
        let writes = self.machine.store.pending();
        // With large values, many batches are cut during one commit. Only the first of them gets
        // a fixed number of extra deletes.
        let fixed = self.options.batch_limit.min(deletes_per_sync(self.deps.shared.sizes().live));
        let extra = if self.batches.queue.is_empty() { fixed } else { writes };
        self.is_committing() && self.batches.deletes >= writes + extra
    }
}

impl Handler<BatchCommitted> for Applier {
    type Result = ();

    fn handle(&mut self, committed: BatchCommitted, ctx: &mut Self::Context) {
        let InFlightBatch { index, is_durable, .. } = self.batches.in_flight;
        uphold(check_committed((index, is_durable), (committed.index, committed.durable)));
        self.backlog.commit_ends();
        self.machine.store.committed();
        self.publish(&Effects::default());
        let done = std::mem::take(&mut self.batches.in_flight);
        self.commit_next(ctx);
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
        if let Some(index) = done.key_index {
            self.write_index(index, ctx);
        }
        self.waiters.retain(|waiter| !waiter.is_closed());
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
