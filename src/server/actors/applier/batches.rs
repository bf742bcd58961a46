//! Brings the changes into the engine, a batch at a time, and takes snapshots.
//!
//! The committer has a single batch at a time. Further batches are cut while it is busy, so that each is short: applied
//! entries may have to wait for the end of a batch. Most batches are only buffered. A snapshot waits for a batch that
//! is on disk, because the log before the snapshot may be removed.
//!
//! A batch is cut after 100 ms, 10,000 changes or 4 MiB. It need not be durable, because the WAL
//! is. It is durable:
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

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use actix::prelude::*;
use engine_api::Durability;
use failpoint::failpoint;
use tokio::sync::oneshot;

use super::Applier;
use super::backlog::OVERLAY_BATCHES;
use crate::actors::answer;
use crate::actors::committer::{BatchCommitted, Commit};
use crate::actors::snapshotter::TakeSnapshot;
use crate::core::apply::Effects;
use crate::core::membership::Membership;
use crate::core::mvcc::saved_index::Encoder;
use crate::core::types::{Index, Term};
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

/// Bytes of values at which a batch is cut, even if the committer is busy. An engine may write the pages of a larger
/// batch and read them again, because they do not fit into its cache together.
const BATCH_BYTES: usize = 4 << 20;
/// To write so few nodes of the v2 API takes a few milliseconds, so their snapshots need not be rare.
const FEW_V2_NODES: u64 = 2000;

/// With so many entries for each further node, snapshots cost a hundredth of the entries' own time.
const ENTRIES_PER_V2_NODE: u64 = 10;
/// A start applies so many entries of the v2 API again in some tenths of a second. etcd 3.4 has as many between two
/// snapshots.
const V2_ENTRIES: u64 = 100_000;
/// A larger tree waits for this part of its nodes in entries. So an entry pays for writing so many nodes at most, and a
/// start spends most of its time on the snapshot.
const PART_OF_V2: u64 = 6;

/// The number of entries between two snapshots. A snapshot has all nodes of the v2 API, however few have changed. So
/// with many nodes, it waits for more entries than `snapshot_count`.
fn entries_between(snapshot_count: u64, v2_nodes: u64) -> u64 {
    let further = v2_nodes.saturating_sub(FEW_V2_NODES);
    snapshot_count.max((further * ENTRIES_PER_V2_NODE).min(V2_ENTRIES)).max(further / PART_OF_V2)
}

/// A batch that waits for the committer.
pub(super) struct PendingBatch {
    commit: Commit,
    waits: InFlightBatch,
    /// The number of its operations that delete revisions for a compaction, or belong to other tables than `key`.
    deletes: usize,
    /// The bytes of its changes of keys.
    bytes: usize,
}

