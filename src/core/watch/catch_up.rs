//! Catching up: unsynced watchers read history, many in a single [`Scan`].
//!
//! The store keeps changing during a scan, so the hub buffers the newest changes meanwhile, and
//! replays them to the watchers that finish the scan. Otherwise no watcher would get synced under
//! steady writes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use rustc_hash::{FxHashMap, FxHashSet};

use super::encoder::{Payloads, Positions};
use super::index::{Index, Slot};
use super::scan::{Reader, Scan};
use super::{Hub, State, StreamId};
use crate::event::{EventBatch, History};

/// The most watchers that share one scan of history.
const SCAN_WATCHERS: usize = 512;

/// A buffer of the newest changes that the hub has received.
#[derive(Debug)]
pub(super) struct Tail {
    /// The buffer has every change from this revision on.
    from: i64,
    /// Each batch with the store's revision after it.
    batches: VecDeque<(i64, Arc<EventBatch>)>,
    pub(super) bytes: usize,
}

impl Tail {
    pub(super) fn after(revision: i64) -> Self {
        Tail { from: revision + 1, batches: VecDeque::new(), bytes: 0 }
    }

    pub(super) fn push(&mut self, revision: i64, batch: &Arc<EventBatch>, bytes_max: usize) {
        self.bytes += batch.bytes();
        self.batches.push_back((revision, batch.clone()));
        while self.bytes >= bytes_max
            && let Some((revision, oldest)) = self.batches.pop_front()
        {
            self.from = revision + 1;
            self.bytes -= oldest.bytes();
        }
    }
}

/// The history that the unsynced watchers of a stream still need.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lag {
    /// The oldest revision needed, including for previous values.
    pub revision: i64,
    /// Whether the watchers are waiting for their client to read, rather than for the server.
    pub waits_for_client: bool,
}

impl Hub {
    /// Returns the streams that need history below `revision`. This visits all watchers, unless all
    /// are synced.
    pub fn lagging_below(&self, revision: i64) -> BTreeMap<StreamId, Lag> {
        let mut lagging = BTreeMap::new();
        if self.stats().slow_watchers == 0 && self.paused == 0 {
            return lagging;
        }
        let lags = |state| !matches!(state, State::Synced | State::Paused { keeps_history: false });
        for watcher in self.watchers.iter().flatten().filter(|it| lags(it.state)) {
            let needed = watcher.next - i64::from(watcher.prev_kv);
            if needed < revision {
                let waits_for_client = !self.has_capacity(watcher.stream);
                let lag =
                    lagging.entry(watcher.stream).or_insert(Lag { revision, waits_for_client });
                lag.revision = lag.revision.min(needed);
            }
        }
        lagging
    }

    /// Whether [`Hub::begin_scan`] has work now. Watchers whose stream has no capacity wait for
    /// [`Hub::delivered`] instead.
    pub fn has_backlog(&self) -> bool {
        !self.ready.is_empty() && self.scanning.is_none()
    }

    /// The memory budget for the first step of a scan.
    pub fn scan_bytes(&self) -> usize {
        self.window().min(self.response_bytes())
    }

    /// Starts a scan of about `budget` changes for the next unsynced watchers. A large change
    /// counts as several. No other scan starts until this one is passed to [`Hub::end_scan`] or
    /// [`Hub::set_aside`].
    ///
    /// # Panics
    /// If the view of the history is older than the hub's revision.
    pub fn begin_scan(&mut self, history: &dyn History, budget: usize) -> Option<Scan> {
        let current = history.revision();
        assert!(current >= self.revision, "history is at least as new as the changes told of");
        self.compacted(history.compact_revision());
        while self.has_backlog() {
            self.turns += 1;
            let id = self.turns;
            let (readers, index) = self.choose(id, current);
            if !readers.is_empty() {
                self.scanning = Some(id);
                return Some(Scan::new(id, readers, index, current, budget));
            }
            self.cursor = i64::MIN;
        }
        None
    }

    /// Takes watchers at and above the cursor out of `ready`, by ascending revision. Along the way,
    /// it marks watchers that have caught up as synced, and watchers without capacity as blocked.
    fn choose(&mut self, id: u64, current: i64) -> (Vec<Reader>, Index) {
        let (mut readers, mut index) = (Vec::new(), Index::new(&mut self.random));
        let mut taken: FxHashMap<StreamId, usize> = FxHashMap::default();
        while readers.len() < SCAN_WATCHERS
            && let Some(&(next, slot)) = self.ready.range((self.cursor, 0)..).next()
        {
            self.ready.remove(&(next, slot));
            let stream = self.watcher(slot).stream;
            let (taken, room) = (taken.entry(stream).or_default(), self.room_for_scan(stream));
            let watcher = self.watchers[slot as usize].as_mut().expect("a ready slot is in use");
            if next > current {
                watcher.state = State::Synced;
                self.synced.insert(&watcher.keys, (stream, slot));
                self.unblock(stream);
            } else if *taken < room {
                // Reserve capacity for one response per watcher.
                *taken += 1;
                watcher.state = State::Reading(id);
                self.reading += 1;
                index.insert(&watcher.keys, (stream, readers.len() as Slot));
                let (filter, matched) = (watcher.filter, Positions::default());
                readers.push(Reader { slot, stream, next, filter, matched });
            } else {
                self.block(slot);
            }
        }
        (readers, index)
    }

