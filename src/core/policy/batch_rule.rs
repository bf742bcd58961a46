//! Decides when applied writes are cut into a batch for the storage engine.
//!
//! By default that is after 100 ms, 10,000 writes or 4 MiB, whichever comes first. While a commit
//! is running, only the byte limit triggers a cut, since a new batch could only wait.
//!
//! No client waits for a batch: a majority has already fsynced the writes, and reads find them in
//! the overlay. `durability.rs` decides which batches are synced.

use std::time::Duration;

/// A larger batch may not fit the engine's cache, which would write pages and then read them back.
pub const BATCH_BYTES: usize = 4 << 20;

/// What was applied since the last cut.
#[derive(Clone, Copy, Default, Debug)]
pub struct Unbatched {
    pub writes: usize,
    pub bytes: usize,
    /// Whether there is anything to commit. This is true even without writes if the applied index
    /// has advanced.
    pub is_dirty: bool,
    /// Whether something, such as a snapshot, is waiting for the next batch. The batch is then cut
    /// even if empty.
    pub is_awaited: bool,
    /// Whether the engine is still committing an earlier batch.
    pub is_committing: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    Cut,
    /// Call [`BatchRule::timer_fired`] after this time.
    StartTimer(Duration),
    Wait,
}

#[derive(Debug)]
pub struct BatchRule {
    interval: Duration,
    writes_max: usize,
    has_timer: bool,
}

impl BatchRule {
    /// Takes `--backend-batch-interval` and `--backend-batch-limit`.
    pub fn new(interval: Duration, writes_max: usize) -> Self {
        BatchRule { interval, writes_max, has_timer: false }
    }

    /// Decides what to do next. Call this after each change, and after each commit.
    pub fn decide(&mut self, now: Unbatched) -> Action {
        if !now.is_dirty && !now.is_awaited {
            Action::Wait
        } else if now.bytes >= BATCH_BYTES {
            Action::Cut
        } else if now.is_committing {
            Action::Wait
        } else if now.is_awaited || now.writes >= self.writes_max {
            Action::Cut
        } else if self.has_timer {
            Action::Wait
        } else {
            self.has_timer = true;
            Action::StartTimer(self.interval)
        }
    }

    /// Returns whether to cut a batch. Returns false during a commit, because `decide` is called
    /// when the commit ends.
    pub fn timer_fired(&mut self, now: Unbatched) -> bool {
        self.has_timer = false;
        now.is_dirty && !now.is_committing
    }
}

#[cfg(test)]
mod tests {
    use super::Action::{Cut, StartTimer, Wait};
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(100);

    fn dirty(writes: usize, bytes: usize) -> Unbatched {
        Unbatched { writes, bytes, is_dirty: true, ..Unbatched::default() }
    }

    #[test]
    fn each_limit_cuts_but_only_the_bytes_during_a_commit() {
        for (now, when_idle, when_committing) in [
            (Unbatched::default(), Wait, Wait),
            (dirty(0, 0), StartTimer(INTERVAL), Wait),
            (dirty(9_999, BATCH_BYTES - 1), StartTimer(INTERVAL), Wait),
            (dirty(10_000, 1), Cut, Wait),
            (dirty(1, BATCH_BYTES), Cut, Cut),
            (Unbatched { is_awaited: true, ..Unbatched::default() }, Cut, Wait),
        ] {
            let decide = |now| BatchRule::new(INTERVAL, 10_000).decide(now);
            assert_eq!(decide(now), when_idle, "{now:?}");
            assert_eq!(
                decide(Unbatched { is_committing: true, ..now }),
                when_committing,
                "{now:?}"
            );
        }
    }

    #[test]
    fn one_timer_runs_at_a_time_and_no_write_is_left_without_one() {
        let mut rule = BatchRule::new(INTERVAL, 10_000);
        assert_eq!(rule.decide(dirty(1, 1)), StartTimer(INTERVAL));
        assert_eq!(rule.decide(dirty(2, 2)), Wait);
        assert!(!rule.timer_fired(Unbatched { is_committing: true, ..dirty(2, 2) }));
        assert_eq!(rule.decide(dirty(2, 2)), StartTimer(INTERVAL));
        assert!(rule.timer_fired(dirty(2, 2)));
        assert_eq!(rule.decide(dirty(1, 1)), StartTimer(INTERVAL));
        assert!(!rule.timer_fired(Unbatched::default()), "a limit has cut in the meantime");
    }
}
