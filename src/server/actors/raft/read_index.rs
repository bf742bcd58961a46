//! Linearizable reads, with raft's ReadIndex protocol.
//!
//! A read waits for two things. First, the leader confirms its leadership with a quorum (a
//! read-index round) and returns its commit index. Then this member applies up to that index. A
//! round serves all reads that are queued when it starts. A round survives a leader change: the
//! node repeats the request to the new leader, because a read may use any index that was confirmed
//! after the read began.
//!
//! A sole voter needs no round. **Invariant**: while `Node::decides_alone`, the actor publishes
//! each commit index to local readers before it sends that index to any peer. So even if a removed
//! member or a newly promoted learner acknowledges a write first, the next local read sees the
//! write. No other member can become leader without this member's vote, and `decides_alone` is
//! published as false before that vote is sent.

use std::collections::VecDeque;
use std::time::Duration;

use actix::prelude::*;
use quorate_core::types::Index;
use tokio::time::Instant;

use super::{AwaitApplied, RaftActor};
use crate::actors::answer;
use crate::actors::request::ReadWaiter;

/// A round is retried after this long without a response.
const READ_RETRY: Duration = Duration::from_millis(500);

/// A read-index round in flight.
struct ReadIndexRound {
    context: u64,
    asked: Instant,
    waiters: Vec<ReadWaiter>,
}

/// Pending linearizable reads, grouped by what they are waiting for.
#[derive(Default)]
pub(super) struct Reads {
    /// Reads that wait for the next round to start.
    pub(super) queued: Vec<ReadWaiter>,
    round: Option<ReadIndexRound>,
    /// Reads that wait for their read index to be applied, sorted by that index.
    unapplied: VecDeque<(Index, Vec<ReadWaiter>)>,
}

impl Reads {
    pub(super) fn wait_for_applier(&self) -> bool {
        !self.unapplied.is_empty()
    }

    /// Releases the reads whose read index is `index` or lower.
    pub(super) fn applied(&mut self, index: Index) {
        while let Some((_, waiters)) = self.unapplied.pop_front_if(|(needed, _)| *needed <= index) {
            for waiter in waiters {
                answer(waiter, ());
            }
        }
    }
}

impl RaftActor {
    /// Starts a round for all queued reads, if there is a leader and no round is in flight.
    pub(super) fn start_read_round(&mut self) {
        if self.reads.round.is_some()
            || self.reads.queued.is_empty()
            || self.deps.shared.leader().is_none()
        {
            return;
        }
        let context = self.deps.shared.next_id();
        self.reads.round = Some(ReadIndexRound {
            context,
            asked: Instant::now(),
            waiters: std::mem::take(&mut self.reads.queued),
        });
        self.node.read_index(context);
    }

    /// Completes the round with this `context`.
    pub(super) fn read_index_known(&mut self, context: u64, index: Index) {
        let Some(round) = self.reads.round.take_if(|round| round.context == context) else {
            return;
        };
        self.when_applied(index, round.waiters);
    }

    /// Replies to `waiters` once `index` is applied.
    fn when_applied(&mut self, index: Index, waiters: Vec<ReadWaiter>) {
        if index <= self.deps.shared.published.load().applied {
            for waiter in waiters {
                answer(waiter, ());
            }
            return;
        }
        let at = self.reads.unapplied.partition_point(|(needed, _)| *needed < index);
        match self.reads.unapplied.get_mut(at) {
            Some((needed, others)) if *needed == index => others.extend(waiters),
            _ => self.reads.unapplied.insert(at, (index, waiters)),
        }
    }

    /// Drops cancelled reads, and retries an overdue round.
    pub(super) fn tick_reads(&mut self) {
        self.reads.queued.retain(|waiter| !waiter.is_closed());
        self.reads.unapplied.retain_mut(|(_, waiters)| {
            waiters.retain(|waiter| !waiter.is_closed());
            !waiters.is_empty()
        });
        if let Some(round) = &mut self.reads.round
            && round.asked.elapsed() >= READ_RETRY
        {
            self.metrics.slow_read_indexes.increment(1);
            round.asked = Instant::now();
            self.node.retry_reads();
        }
        if let Some(round) = &mut self.reads.round {
            round.waiters.retain(|waiter| !waiter.is_closed());
            if round.waiters.is_empty() {
                self.node.forget_read(round.context);
                self.reads.round = None;
            }
        }
    }

    /// Drops all reads without a reply.
    pub(super) fn drop_reads(&mut self) {
        self.reads.queued.clear();
        self.reads.unapplied.clear();
        if let Some(round) = self.reads.round.take() {
            self.node.forget_read(round.context);
        }
    }
}

impl Handler<AwaitApplied> for RaftActor {
    type Result = ();

    fn handle(&mut self, AwaitApplied(waiter): AwaitApplied, ctx: &mut Self::Context) {
        if !self.is_stopping {
            self.when_applied(self.node.committed(), vec![waiter]);
            self.drive_soon(ctx);
        }
    }
}
