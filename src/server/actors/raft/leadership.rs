//! Elections and leader changes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use actix::prelude::*;
use quorate_core::types::MemberId;
use tokio::time::Instant;

use super::{AdvanceTicks, EndQuarantine, RaftActor, TransferLeader};
use crate::actors::lease::LeaderChanged;

impl RaftActor {
    /// Returns the time since the last tick, and warns if a leader's heartbeat is late.
    pub(super) fn measure_tick(&mut self) -> Duration {
        let now = Instant::now();
        let elapsed = now - std::mem::replace(&mut self.last_tick, now);
        if elapsed > 2 * self.options.tick && self.node.is_leader() {
            self.metrics.heartbeat_send_failures.increment(1);
            tracing::warn!(
                took = ?elapsed,
                "heartbeat-interval" = ?self.options.tick,
                "leader failed to send out heartbeat on time; took too long, leader is overloaded likely from slow disk"
            );
        }
        elapsed
    }

    /// Handles a leader change. `leader` is 0 if no leader is known.
    pub(super) fn leader_changed(&mut self, leader: MemberId) {
        let leading = leader == self.deps.shared.member_id;
        self.publish_isolation();
        let (changed, led) = self.deps.shared.set_leader(leader);
        self.metrics.has_leader.set(f64::from(u8::from(leader.0 != 0)));
        self.metrics.is_leader.set(f64::from(u8::from(leading)));
        if leader.0 != 0 && changed {
            self.metrics.leader_changes.increment(1);
            let term = self.node.status().term;
            tracing::info!(
                logger = "raft",
                "elected leader {leader} at term {term}, seen by {}",
                self.deps.shared.member_id
            );
        }
        if !leading {
            self.retention.snapshots.clear();
        }
        if leading
            && !led
            && let Some(stats) = &mut self.append_stats
        {
            stats.lead();
        }
        if led && !leading {
            self.deps
                .leases
                .do_send(LeaderChanged { leading: false, term: self.node.status().term });
        }
        self.propose_all();
        self.propose_changes();
    }

    pub(super) fn is_sole_voter(&self) -> bool {
        self.node.conf_state().voters == [self.deps.shared.member_id.0]
    }

    /// Campaigns without waiting for an election timeout if this member is the sole voter. All
    /// committed entries must be applied first, since one of them may add a voter.
    pub(super) fn campaign_if_alone(&mut self) {
        if self.deps.shared.leader().is_none()
            && self.is_sole_voter()
            && self.node.last_applied() == self.node.committed()
        {
            self.node.campaign();
        }
    }
}

impl Handler<EndQuarantine> for RaftActor {
    type Result = ();

    fn handle(&mut self, _: EndQuarantine, ctx: &mut Self::Context) {
        self.node.set_quarantined(false);
        self.deps.shared.raft.quarantined.store(false, Ordering::Release);
        self.campaign_if_alone();
        self.drive_soon(ctx);
    }
}

impl Handler<AdvanceTicks> for RaftActor {
    type Result = ();

    fn handle(&mut self, AdvanceTicks(ticks): AdvanceTicks, ctx: &mut Self::Context) {
        if self.deps.shared.leader().is_none() {
            self.node.advance_ticks(ticks);
            self.drive_soon(ctx);
        }
    }
}

impl Handler<TransferLeader> for RaftActor {
    type Result = ();

    fn handle(&mut self, TransferLeader(to): TransferLeader, ctx: &mut Self::Context) {
        // Propose the queued writes first, because proposals are held until the transfer has ended.
        self.propose_all();
        self.node.transfer_leader(to);
        self.drive_soon(ctx);
    }
}
