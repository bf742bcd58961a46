//! Keeps a history quick to restore and cheap to store: snapshots, merges and retention.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::layout::{LogName, Name, SnapshotName};
use super::{DAY, Head, UnixMs};

/// The thresholds of upkeep. Tests lower them.
#[derive(Clone, Copy, Debug)]
pub struct Thresholds {
    /// A log shorter than this replays quickly, and needs no new snapshot.
    pub replay_bytes: u64,
    /// This many objects are merged into one.
    pub merge_objects: usize,
    /// The target size of a merged object.
    pub object_bytes: usize,
}

impl Default for Thresholds {
    fn default() -> Self {
        Thresholds { replay_bytes: 64 << 20, merge_objects: 64, object_bytes: 8 << 20 }
    }
}

/// The highest merge level. After two merges, an object holds half an hour of log.
const LEVEL_MAX: u8 = 2;

/// The newest snapshot of a history.
#[derive(Clone, Copy, Debug)]
pub struct LastSnapshot {
    pub name: SnapshotName,
    /// Its size before compression.
    pub bytes: u64,
    /// [`Head::log_bytes`] at its index.
    pub log_bytes: u64,
}

impl LastSnapshot {
    /// Whether a new snapshot is due. Replaying an entry takes about three times as long as loading
    /// its row from a snapshot. An old snapshot is also replaced, because retention has to keep all
    /// entries after it.
    pub fn is_outdated(&self, head: &Head, retention_ms: Option<i64>, at: Thresholds) -> bool {
        let behind = head.log_bytes.saturating_sub(self.log_bytes);
        let age_max = retention_ms.map_or(DAY, |retention| (retention / 2).min(DAY));
        let is_old = head.time.saturating_sub(self.name.point.time) >= age_max;
        behind >= at.replay_bytes.max(self.bytes / 3) || (behind > 0 && is_old)
    }
}

/// The log and the snapshots of a history, as a listing shows them.
#[derive(Default, Debug)]
pub struct Inventory {
    /// The log objects and their sizes, in log order. Neighbours overlap only if two members have
    /// merged concurrently.
    pub log: Vec<(LogName, u64)>,
    /// Objects that a merge has copied, and not yet deleted.
    pub superseded: Vec<LogName>,
    /// The snapshots, oldest first.
    pub snapshots: Vec<SnapshotName>,
    /// The snapshot parts and their sizes, sorted by name.
    pub parts: Vec<(Name, u64)>,
    /// The sequence numbers of the check records, ascending.
    pub checks: Vec<u64>,
    /// The sequence numbers of the retention clock records, ascending.
    pub clocks: Vec<u64>,
    pub has_origin: bool,
}

fn part_order(name: Name) -> Option<(u64, u32, u32)> {
    match name {
        Name::Part { index, id, number } => Some((index, id, number)),
        _ => None,
    }
}

impl Inventory {
    pub fn new(objects: impl IntoIterator<Item = (Name, u64)>) -> Self {
        let (mut all, mut log) = (Inventory::default(), Vec::new());
        for (name, bytes) in objects {
            match name {
                Name::Origin => all.has_origin = true,
                Name::Log(name) => log.push((name, bytes)),
                Name::Snapshot(name) => all.snapshots.push(name),
                Name::Part { .. } => all.parts.push((name, bytes)),
                Name::Check(number) => all.checks.push(number),
                Name::Clock(number) => all.clocks.push(number),
            }
        }
        all.checks.sort_unstable();
        all.clocks.sort_unstable();
        all.parts.sort_by_key(|(name, _)| part_order(*name));
        all.snapshots.sort_by_key(SnapshotName::rank);
        log.sort_by_key(|(name, _)| (name.first, Reverse((name.last, name.level))));
        for (name, bytes) in log {
            match all.log.last() {
                Some((before, _)) if name.last <= before.last => all.superseded.push(name),
                _ => all.log.push((name, bytes)),
            }
        }
        all
    }

    /// The objects that may have entries after `index`.
    pub fn log_after(&self, index: u64) -> &[(LogName, u64)] {
        let begun = self.log.partition_point(|(name, _)| name.first - 1 <= index);
        let rest = &self.log[begun.saturating_sub(1)..];
        match rest {
            [(name, _), later @ ..] if name.level > 0 && name.last <= index => later,
            _ => rest,
        }
    }

