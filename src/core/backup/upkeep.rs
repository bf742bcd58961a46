//! Keeps a history short to restore and cheap to store: snapshots, merges and retention.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::choice::Span;
use super::layout::{HistoryId, LogName, Name, SnapshotName};
use super::{Head, UnixMs};

/// The thresholds of upkeep. Tests lower them.
#[derive(Clone, Copy, Debug)]
pub struct Thresholds {
    /// A shorter log replays in a moment, and needs no new snapshot.
    pub replay_bytes: u64,
    /// So many objects are merged into one.
    pub merge_objects: usize,
    /// The size of an object that is large enough.
    pub object_bytes: usize,
}

impl Default for Thresholds {
    fn default() -> Self {
        Thresholds { replay_bytes: 64 << 20, merge_objects: 64, object_bytes: 8 << 20 }
    }
}

/// After two merges, an object holds half an hour.
const LEVEL_MAX: u8 = 2;
const DAY: i64 = 24 * 3_600_000;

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
    /// Whether a new snapshot is due. An entry takes some three times as long to replay as its row to load. An old
    /// snapshot is renewed too, because retention keeps all entries behind it.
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
    /// With their sizes, in the order of their entries. Neighbours overlap only if two members have merged at once.
    pub log: Vec<(LogName, u64)>,
    /// Objects that a merge has copied, and not yet deleted.
    pub superseded: Vec<LogName>,
    /// The oldest comes first.
    pub snapshots: Vec<SnapshotName>,
    pub parts: Vec<(Name, u64)>,
    pub has_origin: bool,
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
            }
        }
        all.snapshots.sort_by_key(|name| (name.point.index, name.point.time));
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

    /// The next objects to merge, none of them `damaged`. The newest segments stay: their names are what stops a
    /// member that continues the history from an outdated head.
    pub fn next_merge(&self, damaged: &BTreeSet<LogName>, at: Thresholds) -> Option<Vec<LogName>> {
        let settled = self.log.len().saturating_sub(at.merge_objects.div_ceil(2));
        let (mut run, mut sum) = (Vec::<LogName>::new(), 0);
        for &(name, bytes) in &self.log[..settled] {
            let is_final =
                name.level >= LEVEL_MAX || (name.level > 0 && bytes >= at.object_bytes as u64);
            let stays = is_final || damaged.contains(&name);
            if stays || run.last().is_some_and(|last| last.level != name.level) {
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

    /// The objects that no moment from `cutoff` on needs. Snapshots come first, so that an interrupted deletion leaves
    /// none without its parts or its log.
    pub fn expired(&self, cutoff: UnixMs) -> Vec<Name> {
        // A snapshot with a wrong date must not take those before it along.
        let old = self.snapshots.iter().take_while(|name| name.point.time <= cutoff).count();
        let Some(base) = self.snapshots[..old].last() else { return Vec::new() };
        let base = base.point.index;
        let snapshots = self.snapshots.iter().filter(|name| name.point.index < base);
        let needed = self.log_after(base).len().max(1);
        let log = &self.log[..self.log.len().saturating_sub(needed)];
        let parts = self.parts.iter().map(|(name, _)| *name);
        let parts = parts.filter(|name| matches!(name, Name::Part { index, .. } if *index < base));
        let log = log.iter().map(|(name, _)| Name::Log(*name));
        snapshots.map(|name| Name::Snapshot(*name)).chain(log).chain(parts).collect()
    }

    /// All objects but the origin, in the order of [`Inventory::expired`].
    pub fn content(&self) -> Vec<Name> {
        let log = self.log.iter().map(|(name, _)| name).chain(&self.superseded);
        let snapshots = self.snapshots.iter().map(|name| Name::Snapshot(*name));
        let parts = self.parts.iter().map(|(name, _)| *name);
        snapshots.chain(log.map(|name| Name::Log(*name))).chain(parts).collect()
    }
}

/// The histories that retention on behalf of `own` deletes whole, the oldest first: earlier ones of the same cluster,
/// and those that it was restored from. They go only once a successor has been restorable since `cutoff`. So a cluster
/// that was founded anew by mistake does not take the last backup of its idle predecessor away at once.
pub fn expired_histories<'a>(spans: &'a [Span], own: &HistoryId, cutoff: UnixMs) -> Vec<&'a Span> {
    let find = |id: &HistoryId| spans.iter().find(|span| span.id == *id);
    let parent = |span: &&Span| find(span.origin.as_ref()?.parent.as_ref()?);
    let ancestors = std::iter::successors(find(own), parent).take(spans.len());
    let cluster = |span: &Span| span.origin.as_ref().map(|origin| origin.cluster);
    let clusters: BTreeSet<u64> = ancestors.filter_map(cluster).collect();
    let related =
        || spans.iter().filter(|span| cluster(span).is_some_and(|id| clusters.contains(&id)));
    let successors = related().filter(|span| span.first.is_some_and(|first| first.time <= cutoff));
    let Some(succeeded) = successors.map(Span::begun).max() else { return Vec::new() };
    let is_over = |span: &&Span| span.id != *own && span.last.time < succeeded.min(cutoff);
    let mut expired: Vec<&Span> = related().filter(is_over).collect();
    expired.sort_by_key(|span| span.begun());
    expired
}

#[cfg(test)]
mod tests {
    use super::super::choice::tests::{id, span};
    use super::super::{Cause, Point};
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
    fn only_succeeded_histories_of_the_own_line_expire() {
        let mut spans = [
            span(1, Cause::Founding, None, 0, 10),
            span(2, Cause::Restore, Some(1), 100, 150),
            span(3, Cause::Gap, Some(2), 200, 900),
            span(4, Cause::Founding, None, 0, 5),
        ];
        spans[0].origin.as_mut().unwrap().cluster = 8;
        spans[3].origin.as_mut().unwrap().cluster = 9;
        for (cutoff, expired) in [(99, &[][..]), (160, &[1]), (800, &[1, 2])] {
            let found = expired_histories(&spans, &id(3), cutoff);
            let found: Vec<_> = found.iter().map(|span| span.id.clone()).collect();
            assert_eq!(found, expired.iter().map(|n| id(*n)).collect::<Vec<_>>(), "at {cutoff}");
        }
    }
}
