//! The watch hub's access to MVCC history.

use std::ops::ControlFlow;
use std::sync::Arc;

use quorate_core::event::{Event, History, HistoryError};
use quorate_core::mvcc::history::event;
use quorate_core::mvcc::{ReadError, ReadMode, ValueReader};
use quorate_core::types::Revision;
use quorate_proto::KeyValueBytes;

use super::{PublishedState, RevisionPin, Shared};

/// The history in the newest published state.
pub struct SharedHistory<'a> {
    shared: &'a Shared,
    now: arc_swap::Guard<Arc<PublishedState>>,
    mode: ReadMode,
    pin: Option<&'a RevisionPin>,
    until_dropped: bool,
}

impl<'a> SharedHistory<'a> {
    /// Loads the newest published state.
    pub fn new(shared: &'a Shared) -> Self {
        SharedHistory {
            shared,
            now: shared.published.load(),
            mode: ReadMode::KeepCache,
            pin: None,
            until_dropped: false,
        }
    }

    /// Like `new`, but [`History::value_at`] also reads the compacted revisions that `pin` keeps.
    pub fn pinned(shared: &'a Shared, pin: Option<&'a RevisionPin>) -> Self {
        SharedHistory { pin, ..SharedHistory::new(shared) }
    }

    /// Like `new`, but [`History::value_at`] never reads the engine. For threads that must not
    /// block on the disk.
    pub fn in_memory(shared: &'a Shared) -> Self {
        SharedHistory { mode: ReadMode::MemoryOnly, ..SharedHistory::new(shared) }
    }

    /// With `true`, compacted revisions stay readable until the compactor may drop them. This is
    /// only for watchers whose first revision was checked against the compact revision.
    pub fn until_dropped(self, until_dropped: bool) -> Self {
        SharedHistory { until_dropped, ..self }
    }

    /// Returns the oldest revision that is readable right now.
    fn first_revision(&self) -> i64 {
        match self.until_dropped {
            true => self.shared.pins.floor(),
            false => self.shared.published.load().store.compact_revision(),
        }
    }
}

impl History for SharedHistory<'_> {
    fn revision(&self) -> i64 {
        self.now.store.revision()
    }

    fn compact_revision(&self) -> i64 {
        match self.until_dropped {
            true => self.shared.pins.floor(),
            false => self.now.store.compact_revision(),
        }
    }

    fn changes(
        &self,
        from: i64,
        to: i64,
        visit: &mut dyn FnMut(Event) -> bool,
    ) -> Result<(), HistoryError> {
        self.changes_from(Revision::main(from), to, visit)
    }

    fn changes_from(
        &self,
        from: Revision,
        to: i64,
        visit: &mut dyn FnMut(Event) -> bool,
    ) -> Result<(), HistoryError> {
        let view = self.now.engine.view()?;
        // Checked after opening the view. A compaction raises the first revision before it deletes
        // anything, so this catches every gap in the view.
        let compacted = self.first_revision();
        if from.main < compacted {
            return Err(HistoryError::Compacted { asked: from.main, compacted });
        }
        let mut damaged = None;
        let result =
            self.now.store.changes_from(&*view, from, to, &mut |revision, tombstone, value| {
                match event(revision, tombstone, value) {
                    Ok(event) => match visit(event) {
                        true => ControlFlow::Continue(()),
                        false => ControlFlow::Break(()),
                    },
                    Err(error) => {
                        damaged = Some(error);
                        ControlFlow::Break(())
                    }
                }
            });
        match damaged.map_or(result, Err) {
            Ok(()) => Ok(()),
            Err(error) => Err(storage(error)),
        }
    }

    fn value_at(&self, key: &[u8], at: i64) -> Result<Option<KeyValueBytes>, HistoryError> {
        let store = &self.now.store;
        if at < self.first_revision() && !self.pin.is_some_and(|pin| pin.covers(at)) {
            return Ok(None);
        }
        let Some(found) = store.find(key, at) else { return Ok(None) };
        let values = ValueReader::new(&*self.now.engine).with_cache(&*self.now.value_cache);
        match store.value(&values.in_mode(self.mode), found.modified) {
            Ok(value) => Ok(Some(value)),
            // A missing row is expected after a concurrent compaction. Otherwise it is corruption.
            Err(ReadError::Superseded(_))
                if at < self.shared.published.load().store.compact_revision() =>
            {
                Ok(None)
            }
            Err(error) => Err(storage(error)),
        }
    }
}

fn storage(error: ReadError) -> HistoryError {
    match error {
        ReadError::Storage(error) => HistoryError::Storage(error),
        ReadError::NotInMemory => HistoryError::NotInMemory,
        other => HistoryError::Storage(engine_api::EngineError::Corrupt {
            at: "table key".into(),
            what: other.to_string(),
        }),
    }
}
