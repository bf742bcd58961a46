//! Decides when the index is saved in a file.

use super::Snapshot;
use super::saved_index::SavePoint;
use crate::types::Uptime;

/// Knows the newest file, and when the next file is due.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    /// Nothing is saved for a start that reads fewer changes.
    changes_min: u64,
    /// The newest complete file.
    last: Option<SavePoint>,
    /// No file is begun before, unless the store has changed much.
    next: Uptime,
    /// The same for a file that would save a start only few changes.
    next_if_few: Uptime,
    /// So many changes since the newest file are much.
    much: u64,
    /// The size of the engine's rows.
    live_bytes: u64,
}

/// The usual `changes_min`: a start reads these in about 50 ms.
pub const CHANGES_MIN: u64 = 50_000;
/// Fewer changes are worth a file if they have so many bytes, at the mean size of a revision.
const BYTES_MIN: u64 = 256 << 20;

/// What the files may take of the disk on average, in bytes a second.
const BYTES_PER_S: u64 = 1 << 20;
/// So many times longer is the pause before a file that saves a start only few changes. Otherwise a large store with
/// steady puts would write nearly as much for its files as for the puts.
const PAUSES_IF_FEW: u64 = 8;

/// What the files may take of the disk for a change, even if this is more. The log and the engine write some hundred bytes
/// for it. With the pause alone, a start after a load of many millions of keys would read most of them from the engine.
const BYTES_PER_CHANGE: u64 = 64;

/// The changes since the last file are many if they are this part of the revisions, which a file has all. So all files
/// of a growing store take four times the size of the last.
const PART_MANY: u64 = 4;
/// After a long pause, this part is enough.
const PART_FEW: u64 = 16;

impl Schedule {
    /// Goes on after the file that the start has read, if it has read any.
    pub fn new(changes_min: u64, last: Option<SavePoint>) -> Self {
        Schedule {
            changes_min,
            last,
            next: Uptime(0),
            next_if_few: Uptime(0),
            much: u64::MAX,
            live_bytes: 0,
        }
    }

    /// Notes the size of the engine's rows. With large values, few changes take long to read.
    pub fn measured(&mut self, live_bytes: u64) {
        self.live_bytes = live_bytes;
    }

    /// The newest complete file.
    pub fn last(&self) -> Option<SavePoint> {
        self.last
    }

    /// The number of changes that a start would read now, and whether these are all that the engine holds.
    fn changes(&self, now: &Snapshot) -> (u64, bool) {
        match self.last {
            // A compaction up to the file's revision has dropped no later change.
            Some(last) if now.compact_revision <= last.revision => {
                (now.index.changes() - last.changes, false)
            }
            _ => (now.index.revisions() as u64, true),
        }
    }

    /// Whether a start would gain from a new file.
    pub fn is_worth_it(&self, now: &Snapshot) -> bool {
        let (changes, _) = self.changes(now);
        let mean = self.live_bytes / (now.index.revisions() as u64).max(1);
        changes >= self.changes_min || changes.saturating_mul(mean) >= BYTES_MIN
    }

    /// When a new file is due if the store does not change any more. `None`: a start would gain too little.
    pub fn due(&self, now: &Snapshot) -> Option<Uptime> {
        let (changes, all) = self.changes(now);
        let revisions = now.index.revisions() as u64;
        if !self.is_worth_it(now) || (!all && changes < revisions / PART_FEW) {
            return None;
        }
        // A compaction may make all changes count again, which the last file has paid for.
        Some(match all || changes >= revisions / PART_MANY {
            true if !all && changes >= self.much => Uptime(0),
            true => self.next,
            false => self.next_if_few,
        })
    }

    /// Whether a new file is due.
    pub fn is_due(&self, now: &Snapshot, at: Uptime) -> bool {
        self.due(now).is_some_and(|due| at >= due)
    }

    /// A file of so many bytes is complete.
    pub fn saved(&mut self, basis: SavePoint, bytes: u64, at: Uptime) {
        self.last = Some(basis);
        let pause = bytes * 1000 / BYTES_PER_S;
        self.next = at.plus_ms(pause);
        self.next_if_few = at.plus_ms(PAUSES_IF_FEW * pause);
        self.much = bytes / BYTES_PER_CHANGE;
    }

    /// There is no good file any more: the engine was replaced.
    pub fn forget(&mut self) {
        self.last = None;
    }

    /// A file could not be written.
    pub fn failed(&mut self, at: Uptime) {
        self.next = at.plus_ms(AGAIN_MS);
        self.next_if_few = self.next;
        self.much = u64::MAX;
    }
}

/// The pause after a failure, which is mostly a full disk.
const AGAIN_MS: u64 = 60_000;

#[cfg(test)]
mod tests {
    use engine_api::Batch;

    use super::*;
    use crate::mvcc::Store;
    use crate::mvcc::compact::Compaction;
    use crate::mvcc::saved_index::Mark;
    use crate::types::Revision;

    /// A store with so many keys, after puts of one key after the other, that is compacted at a revision. Each transaction
    /// has so many puts.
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
    fn a_file_is_due_when_a_start_would_read_much_and_the_disk_has_rested() {
        let mark = Mark { id: 1, applied: 1 };
        let last = Some(SavePoint { mark, revision: 1001, changes: 1000 });
        let last_of_few = Some(SavePoint { mark, revision: 11, changes: 1000 });
        let last_of_many = Some(SavePoint { mark, revision: 9501, changes: 9500 });
        // The last file, the store, and whether a new file is due, or of use at a stop.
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
            // Few revisions may be many changes.
            (None, store(200, 200, 100, None), true, true),
            (last_of_few, store(1000, 1500, 100, None), true, true),
        ] {
            let schedule = Schedule::new(100, last);
            let now = store.now();
            let told = (schedule.is_due(now, Uptime(0)), schedule.is_worth_it(now));
            assert_eq!(told, (due, of_use), "{last:?}, {} at {}", now.live_keys(), now.revision());
        }
        let (mut schedule, store) = (Schedule::new(100, None), store(100, 5000, 1, None));
        schedule.saved(SavePoint { mark, revision: 1001, changes: 1000 }, 10 << 20, Uptime(500));
        assert!(!schedule.is_due(store.now(), Uptime(10_499)));
        assert!(schedule.is_due(store.now(), Uptime(10_500)));
        // 300 changes, and 1300 revisions of few keys.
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
    fn a_store_that_grows_fast_is_saved_before_the_disk_has_rested() {
        let mark = Mark { id: 1, applied: 1 };
        let basis = SavePoint { mark, revision: 1001, changes: 1000 };
        let mut schedule = Schedule::new(100, None);
        let is_due = |schedule: &Schedule, puts, compacted| {
            schedule.is_due(store(puts, puts, 1, compacted).now(), Uptime(500))
        };
        schedule.saved(basis, 3000 * BYTES_PER_CHANGE, Uptime(500));
        assert!(!is_due(&schedule, 3999, None));
        assert!(is_due(&schedule, 4000, None));
        assert!(!is_due(&schedule, 4000, Some(1002)), "each compaction would write a file");
        schedule.saved(basis, 0, Uptime(500));
        schedule.next_if_few = Uptime(1000);
        assert!(!is_due(&schedule, 1332, None), "the files would take too much");
        assert!(is_due(&schedule, 1334, None));
        schedule.failed(Uptime(500));
        assert!(!is_due(&schedule, 4000, None), "the disk is full");
    }
}
