//! Finds the log entry that corresponds to a time. Each entry is timestamped by the member that
//! shipped it, whose clock may have been wrong for a while, so the search does not stop at the
//! first later timestamp.

use super::layout::LogName;
use super::upkeep::Inventory;
use super::{Point, UnixMs};

/// Clock skew up to this much is ignored.
const SKEW_MS: i64 = 5000;
/// A search reads at least this much of the log.
const SEARCH_BYTES: u64 = 64 << 20;

/// Whether the timestamp goes backwards from `earlier` to `later`, by more than the tolerated skew.
pub fn goes_back(earlier: Point, later: Point) -> bool {
    earlier.time.saturating_sub(later.time) > SKEW_MS
}

/// Returns the snapshot at which a search for `time` begins, and the log objects that it reads.
/// `last` is the history's end.
///
/// A week of log is too much to read, so the search ends at the second snapshot after `time` whose
/// timestamp is consistent with all later ones. One snapshot is not enough, because a forward clock
/// jump itself triggers a snapshot.
pub fn scope(
    inventory: &Inventory,
    last: Point,
    time: UnixMs,
) -> Option<(Point, &[(LogName, u64)])> {
    let snapshots = inventory.snapshots.iter().map(|name| name.point);
    let nearest = snapshots.clone().filter(|it| it.time <= time).max_by_key(|it| it.time);
    let start = nearest.or(snapshots.clone().next())?;
    let (mut earliest, mut ends) = (last.time, [u64::MAX; 2]);
    for snapshot in snapshots.rev().take_while(|it| it.time > time) {
        if snapshot.time <= earliest {
            (earliest, ends) = (snapshot.time, [snapshot.index, ends[0]]);
        }
    }
    let (log, mut sum) = (inventory.log_after(start.index), 0);
    let read = log.iter().take_while(|(name, bytes)| {
        sum += bytes;
        name.first <= ends[1] || sum <= SEARCH_BYTES
    });
    Some((start, &log[..read.count()]))
}

/// What an entry's timestamp says about the time of its commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Timing {
    /// The member applied the entry as soon as it was committed.
    Exact,
    /// The member was catching up, so the entry may be much older.
    Late,
    /// The same for an entry that may have changed data.
    LateWrite,
}

/// The result of resolving a time to an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Meaning {
    /// All entries have later times.
    Nothing,
    /// The last entry whose timestamp is at or before the requested time.
    Entry {
        point: Point,
        /// The first preceding entry whose timestamp is after the requested time, if any.
        included: Option<Point>,
        /// The next entry, if its timestamp is doubtful because a subsequent entry has an earlier
        /// one.
        excluded: Option<Point>,
        /// Whether an entry follows that was committed after the requested time. Otherwise the
        /// cluster may have had writes that the log lacks.
        is_bounded: bool,
    },
    /// Two entries match. The first is closer to the requested time. The second is later in the
    /// log, but its member's clock may have been behind.
    Either(Point, Point),
    /// The last entry before the requested time is the first of these, the second, or one between
    /// them, because the writes between them have no exact time.
    Between(Point, Point),
}

/// A search for a time. The caller feeds it the entries in log order.
pub struct Search {
    time: UnixMs,
    /// The last entry at or before the requested time, and the entry after that.
    last: Option<Point>,
    next: Option<Point>,
    is_next_doubtful: bool,
    included: Option<Point>,
    /// The closest of the earlier matches that were followed by a timestamp after the requested
    /// time.
    rival: Option<Point>,
    /// The last late write after `last` that no exact time after the requested one precedes.
    untimed: Option<Point>,
    is_bounded: bool,
}

impl Search {
    pub fn new(time: UnixMs) -> Self {
        Search {
            time,
            last: None,
            next: None,
            is_next_doubtful: false,
            included: None,
            rival: None,
            untimed: None,
            is_bounded: false,
        }
    }

    pub fn see(&mut self, point: Point, timing: Timing) {
        if point.time > self.time {
            match timing {
                Timing::Exact => self.is_bounded = true,
                Timing::LateWrite if !self.is_bounded => self.untimed = Some(point),
                Timing::LateWrite | Timing::Late => {}
            }
            self.is_next_doubtful |= goes_back(*self.next.get_or_insert(point), point);
            return;
        }
        if let Some(next) = self.next.take() {
            self.included.get_or_insert(next);
            self.rival = self.rival.into_iter().chain(self.last).max_by_key(|it| it.time);
        }
        (self.last, self.is_next_doubtful) = (Some(point), false);
        (self.untimed, self.is_bounded) = (None, false);
    }

