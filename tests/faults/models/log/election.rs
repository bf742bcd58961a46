//! Elections. They are plain raft, except that a candidate counts the voters as of its last
//! *applied* entry.

use super::bounds::Bounds;
use super::entries::{Id, Payload, Position, Term};
use super::membership::Ids;
use super::network::{Body, Message, Request};
use super::state::{Member, Role, State};
use super::step::Step;

impl State {
    pub fn election_steps(&self, id: Id, bounds: &Bounds, steps: &mut Vec<Step>) {
        let voters = self.members_of(id).voters;
        // The requests of a stalled member would wait for its disk, so it may as well wait itself.
        let may_campaign = voters.contains(id) && !self[id].leads() && !self[id].is_stalled;
        if may_campaign && bounds.candidates.contains(id) && self.left.campaigns > 0 {
            steps.push(Step::Campaign(id));
        }
        if let Role::Candidate { .. } = self[id].role {
            for to in voters.iter().filter(|to| *to != id) {
                self.may_send(Request::Vote { from: id, to }, bounds, steps);
            }
        }
    }

    pub fn campaign(&mut self, id: Id) {
        self.left.campaigns -= 1;
        let member = &mut self[id];
        member.enter_term(member.term + 1);
        member.role = Role::Candidate { granted: Ids::NONE, refused: Ids::NONE };
        self.cast_vote(id, id);
        self.on_grant(id, id);
        self.settle(id);
    }

    pub fn request_vote(&self, from: Id, to: Id) -> Message {
        self.message(from, to, Body::RequestVote { end: self[from].log.end() })
    }

    pub fn on_vote_request(&mut self, id: Id, candidate: Id, end: Position) -> Option<Body> {
        let member = &self[id];
        let is_free = member.vote.is_none() && self.leader_of(id).is_none();
        if (is_free || member.vote == Some(candidate)) && end >= member.log.end() {
            self.cast_vote(id, candidate);
            return Some(Body::Grant);
        }
        Some(Body::Refusal)
    }

    fn cast_vote(&mut self, id: Id, candidate: Id) {
        self[id].vote = Some(candidate);
        let term = self[id].term;
        self.history.observe_vote(id, term, candidate);
    }

    pub fn on_grant(&mut self, id: Id, voter: Id) -> Option<Body> {
        let members = self.members_of(id);
        if let Role::Candidate { granted, refused } = &mut self[id].role
            && !refused.contains(voter)
        {
            granted.insert(voter);
            if members.is_quorum(*granted) {
                self[id].lead();
            }
        }
        None
    }

    pub fn on_refusal(&mut self, id: Id, voter: Id) -> Option<Body> {
        let members = self.members_of(id);
        let member = &mut self[id];
        let Role::Candidate { granted, refused } = &mut member.role else { return None };
        if !granted.contains(voter) {
            refused.insert(voter);
        }
        if !members.is_quorum(members.voters.without(*refused)) {
            member.follow(None);
        }
        None
    }
}

impl Member {
    pub fn enter_term(&mut self, term: Term) {
        (self.term, self.vote) = (term, None);
        self.follow(None);
    }

    fn lead(&mut self) {
        self.role = Role::Leader { matched: Default::default() };
        self.append(Payload::Plain);
    }
}
