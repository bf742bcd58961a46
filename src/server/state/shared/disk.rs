//! What is known about the disks of this member and its peers.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use quorate_core::space::disk_space::{Notice, Peer, Verdict};
use quorate_core::space::space_account::SpaceDecision;
use quorate_core::types::{Index, MemberId, Uptime};
use tokio::sync::watch;

use super::Shared;

/// A writer that waits for space repeats that well within this time.
const WAITING_MS: u64 = 500;

/// The writes that are applied, but not in the engine yet.
#[derive(Clone, Copy, Default, Debug)]
pub struct Overlay {
    /// The last entry that is in the overlay or in the engine.
    pub index: Index,
    pub rows: u64,
    pub bytes: u64,
}

#[derive(Default)]
pub struct DiskState {
    /// The disk status that this member reports to its peers.
    notice: watch::Sender<Notice>,
    peers: Mutex<BTreeMap<MemberId, (Notice, Uptime)>>,
    /// The parts of the space manager's last decision that writes check.
    is_full: AtomicBool,
    limits_deletes: AtomicBool,
    is_reserve_used_up: AtomicBool,
    copy_room: Mutex<Option<u64>>,
    snapshot_room: Mutex<Option<u64>>,
    stream_floor: AtomicU64,
    /// Whether a snapshot was given up for lack of space that is still lacking.
    has_ended_stream: AtomicBool,
    /// If that snapshot was for a peer, the index that was applied then.
    hand_over_from: Mutex<Option<Index>>,
    overlay: Mutex<Overlay>,
    /// The time by which the running engine commit should have finished.
    commit_due: Mutex<Option<Uptime>>,
    stalled_since: Mutex<Option<Uptime>>,
    waits_until: AtomicU64,
    is_closing: AtomicBool,
    /// The number of snapshots that are being copied from the engine.
    pub exports: AtomicUsize,
}

impl DiskState {
    pub fn notice(&self) -> Notice {
        *self.notice.borrow()
    }

    /// The receiver is woken by a change of the notice's state, and not of its figures.
    pub fn follow_notice(&self) -> watch::Receiver<Notice> {
        self.notice.subscribe()
    }

    pub fn change_notice(&self, change: impl FnOnce(&mut Notice)) {
        self.notice.send_if_modified(|notice| {
            let before = notice.state();
            change(notice);
            notice.state() != before
        });
    }

    pub fn publish(&self, decision: &SpaceDecision) {
        let deletes = decision.quorum_delete_room;
        self.is_full.store(decision.verdict == Verdict::Full, Ordering::Relaxed);
        self.limits_deletes.store(deletes.is_some(), Ordering::Relaxed);
        self.is_reserve_used_up.store(deletes.is_some_and(|it| !it.has_reserve), Ordering::Relaxed);
        *self.copy_room.lock() = decision.copy_room;
        *self.snapshot_room.lock() = decision.snapshot_room;
        self.stream_floor.store(decision.stream_floor, Ordering::Relaxed);
        self.change_notice(|notice| {
            notice.is_short = decision.is_short;
            notice.may_disarm = decision.may_disarm;
            notice.delete_room = decision.delete_room;
        });
    }

    /// Whether too few members have disk space to form a quorum. Writes are then refused, even
    /// before the alarm is committed.
    pub fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    /// Whether a delete could be too large for the disks of a quorum.
    pub fn limits_deletes(&self) -> bool {
        self.limits_deletes.load(Ordering::Relaxed)
    }

    /// Whether no quorum has room even for small deletes.
    pub fn is_reserve_used_up(&self) -> bool {
        self.is_reserve_used_up.load(Ordering::Relaxed)
    }

    /// See [`SpaceDecision::copy_room`].
    pub fn copy_room(&self) -> Option<u64> {
        *self.copy_room.lock()
    }

    /// See [`SpaceDecision::snapshot_room`].
    pub fn snapshot_room(&self) -> Option<u64> {
        *self.snapshot_room.lock()
    }

    /// See [`SpaceDecision::stream_floor`].
    pub fn stream_floor(&self) -> u64 {
        // Even without a reserve, a snapshot must not take the space of the next commit.
        self.stream_floor.load(Ordering::Relaxed).max(4 << 20)
    }

    /// Records that a snapshot was given up for lack of space. If it was for a peer, `applied` is
    /// set, and a leader hands over to a voter that has that entry.
    pub fn note_ended_stream(&self, applied: Option<Index>) {
        self.has_ended_stream.store(true, Ordering::Relaxed);
        if applied.is_some() {
            self.set_hand_over(applied);
        }
    }

    pub fn has_ended_stream(&self) -> bool {
        self.has_ended_stream.load(Ordering::Relaxed)
    }

    pub fn forget_ended_stream(&self) {
        self.has_ended_stream.store(false, Ordering::Relaxed);
        self.set_hand_over(None);
    }

    /// The index of [`Self::note_ended_stream`], while a hand-over is due.
    pub fn hand_over(&self) -> Option<Index> {
        *self.hand_over_from.lock()
    }

    pub fn set_hand_over(&self, from: Option<Index>) {
        *self.hand_over_from.lock() = from;
    }

    pub fn overlay(&self) -> Overlay {
        *self.overlay.lock()
    }

    pub fn set_overlay(&self, overlay: Overlay) {
        *self.overlay.lock() = overlay;
    }

    pub fn commit_due(&self) -> Option<Uptime> {
        *self.commit_due.lock()
    }

    pub fn set_commit_due(&self, due: Option<Uptime>) {
        *self.commit_due.lock() = due;
    }

    /// The time since which the WAL or the engine has waited, if its disk is stalled or full.
    pub fn stalled_since(&self) -> Option<Uptime> {
        *self.stalled_since.lock()
    }

    pub fn set_stalled_since(&self, since: Option<Uptime>) {
        *self.stalled_since.lock() = since;
    }

    /// Whether a write of the WAL or the engine waits for space.
    pub fn is_waiting(&self, now: Uptime) -> bool {
        now.0 < self.waits_until.load(Ordering::Relaxed)
    }

    pub(super) fn note_waiting(&self, now: Uptime) {
        self.waits_until.store(now.0 + WAITING_MS, Ordering::Relaxed);
    }

    /// Lets a write of the WAL fail instead of waiting for space, so that the member can stop.
    pub fn close(&self) {
        self.is_closing.store(true, Ordering::Relaxed);
    }

    pub fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Relaxed)
    }
}

impl Shared {
    /// Records the disk status that a peer reported, and drops the entries of removed members.
    pub fn heard_notice(&self, from: MemberId, notice: Notice) {
        let (now, mut peers) = (self.published.load(), self.disk.peers.lock());
        peers.insert(from, (notice, self.now()));
        peers.retain(|id, _| now.members.get(*id).is_some());
    }

    pub fn disk_of(&self, peer: MemberId) -> Peer {
        Peer {
            notice: self.disk.peers.lock().get(&peer).copied(),
            connected_since: self.reachable.since(peer).map(|at| self.uptime_at(at)),
        }
    }

    /// Returns the notice for a peer, with the newest applied index.
    pub fn own_notice(&self) -> Notice {
        Notice { applied: self.published.load().applied.0, ..self.disk.notice() }
    }

    /// Whether member `id`, which may be this one, has a disk that is stalled or full.
    pub fn is_stalled(&self, id: MemberId) -> bool {
        match id == self.member_id {
            true => self.disk.notice().is_stalled,
            false => self.disk_of(id).current(self.now()).is_stalled,
        }
    }
}
