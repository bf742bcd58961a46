//! Finds out when linearizable reads may be answered.
//!
//! Such a read waits for two events. First, the leader confirms in a read-index round that it still leads, and names
//! the index of the last committed entry. Then, this member applies the entries up to this index. All reads that wait
//! when a round begins share the round.
//!
//! A sole voter needs no round. **Invariant**: while `Node::decides_alone`, the actor publishes the
//! index of each commit to its own readers before it sends a message about this commit. A removed
//! member, or a learner that was just promoted, may apply an entry first and acknowledge it; the
//! next read on this member still finds the entry. No other member can lead without this member's
//! vote, and before the vote leaves, this member publishes that it no longer decides alone.

use std::collections::VecDeque;
use std::time::Duration;

use actix::prelude::*;
use tokio::time::Instant;

use super::{AwaitApplied, RaftActor};
use crate::actors::answer;
use crate::actors::request::{NoReadIndex, ReadWaiter};
use crate::core::types::Index;

/// A round without an answer is repeated after this time.
const READ_RETRY: Duration = Duration::from_millis(500);

/// A read-index round that has no answer yet.
struct ReadIndexRound {
    context: u64,
    asked: Instant,
    waiters: Vec<ReadWaiter>,
}

/// Linearizable reads, by what they wait for.
#[derive(Default)]
pub(super) struct Reads {
    /// These wait for the next round.
    pub(super) queued: Vec<ReadWaiter>,
    round: Option<ReadIndexRound>,
    /// These wait until their read index is applied. Sorted by index.
    unapplied: VecDeque<(Index, Vec<ReadWaiter>)>,
}

impl Reads {
    /// Releases the reads whose read index is `index` or lower.
    pub(super) fn applied(&mut self, index: Index) {
        while let Some((_, waiters)) = self.unapplied.pop_front_if(|(needed, _)| *needed <= index) {
            for waiter in waiters {
                answer(waiter, Ok(()));
            }
        }
    }
}

impl RaftActor {
    /// Starts a round for all waiting reads, unless a round is under way.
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

    /// The round with this `context` has brought the read index.
    pub(super) fn read_index_known(&mut self, context: u64, index: Index) {
        let Some(round) = self.reads.round.take_if(|round| round.context == context) else {
            return;
        };
        self.pauses.confirm(context);
        self.when_applied(index, round.waiters);
    }

    /// Answers `waiters` when everything up to `index` is applied.
    fn when_applied(&mut self, index: Index, waiters: Vec<ReadWaiter>) {
        if index <= self.deps.shared.published.load().applied {
            for waiter in waiters {
                answer(waiter, Ok(()));
            }
            return;
        }
        let at = self.reads.unapplied.partition_point(|(needed, _)| *needed < index);
        match self.reads.unapplied.get_mut(at) {
            Some((needed, others)) if *needed == index => others.extend(waiters),
            _ => self.reads.unapplied.insert(at, (index, waiters)),
        }
    }

    /// Forgets the callers that have given up, and repeats a round that got no answer.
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

    /// Ends the round under way with an error for its callers.
    pub(super) fn end_round(&mut self, why: NoReadIndex) {
        if let Some(round) = self.reads.round.take() {
            self.node.forget_read(round.context);
            for waiter in round.waiters {
                answer(waiter, Err(why));
            }
        }
    }

    /// Refuses all waiting reads, so that their callers ask another member. This member's disk does not answer, and it
    /// may take long until the committed entries are applied here. Proposals stay, because they may be committed
    /// already.
    pub(super) fn refuse_reads(&mut self) {
        let round = self.reads.round.take().map(|round| {
            self.node.forget_read(round.context);
            round.waiters
        });
        let unapplied = self.reads.unapplied.drain(..).map(|(_, waiters)| waiters);
        let waiting = unapplied.chain(round).flatten().chain(self.reads.queued.drain(..));
        for waiter in waiting {
            answer(waiter, Err(NoReadIndex::Fenced));
        }
    }

    /// Drops the callers of all reads. They get no answer.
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
