//! Decides which engine batches are synced to disk.
//!
//! The WAL makes acknowledged writes durable, so most batches can be buffered. They must not stay
//! buffered for long, because:
//!
//! - an engine may be unable to reuse space that was freed since its last sync
//! - a restart replays everything that was not synced
//! - if a dead member's WAL is lost, only the synced batches can be recovered
//!
//! So a durable batch becomes due even if no further write arrives.

use engine_api::Durability;

use crate::types::Uptime;

/// Buffered batches are synced this long after the previous durable batch.
pub const DURABLE_AFTER_MS: u64 = 10_000;

/// Returns how many rows a compaction may delete between two syncs of a store with this many live
/// bytes.
///
/// Each delete may change another page. A copy-on-write engine holds the new page in its cache, and
/// keeps the old page in its file until a later sync. So the limit lets a sixteenth of the pages
/// change. The lower bound keeps syncs rare, and the upper bound keeps them short.
pub fn deletes_per_sync(live_bytes: u64) -> usize {
    const PAGE_BYTES: u64 = 4096;
    (live_bytes / PAGE_BYTES / 16).clamp(1_000, 5_000) as usize
}

/// Tracks whether the engine has unsynced batches, and when they have to be synced.
#[derive(Clone, Copy, Debug)]
pub struct DurabilityPolicy {
    /// When the last durable batch was cut.
    whole: Uptime,
    /// Whether a buffered batch has been cut since the last durable batch.
    buffered: bool,
    /// The number of rows that compaction has deleted since the last durable batch.
    deletes: usize,
}

impl DurabilityPolicy {
    /// Creates the policy. Everything in the engine must be durable at `now`.
    pub fn new(now: Uptime) -> Self {
        DurabilityPolicy { whole: now, buffered: false, deletes: 0 }
    }

    /// Records that compaction has added this many deletes to the next batch. Returns whether that
    /// batch is due now, as a durable one.
    #[must_use]
    pub fn add_deletes(&mut self, deletes: usize, live_bytes: u64) -> bool {
        self.deletes += deletes;
        self.deletes >= deletes_per_sync(live_bytes)
    }

    /// Records that a batch is cut, and returns its durability. `at_once` forces a durable batch.
    pub fn cut(&mut self, now: Uptime, at_once: bool) -> Durability {
        if at_once || now.since_ms(self.whole) >= DURABLE_AFTER_MS {
            *self = DurabilityPolicy::new(now);
            return Durability::Durable;
        }
        self.buffered = true;
        Durability::Buffered
    }

    /// Returns when the next durable batch is due, even an empty one. `None` if nothing is
    /// buffered.
    pub fn due(&self) -> Option<Uptime> {
        self.buffered.then(|| self.whole.plus_ms(DURABLE_AFTER_MS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletes_add_up_across_buffered_batches() {
        let mut policy = DurabilityPolicy::new(Uptime(0));
        let syncs = [999, 0, 1, 1].map(|deletes| {
            let is_due = policy.add_deletes(deletes, 0);
            policy.cut(Uptime(0), is_due) == Durability::Durable
        });
        assert_eq!(syncs, [false, false, true, false]);
    }

    #[test]
    fn a_larger_store_is_synced_after_more_deletes() {
        let limits = [0, 60 << 20, 128 << 20, 1 << 30, u64::MAX].map(deletes_per_sync);
        assert_eq!(limits, [1_000, 1_000, 2_048, 5_000, 5_000]);
    }

    #[test]
    fn nothing_stays_buffered_for_long() {
        use Durability::{Buffered, Durable};
        let mut batching = DurabilityPolicy::new(Uptime(1_000));
        assert_eq!(batching.due(), None, "an idle engine needs no timer");
        for (at, at_once, durability, due) in [
            (1_100, false, Buffered, Some(11_000)),
            (9_000, false, Buffered, Some(11_000)),
            (11_000, false, Durable, None),
            (11_100, false, Buffered, Some(21_000)),
            (12_000, true, Durable, None),
            (90_000, false, Durable, None),
            (90_001, false, Buffered, Some(100_000)),
        ] {
            assert_eq!(batching.cut(Uptime(at), at_once), durability, "at {at}");
            assert_eq!(batching.due(), due.map(Uptime), "after {at}");
        }
    }
}
