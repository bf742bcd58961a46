//! Buffers the applied entries that are not yet known to be shipped to the backup. Every member
//! keeps them, because any member may be the next to ship.

use std::collections::VecDeque;

use quorate_proto::raftpb;

use super::{EntryId, Head, Point, UnixMs, digest};
use crate::apply::StateMachine;
use crate::command::LoggedCommand;
use crate::event::Event;

/// The cost of an entry besides its data, both in memory and during a replay.
const ENTRY_OVERHEAD: usize = 256;
/// The IDs of this many entries before the backlog are kept, at 16 bytes each, so that those
/// entries can still be recognised.
const IDS_KEPT: usize = 1 << 16;

/// A log entry and the result of applying it.
#[derive(Clone, PartialEq, Debug)]
pub struct AppliedEntry {
    pub entry: raftpb::Entry,
    /// Equals [`EntryId::request`] once the entry is in a [`Backlog`].
    pub request: u64,
    /// The revision after the entry. If `changes` is `None`, this may be a later revision.
    pub revision: i64,
    /// The result of [`digest::of_changes`], or `None` if the entry was applied before this member
    /// started.
    pub changes: Option<u32>,
    pub time: UnixMs,
    /// Whether the entry changed any state that a restore would bring back.
    pub is_write: bool,
}

impl AppliedEntry {
    pub fn cost(&self) -> usize {
        self.entry.data.len() + ENTRY_OVERHEAD
    }

    pub fn point(&self) -> Point {
        Point { index: self.entry.index, revision: self.revision, time: self.time }
    }

    pub fn id(&self) -> EntryId {
        EntryId { index: self.entry.index, term: self.entry.term, request: self.request }
    }
}

/// Builds an `AppliedEntry` for each entry, right after it is applied.
pub struct Recorder {
    revision: i64,
    counters: [u64; 5],
}

impl Recorder {
    pub fn new(machine: &StateMachine) -> Self {
        let now = machine.store.now();
        // Every write changes the revision or one of these counters. Logins, lease checkpoints and
        // the v2 API's clock updates do not.
        let counters = [
            now.compact_revision() as u64,
            machine.leases.len() as u64,
            machine.auth.revision(),
            machine.auth.enabled().into(),
            machine.v2.tree().index(),
        ];
        Recorder { revision: now.revision(), counters }
    }

    /// Records `entry`. The entry's events must be the last ones in `events`. `request` is its
    /// request ID, or 0.
    pub fn record(
        &mut self,
        machine: &StateMachine,
        entry: &raftpb::Entry,
        request: u64,
        events: &[Event],
    ) -> AppliedEntry {
        let before = std::mem::replace(self, Recorder::new(machine));
        let earlier = events.partition_point(|event| event.revision.main <= before.revision);
        AppliedEntry {
            entry: entry.clone(),
            request,
            revision: self.revision,
            changes: Some(digest::of_changes(&events[earlier..])),
            time: machine.now.0 / 1_000_000,
            is_write: (before.revision, before.counters) != (self.revision, self.counters),
        }
    }
}

/// How an entry of a backup history compares with this member's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Relation {
    Same,
    Differs,
    /// This member has not applied up to that index yet.
    Ahead,
    /// This member no longer knows its entry at this index.
    Forgotten,
}

/// The most recently applied entries, up to a limit in bytes.
pub struct Backlog {
    /// The buffered entries, ending at `newest`.
    entries: VecDeque<AppliedEntry>,
    /// The term and request ID of each entry, ending at `newest`.
    ids: VecDeque<(u64, u64)>,
    newest: Head,
    bytes: usize,
    bytes_max: usize,
    /// The number of `entries` that are writes.
    writes: usize,
    /// The time of the first and the index of the last write that was evicted to stay within the
    /// limit.
    dropped: Option<(UnixMs, u64)>,
}

impl Backlog {
    /// Creates an empty backlog that starts after the last entry applied by `machine`.
    pub fn new(machine: &StateMachine, bytes_max: usize, now: UnixMs) -> Self {
        let entry = EntryId { index: machine.applied().0, term: machine.term().0, request: 0 };
        let revision = machine.store.now().revision();
        Backlog::behind(Head { entry, revision, time: now, log_bytes: 0 }, bytes_max)
    }

