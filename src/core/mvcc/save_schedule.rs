//! Decides when to save the key index to a file.
//!
//! A saved index shortens startup, which then reads only the *backlog* from the engine: the changes
//! made since the save. But each save writes the entire index, so a *pause* proportional to the
//! file's size follows each save. Once the backlog is large enough to justify a save
//! ([`Schedule::is_worth_it`]), the first matching row of this table applies:
//!
//! | backlog | save |
//! | --- | --- |
//! | all revisions, because there is no usable file | after the pause |
//! | under 1/16 of the revisions | not yet |
//! | under 1/4 of the revisions | after 8 times the pause |
//! | under one change per 64 bytes of the last file | after the pause |
//! | more, as in a bulk load | at once |

use super::Snapshot;
use super::saved_index::SavePoint;
use crate::types::Uptime;

/// Tracks the last saved index, and when the next save is due.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    /// The smallest backlog, in changes, that is worth a save. Fewer changes are enough if their
    /// values are large.
    changes_min: u64,
    /// The state saved in the newest complete index file.
    last: Option<SavePoint>,
    /// The end of the pause after the last save or failure.
    pause_until: Uptime,
    /// The end of the longer pause that applies to a small backlog.
    long_pause_until: Uptime,
    /// A large backlog of at least this many changes is saved without waiting for the pause.
    save_at_once_after: u64,
    /// The total size of the engine's rows.
    live_bytes: u64,
}

/// The default `changes_min`. Startup reads this many changes in about 50 ms.
pub const CHANGES_MIN: u64 = 50_000;
/// A backlog of this many bytes is worth a save, however few changes it has. The backlog's size is
/// estimated from the mean size of a revision.
const BYTES_MIN: u64 = 256 << 20;

/// The average disk bandwidth that saves may use. The pause after a save is the file's size divided
/// by this rate.
const BUDGET_BYTES_PER_SECOND: u64 = 1 << 20;
/// The pause is this many times longer for a small backlog. Otherwise a large store with steady
/// puts would write nearly as much for its index files as for the puts.
const LONG_PAUSE_FACTOR: u64 = 8;

/// A save may skip the pause if it writes at most this many bytes per change in the backlog. The
/// WAL and the engine write several hundred bytes per change anyway. Without this rule, a restart
/// after loading millions of keys would read most of them from the engine.
const BUDGET_BYTES_PER_CHANGE: u64 = 64;

/// A backlog is large if it has at least 1/4 of all revisions. If a growing store is saved at these
/// intervals, the sizes of all its saves add up to four times the size of the last save.
const LARGE_BACKLOG_DIVISOR: u64 = 4;
/// A backlog of at least 1/16 of all revisions is saved after the long pause.
const SMALL_BACKLOG_DIVISOR: u64 = 16;

/// The pause after a failed save, which usually means a full disk.
const RETRY_MS: u64 = 60_000;

impl Schedule {
    /// Creates a schedule. `last` describes the index file that was loaded at startup, if any.
    pub fn new(changes_min: u64, last: Option<SavePoint>) -> Self {
        Schedule {
            changes_min,
            last,
            pause_until: Uptime(0),
            long_pause_until: Uptime(0),
            save_at_once_after: u64::MAX,
            live_bytes: 0,
        }
    }

    /// Records the size of the engine's rows. With large values, even a few changes are slow to
    /// read.
    pub fn measured(&mut self, live_bytes: u64) {
        self.live_bytes = live_bytes;
    }

    /// The state saved in the newest complete index file.
    pub fn last(&self) -> Option<SavePoint> {
        self.last
    }

    /// The number of changes since the last save, or `None` if there is no index file that startup
    /// could use.
    fn changes_since_save(&self, now: &Snapshot) -> Option<u64> {
        // A compaction beyond the file's revision may have dropped changes that the file lacks.
        let usable = self.last.filter(|last| now.compact_revision <= last.revision)?;
        Some(now.index.changes() - usable.changes)
    }

