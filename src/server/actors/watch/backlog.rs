//! Limits the memory of the events in the hub's mailbox. The applier never waits for the hub:
//! events that do not fit are dropped, and watchers read them from history.

use std::sync::atomic::Ordering;

use quorate_core::admission::MemoryPlan;
use quorate_core::event::{Event, EventBatch};

use super::Events;
use crate::state::hub_backlog::Backlog;
use crate::state::shared::RevisionPin;

impl Backlog {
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
        self.0.fetch_add(bytes, Ordering::AcqRel);
        Events { revision, events: Some(events), compacted, bytes }
    }

    /// Releases the bytes of a message that the hub has received.
    pub(super) fn taken(&self, events: &Events) {
        self.0.fetch_sub(events.bytes, Ordering::AcqRel);
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.load(Ordering::Acquire)
    }
}