    /// The size of a part, if it is listed.
    pub fn part_bytes(&self, part: Name) -> Option<u64> {
        let at = self.parts.binary_search_by_key(&part_order(part), |(name, _)| part_order(*name));
        Some(self.parts[at.ok()?].1)
    }

    /// Returns an index such that a replay from `index` needs no segment that begins at or before
    /// it, judging by the merged objects. The source segments of the last such object lie after
    /// that index, in case its merge was interrupted.
    pub fn segment_floor(&self, index: u64) -> u64 {
        let (mut floor, mut reached) = (0, index);
        for (name, _) in self.log.iter().filter(|(name, _)| name.level > 0) {
            if name.first - 1 <= reached {
                (floor, reached) = (name.first - 1, reached.max(name.last));
            }
        }
        floor
    }

    /// Returns the next objects to merge, skipping the `damaged` ones. The newest segments are not
    /// merged, because the existence of their names is what stops a member from continuing the
    /// history from an outdated head.
    pub fn next_merge(&self, damaged: &BTreeSet<LogName>, at: Thresholds) -> Option<Vec<LogName>> {
        let settled = self.log.len().saturating_sub(at.merge_objects.div_ceil(2));
        let (mut run, mut sum) = (Vec::<LogName>::new(), 0);
        for &(name, bytes) in &self.log[..settled] {
            let is_final =
                name.level >= LEVEL_MAX || (name.level > 0 && bytes >= at.object_bytes as u64);
            let stays = is_final || damaged.contains(&name);
            let is_apart = |last: &LogName| {
                last.level != name.level || (last.level > 0 && last.last < name.first - 1)
            };
            if stays || run.last().is_some_and(is_apart) {
                (run, sum) = (Vec::new(), 0);
            }
            if !stays {
                run.push(name);
                sum += bytes;
                if run.len() >= at.merge_objects || sum >= at.object_bytes as u64 {
                    return Some(run);
                }
            }
        }
        None
    }

    /// Returns the oldest snapshot needed to restore any moment from `cutoff` on, or `None` if the
    /// first snapshot is later than `cutoff`.
    pub fn base(&self, cutoff: UnixMs) -> Option<SnapshotName> {
        // A snapshot with a wrong date must not cause the snapshots before it to be deleted.
        let old = self.snapshots.iter().take_while(|name| name.point.time <= cutoff);
        old.max_by_key(|name| name.point.time).copied()
    }

    /// Returns the objects that are not needed to restore any moment from `cutoff` on. Snapshots
    /// come first, so that an interrupted deletion leaves no snapshot without its parts or its log.
    pub fn expired(&self, cutoff: UnixMs) -> Vec<Name> {
        let Some(base) = self.base(cutoff) else { return Vec::new() };
        let base = base.point.index;
        let snapshots = self.snapshots.iter().filter(|name| name.point.index < base);
        let needed = self.log_after(base).len().max(1);
        let log = &self.log[..self.log.len().saturating_sub(needed)];
        let parts = self.parts.iter().map(|(name, _)| *name);
        let parts = parts.filter(|name| matches!(name, Name::Part { index, .. } if *index < base));
        let log = log.iter().map(|(name, _)| Name::Log(*name));
        snapshots.map(|name| Name::Snapshot(*name)).chain(log).chain(parts).collect()
    }

