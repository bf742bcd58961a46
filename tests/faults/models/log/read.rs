//! A follower's read index without a round of heartbeats.
//!
//! In raft, a leader confirms each read with a round, which shows that a quorum had no later term
//! after the read began. If the leader and the asking follower are a quorum, as two of three voters
//! are, the request and its answer show the same: the leader has no later term when it answers, and
//! the follower has none when it accepts the answer.

use super::bounds::{Bounds, Reader};
use super::entries::{Id, Index, Position};
use super::network::{Body, Message, Request};
use super::rules::Rule;
use super::state::{Role, State};
use super::step::Step;

/// The client's one read. Reads do not affect each other, so one is enough.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Read {
    Unasked,
    /// The read has to see all that was `committed` anywhere when it began.
    Waiting {
        at: Id,
        committed: Index,
    },
    Answered {
        is_stale: bool,
    },
    Abandoned,
}

impl Read {
    pub fn abandon(&mut self, id: Id) {
        if matches!(*self, Read::Waiting { at, .. } if at == id) {
            *self = Read::Abandoned;
        }
    }
}

impl State {
    pub fn read_steps(&self, from: Id, bounds: &Bounds, steps: &mut Vec<Step>) {
        let Role::Follower { leader: Some(leader) } = self[from].role else { return };
        let is_asked = |to: &Id| match bounds.reader {
            Reader::Absent => false,
            Reader::AsksItsLeader => *to == leader,
            Reader::AsksAnyone => *to != from,
        };
        if self.read == Read::Unasked {
            for to in self.ids().filter(is_asked) {
                self.may_send(Request::ReadIndex { from, to }, bounds, steps);
            }
        }
    }

    pub fn request_read_index(&mut self, from: Id, to: Id) -> Message {
        self.read = Read::Waiting { at: from, committed: self.history.committed.last_index() };
        Message { from, to, term: 0, body: Body::RequestReadIndex }
    }

    /// A new leader knows the commit index only once it has committed an entry of its own term.
    pub fn on_read_request(&self, request: Message) -> Option<Message> {
        let Message { from, to: id, .. } = request;
        if !self[id].leads() {
            return self.relay(request);
        }
        let are_quorum =
            from != id && self.members_of(id).is_quorum([id, from].into_iter().collect());
        (are_quorum && self[id].has_committed_in_its_term())
            .then(|| self.message(id, from, Body::ReadIndex(self[id].commit)))
    }

    /// `answer` has the leader's term and its commit index.
    pub fn on_read_index(&mut self, id: Id, answer: Position) -> Option<Body> {
        let is_outdated = answer.term < self[id].term && self.obeys(Rule::ReadChecksTerm);
        let member = &mut self[id];
        if is_outdated || !matches!(member.role, Role::Follower { .. }) {
            return None;
        }
        if member.log.has(answer) {
            member.commit = member.commit.max(answer.index);
        }
        if let Read::Waiting { committed, .. } = self.read {
            self.read = Read::Answered { is_stale: answer.index < committed };
        }
        None
    }
}
