//! Catching up: unsynced watchers read history, many in a single scan.

use rustc_hash::FxHashMap;

use super::index::{Index, Slot};
use super::response::Changes;
use super::{Hub, State, StreamId};
use crate::event::{Event, History, HistoryError};

/// Distinct revisions in one response of a watcher that catches up.
const CATCH_UP_REVISIONS: usize = 1000;
/// Watchers that share one scan of history.
const CATCH_UP_WATCHERS: usize = 512;
/// So many bytes of a change cost as much budget as another change. With values of a MiB, a pass would otherwise read
/// gigabytes while live events wait, and keep them if many watchers want them.
const CHANGE_BYTES: usize = 4 << 10;

impl Hub {
    /// Whether [`Hub::catch_up`] has work now.
    pub fn has_backlog(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Moves unsynced watchers forward through the history, until about `budget` changes were read. A large change
    /// counts as several. Answers whether more work is possible at once. Watchers whose stream has no room wait for
    /// [`Hub::delivered`] instead.
    ///
    /// # Errors
    /// The errors of the history, other than a compaction. The hub is unusable afterwards, and the member stops.
    /// # Panics
    /// If the view of the history is older than the hub's revision.
    pub fn catch_up(&mut self, history: &dyn History, budget: usize) -> Result<bool, HistoryError> {
        let current = history.revision();
        assert!(current >= self.revision, "history is at least as new as the changes told of");
        self.compacted(history.compact_revision());
        let mut left = budget;
        while !self.ready.is_empty() && left > 0 {
            let round = self.choose(current);
            if round.is_empty() {
                self.cursor = i64::MIN;
                continue;
            }
            self.round(round, current, history, &mut left)?;
            // A round that finds no changes costs budget too.
            left = left.saturating_sub(1);
        }
        Ok(!self.ready.is_empty())
    }

    /// Takes up to 512 watchers at and above the cursor out of `ready`, by ascending revision. On the way, it marks
    /// watchers that miss nothing as synced, and watchers without room as blocked.
    fn choose(&mut self, current: i64) -> Vec<Slot> {
        let mut chosen = Vec::new();
        let mut taken: FxHashMap<StreamId, usize> = FxHashMap::default();
        while chosen.len() < CATCH_UP_WATCHERS
            && let Some(&(next, slot)) = self.ready.range((self.cursor, 0)..).next()
        {
            self.ready.remove(&(next, slot));
            let watcher = self.watchers[slot as usize].as_mut().expect("a ready slot is in use");
            if next > current {
                watcher.state = State::Synced;
                self.synced.insert(&watcher.keys, (watcher.stream, slot));
                continue;
            }
            // Each watcher may need a response. So no watcher is read for whose response could not be sent.
            let taken = taken.entry(watcher.stream).or_default();
            let stream = &self.streams[&watcher.stream];
            if *taken < stream.room(&self.options) {
                *taken += 1;
                chosen.push(slot);
            } else {
                self.block(slot);
            }
        }
        chosen
    }

    /// A scan of history for the chosen watchers.
    fn round(
        &mut self,
        chosen: Vec<Slot>,
        current: i64,
        history: &dyn History,
        budget: &mut usize,
    ) -> Result<(), HistoryError> {
        let mut scan = Scan::new(self, &chosen);
        let from = scan.start(self);
        let read = history.changes(from, current, &mut |event| scan.visit(self, event, budget));
        let (events, ends, scanned) = scan.finish(current);
        match read {
            Ok(()) => {}
            Err(HistoryError::Compacted { compacted, .. }) if from < compacted => {
                // The compaction happened during the scan. Nothing was sent, so the watchers that can still be served
                // try again.
                for &slot in &chosen {
                    let watcher = self.watchers[slot as usize].as_mut().expect("chosen, in use");
                    watcher.matched.clear();
                    self.ready.insert((watcher.next, slot));
                }
                self.compacted(compacted);
                return Ok(());
            }
            Err(error) => return Err(error),
        }

        let mut changes = Changes::new(&events);
        for (&slot, end) in chosen.iter().zip(ends) {
            let watcher = self.watchers[slot as usize].as_mut().expect("chosen, in use");
            let next = end.unwrap_or(scanned).saturating_add(1).max(watcher.next);
            watcher.next = next;
            let stream = watcher.stream;
            if next > current {
                watcher.state = State::Synced;
                self.synced.insert(&watcher.keys, (watcher.stream, slot));
            } else {
                self.ready.insert((next, slot));
            }
            if !watcher.matched.is_empty() {
                let events = changes.encoded(&mut watcher.matched, watcher.prev_kv, history)?;
                self.send(slot, current, events);
            }
            self.unblock(stream);
        }
        self.cursor = scanned.saturating_add(1);
        Ok(())
    }
}

/// The result of a round's reading. The watchers' matches count into `events`.
struct Scan {
    /// Watchers by ascending revision, and the position of each slot among them.
    chosen: Vec<Slot>,
    positions: FxHashMap<Slot, usize>,
    index: Index,
    /// Changes that some watcher matched.
    events: Vec<Event>,
    progress: Vec<Progress>,
    /// The revision being read, its first event in `events`, and the watchers it touched.
    main: i64,
    touched: Vec<usize>,
    /// The number of watchers in `chosen` that need the revision being read, or had it.
    entered: usize,
    /// The number of those watchers that are not full.
    active: usize,
    bytes_max: usize,
    /// The revision at which the scan stopped by itself: everything below it was read whole.
    stopped: Option<i64>,
}

#[derive(Clone, Copy, Default)]
struct Progress {
    revisions: usize,
    bytes: usize,
    /// The last revision that went into a full response.
    end: Option<i64>,
    touched: bool,
}

impl Scan {
    fn new(hub: &mut Hub, chosen: &[Slot]) -> Self {
        let mut index = Index::new(&mut hub.random);
        for &slot in chosen {
            let watcher = hub.watchers[slot as usize].as_ref().expect("chosen, in use");
            index.insert(&watcher.keys, (watcher.stream, slot));
        }
        Scan {
            positions: chosen.iter().enumerate().map(|(at, slot)| (*slot, at)).collect(),
            progress: vec![Progress::default(); chosen.len()],
            chosen: chosen.to_vec(),
            index,
            events: Vec::new(),
            main: i64::MIN,
            touched: Vec::new(),
            entered: 0,
            active: 0,
            bytes_max: hub.response_bytes(),
            stopped: None,
        }
    }

