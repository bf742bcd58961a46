//! Totals over all connections. A connection reports its changes in batches, so that a small
//! request does not write to memory that all threads share.

use std::sync::atomic::AtomicIsize;
use std::sync::atomic::Ordering::Relaxed;

/// The sum of what [`BatchedCounter`]s have reported.
#[derive(Default)]
pub(super) struct Total(AtomicIsize);

impl Total {
    pub(super) fn get(&self) -> usize {
        // Reports from two threads may be reordered, so the total can briefly be negative.
        self.0.load(Relaxed).max(0) as usize
    }
}

/// A counter that is reported to its [`Total`] whenever it has drifted by `GRAIN`, or reaches zero.
#[derive(Default)]
pub(super) struct BatchedCounter<const GRAIN: usize> {
    now: AtomicIsize,
    reported: AtomicIsize,
}

impl<const GRAIN: usize> BatchedCounter<GRAIN> {
    /// Changes the count. Returns the new count, and by how much `total` has changed.
    pub(super) fn add(&self, by: isize, total: &Total) -> (usize, isize) {
        let now = self.now.fetch_add(by, Relaxed) + by;
        let unreported = now.abs_diff(self.reported.load(Relaxed));
        let is_due = unreported >= GRAIN || (now == 0 && unreported > 0);
        (now as usize, if is_due { self.report(total) } else { 0 })
    }

    /// Brings `total` up to date. Returns by how much it has changed.
    pub(super) fn report(&self, total: &Total) -> isize {
        let now = self.now.load(Relaxed);
        let change = now - self.reported.swap(now, Relaxed);
        total.0.fetch_add(change, Relaxed);
        change
    }

    pub(super) fn get(&self) -> usize {
        self.now.load(Relaxed) as usize
    }
}
