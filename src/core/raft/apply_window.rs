//! The rule for what a member may apply, and what it may write, ahead of its own WAL.
//!
//! A committed entry is on a majority's disks, so a member may apply the entry before writing it to
//! its own WAL. An entry is *synced* once it is committed and in this member's WAL. Nothing else on
//! the member's disk may depend on a later entry, or a restart would find the engine ahead of the
//! WAL.
//!
//! ```text
//! engine <= min(applied, synced)      applied <= handed out <= committed
//! ```

use raft::eraftpb::{Entry, EntryType};

use super::log::size;
use crate::repair::progress::Position;
use crate::types::{Index, Term};

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct ApplyWindow {
    /// No further entry is handed out early once `ahead_bytes` has reached this.
    bytes_max: usize,
    /// The size of the entries after `synced`, up to `handed_out`.
    ahead_bytes: usize,
    synced: Position,
    handed_out: u64,
    applied: u64,
    /// The highest commit index that a leader has reported in a read index response.
    leaders_commit: u64,
    /// The number of ticks for which committed entries have been waiting without any being applied.
    stuck_ticks: usize,
}

impl ApplyWindow {
    /// `start` is the last entry that the state machine holds.
    pub fn new(start: Position, bytes_max: usize) -> Self {
        let Index(index) = start.index;
        ApplyWindow {
            bytes_max,
            ahead_bytes: 0,
            synced: start,
            handed_out: index,
            applied: index,
            leaders_commit: 0,
            stuck_ticks: 0,
        }
    }

    pub fn synced(&self) -> Position {
        self.synced
    }

    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// The index of the next entry to hand out.
    pub fn next(&self) -> u64 {
        self.handed_out + 1
    }

    /// Takes newly synced entries, and returns the ones that have not already been handed to the
    /// applier.
    pub fn sync(&mut self, mut entries: Vec<Entry>) -> Vec<Entry> {
        let Some(last) = entries.last() else { return entries };
        self.synced = Position { term: Term(last.term), index: Index(last.index) };
        let early = entries.partition_point(|entry| entry.index <= self.handed_out);
        self.handed_out = self.handed_out.max(last.index);
        let bytes: usize = entries.drain(..early).map(|entry| size(&entry)).sum();
        self.ahead_bytes = self.ahead_bytes.checked_sub(bytes).expect("they were handed out early");
        entries
    }

    /// Whether the next `entry`, which is committed, may be handed to the applier before it is
    /// synced. `received` is the index of the last snapshot from a leader.
    ///
    /// A restart reads the membership from the WAL, so a conf change has to wait for the sync. So
    /// do the entries after a snapshot, which is installed only once the WAL has recorded it.
    pub fn admits(&self, entry: &Entry, received: u64) -> bool {
        !self.is_full()
            && entry.get_entry_type() == EntryType::EntryNormal
            && self.synced.index.0 >= received
    }

    pub fn hand_out_early(&mut self, entry: &Entry) {
        assert_eq!(entry.index, self.next(), "entries are handed out in order");
        self.handed_out = entry.index;
        self.ahead_bytes += size(entry);
    }

    /// Records that a leader's snapshot has replaced the raft log, including the entries that were
    /// not synced.
    pub fn hand_out_snapshot(&mut self, index: u64) {
        (self.handed_out, self.ahead_bytes) = (index, 0);
    }

    /// Records that the WAL has persisted a snapshot.
    pub fn sync_snapshot(&mut self, snapshot: Position) {
        self.synced = self.synced.max(snapshot);
    }

    /// # Panics
    /// If `index` was not handed out.
    pub fn apply(&mut self, index: u64) {
        assert!(index <= self.handed_out, "applied {index}, but handed out {}", self.handed_out);
        if index > self.applied {
            (self.applied, self.stuck_ticks) = (index, 0);
        }
    }

    /// The last entry that is both applied and synced. Only entries up to it may be dropped from
    /// memory.
    pub fn settled(&self) -> u64 {
        self.applied.min(self.synced.index.0)
    }

    pub(super) fn heard_commit(&mut self, index: u64) {
        self.leaders_commit = self.leaders_commit.max(index);
    }

    pub(super) fn tick(&mut self, committed: u64) {
        let committed = committed.max(self.leaders_commit);
        self.stuck_ticks = if self.applied < committed { self.stuck_ticks + 1 } else { 0 };
    }

    /// Whether the member cannot apply committed entries: the window is full, an entry must wait
    /// for the WAL or has not arrived, or the applier is waiting for the same disk.
    pub(super) fn is_blocked(&self) -> bool {
        self.is_full() || self.stuck_ticks > 2
    }

    fn is_full(&self) -> bool {
        self.ahead_bytes >= self.bytes_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64) -> Entry {
        Entry { index, term: 2, data: vec![0; 1000].into(), ..Default::default() }
    }

    fn window(bytes_max: usize) -> ApplyWindow {
        ApplyWindow::new(Position { term: Term(1), index: Index(10) }, bytes_max)
    }

    #[test]
    fn an_entry_is_handed_out_once_and_settles_when_it_is_synced() {
        let mut window = window(1500);
        for index in [11, 12] {
            assert!(window.admits(&entry(index), 0));
            window.hand_out_early(&entry(index));
        }
        window.apply(12);
        assert!(!window.admits(&entry(13), 0) && window.is_blocked());
        assert_eq!(window.settled(), 10);

        assert_eq!(window.sync(vec![entry(11)]), []);
        assert_eq!(window.synced(), Position { term: Term(2), index: Index(11) });
        assert!(window.admits(&entry(13), 0) && !window.is_blocked());
        assert_eq!(window.sync(vec![entry(12), entry(13)]), [entry(13)]);
        assert_eq!((window.settled(), window.next(), window.ahead_bytes), (12, 14, 0));
    }

    #[test]
    fn a_bound_of_zero_admits_nothing() {
        assert!(!window(0).admits(&Entry::default(), 0) && window(0).is_blocked());
    }

    #[test]
    fn a_membership_change_and_what_follows_a_snapshot_wait_for_the_wal() {
        let mut window = window(1 << 20);
        let mut change = entry(11);
        change.set_entry_type(EntryType::EntryConfChange);
        assert!(!window.admits(&change, 0));

        window.hand_out_early(&entry(11));
        window.hand_out_snapshot(50);
        assert!(!window.admits(&entry(51), 50));
        window.sync_snapshot(Position { term: Term(2), index: Index(50) });
        assert!(window.admits(&entry(51), 50));
        assert_eq!(window.sync(vec![entry(51)]), [entry(51)]);
    }

    #[test]
    fn an_applier_that_stands_still_counts_as_blocked() {
        let mut window = window(1 << 20);
        window.hand_out_early(&entry(11));
        (0..3).for_each(|_| window.tick(11));
        assert!(window.is_blocked());
        window.apply(11);
        (0..3).for_each(|_| window.tick(11));
        assert!(!window.is_blocked());
    }
}