    pub fn meaning(&self) -> Meaning {
        match (self.rival, self.last) {
            (_, None) => Meaning::Nothing,
            (Some(rival), Some(last)) if goes_back(rival, last) => Meaning::Either(rival, last),
            (_, Some(point)) if let Some(untimed) = self.untimed => {
                Meaning::Between(point, untimed)
            }
            (_, Some(point)) => {
                let excluded = self.next.filter(|_| self.is_next_doubtful);
                let (included, is_bounded) = (self.included, self.is_bounded);
                Meaning::Entry { point, included, excluded, is_bounded }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::layout::{Name, SnapshotName};
    use super::*;

    const MINUTE: i64 = 60_000;

    fn points<const N: usize>(minutes: [i64; N]) -> [Point; N] {
        std::array::from_fn(|at| Point {
            index: at as u64,
            revision: 1,
            time: minutes[at] * MINUTE,
        })
    }

    fn meaning(log: &[Point], minute: i64) -> Meaning {
        let mut search = Search::new(minute * MINUTE);
        log.iter().for_each(|point| search.see(*point, Timing::Exact));
        search.meaning()
    }

    #[test]
    fn a_clock_that_was_ahead_hides_no_later_writes() {
        let log = points([10, 131, 132, 14, 20]);
        let entry = |at: usize, included, excluded| Meaning::Entry {
            point: log[at],
            included,
            excluded,
            is_bounded: at + 1 < log.len(),
        };
        assert_eq!(meaning(&log, 9), Meaning::Nothing);
        assert_eq!(meaning(&log, 12), entry(0, None, Some(log[1])));
        assert_eq!(meaning(&log, 15), entry(3, Some(log[1]), None));
        assert_eq!(meaning(&log, 131), Meaning::Either(log[1], log[4]));
        assert_eq!(meaning(&log, 140), entry(4, None, None));
    }

    #[test]
    fn a_clock_that_was_behind_brings_in_no_later_writes() {
        let log = points([100, 110, 120, 1, 122]);
        assert_eq!(meaning(&log, 115), Meaning::Either(log[1], log[3]));
    }

    #[test]
    fn a_time_before_a_late_write_is_known_only_if_an_exact_time_lies_between() {
        use Timing::*;
        let log = points([10, 20, 30, 40, 50, 60]);
        let meaning = |minute: i64| {
            let mut search = Search::new(minute * MINUTE);
            let timings = [Exact, Late, Exact, Late, LateWrite, LateWrite];
            log.iter().zip(timings).for_each(|(point, timing)| search.see(*point, timing));
            search.meaning()
        };
        let entry = |at: usize| Meaning::Entry {
            point: log[at],
            included: None,
            excluded: None,
            is_bounded: at < 5,
        };
        assert_eq!([15, 25, 60].map(meaning), [entry(0), entry(1), entry(5)]);
        let between = |at: usize| Meaning::Between(log[at], log[5]);
        assert_eq!([35, 45, 55].map(meaning), [between(2), between(3), between(4)]);
    }

    #[test]
    fn late_entries_do_not_show_that_no_write_followed_them() {
        let mut search = Search::new(15 * MINUTE);
        let timings = [Timing::Exact, Timing::Late];
        points([10, 20]).iter().zip(timings).for_each(|(point, timing)| search.see(*point, timing));
        assert!(matches!(search.meaning(), Meaning::Entry { is_bounded: false, .. }));
    }

    #[test]
    fn a_search_reads_past_snapshots_with_false_times() {
        for (minutes, first, last) in [
            ([1, 2, 6, 7, 8, 9, 10], 1, 3),
            ([1, 90, 91, 92, 8, 9, 10], 0, 5),
            ([1, 2, 6, 0, 8, 9, 10], 1, 5),
            ([90, 6, 7, 8, 9, 10, 11], 0, 2),
        ] {
            let points = points(minutes);
            let snapshots = points.map(|point| Name::Snapshot(SnapshotName { point, id: 0 }));
            let names = (1..7).map(|first| Name::Log(LogName::segment(first))).chain(snapshots);
            let inventory = Inventory::new(names.map(|name| (name, SEARCH_BYTES)));
            let (start, log) = scope(&inventory, points[6], 5 * MINUTE).unwrap();
            assert_eq!((start.index, log.last().unwrap().0.first), (first, last), "{minutes:?}");
        }
    }
}
