//! Changes of the membership, one member at a time.
//!
//! As in etcd, a change takes effect when a member *applies* it, and not, as in the raft thesis,
//! when the member appends it. Two majorities are sure to overlap only if their memberships differ
//! by at most one change. So nobody may count votes while two changes behind its own log:
//!
//! 1. A leader proposes a change only once it has applied the previous one. So every append with
//!    the second change also says that the first is committed.
//! 2. A member campaigns only once it has applied all changes that it knows to be committed.
//! 3. A start restores what a torn append has lost of 1 (`wal.rs`).

use quorate_core::raft::restart::Origin;

use super::bounds::Bounds;
use super::entries::{Entry, Id, Index, Payload};
use super::state::{Member, State};
use super::step::Step;

pub const MEMBERS_MAX: usize = 5;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Change {
    /// Makes a learner a voter.
    Promote(Id),
    /// The removed member keeps running, as one does that never hears of its removal.
    Remove(Id),
}

impl State {
    pub fn membership_steps(&self, id: Id, bounds: &Bounds, steps: &mut Vec<Step>) {
        let member = &self[id];
        if !member.leads() {
            return;
        }
        if member.next_change(member.applied()).is_some_and(|it| it <= member.handed_out()) {
            steps.push(Step::ApplyChange(id));
        }
        let done = member.log.iter().filter(|entry| entry.origin().is_some()).count();
        if let Some(change) = bounds.changes.get(done)
            && self.left.changes > 0
            && member.may_propose_change()
        {
            steps.push(Step::ProposeChange(id, *change));
        }
    }

    pub fn propose_change(&mut self, id: Id, change: Change) {
        self.left.changes -= 1;
        self[id].append(Payload::Change(change));
        self.settle(id);
    }

    /// Until this step, a leader counts the old voters. Other members apply a change at once, since
    /// by rule 2 a delay could only keep them from campaigning.
    pub fn apply_change(&mut self, id: Id) {
        let index = self[id].next_change(self[id].applied()).expect("a change is handed out");
        self.apply_batch(id, index);
        if !self.members_of(id).voters.contains(id) {
            self[id].follow(None);
        }
        self.settle(id);
    }

    /// The membership that `id` acts on. That of a snapshot counts from its arrival.
    pub fn members_of(&self, id: Id) -> Members {
        let member = &self[id];
        self.founders.after(&member.log[..member.applied().max(member.snapshot).into()])
    }
}

impl Member {
    /// Rule 1. A new leader treats all entries of earlier terms as possible changes.
    fn may_propose_change(&self) -> bool {
        let mut unapplied = self.log.after(self.settled());
        unapplied.all(|(_, entry)| entry.term == self.term && entry.origin().is_none())
    }

    /// The index of the first change after `index`.
    pub fn next_change(&self, index: Index) -> Option<Index> {
        self.log.after(index).find_map(|(index, entry)| entry.origin().map(|_| index))
    }
}

impl Entry {
    /// `None` for an entry that is no change.
    pub fn origin(&self) -> Option<Origin> {
        match self.payload {
            Payload::Change(_) => Some(Origin::Proposed),
            Payload::Forced(_) => Some(Origin::Written),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Members {
    pub voters: Ids,
    pub learners: Ids,
}

impl Members {
    /// The membership after the changes among `entries`.
    pub fn after(mut self, entries: &[Entry]) -> Members {
        for entry in entries {
            match entry.payload {
                Payload::Change(Change::Promote(id)) => {
                    self.learners.remove(id);
                    self.voters.insert(id);
                }
                Payload::Change(Change::Remove(id)) | Payload::Forced(id) => {
                    self.learners.remove(id);
                    self.voters.remove(id);
                }
                _ => {}
            }
        }
        self
    }

    pub fn contains(self, id: Id) -> bool {
        self.voters.contains(id) || self.learners.contains(id)
    }

    pub fn others(self, id: Id) -> impl Iterator<Item = Id> {
        Ids(self.voters.0 | self.learners.0).iter().filter(move |other| *other != id)
    }

    pub fn is_quorum(self, ids: Ids) -> bool {
        2 * (self.voters.0 & ids.0).count_ones() > self.voters.0.count_ones()
    }
}

/// A set of members, with one bit for each.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Ids(u8);

impl Ids {
    pub const NONE: Ids = Ids(0);
    pub const ALL: Ids = Ids(u8::MAX);

    pub const fn only(id: Id) -> Ids {
        Ids(1 << id)
    }

    pub fn contains(self, id: Id) -> bool {
        self.0 & 1 << id != 0
    }

    pub fn insert(&mut self, id: Id) {
        self.0 |= 1 << id;
    }

    pub fn remove(&mut self, id: Id) {
        self.0 &= !(1 << id);
    }

    pub fn without(self, others: Ids) -> Ids {
        Ids(self.0 & !others.0)
    }

    pub fn iter(self) -> impl Iterator<Item = Id> {
        (0..MEMBERS_MAX as Id).filter(move |id| self.contains(*id))
    }
}

impl FromIterator<Id> for Ids {
    fn from_iter<I: IntoIterator<Item = Id>>(ids: I) -> Ids {
        Ids(ids.into_iter().fold(0, |bits, id| bits | 1 << id))
    }
}
