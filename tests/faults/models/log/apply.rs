//! Applying ahead of the WAL. A committed entry is on the disks of a quorum, so a member whose own
//! disk is stalled may apply it. All else on that disk has to wait for the WAL. The product's
//! `ApplyWindow` is part of the state, and decides.

use quorate_core::raft::ApplyWindow;
use quorate_core::repair::progress;
use quorate_core::types;
use raft::eraftpb::{self, EntryType};

use super::entries::{Id, Index, Position};
use super::properties::Violation;
use super::rules::Rule;
use super::state::{Member, State};
use super::wal::Wal;

/// The window of a member whose state machine holds `start`. It has no limit in bytes.
pub fn window_at(start: Position) -> ApplyWindow {
    ApplyWindow::new(start.into(), usize::MAX)
}

impl From<Position> for progress::Position {
    fn from(Position { term, index }: Position) -> Self {
        progress::Position { term: types::Term(term.into()), index: types::Index(index.into()) }
    }
}

impl Member {
    /// The last entry that raft has given to the applier.
    pub fn handed_out(&self) -> Index {
        (self.window.next() - 1) as Index
    }

    pub fn applied(&self) -> Index {
        self.window.applied() as Index
    }

    /// The last entry that is both applied and in the WAL.
    pub fn settled(&self) -> Index {
        self.window.settled() as Index
    }

    fn raft_entry(&self, index: Index) -> eraftpb::Entry {
        let entry = self.log.at(index);
        let (index, term) = (index.into(), entry.term.into());
        let mut converted = eraftpb::Entry { index, term, ..Default::default() };
        if entry.origin().is_some() {
            converted.set_entry_type(EntryType::EntryConfChange);
        }
        converted
    }

    /// Hands out the committed entries that are in the WAL.
    fn hand_out_synced(&mut self) {
        let before = self.snapshot.max(self.window.synced().index.0 as Index);
        let synced = before + 1..=self.commit.min(self.persisted);
        self.window.sync(synced.map(|index| self.raft_entry(index)).collect());
    }
}

impl State {
    pub fn hand_out(&mut self, id: Id) {
        self[id].hand_out_synced();
        while let Some(entry) = self.next_early(id) {
            self[id].window.hand_out_early(&entry);
        }
    }

    /// The next committed entry, if it may be applied although the WAL lacks it.
    fn next_early(&self, id: Id) -> Option<eraftpb::Entry> {
        let member = &self[id];
        if member.handed_out() >= member.commit {
            return None;
        }
        let mut entry = member.raft_entry(member.handed_out() + 1);
        if !self.obeys(Rule::ChangeWaitsForWal) {
            entry.set_entry_type(EntryType::EntryNormal);
        }
        let snapshot = if self.obeys(Rule::EntriesWaitForSnapshot) { member.snapshot } else { 0 };
        member.window.admits(&entry, snapshot.into()).then_some(entry)
    }

    /// Applies all that is handed out. A leader stops at a membership change, which is a step of
    /// its own.
    pub fn apply(&mut self, id: Id) {
        self.install_snapshot(id);
        let member = &self[id];
        let change = member.next_change(member.applied()).filter(|_| member.leads());
        let last = member.handed_out().min(change.map_or(Index::MAX, |index| index - 1));
        if last > member.applied().max(member.snapshot) {
            self.apply_batch(id, last);
        }
    }

    /// A snapshot replaces the state machine once the WAL has recorded it.
    fn install_snapshot(&mut self, id: Id) {
        let member = &mut self[id];
        if member.applied() < member.snapshot && !member.has_pending_snapshot() {
            member.window.apply(member.snapshot.into());
            self.write.note_snapshot(id);
        }
    }

    pub fn apply_batch(&mut self, id: Id, last: Index) {
        if self[id].applied() < self[id].snapshot {
            self.history.violation = Some(Violation::SkippedEntries);
        }
        self.answer_or_retry(id, last);
        self[id].window.apply(last.into());
    }

    /// A start needs no recovery for applying ahead, provided that `wal` has every entry that has
    /// left a trace elsewhere. Each trace is taken to be as new as its rule allows.
    pub fn check_nothing_is_ahead(&mut self, id: Id, wal: &Wal) {
        let member = &self[id];
        let lacks = |index: Index| !wal.log.has(member.log.position(index));
        let newest = |rule| if self.obeys(rule) { member.settled() } else { member.applied() };
        let changes = (1..=member.applied()).filter(|it| member.log.at(*it).origin().is_some());
        let traces = [
            (newest(Rule::EngineWaitsForWal), Violation::EngineAhead),
            (newest(Rule::ReportWaitsForWal), Violation::ReportAhead),
            (newest(Rule::TimesWaitForWal), Violation::TimesAhead),
            (changes.max().unwrap_or(0), Violation::ChangeUndone),
        ];
        if let Some((_, violation)) = traces.into_iter().find(|(index, _)| lacks(*index)) {
            self.history.violation = Some(violation);
        }
    }
}
