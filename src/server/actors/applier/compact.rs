//! Drops compacted revisions in short slices, interleaved with applying entries.

use std::time::Duration;

use actix::prelude::*;
use failpoint::failpoint;
use quorate_core::apply::Effects;
use quorate_core::mvcc::compact::{Compaction, SliceProgress};
use tokio::time::Instant;

use super::Applier;

/// Continues a compaction by up to `limit` revisions.
#[derive(Message)]
#[rtype(result = "Slice")]
pub struct CompactSlice {
    /// The revision of the compaction.
    pub at: i64,
    /// Whether to start over at the first key.
    pub first: bool,
    pub limit: usize,
    /// The slice's time limit. A slice blocks the applier, so it has to be short.
    pub time: Duration,
}

/// The result of a [`CompactSlice`].
#[derive(Clone, Copy, Debug)]
pub struct Slice {
    /// The number of dropped revisions.
    pub dropped: usize,
    /// Whether the compaction is complete.
    pub done: bool,
    /// The fraction of the configured pause to wait before the next slice, from 0 to 1.
    pub part: f64,
    /// How long the slice blocked the applier.
    pub took: Duration,
}

/// The minimum of `Slice::part`. It applies after a slice that deleted little or nothing.
const PART_MIN: f64 = 0.05;

/// The time limit is checked after each step, which drops this many revisions or visits ten times
/// as many keys. A step takes up to 100 us.
const SLICE_STEP: usize = 64;

impl Handler<CompactSlice> for Applier {
    type Result = MessageResult<CompactSlice>;

    fn handle(&mut self, slice: CompactSlice, ctx: &mut Self::Context) -> Self::Result {
        let nothing = |done| Slice { dropped: 0, done, part: 1.0, took: Duration::ZERO };
        if slice.at < self.compaction_floor {
            return MessageResult(nothing(true));
        }
        if self.deletes_are_full() {
            // The compactor retries after a pause.
            return MessageResult(nothing(false));
        }
        let mut compaction = match self.compaction.take() {
            Some(compaction) if !slice.first && compaction.at() == slice.at => compaction,
            _ => Compaction::new(slice.at),
        };
        let held = Instant::now();
        failpoint!("compactAfterAcquiredBatchTxLock");
        let (store, batch) = self.machine.maintenance();
        let revisions = store.now().index().revisions();
        let began = Instant::now();
        let mut sliced = SliceProgress { dropped: 0, done: false };
        // Towards `slice.limit`, a visited key with nothing to drop counts as a tenth of a
        // revision.
        let mut steps = slice.limit.div_ceil(SLICE_STEP);
        while steps > 0 && !sliced.done && sliced.dropped < slice.limit {
            let limit = SLICE_STEP.min(slice.limit - sliced.dropped);
            let step = compaction.slice(store, batch, limit * 10, limit);
            sliced = SliceProgress { dropped: sliced.dropped + step.dropped, done: step.done };
            steps -= 1;
            if began.elapsed() >= slice.time {
                break;
            }
        }
        if sliced.done {
            failpoint!("compactBeforeSetFinishedCompact");
        } else {
            failpoint!("compactBeforeCommitBatch");
            self.compaction = Some(compaction);
        }
        self.batches.deletes += sliced.dropped;
        let live_bytes = self.deps.shared.sizes().live;
        if self.batches.durability.add_deletes(sliced.dropped, live_bytes) {
            self.batches.wants_durable = true;
        }
        if self.machine.store.now().index().revisions() < revisions {
            self.publish(&Effects::default());
        }
        self.after_change(ctx);
        let part = (sliced.dropped as f64 / slice.limit as f64).max(PART_MIN);
        let SliceProgress { dropped, done } = sliced;
        MessageResult(Slice { dropped, done, part, took: held.elapsed() })
    }
}