    /// Returns all objects except the origin, ordered so that each comes before the objects it
    /// refers to.
    pub fn content(&self) -> Vec<Name> {
        let log = self.log.iter().map(|(name, _)| name).chain(&self.superseded);
        let snapshots = self.snapshots.iter().map(|name| Name::Snapshot(*name));
        let parts = self.parts.iter().map(|(name, _)| *name);
        let checks = self.checks.iter().copied().map(Name::Check);
        let checks = checks.chain(self.clocks.iter().copied().map(Name::Clock));
        checks.chain(snapshots).chain(log.map(|name| Name::Log(*name))).chain(parts).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::Point;
    use super::*;

    const SMALL: Thresholds = Thresholds { replay_bytes: 100, merge_objects: 4, object_bytes: 100 };

    fn snapshot(index: u64, time: UnixMs) -> SnapshotName {
        SnapshotName { point: Point { index, revision: index as i64, time }, id: 1 }
    }

    #[test]
    fn merges_and_retention_never_break_the_chain() {
        for seed in 0..50 {
            let mut random = fastrand::Rng::with_seed(seed);
            // Each object with its size and its last entry. An entry's time is its index.
            let mut store = vec![(Name::Snapshot(snapshot(0, 0)), 1, 0)];
            let mut end = 0;
            for _ in 0..300 {
                let first = end + 1;
                end += random.u64(1..5);
                store.push((Name::Log(LogName::segment(first)), random.u64(1..30), end));
                if random.u8(..30) == 0 {
                    let index = random.u64(first..=end);
                    store.push((Name::Snapshot(snapshot(index, index as i64)), 1, 0));
                }
                let list = |store: &[(Name, u64, u64)]| {
                    Inventory::new(store.iter().map(|(name, bytes, _)| (*name, *bytes)))
                };
                let find = |store: &[(Name, u64, u64)], name| {
                    *store.iter().find(|it| it.0 == Name::Log(name)).unwrap()
                };
                let inventory = list(&store);
                let cutoff = end as i64 - 200;
                let mut doomed = inventory.expired(cutoff);
                doomed.extend(inventory.superseded.iter().map(|name| Name::Log(*name)));
                if let Some(run) = inventory.next_merge(&BTreeSet::new(), SMALL) {
                    let last = find(&store, run[run.len() - 1]).2;
                    let merged = LogName { first: run[0].first, last, level: run[0].level + 1 };
                    let bytes = run.iter().map(|name| find(&store, *name).1).sum();
                    store.push((Name::Log(merged), bytes, last));
                }
                // The member may die after any deletion.
                doomed.truncate(random.usize(..=doomed.len() * 2));
                store.retain(|(name, ..)| !doomed.contains(name));

                let inventory = list(&store);
                assert!(inventory.snapshots[0].point.time <= cutoff.max(0), "seed {seed}");
                for from in &inventory.snapshots {
                    let mut index = from.point.index;
                    for (name, _) in inventory.log_after(index) {
                        assert!(name.first <= index + 1, "seed {seed}: {name:?} after {index}");
                        index = find(&store, *name).2;
                    }
                    assert_eq!(index, end, "seed {seed}");
                }
                assert_eq!(inventory.log.last().unwrap().0, LogName::segment(first));
            }
            assert!(store.len() < 80, "seed {seed}: {} objects", store.len());
        }
    }

    #[test]
    fn a_damaged_segment_is_merged_around() {
        let log = (1..=10).map(|first| (Name::Log(LogName::segment(first)), 1));
        let run = Inventory::new(log).next_merge(&[LogName::segment(3)].into(), SMALL);
        assert_eq!(run, Some((4..=7).map(LogName::segment).collect()));
    }

    #[test]
    fn a_snapshot_follows_a_long_log_or_old_writes() {
        let last = LastSnapshot { name: snapshot(1, 0), bytes: 900, log_bytes: 50 };
        for (log_bytes, time, is_due) in
            [(349, 4, false), (350, 4, true), (51, 5, true), (50, 5, false)]
        {
            let head = Head { log_bytes, time, ..Head::default() };
            assert_eq!(last.is_outdated(&head, Some(10), SMALL), is_due, "{head:?}");
        }
    }

    #[test]
    fn a_snapshot_with_a_wrong_date_takes_none_along() {
        for times in [[50, 1, 200], [50, 900, 60]] {
            let names = (1..).zip(times).map(|(at, time)| (Name::Snapshot(snapshot(at, time)), 1));
            assert_eq!(Inventory::new(names).expired(100), [], "{times:?}");
        }
    }

    #[test]
    fn segments_between_merged_objects_are_listed_and_not_merged_over() {
        let merged = [1, 11, 31, 41, 51, 61, 71, 81].map(|first| LogName {
            first,
            last: first + 9,
            level: 1,
        });
        let inventory = Inventory::new(merged.map(|name| (Name::Log(name), 1)));
        assert_eq!([5, 25, 30, u64::MAX].map(|at| inventory.segment_floor(at)), [10, 10, 80, 80]);
        assert_eq!(inventory.next_merge(&BTreeSet::new(), SMALL).unwrap(), merged[2..6]);
    }
}
