//! Notifies other actors and the callers of entries that have been applied and published.

use actix::prelude::*;
use failpoint::failpoint;
use quorate_core::admission::Cost;
use quorate_core::apply::Effects;
use quorate_core::invariants::check_answer;
use quorate_core::types::{Index, Term};
use quorate_proto::raftpb;

use super::Applier;
use crate::actors::compactor::Compacted;
use crate::actors::invariants::debug_uphold;
use crate::actors::lease::Promoted;
use crate::actors::peer_messages::Members;
use crate::actors::raft::{Applied, ConfChanged, Requests};
use crate::actors::request::{Proposal, ProposalResult};
use crate::actors::transport::ReplyBatch;
use crate::runtime::spawn::blocking;

impl Applier {
    /// Notifies the other actors. This runs before any caller gets its reply, so that a caller's
    /// next request reaches those actors after these notifications.
    pub(super) fn notify_actors(&mut self, effects: Effects, new_term: Option<Term>) {
        let shared = &self.deps.shared;
        self.v2.deliver(&mut self.machine.v2, &shared.scheduler.watch);
        // An auth change also wakes the watch hub, which then rechecks the permissions of its
        // watchers.
        if !effects.compactions.is_empty() || !effects.events.is_empty() || effects.auth {
            let put_bytes = self.machine.store.take_put_bytes();
            let written = Cost { keys: effects.events.len() as u64, bytes: put_bytes as u64 };
            shared.limiter.note_written(written);
            let store = self.machine.store.now();
            self.applier_metrics.store(store, put_bytes);
            if shared.hub_backlog.has_streams() {
                self.deps.watch.do_send(shared.hub_backlog.pack(
                    shared.scheduler.plan(),
                    store.revision(),
                    effects.events,
                    effects.compactions.last().map(|last| (last.at, shared.pins.pin())),
                ));
            } else if written.keys > Cost::SLICE.keys {
                // Freeing this many events takes milliseconds, which no caller should wait for.
                let events = effects.events;
                drop(blocking(move || drop(events)));
            }
        }
        for scheduled in effects.compactions {
            failpoint!("compactBeforeCommitScheduledCompact");
            self.applier_metrics.compacted(scheduled.at);
            self.deps.compactor.do_send(Compacted(scheduled));
        }
        if effects.members {
            self.deps.peers.do_send(Members(shared.published.load().members.clone()));
        }
        if effects.auth {
            self.applier_metrics.auth(self.machine.auth.revision());
        }
        if effects.cluster_version
            && let Some(version) = self.machine.members.cluster_version
        {
            self.applier_metrics.cluster_version_set(version);
        }
        // `Promoted` is sent after `LeaseChanges`, so that a new leader sets deadlines for an
        // up-to-date set of leases.
        if let Some(term) = new_term {
            self.deps.promoted.do_send(Promoted(term));
        }
        self.notified = self.machine.applied();
    }

    /// Checks that every later read, watch and lease call finds all that is applied.
    #[track_caller]
    fn check_visible(&self) {
        debug_uphold(|| {
            let published = self.deps.shared.published.load().applied;
            check_answer(self.machine.applied(), published.min(self.notified))
        });
    }

    /// Replies to the callers on this member. Results without a local caller belong to requests
    /// that other members proposed.
    pub(super) fn notify_callers(&mut self, results: Vec<(u64, ProposalResult)>) {
        self.check_visible();
        let mut replies = ReplyBatch::default();
        for (id, result) in results {
            if let Some(waiter) = self.waiters.remove(id) {
                replies.add(waiter, result);
            }
        }
        replies.send();
    }

    /// Re-proposes the writes that were lost in a leader change. Call this only after replying to
    /// the callers of `entries`, or their writes would count as lost.
    pub(super) fn retry_lost(&mut self, entries: &[raftpb::Entry]) {
        let Some(last) = entries.last() else { return };
        let lost = self.waiters.take_lost(Term(last.term)).into_iter();
        let lost = lost.map(|(id, reply, data)| Proposal { id, data, reply });
        let proposals: Vec<_> = lost.filter(|proposal| !proposal.reply.is_closed()).collect();
        if !proposals.is_empty() {
            self.metrics.proposals_retried.increment(proposals.len() as u64);
            self.deps.raft.do_send(Requests { proposals, reads: Vec::new() });
        }
    }

    /// Acknowledges the `Apply`. Conf changes are sent first, because the raft node must apply them
    /// before it gets the acknowledgement.
    pub(super) fn notify_raft(
        &mut self,
        conf_changes: Vec<ConfChanged>,
        ack: Option<Index>,
        ctx: &mut Context<Self>,
    ) {
        self.check_visible();
        for changed in conf_changes {
            if let Some(change) = &changed.change {
                self.applier_metrics.conf_change(change, &self.machine.members);
                let is_removal = change.r#type == raftpb::ConfChangeType::RemoveNode as i32;
                if is_removal && change.node_id == self.deps.shared.member_id.0 {
                    self.stop_removed(ctx);
                }
            }
            self.deps.raft.do_send(changed);
        }
        if let Some(index) = ack {
            self.deps.raft.do_send(Applied(index));
        }
    }
}
