//! The multi-version store: an in-memory index of every key's history, and the values in a storage
//! engine, keyed by revision.
//!
//! The applier owns a [`Store`] and publishes a [`Snapshot`]: an O(1) clone that readers use
//! without locks. Changes that are applied but not yet in the engine are part of the snapshot (the
//! overlays `pending` and `committing`). So a reader finds every value either in the snapshot, or
//! in an engine view that it opens *after* taking the snapshot.
//!
//! Key histories and overlays are appended to in place, in memory shared with older snapshots
//! (`key_index.rs`, `overlay.rs`), so most puts need no copy-on-write. This is safe because a
//! snapshot never reads beyond its own revision.
//!
//! **Invariant**: `revision` counts transactions that changed something. It starts at 1. Each
//! transaction's changes are `(revision, 0), (revision, 1), ...` in the order in which they were
//! made.

mod arena;
pub mod compact;
mod compare;
mod cursor;
pub mod encoding;
pub mod hash;
pub mod history;
pub mod index;
pub mod key_index;
mod overlay;
pub mod query;
pub mod range;
pub mod restore;
pub mod save_schedule;
pub mod saved_index;
mod sort;
pub mod txn;
pub mod write_cost;

use std::cell::OnceCell;
use std::sync::Arc;

use bytes::Bytes;
use engine_api::{Batch, Engine, EngineError, Table, View};
use quorate_proto::KeyValueBytes;

use self::arena::Arena;
use self::encoding::{revision_key, revision_key_in};
use self::index::{History, Index};
use self::key_index::KeyRevision;
use self::overlay::Overlay;
use crate::types::Revision;

/// An owned user key. It is never a slice of a request, which would keep the whole request in
/// memory.
pub type Key = Arc<[u8]>;

/// The keys with `from <= key < to`. If `to` is `None`, the range has no upper bound.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyRange<'a> {
    pub from: &'a [u8],
    pub to: Option<&'a [u8]>,
}

impl<'a> KeyRange<'a> {
    /// Interprets the `key` and `range_end` of a request (docs/internals/etcd/api.md, "Key
    /// ranges"). Returns `None` if they select a single key.
    pub fn of(key: &'a [u8], range_end: &'a [u8]) -> Option<Self> {
        match range_end {
            [] => None,
            [0] => Some(KeyRange { from: key, to: None }),
            end => Some(KeyRange { from: key, to: Some(end) }),
        }
    }
}

/// A complete, immutable snapshot of the store.
#[derive(Clone)]
pub struct Snapshot {
    /// The key index. It may contain changes after `revision`, so query it only up to `revision`.
    index: Index,
    pending: Overlay,
    /// The overlays of the batches that the engine may not have committed yet, oldest first.
    committing: Arc<Vec<Overlay>>,
    /// All changes up to this revision are in the engine, and not in `pending` or `committing`.
    stored: Revision,
    revision: i64,
    compact_revision: i64,
}

/// Why a read fails.
#[derive(thiserror::Error, Debug)]
pub enum ReadError {
    #[error("revision {asked} is compacted, the oldest readable one is {compacted}")]
    Compacted { asked: i64, compacted: i64 },
    #[error("revision {asked} is not reached yet, the current one is {current}")]
    Future { asked: i64, current: i64 },
    /// A compaction removed the value after the snapshot was taken. Retry on a newer snapshot.
    #[error("revision {0} was compacted while it was read")]
    Superseded(Revision),
    #[error("the value stored at revision {0} does not decode")]
    Damaged(Revision),
    /// The value would have to be read from the engine, which [`ReadMode::MemoryOnly`] forbids.
    #[error("a value is only in the engine")]
    NotInMemory,
    #[error(transparent)]
    Storage(#[from] EngineError),
}

/// Reads values from an engine, through a view that is opened on first use.
///
/// **Invariant**: a reader is created after the snapshot that it is used with.
pub struct ValueReader<'a> {
    engine: &'a dyn Engine,
    view: OnceCell<Box<dyn View + 'a>>,
    read_cache: Option<&'a dyn ReadCache>,
    mode: ReadMode,
}

/// What happens to a value that is neither in the snapshot nor in the cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadMode {
    /// The value is read from the engine, and offered to the cache.
    FillCache,
    /// The value is read from the engine but not cached, so that a scan evicts nothing.
    KeepCache,
    /// The read fails. This mode is for threads that must not wait for the disk.
    MemoryOnly,
}

