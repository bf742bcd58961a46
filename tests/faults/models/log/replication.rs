//! How entries get from a leader to the others, and when they are committed. This is plain raft.

use super::bounds::Bounds;
use super::entries::{Entry, Id, Index, Log, Payload};
use super::network::{Body, Message, Request};
use super::state::{Member, Role, State};
use super::step::Step;

impl State {
    pub fn replication_steps(&self, from: Id, bounds: &Bounds, steps: &mut Vec<Step>) {
        if !self[from].leads() {
            return;
        }
        if self.left.puts > 0 {
            steps.push(Step::Put(from));
        }
        for to in self.members_of(from).others(from) {
            self.may_send(Request::Append { from, to }, bounds, steps);
            if self.left.snapshots > 0 && self[from].settled() > 0 {
                self.may_send(Request::Snapshot { from, to }, bounds, steps);
            }
        }
    }

    pub fn put(&mut self, id: Id) {
        self.left.puts -= 1;
        self[id].append(Payload::Plain);
        self.settle(id);
    }

    /// A leader sends entries while it still writes them to its own WAL.
    pub fn send_append(&self, from: Id, to: Id) -> Message {
        self.message(from, to, Body::Append { log: self[from].log, commit: self[from].commit })
    }

    pub fn send_snapshot(&mut self, from: Id, to: Id) -> Message {
        self.left.snapshots -= 1;
        self.message(from, to, Body::Snapshot(self[from].export()))
    }

    /// A snapshot replaces the log only if the log lacks its last entry.
    pub fn on_snapshot(&mut self, id: Id, leader: Id, snapshot: Log) -> Option<Body> {
        let is_listed = self.founders.after(&snapshot).contains(id);
        let (member, end) = (&mut self[id], snapshot.end());
        if member.leads() {
            return None;
        }
        member.follow(Some(leader));
        if is_listed && end.index > member.commit {
            if !member.log.has(end) {
                member.persisted = member.persisted.min(member.commit);
                (member.log, member.snapshot) = (snapshot, end.index);
                member.window.hand_out_snapshot(end.index.into());
            }
            member.commit = end.index;
        }
        Some(Body::Ack(member.commit))
    }

    /// A leader commits an entry of its own term once a quorum has it on disk. The leader need not
    /// be part of that quorum.
    pub fn advance_commit(&mut self, id: Id) {
        let Role::Leader { mut matched } = self[id].role else { return };
        let (members, ids) = (self.members_of(id), self.ids());
        let leader = &mut self[id];
        let stored = |other| if other == id { leader.persisted } else { matched[other as usize] };
        let is_committed = |(index, entry): &(Index, Entry)| {
            let holders = ids.clone().filter(|other| stored(*other) >= *index).collect();
            entry.term == leader.term && members.is_quorum(holders)
        };
        let newest = leader.log.after(leader.commit).rfind(is_committed);
        leader.commit = newest.map_or(leader.commit, |(index, _)| index);
        matched.iter_mut().filter(|index| **index <= leader.commit).for_each(|index| *index = 0);
        leader.role = Role::Leader { matched };
    }
}

impl Member {
    pub fn append(&mut self, payload: Payload) {
        self.log.push(Entry { term: self.term, payload });
    }

    pub fn on_append(&mut self, leader: Id, log: Log, commit: Index) -> Option<Body> {
        if self.leads() {
            return None;
        }
        self.follow(Some(leader));
        let (common, last) = (self.log.agrees_with(&log), log.last_index());
        if common < last {
            // Only a path that has already violated a property contradicts a committed entry.
            if common < self.commit {
                return None;
            }
            let (kept, new) = (&self.log[..common.into()], &log[common.into()..]);
            self.log = kept.iter().chain(new).copied().collect();
            self.persisted = self.persisted.min(common);
        }
        self.commit = self.commit.max(commit);
        Some(Body::Ack(last.max(self.commit)))
    }

    pub fn on_ack(&mut self, follower: Id, index: Index) -> Option<Body> {
        if let Role::Leader { matched } = &mut self.role {
            let known = &mut matched[usize::from(follower)];
            *known = index.max(*known);
        }
        None
    }

    /// A snapshot for a follower, or a copy for a damaged member.
    pub fn export(&self) -> Log {
        self.log.up_to(self.settled())
    }

    pub fn has_committed_in_its_term(&self) -> bool {
        self.log.position(self.commit).term == self.term
    }
}
