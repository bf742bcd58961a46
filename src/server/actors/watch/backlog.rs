//! Bounds the changes in the hub's mailbox. The applier never waits for the hub: changes that find no room are read from
//! history.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::Events;
use crate::actors::shared::RevisionPin;
use crate::core::admission::MemoryPlan;
use crate::core::event::{Event, EventBatch};

/// The bytes of changes in the hub's mailbox. The applier adds them, and the hub subtracts them.
#[derive(Default)]
pub struct Backlog(AtomicUsize);

impl Backlog {
    /// A message for the hub, with the events if the mailbox has room.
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
        // A huge revision leaves room for those behind it, or all watchers would become unsynced.
        let bytes = events.bytes().min(capacity.div_ceil(2));
        self.0.fetch_add(bytes, Ordering::AcqRel);
        Events { revision, events: Some(events), compacted, bytes }
    }

    /// The hub has taken a message.
    pub(super) fn taken(&self, events: &Events) {
        self.0.fetch_sub(events.bytes, Ordering::AcqRel);
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.load(Ordering::Acquire)
    }
}
