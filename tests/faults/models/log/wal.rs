//! The WAL: what waits for it, what a crash leaves of it, and how a member starts from it.
//!
//! A write consists of a received snapshot, then entries, and last the hard state: term, vote and
//! commit index. A crash can keep any prefix of that. A new commit index alone is not synced.

use quorate_core::raft::restart;
use quorate_core::types;

use super::bounds::Bounds;
use super::entries::{Entry, Id, Index, Log, Payload, Term};
use super::network::{Body, Fate, Message, Request};
use super::rules::Rule;
use super::state::{Member, State};
use super::step::Step;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct Wal {
    pub term: Term,
    pub vote: Option<Id>,
    /// The commit index, or the engine's applied index if that is higher. A start takes the higher.
    pub commit: Index,
    /// The entries up to here stand for a snapshot.
    pub snapshot: Index,
    pub log: Log,
}

/// What a crash keeps of all that was not synced.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Kept {
    Nothing,
    /// Nothing more of the WAL, but the engine has committed all that it may.
    Engine,
    /// The log up to this index, without the hard state.
    Entries(Index),
    Everything,
}

impl Member {
    pub fn has_pending_write(&self) -> bool {
        self.has_pending_vote()
            || self.has_pending_snapshot()
            || self.persisted < self.log.last_index()
    }

    fn has_pending_vote(&self) -> bool {
        (self.term, self.vote) != (self.wal.term, self.wal.vote)
    }

    pub fn has_pending_snapshot(&self) -> bool {
        self.snapshot > self.wal.snapshot
    }

    /// Persist, then send. A leader's messages, proposals and reads say nothing of the sender's
    /// entries, so they wait only for its term and its vote.
    pub fn may_release(&self, message: &Message) -> bool {
        if self.leads() || matches!(message.body, Body::Proposal(_) | Body::RequestReadIndex) {
            return !self.has_pending_vote();
        }
        !self.has_pending_write()
    }

    pub fn sync_wal(&mut self) {
        if self.has_pending_snapshot() {
            self.window.sync_snapshot(self.log.position(self.snapshot).into());
        }
        if self.has_pending_write() {
            self.wal = self.wal_after(Kept::Everything);
            self.persisted = self.log.last_index();
        }
    }

    pub fn wal_after(&self, kept: Kept) -> Wal {
        let Member { term, vote, commit, snapshot, log, wal, .. } = *self;
        match kept {
            Kept::Nothing => wal,
            Kept::Engine => Wal { commit: wal.commit.max(self.settled()), ..wal },
            Kept::Entries(last) => {
                Wal { commit: wal.commit.max(snapshot), snapshot, log: log.up_to(last), ..wal }
            }
            Kept::Everything => Wal { term, vote, commit, snapshot, log },
        }
    }
}

impl State {
    pub fn wal_steps(&self, id: Id, bounds: &Bounds, steps: &mut Vec<Step>) {
        let member = &self[id];
        if member.is_stalled {
            steps.push(Step::Unstall(id));
        } else if self.members.iter().filter(|it| it.is_stalled).count() < bounds.stalled {
            steps.push(Step::Stall(id));
        }
        if self.left.crashes > 0 {
            let unsynced = (member.persisted + 1).max(member.snapshot)..=member.log.last_index();
            let whole = [Kept::Nothing, Kept::Engine, Kept::Everything];
            let kept = whole.into_iter().chain(unsynced.map(Kept::Entries));
            steps.extend(kept.map(|kept| Step::Crash(id, kept)));
            self.tear_steps(id, steps);
        }
        if self.left.forces > 0 {
            let counts = 1..=self.members_of(id).others(id).count();
            steps.extend(counts.map(|removals| Step::InterruptForce { member: id, removals }));
        }
    }

    fn tear_steps(&self, to: Id, steps: &mut Vec<Step>) {
        let follower = &self[to];
        let leads_it = |from: &Id| self[*from].leads() && self.members_of(*from).contains(to);
        for from in self.ids().filter(|from| *from != to).filter(leads_it) {
            let (leader, common) = (&self[from], follower.log.agrees_with(&self[from].log));
            if follower.term <= leader.term && common >= follower.commit && !follower.is_stalled {
                let new = common + 1..=leader.log.last_index();
                steps.extend(new.map(|last| Step::Tear { from, to, last }));
            }
        }
    }

    pub fn stall(&mut self, id: Id) {
        self[id].is_stalled = true;
    }

    pub fn unstall(&mut self, id: Id) {
        self[id].is_stalled = false;
        self.settle(id);
    }

    pub fn crash(&mut self, id: Id, kept: Kept) {
        self.left.crashes -= 1;
        let wal = self[id].wal_after(kept);
        self.check_nothing_is_ahead(id, &wal);
        self.stop(id, wal);
        self.start(id);
    }

    /// Three steps in one, so that a case can have torn appends without the many states of a disk
    /// that stays stalled.
    pub fn tear(&mut self, from: Id, to: Id, last: Index) {
        self.stall(to);
        self.send(Request::Append { from, to }, Fate::AnswerLost);
        self.crash(to, Kept::Entries(last));
    }

    /// The flag appends the removal of each other member, in the member's own term, and then a hard
    /// state that commits them. No leader has made these entries.
    pub fn interrupt_force(&mut self, id: Id, removals: usize) {
        self.left.forces -= 1;
        let mut wal = self[id].wal_after(Kept::Everything);
        for other in self.members_of(id).others(id).take(removals) {
            wal.log.push(Entry { term: wal.term, payload: Payload::Forced(other) });
        }
        self.stop(id, wal);
        self.start(id);
    }

    /// The member's process ends, and so do the calls of its clients.
    pub fn stop(&mut self, id: Id, wal: Wal) {
        self[id] = Member::with(wal);
        self.write.abandon(id);
        self.read.abandon(id);
    }

    pub fn start(&mut self, id: Id) {
        let mut wal = self[id].wal;
        if self.obeys(Rule::DropUnfinishedChanges) {
            let uncommitted = wal.log.after(wal.commit).map(|(_, entry)| entry.origin());
            let unfinished = restart::unfinished_changes(uncommitted) as Index;
            wal.log = wal.log.up_to(wal.log.last_index() - unfinished);
        }
        // A torn append can have entries of a term that the hard state lacks. The member has cast
        // no vote in that term, because a vote is synced before it is sent.
        if wal.term < wal.log.end().term {
            (wal.term, wal.vote) = (wal.log.end().term, None);
        }
        self[id] = Member::with(wal);
        if self.obeys(Rule::ImpliedCommit) {
            self.commit_implied_change(id);
        }
        self.settle(id);
    }

    /// A torn append can keep two changes, and lose the commit index that came with the second.
    fn commit_implied_change(&mut self, id: Id) {
        let member = &self[id];
        let changes = member.log.after(member.snapshot).filter_map(|(index, entry)| {
            entry.origin().map(|origin| (types::Index(index.into()), origin))
        });
        let implied = restart::implied_commit(changes).map_or(0, |index| index.0 as Index);
        if implied > member.commit {
            self[id].commit = implied;
            self.history.has_implied_commit = true;
        }
    }

    /// Only a crash can tell whether a commit index was synced. For a member that cannot crash any
    /// more, the states that differ only in this are made equal.
    pub fn forget_unsynced_commits(&mut self) {
        for id in self.ids() {
            let may_crash = self.left.crashes > 0 && self.faulty.contains(id);
            if !may_crash && !self[id].has_pending_write() {
                self[id].wal.commit = self[id].commit;
            }
        }
    }
}