    /// The revision that the first watcher needs.
    fn start(&self, hub: &Hub) -> i64 {
        self.next_of(hub, 0).expect("a round has watchers")
    }

    fn next_of(&self, hub: &Hub, position: usize) -> Option<i64> {
        let slot = *self.chosen.get(position)?;
        Some(hub.watchers[slot as usize].as_ref().expect("chosen, in use").next)
    }

    fn visit(&mut self, hub: &mut Hub, event: Event, budget: &mut usize) -> bool {
        let main = event.revision.main;
        if main != self.main {
            self.end_revision();
            while self.next_of(hub, self.entered).is_some_and(|next| next <= main) {
                self.entered += 1;
                self.active += 1;
            }
            // At least one revision is read, so that every round gets on.
            if self.active == 0 || (*budget == 0 && self.main != i64::MIN) {
                self.stopped = Some(main - 1);
                return false;
            }
            self.main = main;
        }
        *budget = budget.saturating_sub(1 + event.kv.0.len() / CHANGE_BYTES);
        let at = self.events.len() as u32;
        let Scan { index, positions, progress, touched, .. } = self;
        let mut wanted = false;
        index.matching(&event.key, &mut |slot| {
            let watcher = hub.watchers[slot as usize].as_mut().expect("chosen, in use");
            let position = positions[&slot];
            let progress = &mut progress[position];
            if progress.end.is_none() && watcher.wants(&event) {
                wanted = true;
                watcher.matched.push(at);
                progress.bytes += event.kv.0.len();
                if !std::mem::replace(&mut progress.touched, true) {
                    touched.push(position);
                }
            }
        });
        if wanted {
            self.events.push(event);
        }
        true
    }

    /// The revision being read is complete: counts it, and closes the responses that it filled.
    fn end_revision(&mut self) {
        for position in self.touched.drain(..) {
            let progress = &mut self.progress[position];
            progress.touched = false;
            progress.revisions += 1;
            if progress.revisions == CATCH_UP_REVISIONS || progress.bytes >= self.bytes_max {
                progress.end = Some(self.main);
                self.active -= 1;
            }
        }
    }

    /// The events that were read, the end of each full response, and the revision up to which all other watchers have
    /// read.
    fn finish(mut self, current: i64) -> (Vec<Event>, Vec<Option<i64>>, i64) {
        self.end_revision();
        let scanned = self.stopped.unwrap_or(current);
        let ends = self.progress.iter().map(|progress| progress.end).collect();
        (self.events, ends, scanned)
    }
}
