//! The state of the raft node: who leads, how far the log is committed and applied, and whether this member can answer
//! reads without a question to others.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Shared;
use crate::core::reconfig::Leadership;
use crate::core::types::{Index, MemberId, Term, Uptime};

/// A leader that ticks later than after so many ticks has to ask whether it still leads.
pub const TICKS_MISSED_MAX: u32 = 3;

/// The state that the raft actor publishes.
#[derive(Default)]
pub struct RaftView {
    /// The ID of the leader; 0 while no leader is known.
    pub leader: AtomicU64,
    pub term: AtomicU64,
    /// The last committed index.
    pub committed: AtomicU64,
    /// See `Node::decides_alone`.
    pub decides_alone: AtomicBool,
    /// See `Node::set_quarantined`.
    pub quarantined: AtomicBool,
    /// See [`Shared::is_fenced`].
    fenced: AtomicBool,
    /// Whether the disk under the log has not answered for an election timeout. This member may lead or follow.
    pub disk_stalled: AtomicBool,
    /// The number of the last output that raft has sent to the log.
    pub appended: AtomicU64,
    /// The number of the last output that is on disk.
    pub persisted: AtomicU64,
    /// The time of raft's last tick, in milliseconds of [`Shared::now`]. After a pause, a leader sets it only once a
    /// quorum has answered.
    pub ticked: AtomicU64,
    /// The leader, as the callers that wait for a change see it. It is set just before they are woken, so they go on in
    /// the order in which they came.
    announced: AtomicU64,
    /// Wakes these callers.
    changed: Notify,
    /// The times of the last election and of the last loss of a leader.
    times: Mutex<LeaderTimes>,
}

#[derive(Clone, Copy, Default)]
struct LeaderTimes {
    elected: Option<Uptime>,
    lost: Option<Uptime>,
}

impl Shared {
    /// The leader, as far as this member knows.
    pub fn leader(&self) -> Option<MemberId> {
        match self.raft.leader.load(Ordering::Acquire) {
            0 => None,
            id => Some(MemberId(id)),
        }
    }

    /// Whether this member leads, as far as it knows.
    pub fn is_leading(&self) -> bool {
        self.leader() == Some(self.member_id)
    }

    /// Notes the present leader, or 0 if there is no leader. Answers whether that is a change, and whether this member
    /// led before.
    pub fn set_leader(&self, leader: MemberId) -> (bool, bool) {
        let view = &self.raft;
        let before = MemberId(view.leader.swap(leader.0, Ordering::AcqRel));
        let (changed, led) = (before != leader, before == self.member_id);
        if changed {
            let mut times = view.times.lock();
            if leader.0 == 0 {
                times.lost = Some(self.now());
            } else {
                times.elected = Some(self.now());
            }
            drop(times);
            view.announced.store(leader.0, Ordering::Release);
            view.changed.notify_waiters();
        }
        (changed, led)
    }

    /// Whether this member is a follower whose disk does not answer. It learns of committed entries but cannot apply
    /// them, so reads of committed data should go to another member.
    pub fn is_fenced(&self) -> bool {
        self.raft.fenced.load(Ordering::Acquire)
    }

    /// Notes whether this member is fenced. Answers whether that is a change.
    pub fn set_fenced(&self, fenced: bool) -> bool {
        let changed = self.raft.fenced.swap(fenced, Ordering::AcqRel) != fenced;
        if changed {
            // Wakes the callers that wait for another leader.
            self.raft.changed.notify_waiters();
        }
        changed
    }

    /// Whether this member can already read every write that any member has acknowledged before this call. Only a
    /// member that is its own quorum knows that without a question to others.
    ///
    /// A write is acknowledged after its commit. While this member decides alone, it shows the index of each commit
    /// before any other member learns of the commit, so the index that is loaded here covers the write. When this
    /// member stops deciding alone, it shows that before the others can commit without it.
    pub fn is_current(&self) -> bool {
        // The flag comes first, because the index has to be at least as new as the flag.
        self.raft.decides_alone.load(Ordering::Acquire) && self.apply_lag() == 0
    }

    /// Waits for a leader that `fits`.
    pub async fn leader_that(&self, fits: impl Fn(MemberId) -> bool) -> MemberId {
        self.leader_or_none_that(|leader| leader.0 != 0 && fits(leader)).await
    }

    /// As [`Shared::leader_that`], where 0 stands for no leader.
    pub async fn leader_or_none_that(&self, fits: impl Fn(MemberId) -> bool) -> MemberId {
        loop {
            let changed = self.raft.changed.notified();
            tokio::pin!(changed);
            // Before the leader is read. Otherwise a change right after it would be missed.
            changed.as_mut().enable();
            let leader = MemberId(self.raft.announced.load(Ordering::Acquire));
            if fits(leader) {
                return leader;
            }
            changed.await;
        }
    }

    /// The leader, and the times of its election and of the last loss of a leader, for
    /// [`crate::core::reconfig::timeout_cause`].
    pub fn leadership(&self) -> Leadership {
        let times = *self.raft.times.lock();
        Leadership {
            leader: self.leader().unwrap_or_default(),
            elected_ms: times.elected.map(|at| at.0),
            lost_ms: times.lost.map(|at| at.0),
        }
    }

    /// The term of this member's raft node.
    pub fn term(&self) -> Term {
        Term(self.raft.term.load(Ordering::Acquire))
    }

    /// Whether raft has ticked lately. If not, the process was paused or an actor hangs. Then another member may lead,
    /// and this member does not know it yet.
    pub fn ticks(&self, heartbeat: Duration) -> bool {
        let silent = self.now().0.saturating_sub(self.raft.ticked.load(Ordering::Acquire));
        u128::from(silent) <= u128::from(TICKS_MISSED_MAX) * heartbeat.as_millis()
    }

    /// The number of entries that are committed but not applied. If there are too many, the member refuses requests.
    pub fn apply_lag(&self) -> u64 {
        let applied = self.published.load().applied.0;
        self.raft.committed.load(Ordering::Acquire).saturating_sub(applied)
    }
}
