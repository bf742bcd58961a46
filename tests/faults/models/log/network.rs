//! Messages, and what the network does to them.
//!
//! One step sends a request, and may deliver both it and its answer. Either can be delayed instead,
//! for any number of steps, which also reorders it. A request that is lost is like one that was
//! never sent. The network repeats nothing, but members repeat their appends and their requests for
//! votes.

use super::bounds::Bounds;
use super::entries::{Id, Index, Log, Payload, Position, Term};
use super::state::State;
use super::step::Step;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Message {
    pub from: Id,
    pub to: Id,
    /// 0 in a message that a follower may relay to its leader.
    pub term: Term,
    pub body: Body,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Body {
    RequestVote { end: Position },
    Grant,
    Refusal,
    Append { log: Log, commit: Index },
    Snapshot(Log),
    Ack(Index),
    Proposal(Payload),
    RequestReadIndex,
    ReadIndex(Index),
}

/// What a member sends of its own accord.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Request {
    Vote {
        from: Id,
        to: Id,
    },
    Append {
        from: Id,
        to: Id,
    },
    Snapshot {
        from: Id,
        to: Id,
    },
    /// The proposal is `stamped` with a term if the leader has announced that it accepts that.
    Write {
        from: Id,
        stamped: bool,
    },
    Barrier {
        donor: Id,
        loss: u8,
    },
    ReadIndex {
        from: Id,
        to: Id,
    },
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Fate {
    /// The message arrives, and so does the answer, if there is one.
    Answered,
    AnswerLost,
    AnswerDelayed,
    Delayed,
}

impl State {
    /// Adds a step for each fate that `request` can have.
    pub fn may_send(&self, request: Request, bounds: &Bounds, steps: &mut Vec<Step>) {
        let fates = [Fate::Answered, Fate::AnswerLost, Fate::AnswerDelayed, Fate::Delayed];
        let possible = if self.delayed.len() < bounds.delayed { &fates } else { &fates[..2] };
        steps.extend(possible.iter().map(|fate| Step::Send(request, *fate)));
    }

    pub fn network_steps(&self, steps: &mut Vec<Step>) {
        for &message in &self.delayed {
            let fates = [Fate::Answered, Fate::AnswerLost, Fate::AnswerDelayed];
            steps.extend(fates.map(|fate| Step::Resume(message, fate)));
            steps.push(Step::Lose(message));
        }
    }

    pub fn send(&mut self, request: Request, fate: Fate) -> Option<Message> {
        let message = match request {
            Request::Vote { from, to } => self.request_vote(from, to),
            Request::Append { from, to } => self.send_append(from, to),
            Request::Snapshot { from, to } => self.send_snapshot(from, to),
            Request::Write { from, stamped } => self.propose_write(from, stamped)?,
            Request::Barrier { donor, loss } => self.propose_barrier(donor, loss)?,
            Request::ReadIndex { from, to } => self.request_read_index(from, to),
        };
        if !self[message.from].may_release(&message) {
            return None;
        }
        self.carry(message, fate)
    }

    pub fn resume(&mut self, message: Message, fate: Fate) -> Option<Message> {
        self.lose(message);
        self.carry(message, fate)
    }

    pub fn lose(&mut self, message: Message) {
        let at = self.delayed.binary_search(&message).expect("the message is delayed");
        self.delayed.remove(at);
    }

    fn delay(&mut self, message: Message) {
        self.delayed.push(message);
        self.delayed.sort_unstable();
    }

    fn carry(&mut self, message: Message, fate: Fate) -> Option<Message> {
        if fate == Fate::Delayed {
            self.delay(message);
            return None;
        }
        let answer = self.deliver(message)?;
        match fate {
            Fate::Answered => _ = self.deliver(answer),
            Fate::AnswerDelayed => self.delay(answer),
            Fate::AnswerLost | Fate::Delayed => {}
        }
        Some(answer)
    }

    /// An answer that has to wait for a stalled disk is lost. The request can be sent again.
    fn deliver(&mut self, message: Message) -> Option<Message> {
        let id = message.to;
        if self[id].damage.is_some() {
            return None;
        }
        let answer = self.receive(message);
        self.settle(id);
        answer.filter(|answer| self[id].may_release(answer))
    }

    fn receive(&mut self, message: Message) -> Option<Message> {
        let Message { from, to: id, term, body } = message;
        let is_response = matches!(body, Body::Grant | Body::Refusal | Body::Ack(_));
        if is_response && !self.members_of(id).contains(from) {
            return None;
        }
        // A stamp only binds a proposal to a term. It tells the receiver nothing.
        if term > self[id].term && !matches!(body, Body::Proposal(_)) {
            self[id].enter_term(term);
        }
        let is_outdated = term < self[id].term;
        let answer = match body {
            Body::Proposal(payload) => return self.on_proposal(message, payload),
            Body::RequestReadIndex => return self.on_read_request(message),
            Body::ReadIndex(index) => self.on_read_index(id, Position { term, index }),
            // The term of this answer deposes the sender.
            Body::Append { .. } if is_outdated => Some(Body::Ack(0)),
            _ if is_outdated => None,
            Body::RequestVote { end } => self.on_vote_request(id, from, end),
            Body::Grant => self.on_grant(id, from),
            Body::Refusal => self.on_refusal(id, from),
            Body::Append { log, commit } => self[id].on_append(from, log, commit),
            Body::Snapshot(log) => self.on_snapshot(id, from, log),
            Body::Ack(index) => self[id].on_ack(from, index),
        };
        answer.map(|body| self.message(id, from, body))
    }

    /// A message in the present term of its sender.
    pub fn message(&self, from: Id, to: Id, body: Body) -> Message {
        Message { from, to, term: self[from].term, body }
    }

    /// A follower passes a message without a term on to its leader, in the first sender's name.
    pub fn relay(&self, message: Message) -> Option<Message> {
        Some(Message { to: self.leader_of(message.to)?, ..message })
    }
}
