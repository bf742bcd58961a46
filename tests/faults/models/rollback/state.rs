//! The state of the model: the files of three members, and the copies that were taken of them.

use std::ops::{Index as IndexBy, IndexMut};
use std::sync::Arc;

use quorate_core::repair::lineage::{AcceptedRollback, Claim, Lineage};
use quorate_core::repair::progress::Position;
use quorate_core::types::{Index, MemberId, Term};

use super::Bounds;
use super::observer::{Notes, Observer};

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Name {
    A,
    B,
    C,
}

/// The quorums.
pub(super) const PAIRS: [(Name, Name); 3] =
    [(Name::A, Name::B), (Name::A, Name::C), (Name::B, Name::C)];

impl Name {
    pub(super) const ALL: [Name; 3] = [Name::A, Name::B, Name::C];

    pub(super) fn id(self) -> MemberId {
        MemberId(self as u64 + 1)
    }

    pub(super) fn peers(self) -> [Name; 2] {
        [1, 2].map(|step| Name::ALL[(self as usize + step) % 3])
    }
}

/// A raft log. All its entries are committed and applied.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Log {
    pub(super) end: Position,
    /// One bit for each entry, in the order in which the entries were created.
    entries: u32,
}

impl Log {
    /// What a founder writes at its first start.
    const FOUNDED: Log = Log { end: Position { term: Term(1), index: Index(1) }, entries: 0 };
    /// The log in which all founders have published themselves.
    pub(super) const SERVING: Log =
        Log { end: Position { term: Term(2), index: Index(2) }, entries: 1 };

    pub(super) fn includes(self, other: Log) -> bool {
        self.entries & other.entries == other.entries
    }

    /// Whether a leader has ever written to this log.
    pub(super) fn has_run(self) -> bool {
        self.includes(Log::SERVING)
    }
}

/// A member's progress ledger. The default position means that there is no report.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub(super) struct Ledger {
    pub(super) own: Position,
    pub(super) reports: [Position; 3],
}

/// A data directory.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Disk {
    pub(super) log: Log,
    /// The term of the hard state.
    pub(super) term: Term,
    pub(super) has_engine: bool,
    pub(super) is_quarantined: bool,
    /// Whether the file `damaged.wal` exists.
    pub(super) is_marked: bool,
    pub(super) ledger: Ledger,
    /// The last accepted rollback that the log descends from.
    pub(super) rollback: Option<AcceptedRollback>,
    /// The member whose copy the operator has named here.
    pub(super) awaits: Option<Name>,
    /// The content of the file `reached-term`.
    pub(super) reached: Term,
    /// What the observer knows about these files. No decision reads it.
    pub(super) notes: Notes,
}

impl Disk {
    /// The directory of a founder after its first start.
    pub(super) fn founded() -> Disk {
        Disk {
            log: Log::FOUNDED,
            term: Log::FOUNDED.end.term,
            has_engine: true,
            is_quarantined: true,
            is_marked: false,
            ledger: Ledger::default(),
            rollback: None,
            awaits: None,
            reached: Term(0),
            notes: Notes::default(),
        }
    }

    pub(super) fn lineage(&self) -> Lineage {
        Lineage { restore: None, rollback: self.rollback }
    }

    pub(super) fn claim(&self) -> Claim {
        Claim { lineage: self.lineage(), term: self.log.end.term }
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Cluster {
    pub(super) disks: [Disk; 3],
    pub(super) copies: [Option<Arc<Disk>>; 3],
    /// The number of entries that were ever created.
    pub(super) entries: u8,
    pub(super) left: Bounds,
    pub(super) observer: Observer,
}

impl Cluster {
    /// A cluster that serves, and in which no member has a report yet.
    pub(super) fn new(bounds: Bounds) -> Cluster {
        let (log, term) = (Log::SERVING, Log::SERVING.end.term);
        Cluster {
            disks: [Disk { log, term, is_quarantined: false, ..Disk::founded() }; 3],
            copies: Default::default(),
            entries: 1,
            left: bounds,
            observer: Observer::new(),
        }
    }

    /// Whether anything but the bounds differs.
    pub(super) fn differs_from(&self, other: &Cluster) -> bool {
        self.disks != other.disks || self.copies != other.copies || self.observer != other.observer
    }

    /// Returns `log` with a new entry of `term`.
    pub(super) fn extend(&mut self, log: Log, term: Term) -> Log {
        let entries = log.entries | (1 << self.entries);
        self.entries += 1;
        Log { end: Position { term, index: Index(log.end.index.0 + 1) }, entries }
    }
}

impl IndexBy<Name> for Cluster {
    type Output = Disk;

    fn index(&self, member: Name) -> &Disk {
        &self.disks[member as usize]
    }
}

impl IndexMut<Name> for Cluster {
    fn index_mut(&mut self, member: Name) -> &mut Disk {
        &mut self.disks[member as usize]
    }
}

/// Ends a step that cannot happen unless `condition` holds.
pub(super) fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}
