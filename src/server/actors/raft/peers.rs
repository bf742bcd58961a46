//! Exchanges raft messages with the peer network.

use std::time::Duration;

use actix::prelude::*;
use quorate_core::raft::{MSG_PROP, MSG_SNAP};
use quorate_core::repair::Finding;
use quorate_core::types::{Index, MemberId, Term};
use quorate_proto::raftpb;
use quorate_telemetry::logging::rate_limit::Seldom;

use super::{GetAppends, RaftActor, Step, StepSnapshot, Unreachable};
use crate::actors::invariants::debug_uphold;
use crate::actors::peer_messages::Send;
use crate::state::replication_stats::AppendStats;

impl RaftActor {
    /// Feeds a peer's message to the node. If a trusted peer's message proves that this member has
    /// lost WAL entries, stops the member and returns false.
    pub(super) fn step(&mut self, message: raftpb::Message) -> bool {
        let (from, term) = (MemberId(message.from), Term(message.term));
        match self.node.step(message) {
            Ok(()) => {}
            Err(error) if error.proves_loss() && self.deps.shared.trusts(from) => {
                self.deps.exit.damaged(Finding::rollback(error).in_term(term));
                return false;
            }
            Err(error) if error.proves_loss() => {
                static LOG: Seldom = Seldom::every(Duration::from_secs(60));
                if LOG.is_due() {
                    let hint = "the sender may be a former member; if not, replace this one";
                    tracing::warn!(%from, %error, hint, "ignored a leader that contradicts this member's WAL");
                }
            }
            Err(error) => {
                tracing::debug!(%from, %error, "dropped a message from a peer");
            }
        }
        true
    }

    /// Sends `messages` without waiting. If the network's mailbox is full, they are dropped.
    pub(super) fn send_to_peers(&mut self, messages: Vec<raftpb::Message>) {
        debug_uphold(|| messages.iter().try_for_each(|it| self.wal.writes.check_send(it)));
        let Some(peers) = &self.deps.peers else { return };
        if let Some(stats) = &mut self.append_stats {
            stats.sent(&messages);
        }
        for message in messages.iter().filter(|message| message.r#type == MSG_SNAP) {
            self.retention.snapshots.insert(MemberId(message.to), None);
        }
        match peers.try_send(Send(messages)) {
            Ok(()) => {}
            Err(SendError::Full(Send(messages))) => {
                for message in messages {
                    self.undelivered(&message);
                }
            }
            // The member is stopping.
            Err(SendError::Closed(_)) => {}
        }
    }

    /// Tells the node that a message was dropped, so that it retries.
    fn undelivered(&mut self, message: &raftpb::Message) {
        let to = MemberId(message.to);
        if message.r#type == MSG_SNAP {
            self.retention.snapshots.remove(&to);
            self.node.report_snapshot(to, false);
        }
        self.node.report_unreachable(to);
    }
}

impl Handler<Step> for RaftActor {
    type Result = ();

    fn handle(&mut self, Step(messages): Step, ctx: &mut Self::Context) {
        self.work += messages.len();
        if let Some(stats) = &mut self.append_stats {
            stats.received(&messages);
        }
        for message in messages {
            if message.r#type == MSG_PROP {
                self.proposals.push_forwarded(message);
            } else if !self.step(message) {
                return;
            }
        }
        self.drive_soon(ctx);
    }
}

impl Handler<StepSnapshot> for RaftActor {
    type Result = bool;

    fn handle(&mut self, StepSnapshot(message): StepSnapshot, ctx: &mut Self::Context) -> bool {
        let metadata = message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
        let index = Index(metadata.map_or(0, |metadata| metadata.index));
        Handler::<Step>::handle(self, Step(vec![message]), ctx);
        self.node.may_need_snapshot(index)
    }
}

impl Handler<Unreachable> for RaftActor {
    type Result = ();

    fn handle(&mut self, Unreachable(id): Unreachable, ctx: &mut Self::Context) {
        if let Some(stats) = &mut self.append_stats {
            stats.lost(id);
        }
        self.node.report_unreachable(id);
        self.drive_soon(ctx);
    }
}

impl Handler<GetAppends> for RaftActor {
    type Result = Option<AppendStats>;

    fn handle(&mut self, _: GetAppends, _: &mut Self::Context) -> Self::Result {
        self.append_stats.as_mut().map(AppendStats::read)
    }
}
