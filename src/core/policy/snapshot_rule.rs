//! Decides when to take a raft snapshot.
//!
//! A snapshot becomes due after `--snapshot-count` entries, after a number of bytes, or on request.
//! A snapshot lets older WAL segments be deleted, so it is taken only at the next durable batch.

use crate::types::Index;

/// A v2 tree with up to this many nodes does not delay a snapshot, because writing the tree takes
/// only a few milliseconds.
const FEW_V2_NODES: u64 = 2000;
/// With this many entries between snapshots for each further v2 node, snapshots cost 1 % of the
/// entries' CPU time.
const ENTRIES_PER_V2_NODE: u64 = 10;
/// The most entries by which a large v2 tree normally delays a snapshot. A restart replays this
/// many v2 entries in under a second, and etcd 3.4 has as many between two snapshots.
const V2_ENTRIES: u64 = 100_000;
/// A very large tree may exceed `V2_ENTRIES`, so that at most this many nodes are written per
/// entry. A restart then still spends most of its time on loading the snapshot.
const V2_NODES_PER_ENTRY: u64 = 6;

/// Returns the number of entries between two snapshots. A snapshot contains the entire v2 tree,
/// however little has changed, so a large tree makes snapshots rarer than `snapshot_count`.
fn entries_between(snapshot_count: u64, v2_nodes: u64) -> u64 {
    let further = v2_nodes.saturating_sub(FEW_V2_NODES);
    snapshot_count
        .max((further * ENTRIES_PER_V2_NODE).min(V2_ENTRIES))
        .max(further / V2_NODES_PER_ENTRY)
}

#[derive(Debug)]
pub struct SnapshotRule {
    entries_max: u64,
    bytes_max: usize,
    /// The index of the newest snapshot: taken, received, or found at startup.
    last: Index,
    /// The index of the newest snapshot that this process has taken.
    taken: Index,
    /// The bytes of the entries that were applied since a snapshot last became due.
    bytes: usize,
    is_due: bool,
    /// The next snapshot has to contain this entry.
    floor: Index,
}

impl SnapshotRule {
    /// The WAL has `bytes` of entries after the snapshot at `last`. They count, or else each
    /// restart would add to what the next one has to read.
    pub fn new(entries_max: u64, bytes_max: usize, last: Index, bytes: usize) -> Self {
        SnapshotRule {
            entries_max,
            bytes_max,
            last,
            taken: Index(0),
            bytes,
            is_due: false,
            floor: Index(0),
        }
    }

    pub fn last(&self) -> Index {
        self.last
    }

    /// Whether this process has taken a snapshot that contains `index`.
    pub fn has_taken(&self, index: Index) -> bool {
        self.taken >= index
    }

    /// Counts the size of applied entries.
    pub fn add_bytes(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    /// Returns true once when a limit is exceeded. The caller then has to cut a durable batch.
    pub fn becomes_due(&mut self, applied: Index, v2_nodes: u64) -> bool {
        let is_over = applied.0 - self.last.0 > entries_between(self.entries_max, v2_nodes)
            || self.bytes >= self.bytes_max;
        let becomes_due = is_over && !self.is_due;
        if becomes_due {
            self.request(self.floor);
        }
        becomes_due
    }

    /// Requests a snapshot that contains `index`. The caller has to cut a durable batch.
    pub fn request(&mut self, index: Index) {
        self.floor = self.floor.max(index);
        self.is_due = true;
        self.bytes = 0;
    }

    /// Returns whether to take a snapshot at `index`, up to which the engine is durable.
    pub fn take_at(&mut self, index: Index) -> bool {
        let takes = self.is_due && index > self.last && index >= self.floor;
        if takes {
            self.installed(index);
            self.taken = index;
        }
        takes
    }

    /// Records that a snapshot at `index` was installed, such as one from the leader.
    pub fn installed(&mut self, index: Index) {
        self.last = index;
        self.is_due = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_from_before_a_restart_count() {
        let mut rule = SnapshotRule::new(10, 100, Index(5), 60);
        rule.add_bytes(40);
        assert!(rule.becomes_due(Index(7), 0));
    }

    #[test]
    fn entries_or_bytes_make_one_snapshot_due() {
        let mut rule = SnapshotRule::new(10, 100, Index(5), 0);
        rule.add_bytes(99);
        assert!(!rule.becomes_due(Index(15), 0) && !rule.take_at(Index(15)));
        assert!(rule.becomes_due(Index(16), 0) && !rule.becomes_due(Index(17), 0));
        assert!(rule.take_at(Index(17)) && !rule.take_at(Index(18)));
        rule.add_bytes(99);
        assert!(!rule.becomes_due(Index(19), 0));
        rule.add_bytes(1);
        assert!(rule.becomes_due(Index(20), 0));
        rule.installed(Index(50));
        assert!(!rule.take_at(Index(51)) && !rule.has_taken(Index(50)));
    }

    #[test]
    fn a_batch_from_before_a_request_does_not_satisfy_it() {
        let mut rule = SnapshotRule::new(10, 100, Index(5), 0);
        rule.request(Index(8));
        assert!(!rule.take_at(Index(7)));
        assert!(rule.take_at(Index(8)) && rule.has_taken(Index(8)));
        rule.request(Index(8));
        assert!(!rule.take_at(Index(8)), "two snapshots at one index");
    }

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
