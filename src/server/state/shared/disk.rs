//! What is known about the free disk space of this member and its peers.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use quorate_core::disk_space::{Notice, Peer, Usage, Verdict};
use quorate_core::types::{MemberId, Uptime};
use tokio::sync::watch;

use super::Shared;

#[derive(Default)]
pub struct DiskState {
    /// The disk status that this member reports to its peers.
    notice: watch::Sender<Notice>,
    peers: Mutex<BTreeMap<MemberId, (Notice, Uptime)>>,
    /// The disk monitor's last measurement, and its verdict.
    measured: Mutex<(Option<Usage>, Verdict)>,
    /// Whether the verdict in `measured` is `Full`. This is a separate atomic because every write
    /// checks it.
    is_full: AtomicBool,
    overlay_bytes: AtomicU64,
    /// The number of snapshots that are being copied from the engine.
    pub exports: AtomicUsize,
}

impl DiskState {
    pub fn notice(&self) -> Notice {
        *self.notice.borrow()
    }

    pub fn follow_notice(&self) -> watch::Receiver<Notice> {
        self.notice.subscribe()
    }

    pub fn change_notice(&self, change: impl FnOnce(&mut Notice)) {
        self.notice.send_if_modified(|notice| {
            let before = *notice;
            change(notice);
            *notice != before
        });
    }

    pub fn usage(&self) -> Option<Usage> {
        self.measured.lock().0
    }

    pub fn verdict(&self) -> Verdict {
        self.measured.lock().1
    }

    pub fn set_measured(&self, usage: Option<Usage>, verdict: Verdict) {
        *self.measured.lock() = (usage, verdict);
        self.is_full.store(verdict == Verdict::Full, Ordering::Relaxed);
    }

    /// Whether too few members have disk space to form a quorum. Writes are then refused, even
    /// before the alarm is committed.
    pub fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    pub fn overlay_bytes(&self) -> u64 {
        self.overlay_bytes.load(Ordering::Relaxed)
    }

    pub fn set_overlay_bytes(&self, bytes: usize) {
        self.overlay_bytes.store(bytes as u64, Ordering::Relaxed);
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
}