/// The state at a batch, and the callers that wait for the batch.
#[derive(Default)]
pub(super) struct InFlightBatch {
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
        let (applied, shared) = (self.machine.applied(), &self.deps.shared);
        if !self.deps.installer.is_persistent() {
            // No other server starts on an engine in memory. But this member may send entries to such a server.
            shared.snapshot.store(applied.0, Ordering::Release);
            shared.lowered.store(applied.0, Ordering::Release);
            return;
        }
        tracing::info!(
            "applied-index" = applied.0,
            "Cluster version downgrade detected, forcing snapshot"
        );
        shared.lowered.store(applied.0, Ordering::Release);
        self.snapshot_floor = applied;
        self.snapshot_wanted = true;
        self.bytes_since_snapshot = 0;
        self.durable_wanted = true;
    }

    /// Cuts a batch if enough changes wait, and otherwise sets a timer for it. To be called after each change.
    pub(super) fn after_change(&mut self, ctx: &mut Context<Self>) {
        let since_snapshot = self.machine.applied().0 - self.snapshot_index.0;
        let v2_nodes = self.machine.v2.tree().size() as u64;
        let due = since_snapshot > entries_between(self.options.snapshot_count, v2_nodes)
            || self.bytes_since_snapshot >= self.options.snapshot_bytes;
        if due && !self.snapshot_wanted {
            self.snapshot_wanted = true;
            self.bytes_since_snapshot = 0;
            self.durable_wanted = true;
        }
        let (waiting, dirty) = self.machine.waiting();
        self.metrics.overlay_writes.set(self.machine.store.now().uncommitted() as f64);
        self.overlay_used.set(self.machine.store.overlay_bytes() as f64);
        let due = self.durable_wanted || !self.flushes.is_empty();
        let is_long = self.machine.store.pending_bytes() >= BATCH_BYTES;
        if (self.is_committing() && !is_long) || !(dirty || due) {
            return;
        }
        if is_long || waiting >= self.options.batch_limit || due {
            self.cut(ctx);
        } else if !self.cut_due {
            self.cut_due = true;
            ctx.run_later(self.options.batch_interval, |this, ctx| {
                this.cut_due = false;
                if !this.is_committing() && this.machine.waiting().1 {
                    this.cut(ctx);
                }
            });
        }
    }

    /// Sets a timer for a durable batch, so that buffered batches reach the disk in time even without further changes.
    fn look_at_durability(&mut self, ctx: &mut Context<Self>) {
        let Some(due) = self.batching.due().filter(|_| !self.durable_due) else { return };
        self.durable_due = true;
        let left = Duration::from_millis(due.since_ms(self.deps.shared.now()));
        ctx.run_later(left, |this, ctx| {
            this.durable_due = false;
            if this.batching.due().is_some_and(|due| due <= this.deps.shared.now()) {
                this.durable_wanted = true;
                this.after_change(ctx);
            } else {
                // There was a durable batch in the meantime, and buffered batches after it.
                this.look_at_durability(ctx);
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
        let at_once = self.durable_wanted || now.engine.others_read();
        let durability = self.batching.cut(self.deps.shared.now(), at_once);
        self.durable_wanted = false;
        let is_durable = durability == Durability::Durable;
        let saved = if is_durable { self.begin_key_index_save(&mut batch, ctx) } else { None };
        let waits = InFlightBatch {
            term: self.machine.term(),
            members: Some(now.members.clone()),
            v2: Some(self.machine.v2.freeze()),
            checkpoints: std::mem::take(&mut self.checkpoints),
            flushes: std::mem::take(&mut self.flushes),
            index: saved,
        };
        let engine = now.engine.clone();
        let commit = Commit { engine, batch, index, durability };
        self.cuts.push_back(PendingBatch { commit, waits, deletes, bytes });
        if !self.is_committing() {
            self.commit_next();
        }
        // Readers still find these changes in the published state.
        self.look_at_durability(ctx);
    }

    /// Sends the next batch to the committer, which has none.
    fn commit_next(&mut self) {
        let Some(PendingBatch { commit, waits, bytes, .. }) = self.cuts.pop_front() else { return };
        self.backlog.commit_begins(bytes);
        if let Some(v2) = &waits.v2 {
            self.deps.shared.note_v2(commit.index, v2.clone());
        }
        self.in_flight = waits;
        self.deps.committer.do_send(commit);
    }

    /// Whether so many deletes of a compaction wait for the engine that no more revisions may be dropped. Entries may
    /// have to wait for the batches that have them.
    pub(super) fn deletes_are_full(&self) -> bool {
        let cut: usize = self.cuts.iter().map(|cut| cut.deletes).sum();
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
        let done = std::mem::take(&mut self.in_flight);
        self.commit_next();
        for flush in done.flushes {
            answer(flush, committed.index);
        }
        if committed.durable {
            for checkpoint in done.checkpoints {
                answer(checkpoint, committed.index);
            }
            if self.snapshot_wanted
                && committed.index > self.snapshot_index
                && committed.index >= self.snapshot_floor
                && let (Some(members), Some(v2)) = (done.members, done.v2)
            {
                self.snapshot_wanted = false;
                self.snapshot_index = committed.index;
                let (index, term) = (committed.index, done.term);
                self.deps.shared.snapshot_asked.store(index.0, Ordering::Release);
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
        self.checkpoints.push(reply);
        self.durable_wanted = true;
        if !self.is_committing() {
            self.cut(ctx);
        }
    }
}

impl Handler<RecordSnapshot> for Applier {
    type Result = bool;

    fn handle(&mut self, RecordSnapshot(index): RecordSnapshot, ctx: &mut Self::Context) -> bool {
        if self.deps.shared.snapshot_asked.load(Ordering::Acquire) >= index.0 {
            return true;
        }
        self.snapshot_floor = self.snapshot_floor.max(index);
        self.snapshot_wanted = true;
        self.durable_wanted = true;
        self.after_change(ctx);
        self.machine.applied() > self.snapshot_index
    }
}

impl Handler<Flush> for Applier {
    type Result = ();

    fn handle(&mut self, Flush(reply): Flush, ctx: &mut Self::Context) {
        self.flushes.push(reply);
        if !self.is_committing() {
            self.cut(ctx);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_v2_tree_is_seldom_written_and_a_start_stays_short() {
        for (snapshot_count, v2_nodes, entries) in [
            (10_000, 10, 10_000),
            (100, 1000, 100),
            (10_000, 10_000, 80_000),
            (10_000, 100_000, 100_000),
            (10_000, 600_000, 100_000),
            (10_000, 1_202_000, 200_000),
            (500_000, 1_000_000, 500_000),
            (u64::MAX, 1_000_000, u64::MAX),
        ] {
            assert_eq!(entries_between(snapshot_count, v2_nodes), entries, "{v2_nodes} nodes");
        }
    }
}
