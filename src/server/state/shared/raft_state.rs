//! The raft status that all threads can read: leader, term, commit index and WAL progress.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use quorate_core::cluster::reconfig::Leadership;
use quorate_core::raft::failover::Confirmation;
use quorate_core::repair::progress::Position;
use quorate_core::types::{MemberId, Term, Uptime};
use tokio::sync::{Notify, watch};

use super::Shared;

/// The state that the raft actor publishes.
#[derive(Default)]
pub struct RaftView {
    /// The ID of the leader; 0 while no leader is known.
    pub leader: AtomicU64,
    /// How often `leader` has changed, also to none.
    leader_changes: AtomicU64,
    pub term: AtomicU64,
    /// The last committed index.
    pub committed: AtomicU64,
    /// See `Node::decides_alone`.
    pub decides_alone: AtomicBool,
    /// See `Node::set_quarantined`.
    pub quarantined: AtomicBool,
    /// See [`Shared::is_fenced`].
    fenced: AtomicBool,
    /// See `Node::is_isolated`.
    isolated: AtomicBool,
    /// Whether a WAL write has been stuck for an election timeout, on a leader or a follower.
    pub disk_stalled: AtomicBool,
    /// The sequence number of the last write that raft sent to the WAL writer.
    pub appended: AtomicU64,
    /// The sequence number of the last WAL write that is on disk.
    pub persisted: AtomicU64,
    /// See [`Shared::synced`].
    synced: Mutex<Position>,
    /// The newest confirmation that this member has led.
    confirmation: watch::Sender<Confirmation>,
    /// A copy of `leader` for tasks that wait for a change. It is set just before they are woken,
    /// so that new callers do not overtake them.
    announced: AtomicU64,
    /// Wakes the tasks that wait for a change of leader.
    changed: Notify,
    times: Mutex<Times>,
}

#[derive(Clone, Copy, Default)]
struct Times {
    /// The times of the last election, and of the last loss of a leader.
    elected: Option<Uptime>,
    lost: Option<Uptime>,
    not_serving_since: Option<Uptime>,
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

    pub fn leader_changes(&self) -> u64 {
        self.raft.leader_changes.load(Ordering::Acquire)
    }

    /// Records the leader, or 0 for none. Returns whether it changed, and whether this member was
    /// the leader before.
    pub fn set_leader(&self, leader: MemberId) -> (bool, bool) {
        let view = &self.raft;
        // Take the lock first, so that a thread that sees the new leader also sees the time of the
        // change.
        let mut times = view.times.lock();
        let before = MemberId(view.leader.swap(leader.0, Ordering::AcqRel));
        let (changed, led) = (before != leader, before == self.member_id);
        if changed {
            if leader.0 == 0 {
                times.lost = Some(self.now());
            } else {
                times.elected = Some(self.now());
            }
            drop(times);
            view.leader_changes.fetch_add(1, Ordering::AcqRel);
            view.announced.store(leader.0, Ordering::Release);
            view.changed.notify_waiters();
        }
        (changed, led)
    }

    /// The last entry that is committed and in this member's WAL. The member may have applied later
    /// ones.
    pub fn synced(&self) -> Position {
        *self.raft.synced.lock()
    }

    pub fn set_synced(&self, synced: Position) {
        *self.raft.synced.lock() = synced;
    }

    /// Returns the last applied entry that survives a crash of this member. No later position is
    /// reported to peers, because losing it would look like a rollback.
    pub fn settled(&self) -> Position {
        let now = self.published.load();
        self.synced().min(Position { term: now.term, index: now.applied })
    }

    /// Whether this member is a follower that cannot serve because its disk is stalled, so that
    /// clients should use another member.
    pub fn is_fenced(&self) -> bool {
        self.raft.fenced.load(Ordering::Acquire)
    }

    pub fn is_isolated(&self) -> bool {
        self.raft.isolated.load(Ordering::Acquire)
    }

    /// Whether this member can serve writes and linearizable reads.
    pub fn is_serving(&self) -> bool {
        !self.is_fenced() && !self.is_isolated()
    }

    pub fn not_serving_since(&self) -> Option<Uptime> {
        self.raft.times.lock().not_serving_since
    }

    pub fn set_fenced(&self, fenced: bool) {
        self.set_flag(&self.raft.fenced, fenced);
    }

    /// Returns whether the value changed.
    pub fn set_isolated(&self, isolated: bool) -> bool {
        self.set_flag(&self.raft.isolated, isolated)
    }

    fn set_flag(&self, flag: &AtomicBool, value: bool) -> bool {
        let changed = flag.swap(value, Ordering::AcqRel) != value;
        if changed {
            let mut times = self.raft.times.lock();
            let since = times.not_serving_since.unwrap_or_else(|| self.now());
            times.not_serving_since = (!self.is_serving()).then_some(since);
            drop(times);
            // Wakes the callers that wait for another leader.
            self.raft.changed.notify_waiters();
        }
        changed
    }

    /// Whether a linearizable read can skip the read-index round, because the published state has
    /// every acknowledged write. Only a sole voter can know that.
    ///
    /// A write is acknowledged after its commit. A sole voter publishes each commit index before
    /// any peer learns of it, so the index that is loaded here covers the write. The voter also
    /// clears `decides_alone` before other members can commit without its vote.
    pub fn is_current(&self) -> bool {
        // Load the flag first: the commit index has to be at least as new as the flag.
        self.raft.decides_alone.load(Ordering::Acquire) && self.apply_lag() == 0
    }

    /// Waits until there is a leader for which `fits` returns true.
    pub async fn leader_that(&self, fits: impl Fn(MemberId) -> bool) -> MemberId {
        self.leader_or_none_that(|leader| leader.0 != 0 && fits(leader)).await
    }

    /// Like [`Shared::leader_that`], but `fits` is also called with 0 while there is no leader.
    pub async fn leader_or_none_that(&self, fits: impl Fn(MemberId) -> bool) -> MemberId {
        loop {
            let changed = self.raft.changed.notified();
            tokio::pin!(changed);
            // Register before reading the leader, so that no change is missed.
            changed.as_mut().enable();
            let leader = MemberId(self.raft.announced.load(Ordering::Acquire));
            if fits(leader) {
                return leader;
            }
            changed.await;
        }
    }

    /// The leader, and the times of its election and of the last loss of a leader, for
    /// [`quorate_core::cluster::reconfig::timeout_cause`].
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

    pub fn confirmation(&self) -> Confirmation {
        *self.raft.confirmation.borrow()
    }

    pub fn set_confirmation(&self, confirmation: Confirmation) {
        self.raft.confirmation.send_replace(confirmation);
    }

    /// Confirms the current term, for tests in which no raft actor runs.
    #[cfg(test)]
    pub fn confirm_for_ever(&self) {
        self.set_confirmation(Confirmation { term: self.term(), began: Uptime(u64::MAX) });
    }

    /// Waits until there is a confirmation for which `fits` returns true.
    pub async fn confirmation_that(&self, fits: impl Fn(&Confirmation) -> bool) {
        let mut confirmations = self.raft.confirmation.subscribe();
        drop(confirmations.wait_for(fits).await.expect("`self` has the sender"));
    }

    /// The number of entries that are committed but not applied. If there are too many, the member
    /// refuses requests.
    pub fn apply_lag(&self) -> u64 {
        let applied = self.published.load().applied.0;
        self.raft.committed.load(Ordering::Acquire).saturating_sub(applied)
    }
}