/// A cache of values that were read from the engine.
pub trait ReadCache: Sync {
    /// The value of a revision, if it is cached.
    fn get(&self, revision: Revision) -> Option<KeyValueBytes>;

    /// Offers a value to the cache, which may decline it.
    fn keep(&self, revision: Revision, value: &KeyValueBytes);
}

impl<'a> ValueReader<'a> {
    /// Creates a reader without a cache. No view is opened yet.
    pub fn new(engine: &'a dyn Engine) -> Self {
        ValueReader { engine, view: OnceCell::new(), read_cache: None, mode: ReadMode::FillCache }
    }

    /// Makes the reader consult `read_cache` before the engine. The cache must belong to the same
    /// store.
    #[must_use]
    pub fn with_cache(self, read_cache: &'a dyn ReadCache) -> Self {
        ValueReader { read_cache: Some(read_cache), ..self }
    }

    /// Returns a reader in `mode` that shares this reader's engine and cache, but opens its own
    /// view.
    #[must_use]
    pub fn in_mode(&self, mode: ReadMode) -> Self {
        ValueReader { view: OnceCell::new(), mode, ..*self }
    }

    /// Returns the engine view, and opens it on first use.
    pub fn view(&self) -> Result<&(dyn View + 'a), EngineError> {
        if let Some(view) = self.view.get() {
            return Ok(&**view);
        }
        let view = self.engine.view()?;
        Ok(&**self.view.get_or_init(|| view))
    }
}

impl Snapshot {
    /// The store's current main revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The compact revision, below which revisions cannot be read. -1 before the first compaction.
    pub fn compact_revision(&self) -> i64 {
        self.compact_revision
    }

    /// The number of keys that exist now.
    pub fn live_keys(&self) -> usize {
        self.index.live()
    }

    /// The number of keys that a request for this key and range end would visit now.
    pub fn keys_in(&self, key: &[u8], range_end: &[u8]) -> usize {
        KeyRange::of(key, range_end).map_or(1, |KeyRange { from, to }| {
            self.count(std::ops::Bound::Included(from), to, self.revision)
        })
    }

    /// The number of changes that the engine may not hold yet.
    pub fn uncommitted(&self) -> usize {
        self.pending.len() + self.committing.iter().map(Overlay::len).sum::<usize>()
    }

    /// The change of `key` that a reader at main revision `at` sees.
    pub fn find(&self, key: &[u8], at: i64) -> Option<KeyRevision> {
        self.index.get(key)?.get(at.min(self.revision))
    }

    /// The newest change of `key` up to main revision `at`, and whether it is a tombstone. The
    /// result may be a compacted change that has not been removed yet.
    pub fn last_change(&self, key: &[u8], at: i64) -> Option<(Revision, bool)> {
        let at = at.min(self.revision);
        match self.index.get(key)? {
            History::Single(only) => only.get(at).map(|found| (found.modified, false)),
            History::Long(history) => history.last_change(at),
        }
    }

    /// The key index, for callers that scan it with a work limit. Query it only at readable
    /// revisions.
    pub fn index(&self) -> &Index {
        &self.index
    }

    /// The stored `KeyValue` at a revision returned by [`Snapshot::find`] or a scan.
    ///
    /// # Errors
    /// `Superseded` if a compaction has deleted the value, or `Storage` if the engine fails.
    pub fn value(
        &self,
        values: &ValueReader<'_>,
        revision: Revision,
    ) -> Result<KeyValueBytes, ReadError> {
        if revision > self.stored {
            let mut overlays = std::iter::once(&self.pending).chain(self.committing.iter().rev());
            if let Some(change) = overlays.find_map(|overlay| overlay.get(revision)) {
                return Ok(change.value.clone());
            }
        }
        if let Some(value) = values.read_cache.and_then(|read_cache| read_cache.get(revision)) {
            return Ok(value);
        }
        if values.mode == ReadMode::MemoryOnly {
            return Err(ReadError::NotInMemory);
        }
        let value = values.view()?.get(Table::Key, &revision_key(revision, false))?;
        let value = KeyValueBytes(value.ok_or(ReadError::Superseded(revision))?);
        if let (Some(read_cache), ReadMode::FillCache) = (values.read_cache, values.mode) {
            read_cache.keep(revision, &value);
        }
        Ok(value)
    }

