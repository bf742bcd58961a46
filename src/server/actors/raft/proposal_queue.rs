//! The queue of the requests that transport threads hand to the raft actor.
//!
//! A message to the actor wakes its thread, which costs more than the requests. So a thread sends a message only if the
//! actor would not look into the queue without it.
//!
//! No request is left behind. A lock orders all pushes and all looks of the actor, and the actor looks after each
//! `Requests` message. A push before the last look was seen. A push after it finds one of these states:
//!
//! - `Idle`: it is the first push since the actor emptied the queue, and sends a message.
//! - `Woken`: another push since the last look sends a message. The look after that message sees both.
//! - `Gathering`: the actor waits for the WAL. It looks again when the WAL writer answers, or with a tick.

use parking_lot::Mutex;

use super::proposals::PROPOSED_BYTES;
use crate::actors::request::Proposal;

/// The requests that the raft actor has not taken yet, in the order of their arrival.
#[derive(Default)]
pub struct ProposalQueue(Mutex<QueueInner>);

#[derive(Default)]
struct QueueInner {
    proposals: Vec<Proposal>,
    /// The bytes of `proposals`.
    bytes: usize,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum State {
    #[default]
    Idle,
    Woken,
    Gathering,
    /// The actor takes no more requests.
    Closed,
}

impl ProposalQueue {
    /// Adds requests. Answers whether the caller has to send the actor a message. After the actor's end, this drops the
    /// requests, and their callers notice the end of their channels.
    pub fn push(&self, proposals: Vec<Proposal>) -> bool {
        let bytes = proposals.iter().map(|proposal| proposal.data.len()).sum::<usize>();
        let mut waiting = self.0.lock();
        let wakes = match waiting.state {
            State::Idle => true,
            State::Woken => false,
            State::Gathering => waiting.bytes + bytes >= PROPOSED_BYTES,
            State::Closed => return false,
        };
        if wakes {
            waiting.state = State::Woken;
        }
        waiting.bytes += bytes;
        add(&mut waiting.proposals, proposals);
        wakes
    }

    /// Moves all requests behind those in `to`.
    pub(super) fn empty_into(&self, to: &mut Vec<Proposal>) {
        let mut waiting = self.0.lock();
        if waiting.state != State::Closed {
            waiting.state = State::Idle;
        }
        waiting.bytes = 0;
        let proposals = std::mem::take(&mut waiting.proposals);
        drop(waiting);
        add(to, proposals);
    }

    /// Leaves the requests here until the actor looks again by itself. Answers false if they are too many for that,
    /// together with `others` bytes of requests that wait elsewhere.
    pub(super) fn defer_proposals(&self, others: usize) -> bool {
        let mut waiting = self.0.lock();
        let has_capacity = waiting.bytes + others < PROPOSED_BYTES;
        if has_capacity && waiting.state != State::Closed {
            waiting.state = State::Gathering;
        }
        has_capacity
    }

    /// Drops all requests, and those that come later.
    pub fn close(&self) {
        let closed = QueueInner { state: State::Closed, ..QueueInner::default() };
        let left = std::mem::replace(&mut *self.0.lock(), closed);
        drop(left);
    }
}

/// Puts `more` behind `proposals`. If there are none before, nothing is copied.
fn add(proposals: &mut Vec<Proposal>, more: Vec<Proposal>) {
    if proposals.is_empty() {
        *proposals = more;
    } else {
        proposals.extend(more);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;
    use crate::actors::raft::tests::proposal;

    /// Adds a request of so many bytes. Answers whether that wakes the actor.
    fn push(queue: &ProposalQueue, id: u64, bytes: usize) -> bool {
        let (request, _) = proposal(id);
        queue.push(vec![Proposal { data: vec![0; bytes].into(), ..request }])
    }

    fn taken(queue: &ProposalQueue) -> Vec<u64> {
        let mut all = Vec::new();
        queue.empty_into(&mut all);
        all.iter().map(|proposal| proposal.id).collect()
    }

    #[test]
    fn the_actor_is_woken_only_if_it_would_not_look_by_itself() {
        let queue = ProposalQueue::default();
        assert!(push(&queue, 1, 1), "nobody wakes the actor");
        assert!(!push(&queue, 2, 1), "woken twice");
        assert_eq!(taken(&queue), [1, 2]);
        assert!(push(&queue, 3, 1), "the actor has looked before");
        assert!(queue.defer_proposals(0));
        assert!(!push(&queue, 4, 1), "woken while it gathers");
        assert!(push(&queue, 5, PROPOSED_BYTES), "more than is proposed together");
        assert!(!push(&queue, 6, 1), "woken twice");
        assert!(!queue.defer_proposals(0), "there is enough");
        assert_eq!(taken(&queue), [3, 4, 5, 6]);
        assert!(!queue.defer_proposals(PROPOSED_BYTES), "there is enough elsewhere");
        assert!(push(&queue, 7, 1), "the actor does not gather");
    }

    #[test]
    fn the_callers_of_an_actor_that_has_ended_get_no_answer() {
        let queue = ProposalQueue::default();
        let (early, mut dropped) = proposal(1);
        assert!(queue.push(vec![early]));
        assert!(matches!(dropped.try_recv(), Err(TryRecvError::Empty)));
        queue.close();
        assert!(matches!(dropped.try_recv(), Err(TryRecvError::Closed)));
        // The actor may look once more before it is gone.
        assert!(queue.defer_proposals(0) && taken(&queue).is_empty());
        let (late, mut refused) = proposal(2);
        assert!(!queue.push(vec![late]));
        assert!(matches!(refused.try_recv(), Err(TryRecvError::Closed)));
    }
}
