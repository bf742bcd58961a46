//! The state of a member that has restarted, and finds no quorum.
//!
//! Such a member cannot publish itself, so it is not ready. It still tells an operator its status:
//! `api/listener/quorum_wait.rs` decides what its client ports answer.

use quorate_storage::initial_log::FOUNDING_TERM;

use super::Member;

/// What the status and the health pages of such a member say.
pub const AWAITS_QUORUM: &str = "the member has restarted, and is waiting for a quorum";

impl Member {
    /// Completes once this member has had no leader for two election timeouts. A quorum would have
    /// elected one by then.
    pub async fn stays_without_leader(&self) {
        let election = self.limits.election;
        while self.leaderless_for().is_none_or(|time| time < 2 * election) {
            tokio::time::sleep(election / 10).await;
        }
    }

    /// Begins the wait once a starting member turns out to have no quorum. Does not complete for a
    /// member of a cluster that is still being founded, because deployers take its first answer for
    /// the end of the founding. Nor does it without fast failover, which keeps etcd's behaviour.
    pub async fn begin_quorum_wait(&self) {
        self.stays_without_leader().await;
        if self.raft_term().0 <= FOUNDING_TERM || !self.limits.fast_failover {
            return std::future::pending().await;
        }
        self.awaits_quorum.send_replace(true);
    }

    /// Ends the wait, because the member is ready.
    pub fn end_quorum_wait(&self) {
        self.awaits_quorum.send_replace(false);
    }

    /// Whether the client ports are open although the member is not ready.
    pub fn awaits_quorum(&self) -> bool {
        *self.awaits_quorum.borrow()
    }

    /// Waits until [`Member::awaits_quorum`] is false.
    pub async fn quorum_wait_ended(&self) {
        // This cannot fail, because `self` owns the sender.
        drop(self.awaits_quorum.subscribe().wait_for(|awaits| !awaits).await);
    }
}
