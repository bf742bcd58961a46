//! Proposes writes and membership changes to the raft node. Proposals stay queued while there is no
//! leader, during a leadership transfer, and while a stalled disk fences this follower.
//!
//! Queued writes are proposed together, because each proposal costs every follower a message and an
//! fsync. While the leader's WAL is busy, writes accumulate here: see `Node::may_gather`.

use std::collections::VecDeque;

use actix::prelude::*;
use quorate_core::lease::{TableVersion, Unseen};
use quorate_core::raft::ProposeError;
use quorate_core::raft::failover::Attempt;
use quorate_proto::raftpb;

use super::{ChangeConf, LeaderProposals, RaftActor, Requests};
use crate::actors::answer;
use crate::actors::request::{Proposal, RequestError};
use crate::actors::transport::Waiter;

/// The maximum size of a batch of proposals; a single proposal may be larger. A follower forwards a
/// batch as one message, which should be no larger than raft's own appends.
const PROPOSED_BYTES: usize = 1 << 20;

/// Whether a proposal that is lost in a leader change is retried under the next leader.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Retry {
    IfLost,
    Never,
}

/// The proposals that the raft actor holds.
#[derive(Default)]
pub(super) struct Proposals {
    /// This member's writes that are not proposed yet.
    queued: Vec<Proposal>,
    /// Followers' writes that are not proposed yet.
    forwarded: Vec<raftpb::Message>,
    /// The total size of the entries in `queued` and `forwarded`.
    bytes: usize,
    /// For how many ticks the proposals have waited for a leader.
    held_ticks: usize,
    /// Membership changes that wait for a leader, or for an earlier change.
    changes: VecDeque<ChangeConf>,
    /// The callers of the proposals made since the last `Apply`, with their request IDs. They are
    /// sent with the next `Apply`, which saves a separate wake-up of the applier.
    waiters: Vec<(u64, Waiter, Option<Attempt>)>,
    /// With this many bytes of unapplied entries, a leader delays proposals.
    pub(super) backlog_bytes_max: usize,
}

fn data_bytes(message: &raftpb::Message) -> usize {
    message.entries.iter().map(|entry| entry.data.len()).sum()
}

impl Proposals {
    pub(super) fn new(backlog_bytes_max: usize) -> Self {
        Proposals { backlog_bytes_max, ..Proposals::default() }
    }

    fn push(&mut self, proposals: Vec<Proposal>) {
        self.bytes += proposals.iter().map(|proposal| proposal.data.len()).sum::<usize>();
        self.queued.extend(proposals);
    }

    pub(super) fn push_forwarded(&mut self, message: raftpb::Message) {
        self.bytes += data_bytes(&message);
        self.forwarded.push(message);
    }

    fn take_forwarded(&mut self) -> Vec<raftpb::Message> {
        self.bytes -= self.forwarded.iter().map(data_bytes).sum::<usize>();
        std::mem::take(&mut self.forwarded)
    }

    pub(super) fn has_conf_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    pub(super) fn take_waiters(&mut self) -> Vec<(u64, Waiter, Option<Attempt>)> {
        std::mem::take(&mut self.waiters)
    }

    /// Drops the proposals whose callers have timed out or were cancelled.
    fn drop_cancelled(&mut self) {
        for cancelled in self.queued.extract_if(.., |proposal| proposal.reply.is_closed()) {
            self.bytes -= cancelled.data.len();
        }
        self.changes.retain(|change| !change.reply.is_closed());
        // Without a quorum no `Apply` takes the waiters, so cancelled waiters would pile up.
        self.waiters.retain(|(_, waiter, _)| !waiter.is_closed());
    }

    /// Drops this member's own proposals, but keeps the proposals that followers have forwarded.
    pub(super) fn clear(&mut self) {
        let old = std::mem::replace(self, Proposals::new(self.backlog_bytes_max));
        for message in old.forwarded {
            self.push_forwarded(message);
        }
    }
}

impl RaftActor {
    pub(super) fn tick_proposals(&mut self) {
        let proposals = &mut self.proposals;
        proposals.drop_cancelled();
        if !self.node.awaits_leader() {
            proposals.held_ticks = 0;
            return;
        }
        proposals.held_ticks += 1;
        // Drop forwarded writes after one election, because this member cannot tell when their
        // callers have given up.
        let is_overdue = proposals.held_ticks > 2 * self.node.election_ticks();
        if is_overdue || proposals.bytes > proposals.backlog_bytes_max {
            proposals.take_forwarded();
        }
    }

    /// Fails the queued writes whose clients will retry on another member. Callers whose entries
    /// may still commit keep waiting.
    pub(super) fn refuse_proposals(&mut self) {
        for proposal in self.proposals.queued.extract_if(.., |it| it.reply.is_refusable()) {
            self.proposals.bytes -= proposal.data.len();
            self.metrics.proposals_failed.increment(1);
            proposal.reply.answer(Err(RequestError::NotServing));
        }
    }

    /// Whether writes should accumulate because the WAL is busy, up to the size of one append. The
    /// wait ends with `Persisted`, or at the second tick if the disk hangs.
    pub(super) fn is_waiting_for_wal(&self) -> bool {
        let is_busy = self.node.may_gather() || self.is_append_pipeline_full();
        is_busy && self.proposals.bytes < PROPOSED_BYTES
    }