    /// Lets other scans run after `scan` has found a revision whose events do not fit into its
    /// first step. Watchers that do not need that revision return to `ready`. Returns the streams
    /// of the remaining watchers; the scan may be dropped once these streams are closed.
    pub fn set_aside(&mut self, scan: &Scan) -> Vec<StreamId> {
        self.allow_next_scan(scan);
        let mut streams = Vec::new();
        for reader in &scan.readers {
            if reader.next > scan.last {
                if self.take_back(scan.id, reader.slot) {
                    self.ready.insert((reader.next, reader.slot));
                }
            } else if let Some(stream) = self.streams.get_mut(&reader.stream) {
                stream.large_scan = Some(scan.id);
                streams.push(reader.stream);
            }
        }
        streams
    }

    fn allow_next_scan(&mut self, scan: &Scan) {
        self.scanning.take_if(|id| *id == scan.id);
        // The watchers just served need `last + 1` next. Move the cursor past them, so that the
        // watchers ahead of them go first.
        self.cursor = if scan.last < scan.current { scan.last + 2 } else { i64::MIN };
    }

    /// Takes a watcher out of a scan. Returns whether the watcher was still in the scan. If so, the
    /// caller has to put the watcher into a table.
    fn take_back(&mut self, scan: u64, slot: Slot) -> bool {
        match &mut self.watchers[slot as usize] {
            Some(watcher) if watcher.state == State::Reading(scan) => {
                watcher.state = State::Ready;
                self.reading -= 1;
                true
            }
            _ => false,
        }
    }

    /// Sends what a finished scan has read.
    pub fn end_scan(&mut self, scan: Scan, history: &dyn History) {
        self.allow_next_scan(&scan);
        let mut payloads = Payloads::new(&scan.batch, true);
        let (mut served, mut caught_up) = (FxHashSet::default(), Vec::new());
        for Reader { slot, stream, next, matched, .. } in scan.readers {
            if let Some(open) = self.streams.get_mut(&stream) {
                open.large_scan.take_if(|id| *id == scan.id);
            }
            if !self.take_back(scan.id, slot) {
                self.unblock(stream);
                continue;
            }
            let is_sent = matched.is_empty() || {
                // Send at least one response, because the stream had capacity when the scan began.
                // Otherwise the stream's synced watchers could use up that capacity every time.
                let has_room = served.insert(stream) || self.has_capacity(stream);
                let room = if has_room { usize::MAX } else { 0 };
                self.tell(slot, scan.current, matched, &mut payloads, room, history)
            };
            if is_sent {
                let next = next.max(scan.last + 1);
                self.watcher_mut(slot).next = next;
                if next > scan.current && next >= self.tail.from {
                    caught_up.push(slot);
                } else {
                    self.ready.insert((next, slot));
                }
            } else {
                self.block(slot);
            }
            self.unblock(stream);
        }
        self.replay_tail(&caught_up, scan.current, history);
        if let Some(revision) = scan.compacted {
            self.compacted(revision);
        }
        if self.reading == 0 {
            self.tail = Tail::after(self.revision);
        }
    }

    /// Syncs watchers that lack only the buffered changes above revision `after`, by replaying
    /// those changes.
    fn replay_tail(&mut self, slots: &[Slot], after: i64, history: &dyn History) {
        if slots.is_empty() {
            return;
        }
        // Swap out the other synced watchers, which have already received these changes.
        let others = std::mem::replace(&mut self.synced, Index::new(&mut self.random));
        slots.iter().for_each(|slot| self.watcher_mut(*slot).state = State::Synced);
        self.index_synced(slots);
        let batches = std::mem::take(&mut self.tail.batches);
        for (_, batch) in batches.iter().filter(|(revision, _)| *revision > after) {
            self.publish(batch, history);
        }
        (self.tail.batches, self.synced) = (batches, others);
        self.index_synced(slots);
    }

    fn index_synced(&mut self, slots: &[Slot]) {
        for &slot in slots {
            let watcher = self.watchers[slot as usize].as_ref().expect("taken back just now");
            if watcher.state == State::Synced {
                self.synced.insert(&watcher.keys, (watcher.stream, slot));
            }
        }
    }
}
