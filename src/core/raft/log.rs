//! The tail of the raft log in memory, where the raft crate reads it.
//!
//! The tail holds all entries that were handed to the disk, persisted or not, back to the index of
//! the last [`Log::compact`]. The caller limits the tail's size, using [`Log::len`], [`Log::bytes`]
//! and the applied index. An entry's data is the `Bytes` that was proposed or received, shared and
//! never copied.
//!
//! ```text
//! front (index, term)   first .......................... last
//! precedes `first`      the entries in memory, contiguous
//! ```

use std::cell::Cell;
use std::collections::VecDeque;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, StorageError};

/// The memory of an entry besides its data: the struct itself.
const ENTRY_BYTES: usize = size_of::<Entry>();

pub(super) struct Log {
    initial: RaftState,
    /// Index and term of the entry before the first held entry.
    front: (u64, u64),
    entries: VecDeque<Entry>,
    /// The running total of the entries' sizes: at `front`, and then at each entry.
    totals: VecDeque<u64>,
    /// The content of a snapshot message: index, term and members, no data. Index 0 means that
    /// there is no snapshot.
    offer: Snapshot,
    /// A member that needs a snapshot newer than `offer`. This is a `Cell` because the raft crate
    /// requests snapshots through `&self`.
    wanted: Cell<Option<u64>>,
}

impl Log {
    /// A log that continues after `front`; `entries` follow it without a gap.
    pub(super) fn new(
        hard_state: HardState,
        conf_state: ConfState,
        front: (u64, u64),
        entries: Vec<Entry>,
    ) -> Log {
        let mut log = Log {
            initial: RaftState::new(hard_state, conf_state),
            front,
            entries: VecDeque::new(),
            totals: VecDeque::from([0]),
            offer: Snapshot::default(),
            wanted: Cell::new(None),
        };
        log.append(entries);
        log
    }

    pub(super) fn first(&self) -> u64 {
        self.front.0 + 1
    }

    pub(super) fn last(&self) -> u64 {
        self.front.0 + self.entries.len() as u64
    }

    /// The number of entries held.
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The approximate memory that the held entries occupy.
    pub(super) fn bytes(&self) -> usize {
        self.bytes_after(0)
    }

    /// The approximate memory that the entries after `index` occupy.
    pub(super) fn bytes_after(&self, index: u64) -> usize {
        let at = index.clamp(self.front.0, self.last()) - self.front.0;
        (self.total() - self.totals[at as usize]) as usize
    }

    fn total(&self) -> u64 {
        self.totals[self.entries.len()]
    }

    /// The term of the entry at `index`; `None` outside `[first - 1, last]`.
    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.front.0 {
            return Some(self.front.1);
        }
        self.entry_at(index).map(|entry| entry.term)
    }

    pub(super) fn entry_at(&self, index: u64) -> Option<&Entry> {
        self.entries.get(usize::try_from(index.checked_sub(self.first())?).ok()?)
    }

    /// Appends `entries`. They replace all held entries from their first index on.
    ///
    /// # Panics
    /// If `entries` would leave a gap or start before the first held entry. Raft never does either.
    pub(super) fn append(&mut self, entries: Vec<Entry>) {
        let Some(from) = entries.first().map(|entry| entry.index) else { return };
        assert!(
            from >= self.first() && from <= self.last() + 1,
            "entries from {from} do not follow a log of [{}, {}]",
            self.first(),
            self.last(),
        );
        self.entries.truncate((from - self.first()) as usize);
        self.totals.truncate(self.entries.len() + 1);
        for entry in entries {
            self.totals.push_back(self.total() + size(&entry) as u64);
            self.entries.push_back(entry);
        }
    }

    /// Drops the entries up to and including `to`, which must not be beyond the last entry.
    pub(super) fn compact(&mut self, to: u64) {
        assert!(to <= self.last(), "compaction to {to} beyond the last entry {}", self.last());
        while self.front.0 < to {
            let entry = self.entries.pop_front().expect("to <= last, so an entry is held");
            self.totals.pop_front();
            self.front = (entry.index, entry.term);
        }
        // A burst leaves the ring buffer large, so shrink it once it is mostly empty.
        if self.entries.capacity() > 1024 && self.entries.len() < self.entries.capacity() / 4 {
            self.entries.shrink_to(self.entries.len() * 2);
            self.totals.shrink_to(self.totals.len() * 2);
        }
    }

    /// The entry up to which the raft log has to be compacted, so that the rest occupies at most
    /// `bytes`.
    pub(super) fn within(&self, bytes: usize) -> u64 {
        let surplus = self.total().saturating_sub(bytes as u64);
        self.front.0 + self.totals.partition_point(|total| *total < surplus) as u64
    }

    /// Replaces the whole log by a received snapshot. This member offers the same snapshot from now
    /// on.
    pub(super) fn install(&mut self, snapshot: &Snapshot) {
        self.front = (snapshot.get_metadata().index, snapshot.get_metadata().term);
        self.entries = VecDeque::new();
        self.totals = VecDeque::from([0]);
        self.offer(self.front.0, self.front.1, snapshot.get_metadata().get_conf_state().clone());
    }

    /// Sets the position and members that a snapshot message carries.
    pub(super) fn offer(&mut self, index: u64, term: u64, conf_state: ConfState) {
        let metadata = self.offer.mut_metadata();
        metadata.index = index;
        metadata.term = term;
        metadata.set_conf_state(conf_state);
        self.wanted.set(None);
    }

    /// The index of the offered snapshot; 0 if there is none.
    pub(super) fn offered(&self) -> u64 {
        self.offer.get_metadata().index
    }

    pub(super) fn wanted(&self) -> Option<u64> {
        self.wanted.get()
    }

    pub(super) fn take_wanted(&mut self) -> Option<u64> {
        self.wanted.take()
    }
}

