//! Reacts to a stalled disk: tells the operator and the peers, fences a follower that cannot serve,
//! and lets a leader that cannot apply hand over. `core/raft/disk_stall.rs` detects a stall of the
//! WAL, and `core/raft/apply_stall.rs` one of the applier.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_config::duration::GoDuration;
use quorate_core::raft::failover::MoveCause;
use quorate_core::raft::{ApplyStall, Node};
use quorate_core::types::{MemberId, Uptime};

use super::RaftActor;

/// The engine's disk is stalled once a commit is this many election timeouts late. Clients do not
/// wait for commits, so these get more time than writes of the WAL.
const COMMIT_LATE_AFTER: u64 = 5;

pub(super) struct Stalls {
    /// The times at which the stalls were noticed.
    wal: Option<Uptime>,
    data: Option<Uptime>,
    apply: ApplyStall,
}

impl Stalls {
    pub(super) fn new(node: &Node) -> Self {
        Stalls { wal: None, data: None, apply: ApplyStall::new(node.election_ticks()) }
    }
}

impl RaftActor {
    /// Publishes and logs changes of the stall state. Called after each tick.
    pub(super) fn check_disk(&mut self) {
        let shared = self.deps.shared.clone();
        let now = shared.now();
        let election_ms = self.options.tick.as_millis() as u64 * self.node.election_ticks() as u64;
        let is_waiting = shared.disk.is_waiting(now);
        let late_commit = shared.disk.commit_due();
        let late_commit =
            late_commit.filter(|due| now.since_ms(*due) > COMMIT_LATE_AFTER * election_ms);
        self.check_wal(now);
        self.check_data(late_commit.is_some() && !is_waiting, now);
        self.check_applier();
        self.check_snapshots();

        let wal_since = self.stalls.wal.map(|at| Uptime(at.0.saturating_sub(election_ms)));
        let waiting_since = is_waiting.then(|| shared.disk.stalled_since().unwrap_or(now));
        let since = [wal_since, late_commit, waiting_since].into_iter().flatten().min();
        shared.disk.set_stalled_since(since);
        self.metrics.disk_stalled.set(f64::from(u8::from(since.is_some())));
        shared.disk.change_notice(|notice| {
            notice.is_stalled = since.is_some();
            notice.is_stuck = self.node.is_leader() && self.stalls.apply.is_stuck();
        });
        shared.set_fenced(self.node.is_fenced());
    }

    fn check_wal(&mut self, now: Uptime) {
        let stalled = self.node.is_disk_stalled();
        self.deps.shared.raft.disk_stalled.store(stalled, Ordering::Release);
        match (stalled, self.stalls.wal) {
            (true, None) => {
                self.stalls.wal = Some(now);
                self.metrics.disk_stalls.increment(1);
                tracing::warn!(
                    logger = "raft",
                    "local-member-id" = %self.deps.shared.member_id,
                    leading = self.node.is_leader(),
                    "the disk under the WAL does not answer: if the other members can, they commit \
                     without this one, which takes part again by itself; if the disk is full, make \
                     room; otherwise look for errors and overload, and replace the member if it stays so"
                );
            }
            (false, Some(since)) => {
                self.stalls.wal = None;
                tracing::info!(
                    logger = "raft",
                    "local-member-id" = %self.deps.shared.member_id,
                    took = %GoDuration::from(Duration::from_millis(now.since_ms(since))),
                    "the disk under the WAL answers again, and this member takes part again"
                );
            }
            (true, Some(_)) | (false, None) => {}
        }
    }

    fn check_data(&mut self, stalled: bool, now: Uptime) {
        self.metrics.data_disk_stalled.set(f64::from(u8::from(stalled)));
        match (stalled, self.stalls.data) {
            (true, None) => {
                self.stalls.data = Some(now);
                tracing::warn!(
                    "the disk under the storage engine has stalled; look for errors and overload of \
                     the disk, and replace the member if it stays so"
                );
            }
            (false, Some(since)) => {
                self.stalls.data = None;
                let took = GoDuration::from(Duration::from_millis(now.since_ms(since)));
                tracing::info!(%took, "the stall of the disk under the storage engine has ended");
            }
            (true, Some(_)) | (false, None) => {}
        }
    }

    /// Hands over if the disk keeps this leader from sending a snapshot, which only a leader can.
    fn check_snapshots(&mut self) {
        let (shared, node) = (&self.deps.shared, &mut self.node);
        let Some(index) = shared.disk.hand_over() else { return };
        if node.is_leader() {
            let has_room = |id| !shared.disk_of(id).current(shared.now()).is_short;
            let is_current = |id| node.matched(id).is_some_and(|matched| matched >= index);
            let to = node.successors().into_iter().find(|id| is_current(*id) && has_room(*id));
            let Some(to) = to else { return };
            node.move_leader(to, MoveCause::FullDisk);
        }
        shared.disk.set_hand_over(None);
    }

    fn check_applier(&mut self) {
        let (shared, node) = (&self.deps.shared, &mut self.node);
        let applied = shared.published.load().applied;
        let successors = if node.is_leader() { node.successors() } else { Vec::new() };
        for id in successors.iter().filter(|id| shared.is_stalled(**id)) {
            node.report_stalled(*id);
        }
        let is_ahead = |id: &MemberId| {
            let notice = shared.disk_of(*id).current(shared.now());
            notice.applied > applied.0 && !notice.is_stalled
        };
        let ahead = || successors.into_iter().find(is_ahead);
        if let Some(to) = self.stalls.apply.tick(applied, node.committed(), ahead) {
            node.move_leader(to, MoveCause::StalledApply);
        }
    }
}
