//! A change to the store, as watchers and other consumers see it.

use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::KeyValueBytes;

use super::types::Revision;

/// A put or a tombstone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Event {
    pub key: Bytes,
    /// The change's place in history; `sub` orders the changes of a transaction.
    pub revision: Revision,
    pub kind: EventKind,
    /// The encoded `mvccpb.KeyValue` that a watcher is sent: the stored bytes of a put; for a
    /// tombstone a message with only `key` and `mod_revision`.
    pub kv: KeyValueBytes,
}

impl Event {
    /// The approximate number of bytes that the event keeps in memory.
    pub fn size(&self) -> usize {
        size_of::<Event>() + self.key.len() + self.kv.0.len()
    }
}

/// Changes in the order of their revisions.
#[derive(Default, Debug)]
pub struct EventBatch {
    events: Vec<Event>,
    bytes: usize,
}

impl EventBatch {
    pub fn new(events: Vec<Event>) -> Arc<Self> {
        Arc::new(EventBatch { bytes: events.iter().map(Event::size).sum(), events })
    }

    pub fn events(&self) -> &[Event] {
        &self.events
    }

    /// The sum of the events' sizes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

/// The kind of change that an [`Event`] reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EventKind {
    Put {
        /// `create_revision == mod_revision`: there is no previous value.
        creation: bool,
    },
    Delete,
}

/// The store's change history, as needed by a watcher that is catching up. The read side of the
/// MVCC store implements it; a test implements it over a vector.
pub trait History {
    /// The current (last) main revision that this view of history holds.
    fn revision(&self) -> i64;

    /// Revisions below this one cannot be read; -1 before the first compaction.
    fn compact_revision(&self) -> i64;

    /// Calls `visit` with the changes of the main revisions `from..=to`, in order, until it returns
    /// false.
    ///
    /// # Errors
    /// [`HistoryError::Compacted`] if any of these revisions is compacted.
    fn changes(
        &self,
        from: i64,
        to: i64,
        visit: &mut dyn FnMut(Event) -> bool,
    ) -> Result<(), HistoryError>;

    /// As [`History::changes`], but it may begin within a main revision.
    fn changes_from(
        &self,
        from: Revision,
        to: i64,
        visit: &mut dyn FnMut(Event) -> bool,
    ) -> Result<(), HistoryError> {
        self.changes(from.main, to, &mut |event| event.revision < from || visit(event))
    }

    /// The encoded value that `key` had at main revision `at`; `None` if the key did not exist
    /// then, or if that revision is compacted.
    ///
    /// # Errors
    /// [`HistoryError::Storage`], or [`HistoryError::NotInMemory`] from a view that does not read
    /// the disk.
    fn value_at(&self, key: &[u8], at: i64) -> Result<Option<KeyValueBytes>, HistoryError>;
}

/// Why history cannot be read.
#[derive(thiserror::Error, Debug)]
pub enum HistoryError {
    #[error("revision {asked} is compacted, history begins at {compacted}")]
    Compacted { asked: i64, compacted: i64 },
    #[error("the value is not in memory")]
    NotInMemory,
    #[error(transparent)]
    Storage(#[from] engine_api::EngineError),
}