    /// Whether writes should wait because this leader has too many unapplied entries. Each member
    /// bounds its writes in flight, so the delay slows all clients down. If the queued writes still
    /// reach `backlog_bytes_max`, they are passed to the node, which accepts or refuses them.
    pub(super) fn delay_for_backlog(&mut self) -> bool {
        let limit = self.proposals.backlog_bytes_max;
        if !self.node.is_leader() || self.node.backlog_bytes() < limit {
            return false;
        }
        if self.proposals.bytes >= limit {
            self.proposals.drop_cancelled();
        }
        self.proposals.bytes < limit
    }

    /// Whether this member is the sole voter and has a WAL write in flight. A new proposal would
    /// then only wait for that write's fsync. With other voters, a proposal could commit without
    /// this disk.
    fn is_append_pipeline_full(&self) -> bool {
        self.wal.in_flight > 0 && self.node.decides_alone() && !self.node.disk_lags()
    }

    /// Proposes all queued writes, forwarded writes first. None may be left in the queue:
    /// `LeaderProposals` never wait, so a stream of them could keep the WAL busy and starve the
    /// queued writes.
    pub(super) fn propose_all(&mut self) {
        if self.node.awaits_leader() {
            return;
        }
        for message in self.proposals.take_forwarded() {
            self.step(message);
        }
        if self.node.is_fenced() {
            // Hold this member's own writes. A fenced member cannot apply them, so they would take
            // effect without a reply.
            return;
        }
        self.proposals.bytes = 0;
        let mut proposals = std::mem::take(&mut self.proposals.queued);
        proposals.retain(|proposal| !proposal.reply.is_closed());
        while !proposals.is_empty() {
            let mut bytes = 0;
            let fits = |proposal: &&Proposal| {
                bytes += proposal.data.len();
                bytes <= PROPOSED_BYTES
            };
            let count = proposals.iter().take_while(fits).count().max(1);
            let rest = proposals.split_off(count);
            self.propose(std::mem::replace(&mut proposals, rest), Retry::IfLost);
        }
    }

    fn propose(&mut self, proposals: Vec<Proposal>, retry: Retry) {
        match self.node.propose_batch(proposals.iter().map(|proposal| proposal.data.clone())) {
            Ok(term) => {
                let term = term.filter(|_| retry == Retry::IfLost);
                self.proposals.waiters.extend(proposals.into_iter().map(
                    |Proposal { id, data, reply }| {
                        (id, reply, term.map(|term| Attempt { term, data }))
                    },
                ));
            }
            Err(error) => {
                for proposal in proposals {
                    self.metrics.proposals_failed.increment(1);
                    proposal.reply.answer(Err(RequestError::from(&error)));
                }
            }
        }
    }

    /// Fails the lessor's proposals that earlier entries have outdated. The others have to be
    /// proposed before any further entry.
    fn refuse_outdated(&self, seen: TableVersion, proposals: &mut Vec<Proposal>) {
        let published = self.deps.shared.published.load();
        let unapplied = self.node.data_after(published.applied);
        let unseen = unapplied.map(|entries| Unseen::new(seen, &published.leases, entries));
        let is_outdated =
            |it: &mut Proposal| unseen.as_ref().is_none_or(|all| all.outdates(&it.data));
        for outdated in proposals.extract_if(.., is_outdated) {
            outdated.reply.answer(Err(RequestError::Outdated));
        }
    }

    /// Proposes queued conf changes, until one has to wait for a leader or for an earlier change.
    pub(super) fn propose_changes(&mut self) {
        if self.node.is_fenced() {
            return;
        }
        while let Some(next) = self.proposals.changes.pop_front() {
            if next.reply.is_closed() {
                continue;
            }
            if let Err(error) = (next.allowed)() {
                answer(next.reply, Err(error.into()));
                continue;
            }
            match self.node.propose_conf_change(&next.change) {
                Ok(()) => self.proposals.waiters.push((next.change.id, next.reply.into(), None)),
                Err(
                    ProposeError::NoLeader
                    | ProposeError::Transferring
                    | ProposeError::ConfChangePending,
                ) => {
                    return self.proposals.changes.push_front(next);
                }
                Err(error) => answer(next.reply, Err(RequestError::from(&error))),
            }
        }
    }
}

impl Handler<Requests> for RaftActor {
    type Result = ();

    fn handle(&mut self, requests: Requests, ctx: &mut Self::Context) {
        if self.is_stopping {
            return;
        }
        self.work += requests.proposals.len();
        self.proposals.push(requests.proposals);
        self.reads.queued.extend(requests.reads);
        self.drive_soon(ctx);
    }
}

impl Handler<ChangeConf> for RaftActor {
    type Result = ();

    fn handle(&mut self, change: ChangeConf, ctx: &mut Self::Context) {
        if self.is_stopping {
            return;
        }
        self.proposals.changes.push_back(change);
        self.propose_changes();
        self.drive_soon(ctx);
    }
}

impl Handler<LeaderProposals> for RaftActor {
    type Result = ();

    fn handle(&mut self, decided: LeaderProposals, ctx: &mut Self::Context) {
        let LeaderProposals(term, seen, mut proposals) = decided;
        if self.node.is_leader() && self.node.term() == term && !self.is_stopping {
            // Propose now: the next message in the mailbox may end this member's leadership.
            if !self.delay_for_backlog() {
                self.propose_all();
            }
            self.refuse_outdated(seen, &mut proposals);
            self.propose(proposals, Retry::Never);
            self.drive_soon(ctx);
        }
    }
}
