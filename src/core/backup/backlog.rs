//! Buffers the applied entries that are not yet known to be shipped to the backup. Every member
//! keeps them, because any member may be the next to ship.

use std::collections::VecDeque;
use std::ops::Range;

use quorate_proto::raftpb;

use super::succession::Log;
use super::{EntryId, Head, Point, UnixMs, digest};
use crate::apply::{Kind, Outcome, StateMachine};
use crate::command::{Command, LoggedCommand};
use crate::event::Event;

/// The cost of an entry besides its data, both in memory and during a replay.
const ENTRY_OVERHEAD: usize = 256;
/// The IDs of this many entries before the backlog are kept, and of as many from the last known
/// head on. Other members may have shipped that far.
const IDS_KEPT: usize = 1 << 16;
/// The request with which a member announces itself after each start.
const PUBLISH: &str = "ClusterMemberAttrSet";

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
    /// Whether it is a member's start or a new term. It is shipped like a write, so that the head
    /// becomes an entry that a new leader knows, even one that has only just received a snapshot.
    pub is_milestone: bool,
    /// Whether the member was catching up when it applied the entry.
    pub is_late: bool,
}

impl AppliedEntry {
    fn is_due(&self) -> bool {
        self.is_write || self.is_milestone
    }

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

    /// Records `entry`. The entry's events must be the last ones in `events`.
    pub fn record(
        &mut self,
        machine: &StateMachine,
        entry: &raftpb::Entry,
        outcome: &Outcome,
        events: &[Event],
        is_late: bool,
    ) -> AppliedEntry {
        let before = std::mem::replace(self, Recorder::new(machine));
        let earlier = events.partition_point(|event| event.revision.main <= before.revision);
        AppliedEntry {
            entry: entry.clone(),
            request: outcome.id,
            revision: self.revision,
            changes: Some(digest::of_changes(&events[earlier..])),
            time: machine.now.0 / 1_000_000,
            is_write: (before.revision, before.counters) != (self.revision, self.counters),
            is_milestone: outcome.kind == Kind::Command(PUBLISH),
            is_late,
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

/// The IDs with which a member can still prove a head after its WAL has been cut at `end`.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Anchor {
    /// A start uses the anchor only if its log has this entry. So whatever has replaced the log,
    /// the anchor proves nothing about another past.
    pub end: EntryId,
    /// Ascending, and none of them after `end`.
    pub ids: Vec<EntryId>,
}

/// The most recently applied entries, up to a limit in bytes.
pub struct Backlog {
    /// The buffered entries, ending at `newest`.
    entries: VecDeque<AppliedEntry>,
    /// The term and request ID of each entry, ending at `newest`.
    ids: VecDeque<(u64, u64)>,
    /// The IDs before `ids` that the head in the store may have, ascending.
    earlier: Vec<EntryId>,
    /// The indexes that the head in the store may have.
    heads: Range<u64>,
    newest: Head,
    bytes: usize,
    bytes_max: usize,
    /// The number of `entries` that are due.
    due: usize,
    /// The time of the first and the index of the last due entry that was evicted.
    dropped: Option<(UnixMs, u64)>,
}

impl Backlog {
    /// Creates an empty backlog that starts after the last entry applied by `machine`.
    pub fn new(machine: &StateMachine, bytes_max: usize, now: UnixMs) -> Self {
        let entry = EntryId { index: machine.applied().0, term: machine.term().0, request: 0 };
        let revision = machine.store.now().revision();
        Backlog::behind(Head { entry, revision, time: now, ..Head::default() }, bytes_max)
    }

    pub fn behind(newest: Head, bytes_max: usize) -> Self {
        let (entries, ids, earlier, bytes, due, dropped) = Default::default();
        // Until the head is known, it may be any entry that the WAL still has.
        let heads = 0..newest.entry.index.saturating_add(IDS_KEPT as u64);
        Backlog { entries, ids, earlier, heads, newest, bytes, bytes_max, due, dropped }
    }

    /// Fills the backlog at startup with the applied entries of `log`, the tail of the WAL, so that
    /// a restart leaves no gap in the backup. `start` is the index and term of the raft snapshot
    /// from which the WAL was read.
    #[must_use]
    pub fn with_log(
        self,
        start: (u64, u64),
        log: &[raftpb::Entry],
        anchor: Option<Anchor>,
    ) -> Self {
        let Head { entry: applied, revision, time, .. } = self.newest;
        let log = &log[..log.partition_point(|entry| entry.index <= applied.index)];
        // After a snapshot is received, the database may be ahead of a WAL that ends in entries
        // which were never committed.
        if log.last().map_or(start, |it| (it.index, it.term)) != (applied.index, applied.term) {
            return self;
        }
        let anchor = anchor.filter(|Anchor { end, .. }| {
            let mut own = log.iter().map(|it| (it.index, it.term)).chain([start]);
            own.any(|it| it == (end.index, end.term))
        });
        let index = log.first().map_or(start.0, |first| first.index - 1);
        // An entry without a request has the ID of the last one, which may precede `log`.
        let end = anchor.as_ref().map(|anchor| anchor.end).filter(|end| end.index == start.0);
        let before = EntryId { index, term: start.1, request: end.map_or(0, |end| end.request) };
        let mut backlog = Backlog { newest: Head { entry: before, ..self.newest }, ..self };
        let ids = anchor.into_iter().flat_map(|anchor| anchor.ids);
        backlog.earlier =
            ids.take_while(|it| it.index <= before.index).take(4 * IDS_KEPT).collect();
        for entry in log {
            let (request, command) = match entry.r#type() {
                raftpb::EntryType::EntryNormal => LoggedCommand::decode(entry.data.clone())
                    .map_or((0, None), |logged| (logged.id, Some(logged.command))),
                _ => {
                    let change = prost::Message::decode(entry.data.clone());
                    (change.map_or(0, |change: raftpb::ConfChange| change.id), None)
                }
            };
            let command = command.filter(|_| !entry.data.is_empty());
            backlog.push(AppliedEntry {
                entry: entry.clone(),
                request,
                revision,
                changes: None,
                time,
                is_write: command.as_ref().is_some_and(may_write),
                is_milestone: command.is_some_and(|command| command.name() == PUBLISH),
                is_late: true,
            });
        }
        backlog
    }

    /// Appends the next entry, and evicts the oldest entries if the backlog exceeds its limit.
    pub fn push(&mut self, mut applied: AppliedEntry) {
        assert_eq!(applied.entry.index, self.newest.entry.index + 1, "entries come in order");
        if applied.request == 0 {
            applied.request = self.newest.entry.request;
            // Without a request, the entry could prove nothing.
            applied.is_milestone |=
                applied.entry.term != self.newest.entry.term && applied.request != 0;
        }
        let (revision, time) = (applied.revision, applied.time);
        self.newest = Head { entry: applied.id(), revision, time, ..Head::default() };
        self.ids.push_back((applied.entry.term, applied.request));
        self.bytes += applied.cost();
        self.due += usize::from(applied.is_due());
        self.entries.push_back(applied);
        while self.bytes > self.bytes_max && self.entries.len() > 1 {
            self.evict();
        }
        while self.ids.len() > self.entries.len() + IDS_KEPT {
            let oldest = self.known().next().filter(|it| self.may_be_head(it));
            self.earlier.extend(oldest);
            self.ids.pop_front();
        }
    }

    /// Drops all entries, because a replay of one would go wrong. Their IDs stay.
    pub fn evict_all(&mut self) {
        (0..self.entries.len()).for_each(|_| self.evict());
    }

    fn evict(&mut self) {
        let oldest = self.pop();
        if oldest.is_due() {
            let since = self.dropped.map_or(oldest.time, |(since, _)| since);
            self.dropped = Some((since, oldest.entry.index));
        }
    }

    fn pop(&mut self) -> AppliedEntry {
        let oldest = self.entries.pop_front().expect("the caller has seen an entry");
        self.bytes -= oldest.cost();
        self.due -= usize::from(oldest.is_due());
        oldest
    }

    /// The content of `ids`.
    fn known(&self) -> impl Iterator<Item = EntryId> {
        let first = self.newest.entry.index + 1 - self.ids.len() as u64;
        (first..).zip(&self.ids).map(|(index, &(term, request))| EntryId { index, term, request })
    }

    fn may_be_head(&self, id: &EntryId) -> bool {
        self.heads.contains(&id.index)
    }

    /// Returns what has to be saved before the WAL is cut at the entry with this index and term.
    pub fn anchor(&self, index: u64, term: u64) -> Anchor {
        let request = self.own(index).map_or(0, |(_, request)| request);
        let all =
            self.earlier.iter().copied().chain(self.known().filter(|it| self.may_be_head(it)));
        let ids = all.take_while(|it| it.index <= index).collect();
        Anchor { end: EntryId { index, term, request }, ids }
    }

    /// The term and request ID of this member's entry at `index`, if it knows them.
    fn own(&self, index: u64) -> Option<(u64, u64)> {
        let back = usize::try_from(self.newest.entry.index.checked_sub(index)?).ok()?;
        self.ids.iter().nth_back(back).copied().or_else(|| {
            let found =
                self.earlier[self.earlier.binary_search_by_key(&index, |it| it.index).ok()?];
            Some((found.term, found.request))
        })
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

    /// Whether it is worth uploading a segment. Entries other than writes and milestones are held
    /// back, so that an idle cluster ships nothing.
    pub fn is_due(&self) -> bool {
        self.has_unshipped() || self.bytes > self.bytes_max / 4
    }

    /// Whether a write waits, and not only milestones.
    pub fn has_write(&self) -> bool {
        self.dropped.is_some() || self.entries.iter().any(|it| it.is_write)
    }

    /// The time of the oldest write or milestone that is not known to be shipped.
    pub fn oldest_write(&self) -> Option<UnixMs> {
        let held = || self.entries.iter().find(|it| it.is_due()).map(|it| it.time);
        self.dropped.map(|(since, _)| since).or_else(held)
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
        self.heads = index..index.saturating_add(IDS_KEPT as u64);
        self.earlier.drain(..self.earlier.partition_point(|it| it.index < index));
        self.dropped = self.dropped.filter(|(_, last)| *last > index);
        let shipped = self.entries.partition_point(|applied| applied.entry.index <= index);
        (0..shipped).map(|_| self.pop()).collect()
    }
}

impl Log for Backlog {
    fn relation(&self, other: EntryId) -> Relation {
        match self.own(other.index) {
            None if other.index > self.newest.entry.index => Relation::Ahead,
            Some((term, _)) if term != other.term => Relation::Differs,
            None | Some((_, 0)) => Relation::Forgotten,
            Some((_, request)) if request == other.request => Relation::Same,
            Some(_) => Relation::Differs,
        }
    }

    fn continues(&self, index: u64) -> bool {
        let after = self.newest.entry.index.checked_sub(index);
        after.is_some_and(|after| after <= self.entries.len() as u64)
    }

    fn has_unshipped(&self) -> bool {
        self.due > 0 || self.dropped.is_some()
    }
}

/// Whether a request may change any state that a restore would bring back.
fn may_write(command: &Command) -> bool {
    match command {
        Command::V2(request) => request.method != "SYNC",
        _ => {
            command.changes_keys()
                || command.changes_users()
                || matches!(command, Command::LeaseGrant(_))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, request: u64, is_write: bool) -> AppliedEntry {
        let entry = raftpb::Entry { index, term: 2, ..Default::default() };
        let (revision, time) = (index as i64, 1000 * index as i64);
        let (changes, is_milestone, is_late) = (Some(0), false, false);
        AppliedEntry { entry, request, revision, changes, time, is_write, is_milestone, is_late }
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

    fn logged(index: u64) -> raftpb::Entry {
        let data = LoggedCommand::new(100 + index, Command::Put(Default::default())).encode();
        raftpb::Entry { index, term: 2, data, ..Default::default() }
    }

    /// A start that reads the WAL from the snapshot at `start` on, and has applied `applied`.
    fn started(start: u64, end: u64, applied: EntryId, anchor: Option<Anchor>) -> Backlog {
        let log = Vec::from_iter((start..=end).map(logged));
        let empty =
            Backlog::behind(Head { entry: applied, ..Head::default() }, ENTRY_OVERHEAD * 20);
        empty.with_log((start, 2), &log, anchor)
    }

    #[test]
    fn a_start_takes_only_committed_entries_from_the_wal() {
        let backlog = started(5, 9, id(7, 2, 0), None);
        assert_eq!(backlog.newest().entry, id(7, 2, 107));
        assert_eq!(backlog.relation(id(5, 2, 105)), Relation::Same);
        assert!(backlog.continues(4) && !backlog.continues(3));
        let entries = backlog.between(4, 7, usize::MAX).unwrap();
        assert!(entries.iter().all(|it| it.is_late && it.is_write));
        for applied in [id(7, 3, 0), id(12, 2, 0), id(4, 2, 0)] {
            assert_eq!(started(5, 9, applied, None).bytes(), 0, "{applied:?}");
        }
    }

    #[test]
    fn the_proof_outlasts_a_long_outage_with_restarts() {
        let mut backlog = started(1, 5, id(5, 2, 0), None);
        backlog.release(5);
        for _ in 0..3 {
            let first = backlog.newest().entry.index + 1;
            let end = first + 2 * IDS_KEPT as u64;
            (first..=end).for_each(|index| backlog.push(entry(index, 100 + index, true)));
            let anchor = backlog.anchor(end, 2);
            assert!(anchor.ids.len() <= 4 * IDS_KEPT);
            backlog = started(end, end + 3, id(end + 3, 2, 0), Some(anchor));
            // Another member may have shipped further than this one knows.
            for head in [5, 60_000] {
                assert_eq!(backlog.relation(id(head, 2, 100 + head)), Relation::Same);
                assert_eq!(backlog.relation(id(head, 2, 1)), Relation::Differs);
            }
            assert_eq!(backlog.relation(id(70_000, 2, 70_100)), Relation::Forgotten);
        }
    }

    #[test]
    fn a_start_keeps_the_proof_of_any_head_in_a_long_wal() {
        let end = 100_000;
        let anchor = started(1, end, id(end, 2, 0), None).anchor(end, 2);
        let backlog = started(end, end + 3, id(end + 3, 2, 0), Some(anchor));
        for head in [2, 50_000, 99_999] {
            assert_eq!(backlog.relation(id(head, 2, 100 + head)), Relation::Same);
        }
    }

    #[test]
    fn an_anchor_of_another_log_proves_nothing() {
        let anchor = |index, term| Some(started(1, 9, id(9, 2, 0), None).anchor(index, term));
        let relation = |anchor| started(6, 8, id(8, 2, 0), anchor).relation(id(3, 2, 103));
        assert_eq!([anchor(6, 2), anchor(7, 2)].map(relation), [Relation::Same; 2]);
        assert_eq!(
            [anchor(5, 2), anchor(6, 3), anchor(9, 2)].map(relation),
            [Relation::Forgotten; 3]
        );
    }

    #[test]
    fn a_new_term_is_due_if_its_entry_can_be_proven() {
        for request in [0, 7] {
            let start = Head { entry: id(4, 1, request), ..Head::default() };
            let mut backlog = Backlog::behind(start, usize::MAX);
            backlog.push(entry(5, 0, false));
            assert_eq!(backlog.is_due(), request != 0);
        }
        assert_eq!(Command::ClusterMemberAttrSet(Default::default()).name(), PUBLISH);
    }
}