    pub fn behind(newest: Head, bytes_max: usize) -> Self {
        let (entries, ids) = Default::default();
        Backlog { entries, ids, newest, bytes: 0, bytes_max, writes: 0, dropped: None }
    }

    /// Fills the backlog at startup with the applied entries of `log`, the tail of the WAL, so that
    /// a restart leaves no gap in the backup.
    #[must_use]
    pub fn with_log(self, log: &[raftpb::Entry]) -> Self {
        let Head { entry: applied, revision, time, .. } = self.newest;
        let log = &log[..log.partition_point(|entry| entry.index <= applied.index)];
        // After a snapshot is received, the database may be ahead of a WAL that ends in entries
        // which were never committed.
        if log.last().is_none_or(|last| (last.index, last.term) != (applied.index, applied.term)) {
            return self;
        }
        let before = EntryId { index: log[0].index - 1, ..EntryId::default() };
        let mut backlog = Backlog::behind(Head { entry: before, ..self.newest }, self.bytes_max);
        for entry in log {
            let request = match entry.r#type() {
                raftpb::EntryType::EntryNormal => {
                    LoggedCommand::decode(entry.data.clone()).map_or(0, |logged| logged.id)
                }
                _ => prost::Message::decode(entry.data.clone())
                    .map_or(0, |change: raftpb::ConfChange| change.id),
            };
            let (entry, is_write) = (entry.clone(), !entry.data.is_empty());
            backlog.push(AppliedEntry { entry, request, revision, changes: None, time, is_write });
        }
        backlog
    }

    /// Appends the next entry, and evicts the oldest entries if the backlog exceeds its limit.
    pub fn push(&mut self, mut applied: AppliedEntry) {
        assert_eq!(applied.entry.index, self.newest.entry.index + 1, "entries come in order");
        if applied.request == 0 {
            applied.request = self.newest.entry.request;
        }
        let (revision, time) = (applied.revision, applied.time);
        self.newest = Head { entry: applied.id(), revision, time, log_bytes: 0 };
        self.ids.push_back((applied.entry.term, applied.request));
        self.bytes += applied.cost();
        self.writes += usize::from(applied.is_write);
        self.entries.push_back(applied);
        while self.bytes > self.bytes_max && self.entries.len() > 1 {
            let oldest = self.pop();
            if oldest.is_write {
                let since = self.dropped.map_or(oldest.time, |(since, _)| since);
                self.dropped = Some((since, oldest.entry.index));
            }
        }
        let surplus = self.ids.len().saturating_sub(self.entries.len() + IDS_KEPT);
        self.ids.drain(..surplus);
    }

    fn pop(&mut self) -> AppliedEntry {
        let oldest = self.entries.pop_front().expect("the caller has seen an entry");
        self.bytes -= oldest.cost();
        self.writes -= usize::from(oldest.is_write);
        oldest
    }

    /// Returns the newest entry's position, which is where a new history would start.
    pub fn newest(&self) -> Head {
        self.newest
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Whether it is worth uploading a segment. Entries other than writes are held back, so that an
    /// idle cluster ships nothing.
    pub fn is_due(&self) -> bool {
        self.writes > 0 || self.dropped.is_some() || self.bytes > self.bytes_max / 4
    }

    /// The time of the oldest write that is not known to be shipped.
    pub fn oldest_write(&self) -> Option<UnixMs> {
        let held = || self.entries.iter().find(|it| it.is_write).map(|it| it.time);
        self.dropped.map(|(since, _)| since).or_else(held)
    }

    pub fn relation(&self, other: EntryId) -> Relation {
        let Some(back) = self.newest.entry.index.checked_sub(other.index) else {
            return Relation::Ahead;
        };
        match usize::try_from(back).ok().and_then(|back| self.ids.iter().nth_back(back)) {
            Some(&(term, _)) if term != other.term => Relation::Differs,
            None | Some((_, 0)) => Relation::Forgotten,
            Some(&(_, request)) if request == other.request => Relation::Same,
            Some(_) => Relation::Differs,
        }
    }

    /// Whether the backlog holds all entries after `index`.
    pub fn continues(&self, index: u64) -> bool {
        let after = self.newest.entry.index.checked_sub(index);
        after.is_some_and(|after| after <= self.entries.len() as u64)
    }

    /// Returns the entries after `index` and up to `last`, stopping once their cost reaches
    /// `bytes`. Returns `None` if some are no longer held.
    pub fn between(&self, index: u64, last: u64, bytes: usize) -> Option<Vec<AppliedEntry>> {
        let after = self.continues(index).then(|| (self.newest.entry.index - index) as usize)?;
        let mut spent = 0;
        let taken = self.entries.range(self.entries.len() - after..).take_while(|applied| {
            let has_room = spent < bytes && applied.entry.index <= last;
            spent += applied.cost();
            has_room
        });
        Some(taken.cloned().collect())
    }

    /// Removes the entries up to `index`, which have been shipped. Returns them, so that the caller
    /// can free them outside its lock.
    pub fn release(&mut self, index: u64) -> Vec<AppliedEntry> {
        self.dropped = self.dropped.filter(|(_, last)| *last > index);
        let shipped = self.entries.partition_point(|applied| applied.entry.index <= index);
        (0..shipped).map(|_| self.pop()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;

    fn entry(index: u64, request: u64, is_write: bool) -> AppliedEntry {
        let entry = raftpb::Entry { index, term: 2, ..Default::default() };
        let (revision, time) = (index as i64, 1000 * index as i64);
        AppliedEntry { entry, request, revision, changes: Some(0), time, is_write }
    }

    fn id(index: u64, term: u64, request: u64) -> EntryId {
        EntryId { index, term, request }
    }

    #[test]
    fn only_the_own_log_is_recognised() {
        let start = Head { entry: id(4, 1, 0), ..Head::default() };
        let mut backlog = Backlog::behind(start, usize::MAX);
        for (index, request) in [(5, 0), (6, 77), (7, 0), (8, 78)] {
            backlog.push(entry(index, request, true));
        }
        backlog.release(8);
        for (other, relation) in [
            (id(4, 1, 9), Relation::Forgotten),
            (id(5, 2, 0), Relation::Forgotten),
            (id(6, 2, 77), Relation::Same),
            (id(7, 2, 77), Relation::Same),
            (id(7, 2, 99), Relation::Differs),
            (id(8, 3, 78), Relation::Differs),
            (id(9, 2, 78), Relation::Ahead),
        ] {
            assert_eq!(backlog.relation(other), relation, "{other:?}");
        }
    }

    #[test]
    fn the_bound_drops_entries_but_not_the_age_of_their_writes() {
        let mut backlog = Backlog::behind(Head::default(), 8 * ENTRY_OVERHEAD);
        backlog.push(entry(1, 1, false));
        assert!(!backlog.is_due());
        (2..=12).for_each(|index| backlog.push(entry(index, index, true)));
        assert_eq!((backlog.bytes(), backlog.oldest_write()), (8 * ENTRY_OVERHEAD, Some(2000)));
        assert_eq!(backlog.between(3, 12, usize::MAX), None);
        let indexes = |index, last, bytes| {
            let entries = backlog.between(index, last, bytes).unwrap();
            entries.iter().map(|it| it.entry.index).collect::<Vec<_>>()
        };
        assert_eq!(indexes(4, 6, usize::MAX), [5, 6]);
        assert_eq!(indexes(9, 12, 1), [10]);
        assert!(indexes(12, 12, 1).is_empty());
        assert_eq!(backlog.release(10).len(), 6);
        assert_eq!(backlog.oldest_write(), Some(11_000));
        backlog.release(12);
        assert_eq!((backlog.is_due(), backlog.oldest_write()), (false, None));
    }

    #[test]
    fn a_start_takes_only_committed_entries_from_the_wal() {
        let logged = |index| {
            let data = LoggedCommand::new(100 + index, Command::Put(Default::default())).encode();
            raftpb::Entry { index, term: 2, data, ..Default::default() }
        };
        let log: Vec<_> = (5..=9).map(logged).collect();
        let started = |applied| {
            Backlog::behind(Head { entry: applied, ..Head::default() }, usize::MAX).with_log(&log)
        };
        let backlog = started(id(7, 2, 0));
        assert_eq!(backlog.newest().entry, id(7, 2, 107));
        assert_eq!(backlog.relation(id(5, 2, 105)), Relation::Same);
        assert!(backlog.continues(4) && !backlog.continues(3));
        for applied in [id(7, 3, 0), id(12, 2, 0), id(4, 2, 0)] {
            assert_eq!(started(applied).bytes(), 0, "{applied:?}");
        }
    }
}