pub(super) fn size(entry: &Entry) -> usize {
    ENTRY_BYTES + entry.data.len() + entry.context.len()
}

/// The size of the entry in a message: its data plus tags, type, term, index and length.
fn wire_size(entry: &Entry) -> u64 {
    (entry.data.len() + entry.context.len() + 24) as u64
}

impl raft::Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.initial.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low < self.first() {
            return Err(StorageError::Compacted.into());
        }
        if high > self.last() + 1 || low > high {
            return Err(StorageError::Unavailable.into());
        }
        let at = |index: u64| (index - self.first()) as usize;
        let range = self.entries.range(at(low)..at(high));
        match max_size.into() {
            None | Some(raft::NO_LIMIT) => Ok(range.cloned().collect()),
            Some(limit) => {
                let mut total = 0u64;
                let fits = |entry: &&Entry| {
                    let first = total == 0;
                    total = total.saturating_add(wire_size(entry));
                    first || total <= limit
                };
                Ok(range.take_while(fits).cloned().collect())
            }
        }
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.term_at(index) {
            Some(term) => Ok(term),
            None if index < self.front.0 => Err(StorageError::Compacted.into()),
            None => Err(StorageError::Unavailable.into()),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// Returns the offered snapshot, or requests a new one if the offer is unusable. That is the
    /// case if nothing has been offered yet, if the offer ends before the raft log begins (which
    /// would leave a gap), if it is older than `request_index`, or if its membership lacks the
    /// receiver `to` (which would refuse it).
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let index = self.offered();
        let members = self.offer.get_metadata().get_conf_state();
        let member = members.voters.contains(&to) || members.learners.contains(&to);
        if index == 0 || index < self.front.0 || index < request_index || !member {
            self.wanted.set(Some(to));
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        }
        Ok(self.offer.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft::Storage;

    fn entry(index: u64, term: u64, data: &'static [u8]) -> Entry {
        Entry { index, term, data: bytes::Bytes::from_static(data), ..Default::default() }
    }

    fn log() -> Log {
        let entries = vec![entry(6, 2, b"aaaa"), entry(7, 2, b"bbbb"), entry(8, 3, b"cccc")];
        Log::new(HardState::default(), ConfState::default(), (5, 1), entries)
    }

    fn indexes(log: &Log, low: u64, high: u64, limit: Option<u64>) -> raft::Result<Vec<u64>> {
        let entries = log.entries(low, high, limit, GetEntriesContext::empty(false))?;
        Ok(entries.iter().map(|entry| entry.index).collect())
    }

    #[test]
    fn knows_terms_from_the_entry_before_the_first() {
        let log = log();
        assert_eq!((log.first(), log.last()), (6, 8));
        let terms: Vec<_> = (4..=9).map(|index| log.term_at(index)).collect();
        assert_eq!(terms, [None, Some(1), Some(2), Some(2), Some(3), None]);
        assert_eq!(log.term(4), Err(StorageError::Compacted.into()));
        assert_eq!(log.term(9), Err(StorageError::Unavailable.into()));
    }

    #[test]
    fn reads_ranges_within_a_byte_limit_but_at_least_one() {
        let log = log();
        assert_eq!(indexes(&log, 6, 9, None), Ok(vec![6, 7, 8]));
        assert_eq!(indexes(&log, 6, 9, Some(raft::NO_LIMIT)), Ok(vec![6, 7, 8]));
        assert_eq!(indexes(&log, 6, 9, Some(0)), Ok(vec![6]));
        assert_eq!(indexes(&log, 6, 9, Some(56)), Ok(vec![6, 7]));
        assert_eq!(indexes(&log, 7, 7, None), Ok(vec![]));
        assert_eq!(indexes(&log, 5, 7, None), Err(StorageError::Compacted.into()));
        assert_eq!(indexes(&log, 8, 10, None), Err(StorageError::Unavailable.into()));
    }

    #[test]
    fn an_append_replaces_the_tail_from_its_first_index() {
        let mut log = log();
        let before = log.bytes();
        log.append(vec![entry(7, 4, b"dd")]);
        assert_eq!((log.last(), log.term_at(7)), (7, Some(4)));
        assert_eq!(before - log.bytes(), ENTRY_BYTES + 6);
        log.append(vec![entry(8, 4, b"")]);
        assert_eq!(log.len(), 3);
        assert_eq!(
            [6, 7, 9].map(|index| log.bytes_after(index)),
            [2 * ENTRY_BYTES + 2, ENTRY_BYTES, 0]
        );
    }

    #[test]
    #[should_panic(expected = "do not follow")]
    fn an_append_never_leaves_a_gap() {
        log().append(vec![entry(10, 4, b"")]);
    }

    #[test]
    fn compaction_keeps_the_term_before_and_frees_the_bytes() {
        let mut log = log();
        let two = 2 * (ENTRY_BYTES + 4);
        assert_eq!([3 * two, two, two - 1, 0].map(|bytes| log.within(bytes)), [5, 6, 7, 8]);
        log.compact(7);
        assert_eq!((log.first(), log.last(), log.term_at(7)), (8, 8, Some(2)));
        log.compact(3);
        assert_eq!((log.first(), log.within(log.bytes()), log.within(0)), (8, 7, 8));
        log.compact(8);
        assert_eq!((log.len(), log.bytes(), log.last()), (0, 0, 8));
    }

    #[test]
    fn offers_only_a_snapshot_that_reaches_the_log() {
        let mut log = log();
        let unavailable = raft::Error::from(StorageError::SnapshotTemporarilyUnavailable);
        assert_eq!(log.snapshot(0, 2), Err(unavailable));
        assert_eq!(log.wanted(), Some(2));
        log.offer(6, 2, ConfState { voters: vec![1, 2], ..Default::default() });
        assert_eq!(log.wanted(), None);
        assert_eq!(log.snapshot(0, 2).map(|s| s.get_metadata().index), Ok(6));
        assert!(log.snapshot(0, 4).is_err(), "not a member");
        assert_eq!(log.take_wanted(), Some(4));
        log.compact(7);
        assert!(log.snapshot(0, 3).is_err());
        assert_eq!(log.take_wanted(), Some(3));
    }

    #[test]
    fn an_installed_snapshot_is_the_new_beginning() {
        let mut log = log();
        let mut snapshot = Snapshot::default();
        snapshot.mut_metadata().index = 20;
        snapshot.mut_metadata().term = 5;
        snapshot.mut_metadata().mut_conf_state().learners = vec![2];
        log.install(&snapshot);
        assert_eq!((log.first(), log.last(), log.term_at(20)), (21, 20, Some(5)));
        assert_eq!(log.snapshot(0, 2).map(|s| s.get_metadata().index), Ok(20));
    }
}
