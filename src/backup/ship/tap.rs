//! The backlog between the applier and the shipper.
//!
//! The backlog is shared state rather than a channel. So its size limit holds while the shipper
//! waits for the store, and a busy applier wakes no thread.

use parking_lot::{Mutex, MutexGuard};
use quorate_core::apply::StateMachine;
use quorate_core::backup::UnixMs;
use quorate_core::backup::backlog::{Anchor, AppliedEntry, Backlog};
use quorate_core::types::Uptime;
use tokio::sync::Notify;

/// An entry's time counts as exact if it can be late by no more than this.
const EXACT_MS: u64 = 3000;

pub struct Tap {
    backlog: Mutex<Backlog>,
    /// Wakes an idle shipper.
    stirred: Notify,
    /// Whether the member started with existing data.
    pub(super) has_past: bool,
    /// See [`Tap::caught_up`].
    caught_up: Mutex<Option<(u64, Uptime)>>,
}

impl Tap {
    pub fn new(backlog: Backlog) -> Self {
        let has_past = backlog.newest().entry.index > 0;
        let caught_up = Mutex::new(None);
        Tap { backlog: Mutex::new(backlog), stirred: Notify::new(), has_past, caught_up }
    }

    /// Notes that the member has applied all that was committed at the time `asked`, by which it
    /// had seen this many changes of its leader.
    pub fn caught_up(&self, leader_changes: u64, asked: Uptime) {
        *self.caught_up.lock() = Some((leader_changes, asked));
    }

    /// Whether an entry that is applied `now` was committed just before. `None` until the member
    /// has caught up with its current leader.
    pub fn is_current(&self, leader_changes: u64, now: Uptime) -> Option<bool> {
        let (_, asked) = self.caught_up.lock().filter(|(seen, _)| *seen == leader_changes)?;
        Some(now.0.saturating_sub(asked.0) <= EXACT_MS)
    }

    /// See [`Backlog::anchor`].
    pub fn anchor(&self, index: u64, term: u64) -> Anchor {
        self.backlog().anchor(index, term)
    }

    /// Drops the entries, so that the backup needs a new snapshot.
    pub fn break_off(&self) {
        self.backlog().evict_all();
    }

    /// Appends the entries that were just applied. Call this before their state is published.
    pub fn push(&self, entries: Vec<AppliedEntry>) {
        let summary = |backlog: &Backlog| (backlog.is_due(), backlog.newest().entry.term);
        let mut backlog = self.backlog();
        let before = summary(&backlog);
        entries.into_iter().for_each(|applied| backlog.push(applied));
        let is_news = summary(&backlog) != before;
        drop(backlog);
        if is_news {
            self.wake();
        }
    }

    /// Resets the backlog after a raft snapshot has replaced the state. Other members have to ship
    /// the earlier entries.
    pub fn replaced(&self, machine: &StateMachine, now: UnixMs) {
        let mut backlog = self.backlog();
        *backlog = Backlog::new(machine, backlog.bytes_max(), now);
    }

    pub(super) fn backlog(&self) -> MutexGuard<'_, Backlog> {
        self.backlog.lock()
    }

    pub(super) fn wake(&self) {
        self.stirred.notify_waiters();
    }

    /// Waits until there is work or a new term, in which the member's role may have changed.
    pub(super) async fn wait(&self, has_work: impl Fn() -> bool) {
        let stirred = self.stirred.notified();
        if !has_work() {
            stirred.await;
        }
    }
}
