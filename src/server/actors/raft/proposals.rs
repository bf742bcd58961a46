//! Proposes requests and conf changes to the raft node. Without a leader, they are parked.
//!
//! All requests that wait are proposed together, because each proposal takes a message to each follower. While a
//! leader's log is writing, requests wait for each other: see `Node::may_gather`. Meanwhile, those of clients stay in the
//! queue of `proposal_queue.rs`, and do not wake this thread.

use actix::prelude::*;

use super::{ChangeConf, LeaderProposals, RaftActor, Requests};
use crate::actors::answer;
use crate::actors::request::{Proposal, RequestError};
use crate::actors::wal_writer::APPENDS_IN_FLIGHT;
use crate::core::raft::ProposeError;

/// The most bytes of requests that are proposed together. A single request may be larger. A follower passes them to the
/// leader in a message, which should not be larger than raft's own appends.
pub(super) const PROPOSED_BYTES: usize = 1 << 20;

impl RaftActor {
    /// Lets the requests that wait be proposed later, with those that come until then. There is no use in more than an
    /// append has room for. Answers false if they are due now.
    ///
    /// If requests wait, what ends the wait also brings this actor a message. If the disk does not answer,
    /// that is the second tick.
    pub(super) fn defer_proposals(&self) -> bool {
        if !self.node.may_gather() && !self.is_append_pipeline_full() {
            return false;
        }
        self.waiting_bytes() < PROPOSED_BYTES
    }

    /// Whether requests wait because this leader has too many entries that are not applied. Each member admits only so
    /// many writes at a time, so this slows all clients down. If too many wait even so, the node takes or refuses them.
    pub(super) fn delay_for_backlog(&mut self) -> bool {
        if !self.node.is_leader() || self.node.backlog_bytes() < self.backlog_bytes_max {
            return false;
        }
        self.proposals.retain(|proposal| !proposal.reply.is_closed());
        self.waiting_bytes() < self.backlog_bytes_max
    }

    /// The bytes of the requests that this actor has taken and not proposed.
    fn waiting_bytes(&self) -> usize {
        let own = self.proposals.iter().map(|proposal| proposal.data.len());
        let forwarded = self.forwarded.iter().flat_map(|message| &message.entries);
        own.chain(forwarded.map(|entry| entry.data.len())).sum::<usize>()
    }

    /// Whether a leader's log has as many appends as are of use. Nothing that is proposed can leave until it has written
    /// one. A single-node cluster has only its own log to feed, which takes up the next append after its sync in any case.
    fn is_append_pipeline_full(&self) -> bool {
        let room = if self.node.decides_alone() { 1 } else { APPENDS_IN_FLIGHT };
        self.appends >= room && self.node.is_leader() && !self.node.disk_lags()
    }

    /// Proposes all requests that wait, and first those that other members have passed on. None may stay behind:
    /// proposals that do not gather could keep the log writing for as long as they come.
    pub(super) fn propose_all(&mut self) {
        for message in std::mem::take(&mut self.forwarded) {
            self.step(message);
        }
        let mut proposals = std::mem::take(&mut self.proposals);
        proposals.retain(|proposal| !proposal.reply.is_closed());
        while !proposals.is_empty() {
            let mut bytes = 0;
            let fits = |proposal: &&Proposal| {
                bytes += proposal.data.len();
                bytes <= PROPOSED_BYTES
            };
            let count = proposals.iter().take_while(fits).count().max(1);
            let rest = proposals.split_off(count);
            self.propose(std::mem::replace(&mut proposals, rest));
        }
    }

    fn propose(&mut self, proposals: Vec<Proposal>) {
        match self.node.propose_batch(proposals.iter().map(|proposal| proposal.data.clone())) {
            Ok(()) => self.waiters.extend(proposals.into_iter().map(|p| (p.id, p.reply))),
            Err(ProposeError::NoLeader) => self.parked.extend(proposals),
            Err(error) => {
                for proposal in proposals {
                    self.metrics.proposals_failed.increment(1);
                    proposal.reply.answer(Err(RequestError::from(&error)));
                }
            }
        }
    }

    /// Proposes the conf changes that wait for a leader, or for the end of another change.
    pub(super) fn propose_changes(&mut self) {
        while let Some(next) = self.parked_changes.pop_front() {
            if next.reply.is_closed() {
                continue;
            }
            if let Err(error) = (next.allowed)() {
                answer(next.reply, Err(error.into()));
                continue;
            }
            match self.node.propose_conf_change(&next.change) {
                Ok(()) => self.waiters.push((next.change.id, next.reply.into())),
                Err(ProposeError::NoLeader | ProposeError::ConfChangePending) => {
                    return self.parked_changes.push_front(next);
                }
                Err(error) => answer(next.reply, Err(RequestError::from(&error))),
            }
        }
    }

    /// Forgets the proposals whose callers have given up.
    pub(super) fn forget_proposers(&mut self) {
        self.parked.retain(|proposal| !proposal.reply.is_closed());
        self.parked_changes.retain(|change| !change.reply.is_closed());
        // Without a quorum, no `Apply` takes these callers along, and they would gather here.
        self.waiters.retain(|(_, waiter)| !waiter.is_closed());
    }
}

impl Handler<Requests> for RaftActor {
    type Result = ();

    fn handle(&mut self, requests: Requests, ctx: &mut Self::Context) {
        if self.abandoned {
            return;
        }
        self.work += requests.proposals.len();
        self.proposals.extend(requests.proposals);
        self.reads.extend(requests.reads);
        self.drive_soon(ctx);
    }
}

impl Handler<ChangeConf> for RaftActor {
    type Result = ();

    fn handle(&mut self, change: ChangeConf, ctx: &mut Self::Context) {
        if self.abandoned {
            return;
        }
        self.parked_changes.push_back(change);
        self.propose_changes();
        self.drive_soon(ctx);
    }
}

impl Handler<LeaderProposals> for RaftActor {
    type Result = ();

    fn handle(&mut self, LeaderProposals(proposals): LeaderProposals, ctx: &mut Self::Context) {
        if self.node.is_leader() && !self.abandoned {
            // At once: a message in the mailbox may end this member's leadership.
            if self.delay_for_backlog() {
                self.propose(proposals);
            } else {
                self.proposals.extend(proposals);
                self.propose_all();
            }
            self.drive_soon(ctx);
        }
    }
}
