//! Elections and leader changes, and the detection of a leader that was paused.

use std::sync::atomic::Ordering;
use std::time::Duration;

use actix::prelude::*;
use quorate_core::types::MemberId;
use tokio::time::Instant;

use super::{AdvanceTicks, EndQuarantine, RaftActor, TransferLeader};
use crate::actors::lease::LeaderChanged;
use crate::state::shared::TICKS_MISSED_MAX;

/// Detects pauses of the leader's process. A paused leader may have been replaced without knowing
/// it, so it must not renew leases until a quorum has confirmed its leadership.
pub(super) struct PauseDetector {
    last_tick: Instant,
    /// A request ID allocated after the pause, or `None` if the leadership is confirmed. IDs
    /// increase, so a read-index round with a higher ID began after the pause, and its success
    /// confirms the leadership.
    unconfirmed_since: Option<u64>,
}

impl PauseDetector {
    pub(super) fn new() -> Self {
        PauseDetector { last_tick: Instant::now(), unconfirmed_since: None }
    }

    /// A quorum has answered the read-index round with this ID.
    pub(super) fn confirm(&mut self, round: u64) {
        self.unconfirmed_since.take_if(|since| *since < round);
    }
}

impl RaftActor {
    /// Returns the time since the last tick, and warns if a leader's heartbeat is late.
    pub(super) fn measure_tick(&mut self) -> Duration {
        let now = Instant::now();
        let elapsed = now - std::mem::replace(&mut self.pauses.last_tick, now);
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

    /// Publishes the time of this tick for `Shared::ticks`, unless the leadership is unconfirmed.
    pub(super) fn publish_tick(&mut self, elapsed: Duration) {
        let shared = &self.deps.shared;
        // Check `shared`, not the node: if this tick has ended the leadership, other threads still
        // see this member as the leader until the next `drive`.
        if self.node.decides_alone() {
            self.pauses.unconfirmed_since = None;
        } else if elapsed > TICKS_MISSED_MAX * self.options.tick && shared.is_leading() {
            self.pauses.unconfirmed_since = Some(shared.next_id());
        }
        if self.pauses.unconfirmed_since.is_none() {
            shared.raft.ticked.store(shared.now().0, Ordering::Release);
        }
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
            self.pauses.unconfirmed_since = None;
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