    /// The length of [`Snapshot::value`], if the value would be read from the engine, and the
    /// engine knows its length. No checksum covers the result.
    fn length_hint(
        &self,
        values: &ValueReader<'_>,
        revision: Revision,
    ) -> Result<Option<usize>, ReadError> {
        /// A longer row is read instead. So a damaged length is reported as damage, and does not
        /// get the response refused for its size.
        const HINT_MAX: usize = 2 << 20;
        let is_cached = || values.read_cache.is_some_and(|cache| cache.get(revision).is_some());
        if revision > self.stored || values.mode == ReadMode::MemoryOnly || is_cached() {
            return Ok(None);
        }
        let hint = values.view()?.length_hint(Table::Key, &revision_key(revision, false))?;
        Ok(hint.filter(|length| *length <= HINT_MAX))
    }

    /// Checks that `at` is neither compacted nor in the future.
    pub fn check_readable(&self, at: i64) -> Result<(), ReadError> {
        check_readable(at, self.compact_revision, self.revision)
    }
}

fn check_readable(asked: i64, compacted: i64, current: i64) -> Result<(), ReadError> {
    if asked > current {
        Err(ReadError::Future { asked, current })
    } else if asked < compacted {
        Err(ReadError::Compacted { asked, compacted })
    } else {
        Ok(())
    }
}

/// The writable store, owned by the applier. All changes go through it.
pub struct Store {
    now: Snapshot,
    arena: Arena,
    /// The bytes of all keys and values that were put since [`Store::take_put_bytes`].
    put_bytes: usize,
}

impl Default for Store {
    fn default() -> Self {
        Store {
            now: Snapshot {
                index: Index::default(),
                pending: Overlay::default(),
                committing: Arc::default(),
                stored: Revision::default(),
                revision: 1,
                compact_revision: -1,
            },
            arena: Arena::default(),
            put_bytes: 0,
        }
    }
}

impl Store {
    /// The snapshot that includes every change applied so far. Clone it to publish it to readers.
    pub fn now(&self) -> &Snapshot {
        &self.now
    }

    /// The bytes of all keys and values that were put since the last call.
    pub fn take_put_bytes(&mut self) -> usize {
        std::mem::take(&mut self.put_bytes)
    }

    /// The number of changes waiting for an engine batch.
    pub fn pending(&self) -> usize {
        self.now.pending.len()
    }

    /// The approximate size of the changes waiting for an engine batch.
    pub fn pending_bytes(&self) -> usize {
        self.now.pending.bytes()
    }

    /// The approximate size of all changes that the engine may not hold yet.
    pub fn overlay_bytes(&self) -> usize {
        self.pending_bytes() + self.now.committing.iter().map(Overlay::bytes).sum::<usize>()
    }

    /// Moves the pending changes into an engine batch. They stay readable from memory until
    /// [`Store::committed`] is called for this batch. Several batches may be in flight.
    pub fn take_batch(&mut self, batch: &mut Batch) {
        let taken = std::mem::take(&mut self.now.pending);
        for change in taken.since(Revision::default()) {
            let key = revision_key_in(&mut self.arena, change.revision, change.tombstone);
            batch.put(Table::Key, key, change.value.0.clone());
        }
        Arc::make_mut(&mut self.now.committing).push(taken);
    }

    /// Drops the overlay of the oldest batch in flight, which the engine has now committed.
    pub fn committed(&mut self) {
        if self.now.committing.is_empty() {
            return;
        }
        let stored = Arc::make_mut(&mut self.now.committing).remove(0);
        if let Some(last) = stored.last() {
            self.now.stored = last.revision;
        }
    }

    /// Rolls back to `before`, an earlier snapshot of this store. `changed` must list every key
    /// that was changed after `before`.
    fn undo(&mut self, before: Snapshot, changed: impl Iterator<Item = Bytes>) {
        self.now = before;
        // Restoring the snapshot does not undo what was appended in place to shared memory.
        self.now.pending.separate();
        for key in changed {
            self.now.index.withdraw(&key, self.now.revision);
        }
    }
}