    /// Whether a save would shorten startup noticeably.
    pub fn is_worth_it(&self, now: &Snapshot) -> bool {
        let revisions = now.index.revisions() as u64;
        let backlog = self.changes_since_save(now).unwrap_or(revisions);
        let mean_bytes = self.live_bytes / revisions.max(1);
        backlog >= self.changes_min || backlog.saturating_mul(mean_bytes) >= BYTES_MIN
    }

    /// When the next save is due if the store stops changing. Returns `None` if the backlog is too
    /// small.
    pub fn due(&self, now: &Snapshot) -> Option<Uptime> {
        if !self.is_worth_it(now) {
            return None;
        }
        let Some(backlog) = self.changes_since_save(now) else {
            // Never skip the pause here, or every compaction could trigger a save.
            return Some(self.pause_until);
        };
        let revisions = now.index.revisions() as u64;
        if backlog < revisions / SMALL_BACKLOG_DIVISOR {
            None
        } else if backlog < revisions / LARGE_BACKLOG_DIVISOR {
            Some(self.long_pause_until)
        } else if backlog < self.save_at_once_after {
            Some(self.pause_until)
        } else {
            Some(Uptime(0))
        }
    }

    /// Whether a save is due at the time `at`.
    pub fn is_due(&self, now: &Snapshot, at: Uptime) -> bool {
        self.due(now).is_some_and(|due| at >= due)
    }

    /// Records a completed save of `bytes` bytes, and starts the pauses.
    pub fn saved(&mut self, basis: SavePoint, bytes: u64, at: Uptime) {
        self.last = Some(basis);
        let pause = bytes * 1000 / BUDGET_BYTES_PER_SECOND;
        self.pause_until = at.plus_ms(pause);
        self.long_pause_until = at.plus_ms(LONG_PAUSE_FACTOR * pause);
        self.save_at_once_after = bytes / BUDGET_BYTES_PER_CHANGE;
    }

    /// Forgets the last file, because the engine was replaced.
    pub fn forget(&mut self) {
        self.last = None;
    }

    /// Records a failed save, and delays the next attempt.
    pub fn failed(&mut self, at: Uptime) {
        self.pause_until = at.plus_ms(RETRY_MS);
        self.long_pause_until = self.pause_until;
        self.save_at_once_after = u64::MAX;
    }
}

#[cfg(test)]
mod tests {
    use engine_api::Batch;

    use super::*;
    use crate::mvcc::Store;
    use crate::mvcc::compact::Compaction;
    use crate::mvcc::saved_index::Mark;
    use crate::types::Revision;

    /// A store after `puts` round-robin puts to `keys` keys, `ops` per transaction, optionally
    /// compacted.
    fn store(keys: i64, puts: i64, ops: i64, compacted: Option<i64>) -> Store {
        let mut store = Store::default();
        for n in 0..puts {
            let revision = Revision { main: n / ops + 2, sub: n % ops };
            store.now.index.put(&(n % keys).to_be_bytes(), revision);
            store.now.revision = revision.main;
        }
        if let Some(at) = compacted {
            store.compact(at).expect("a revision of the store");
            Compaction::new(at).slice(&mut store, &mut Batch::default(), usize::MAX, usize::MAX);
        }
        store
    }

    #[test]
    fn few_changes_are_worth_a_file_if_their_values_are_large() {
        let (mut schedule, store) = (Schedule::new(CHANGES_MIN, None), store(512, 512, 1, None));
        for (live_bytes, is_due) in [(BYTES_MIN / 2, false), (BYTES_MIN, true)] {
            schedule.measured(live_bytes);
            assert_eq!(schedule.is_due(store.now(), Uptime(0)), is_due);
        }
    }

