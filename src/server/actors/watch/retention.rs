//! Pins the history that unsynced watchers need when a compaction takes effect.
//!
//! A watcher can become unsynced just because the server is short of memory, however fast its
//! client reads. So a compaction cancels watchers only when it physically deletes revisions. Before
//! deleting, it waits for each lagging stream, within the limits of `shared/pins.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_core::watch::{Hub, StreamId};

use crate::state::shared::{RevisionPin, Shared, SharedHistory};

pub(super) struct Retention {
    shared: Arc<Shared>,
    /// The latest compact revision reported to the hub.
    compacted: i64,
    /// One pin per stream, so that a stalled stream times out without affecting the others.
    pins: BTreeMap<StreamId, RevisionPin>,
}

impl Retention {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Retention { shared, compacted: -1, pins: BTreeMap::new() }
    }

    pub(super) fn has_pins(&self) -> bool {
        !self.pins.is_empty()
    }

    /// Whether any watcher may still need compacted history. If not, compacted `prev_kv` values are
    /// hidden as in etcd, even if they are not deleted yet.
    pub(super) fn is_active(&self) -> bool {
        self.has_pins() || self.shared.published.load().store.compact_revision() > self.compacted
    }

    /// The history from which the hub reads `prev_kv` values.
    pub(super) fn history(&self) -> SharedHistory<'_> {
        SharedHistory::in_memory(&self.shared).until_dropped(self.is_active())
    }

    /// A compaction at `at` has taken effect.
    pub(super) fn compacted(&mut self, at: i64, hub: &mut Hub) {
        self.compacted = self.compacted.max(at);
        self.update(hub);
    }

    /// Cancels the watchers whose history has been dropped, and pins the history that the other
    /// watchers still need.
    pub(super) fn update(&mut self, hub: &mut Hub) {
        let floor = self.shared.pins.floor();
        hub.compacted(floor);
        if floor >= self.compacted {
            return self.pins.clear();
        }
        let lagging = hub.lagging_below(self.compacted);
        self.pins.retain(|stream, _| lagging.contains_key(stream));
        for (stream, lag) in lagging {
            let is_new = !self.pins.contains_key(&stream);
            let pin = self.pins.entry(stream).or_insert_with(|| self.shared.pins.pin());
            pin.narrow(lag.revision.max(floor));
            if is_new || !lag.waits_for_client {
                // Reset the idle timer: only waiting for the client counts as idle.
                pin.set_idle(true);
            }
        }
    }

    /// Resets the pin's idle timer, because the client of `stream` has taken a response.
    pub(super) fn note_delivery(&self, stream: StreamId) {
        if let Some(pin) = self.pins.get(&stream) {
            pin.set_idle(true);
        }
    }
}
