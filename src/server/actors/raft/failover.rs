//! Reports the node's failover decisions (`core/raft/failover/`) to clients and to the operator.

use std::time::Duration;

use actix::prelude::*;
use quorate_core::raft::failover::{LeaderMove, MoveCause};

use super::{Link, RaftActor};

impl RaftActor {
    /// Runs the failover checks of one tick. `elapsed` is the time since the previous tick.
    pub(super) fn tick_failover(&mut self, elapsed: Duration) {
        if (self.options.tick / 2..2 * self.options.tick).contains(&elapsed) {
            self.node.place_leader();
        }
        self.publish_isolation();
        if !self.deps.shared.is_serving() {
            self.refuse_proposals();
        }
    }

    pub(super) fn publish_isolation(&mut self) {
        let (shared, isolated) = (&self.deps.shared, self.node.is_isolated());
        if !shared.set_isolated(isolated) {
            return;
        }
        self.metrics.isolated.set(f64::from(u8::from(isolated)));
        if isolated {
            tracing::warn!(
                logger = "raft",
                "local-member-id" = %shared.member_id,
                hint = "check that the other members run, and the network to their peer URLs",
                "this member reaches neither a leader nor a quorum, and cannot serve"
            );
        } else {
            tracing::info!(
                logger = "raft",
                "local-member-id" = %shared.member_id,
                "this member reaches its peers again"
            );
        }
    }

    /// Starts the counters at 0, so that Prometheus sees the first leader move as an increase.
    pub(super) fn register_moves(&self) {
        for cause in MoveCause::ALL {
            self.metrics.leader_moves.with(&[cause.label()]).increment(0);
        }
    }

    pub(super) fn report_move(&mut self) {
        let Some(LeaderMove { cause, from, to }) = self.node.take_move() else { return };
        self.metrics.leader_moves.with(&[cause.label()]).increment(1);
        let text = match cause {
            MoveCause::LinkDown => "won a fast election, because the leader's connections closed",
            MoveCause::StalledDisk => "transferring leadership, because the WAL's disk hangs",
            MoveCause::StalledApply => "transferring leadership, because this member cannot apply",
            MoveCause::SlowDisk => "transferring leadership, because the WAL's disk is slow",
            MoveCause::FullDisk => {
                "transferring leadership, because the disk is too full to send a snapshot"
            }
            MoveCause::Priority => "transferring leadership to a member with a higher priority",
        };
        tracing::info!(
            logger = "raft",
            cause = cause.label(),
            "old-leader-member-id" = %from,
            "new-leader-member-id" = %to,
            "{text}"
        );
    }
}

impl Handler<Link> for RaftActor {
    type Result = ();

    fn handle(&mut self, link: Link, _: &mut Self::Context) {
        match link {
            Link::Up(peer, announcement) => self.node.set_announcement(peer, announcement),
            Link::Down(peer) => self.node.report_link_down(peer),
        }
    }
}