    #[test]
    fn a_file_is_due_when_the_backlog_is_large_enough_and_the_pause_is_over() {
        let mark = Mark { id: 1, applied: 1 };
        let last = Some(SavePoint { mark, revision: 1001, changes: 1000 });
        let last_of_few = Some(SavePoint { mark, revision: 11, changes: 1000 });
        let last_of_many = Some(SavePoint { mark, revision: 9501, changes: 9500 });
        // Each case has the last file, the store, whether a save is due, and whether a save is
        // worthwhile at shutdown.
        for (last, store, due, of_use) in [
            (None, store(1, 0, 1, None), false, false),
            (None, store(30, 30, 1, None), false, false),
            (None, store(100, 100, 1, None), true, true),
            (None, store(1, 5000, 1, None), true, true),
            (None, store(1, 5000, 1, Some(4990)), false, false),
            (last, store(1000, 1000, 1, None), false, false),
            (last, store(1000, 1099, 1, None), false, false),
            (last, store(1000, 1100, 1, None), true, true),
            (last_of_many, store(10_000, 10_132, 1, None), false, true),
            (last_of_many, store(10_000, 10_133, 1, None), true, true),
            // The last file is of no use once a compaction went beyond it.
            (last, store(1000, 1002, 1, Some(1001)), false, false),
            (last, store(1000, 1002, 1, Some(1002)), true, true),
            (last, store(10, 1002, 1, Some(1002)), false, false),
            // A few transactions can make many changes.
            (None, store(200, 200, 100, None), true, true),
            (last_of_few, store(1000, 1500, 100, None), true, true),
        ] {
            let schedule = Schedule::new(100, last);
            let now = store.now();
            let actual = (schedule.is_due(now, Uptime(0)), schedule.is_worth_it(now));
            assert_eq!(
                actual,
                (due, of_use),
                "{last:?}, {} at {}",
                now.live_keys(),
                now.revision()
            );
        }
        let (mut schedule, store) = (Schedule::new(100, None), store(100, 5000, 1, None));
        schedule.saved(SavePoint { mark, revision: 1001, changes: 1000 }, 10 << 20, Uptime(500));
        assert!(!schedule.is_due(store.now(), Uptime(10_499)));
        assert!(schedule.is_due(store.now(), Uptime(10_500)));
        // The backlog is 300 changes out of 1300 revisions, which is under 1/4, so the long pause
        // applies.
        let few = self::store(100, 1300, 1, None);
        assert!(!schedule.is_due(few.now(), Uptime(80_499)), "the files would take too much");
        assert!(schedule.is_due(few.now(), Uptime(80_500)));
        schedule.failed(Uptime(20_000));
        assert!(!schedule.is_due(store.now(), Uptime(79_999)));
        assert!(schedule.is_worth_it(store.now()));
        schedule.forget();
        assert_eq!(schedule.last(), None);
    }

    #[test]
    fn a_store_that_grows_fast_is_saved_without_a_pause() {
        let mark = Mark { id: 1, applied: 1 };
        let basis = SavePoint { mark, revision: 1001, changes: 1000 };
        let mut schedule = Schedule::new(100, None);
        let is_due = |schedule: &Schedule, puts, compacted| {
            schedule.is_due(store(puts, puts, 1, compacted).now(), Uptime(500))
        };
        schedule.saved(basis, 3000 * BUDGET_BYTES_PER_CHANGE, Uptime(500));
        assert!(!is_due(&schedule, 3999, None));
        assert!(is_due(&schedule, 4000, None));
        assert!(!is_due(&schedule, 4000, Some(1002)), "each compaction would write a file");
        schedule.saved(basis, 0, Uptime(500));
        schedule.long_pause_until = Uptime(1000);
        assert!(!is_due(&schedule, 1332, None), "the files would take too much");
        assert!(is_due(&schedule, 1334, None));
        schedule.failed(Uptime(500));
        assert!(!is_due(&schedule, 4000, None), "the disk is full");
    }
}
