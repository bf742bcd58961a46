//! Reacts to a stalled WAL disk: warns the operator, and fences a follower that cannot serve, so
//! that clients use another member. `core/raft/disk_stall.rs` detects the stall and decides how the
//! raft node behaves.

use std::sync::atomic::Ordering;

use quorate_config::duration::GoDuration;
use tokio::time::Instant;

use super::RaftActor;

impl RaftActor {
    /// Publishes and logs changes of the stall state. Called after each tick.
    pub(super) fn check_disk(&mut self) {
        let stalled = self.node.is_disk_stalled();
        self.deps.shared.raft.disk_stalled.store(stalled, Ordering::Release);
        match (stalled, self.disk_stalled_since) {
            (true, None) => {
                self.disk_stalled_since = Some(Instant::now());
                self.metrics.disk_stalled.set(1.0);
                self.metrics.disk_stalls.increment(1);
                tracing::warn!(
                    logger = "raft",
                    "local-member-id" = %self.deps.shared.member_id,
                    leading = self.node.is_leader(),
                    "the disk under the WAL does not answer: if the other members can, they commit \
                     without this one, which takes part again by itself; look for errors and overload of \
                     the disk, and replace the member if it stays so"
                );
            }
            (false, Some(since)) => {
                self.disk_stalled_since = None;
                self.metrics.disk_stalled.set(0.0);
                tracing::info!(
                    logger = "raft",
                    "local-member-id" = %self.deps.shared.member_id,
                    took = %GoDuration::from(since.elapsed()),
                    "the disk under the WAL answers again, and this member takes part again"
                );
            }
            (true, Some(_)) | (false, None) => {}
        }
        self.deps.shared.set_fenced(self.node.is_fenced());
    }
}
