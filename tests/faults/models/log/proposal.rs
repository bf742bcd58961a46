//! Proposing a lost write again, without a table of request IDs in the state machine.
//!
//! Any follower relays a plain proposal, in any term, so it can never be known to be lost. A
//! *stamped* one is appended only by the leader of its term. Once its proposer has applied an entry
//! of a later term, and has not met the write on the way, the write can no longer commit.

use bytes::Bytes;
use quorate_core::raft::failover::{Attempt, PendingProposals};
use quorate_core::types;

use super::bounds::Bounds;
use super::entries::{Id, Index, Payload, Term};
use super::network::{Body, Message, Request};
use super::rules::Rule;
use super::state::State;
use super::step::Step;

/// The client's one write. Writes do not affect each other, so one is enough.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Write {
    Unsent,
    Waiting { at: Id, stamp: Option<Term>, has_seen_snapshot: bool, is_retry: bool },
    Lost { at: Id },
    Answered { is_retry: bool },
    Abandoned,
}

impl Write {
    pub fn abandon(&mut self, id: Id) {
        if matches!(*self, Write::Waiting { at, .. } | Write::Lost { at } if at == id) {
            *self = Write::Abandoned;
        }
    }

    pub fn note_snapshot(&mut self, id: Id) {
        match self {
            Write::Waiting { at, has_seen_snapshot, .. } if *at == id => *has_seen_snapshot = true,
            _ => {}
        }
    }
}

impl State {
    pub fn proposal_steps(&self, from: Id, bounds: &Bounds, steps: &mut Vec<Step>) {
        let is_due = self.write == Write::Unsent || self.write == Write::Lost { at: from };
        let may_propose = self.leader_of(from).is_some() && self.members_of(from).contains(from);
        if bounds.write && is_due && may_propose {
            self.may_send(Request::Write { from, stamped: true }, bounds, steps);
            if !self[from].leads() {
                self.may_send(Request::Write { from, stamped: false }, bounds, steps);
            }
        }
    }

    pub fn propose_write(&mut self, at: Id, stamped: bool) -> Option<Message> {
        let stamp = (stamped || !self.obeys(Rule::RetryNeedsStamp)).then_some(self[at].term);
        let is_retry = self.write != Write::Unsent;
        self.write = Write::Waiting { at, stamp, has_seen_snapshot: false, is_retry };
        self.propose(at, Payload::Write, stamped)
    }

    /// A leader appends its own proposal, and a follower sends it to its leader.
    pub fn propose(&mut self, from: Id, payload: Payload, stamped: bool) -> Option<Message> {
        if self[from].leads() {
            self[from].append(payload);
            self.settle(from);
            return None;
        }
        let term = if stamped { self[from].term } else { 0 };
        Some(Message { from, to: self.leader_of(from)?, term, body: Body::Proposal(payload) })
    }

    pub fn on_proposal(&mut self, message: Message, payload: Payload) -> Option<Message> {
        let member = &mut self[message.to];
        let is_plain = message.term == 0;
        if member.leads() && (is_plain || message.term == member.term) {
            member.append(payload);
            return None;
        }
        self.relay(message).filter(|_| is_plain)
    }

    /// What the applier of `id` does for the write when it applies the entries up to `last`. The
    /// product's `PendingProposals` decides. It cannot be hashed, so it is rebuilt each time.
    pub fn answer_or_retry(&mut self, id: Id, last: Index) {
        const REQUEST: u64 = 1;
        let Write::Waiting { at, stamp, has_seen_snapshot, is_retry } = self.write else { return };
        if at != id {
            return;
        }
        let mut pending = PendingProposals::default();
        let attempt = |term: Term| Attempt { term: types::Term(term.into()), data: Bytes::new() };
        pending.insert(REQUEST, (), stamp.map(attempt));
        if has_seen_snapshot && self.obeys(Rule::NoRetryAfterSnapshot) {
            pending.snapshot_installed();
        }

        let member = &self[id];
        let batch = &member.log[member.applied().into()..last.into()];
        let is_applied = batch.iter().any(|entry| entry.payload == Payload::Write);
        if is_applied && self.obeys(Rule::RetryAfterReplies) {
            pending.remove(REQUEST);
        }
        if !pending.take_lost(types::Term(member.log.at(last).term.into())).is_empty() {
            self.write = Write::Lost { at };
        } else if is_applied {
            self.write = Write::Answered { is_retry };
        }
    }
}
