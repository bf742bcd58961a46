//! Limits the memory of the events in the hub's mailbox. The applier never waits for the hub:
//! events that do not fit are dropped, and watchers read them from history.

use std::sync::atomic::{Ordering, fence};

use quorate_core::admission::MemoryPlan;
use quorate_core::event::{Event, EventBatch};

use super::Events;
use crate::state::hub_backlog::Backlog;
use crate::state::shared::RevisionPin;

impl Backlog {
    /// Whether the hub needs the events of the state that the applier has just published.
    ///
    /// The applier publishes and then reads the flag. The hub sets the flag for its first stream,
    /// and then starts from the published state. The fences make at least one of them see the
    /// other's write, so no revision is lost.
    pub fn has_streams(&self) -> bool {
        fence(Ordering::SeqCst);
        self.has_streams.load(Ordering::Relaxed)
    }

    pub(super) fn set_has_streams(&self, has_streams: bool) {
        self.has_streams.store(has_streams, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    /// Builds a message for the hub. It omits the events if the mailbox is full.
    pub fn pack(
        &self,
        plan: &MemoryPlan,
        revision: i64,
        events: Vec<Event>,
        compacted: Option<(i64, RevisionPin)>,
    ) -> Events {
        let capacity = plan.watch / 4;
        if self.bytes() >= capacity {
            return Events { revision, events: None, compacted, bytes: 0 };
        }
        let events = EventBatch::new(events);
        // Charge at most half the capacity, or one huge revision would crowd out the next and make
        // all watchers unsynced.
        let bytes = events.bytes().min(capacity.div_ceil(2));
        self.bytes.fetch_add(bytes, Ordering::AcqRel);
        Events { revision, events: Some(events), compacted, bytes }
    }

    /// Releases the bytes of a message that the hub has received.
    pub(super) fn taken(&self, events: &Events) {
        self.bytes.fetch_sub(events.bytes, Ordering::AcqRel);
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Acquire)
    }
}
