//! Rebuilds the index from the content of an engine (docs/internals/etcd/formats.md, "Key index").

use std::ops::{Bound, ControlFlow, Range};

use engine_api::{EngineError, Table, View};

use super::compact::{FINISHED, IndexTrim, SCHEDULED};
use super::encoding::{parse_revision_key, peek, revision_key};
use super::index::{DoubleTombstone, Index, head};
use super::key_index::KeyVersion;
use super::saved_index::{LeasedKeys, SavedIndex};
use super::{Key, Store};
use crate::types::{LeaseId, Revision};

/// A restored store, and the other results of scanning the engine.
pub struct RestoredStore {
    pub store: Store,
    /// The live keys that are attached to a lease, in ascending order.
    pub attached: Vec<(Key, LeaseId)>,
    /// The revision of an unfinished compaction, whose superseded revisions may still be stored.
    pub unfinished: Option<i64>,
}

/// Why a saved index cannot be used at startup. The member then scans the whole engine.
#[derive(thiserror::Error, Debug)]
pub enum ResumeError {
    #[error("it belongs to another engine, or to an older state")]
    Foreign,
    #[error("revisions up to {compacted} are compacted, and it ends at revision {revision}")]
    Compacted { compacted: i64, revision: i64 },
    #[error("changes after it do not follow from it")]
    Differs,
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// The compaction state recorded in the engine.
struct Compactions {
    /// The compact revision; -1 if there is none.
    at: i64,
    /// The revision of the latest compaction, if its superseded revisions may still be stored.
    unfinished: Option<i64>,
}

impl Compactions {
    fn read(view: &dyn View) -> Result<Self, EngineError> {
        let scheduled = compaction_mark(view, SCHEDULED)?;
        let finished = compaction_mark(view, FINISHED)?;
        let at = scheduled.max(finished).unwrap_or(-1);
        Ok(Compactions { at, unfinished: scheduled.filter(|_| scheduled > finished) })
    }
}

/// Returns the store's revision in `view`, without scanning its rows.
///
/// # Errors
/// `Corrupt` if a stored compact revision is malformed.
pub fn stored_revision(view: &dyn View) -> Result<i64, EngineError> {
    let last = view.last(Table::Key)?.and_then(|(key, _)| parse_revision_key(&key));
    // A compaction may have removed the last change, if it was a tombstone.
    Ok(last.map_or(1, |(revision, _)| revision.main).max(Compactions::read(view)?.at))
}

/// Runs the two stages of a restore: `read` reads changes, and `enter` inserts them into the index.
/// Both are slow, so the runner may put them on separate threads.
///
/// `read` passes each batch of changes to a callback, which must forward them to `enter` in order.
/// The callback and `enter` return false to stop.
pub type PipelineRunner = fn(
    read: &mut dyn FnMut(&mut dyn FnMut(ChangeBatch) -> bool),
    enter: &mut (dyn FnMut(ChangeBatch) -> bool + Send),
);

/// Runs both stages on the caller's thread.
fn in_turn(
    read: &mut dyn FnMut(&mut dyn FnMut(ChangeBatch) -> bool),
    enter: &mut (dyn FnMut(ChangeBatch) -> bool + Send),
) {
    read(enter);
}

impl Store {
    /// Rebuilds the store by scanning `view`.
    ///
    /// # Errors
    /// `Corrupt`, with the row's key, if a row is invalid.
    pub fn restore(view: &dyn View) -> Result<RestoredStore, EngineError> {
        Store::restore_by(view, in_turn)
    }

    /// Like [`Store::restore`], but `run_pipeline` runs the two stages, possibly in parallel.
    pub fn restore_by(
        view: &dyn View,
        run_pipeline: PipelineRunner,
    ) -> Result<RestoredStore, EngineError> {
        let StoreBuilder { mut reader, mut entered } = StoreBuilder::default();
        read_all(view, Bound::Unbounded, &mut reader, &mut entered, run_pipeline)?;
        let compactions = Compactions::read(view)?;
        Ok(reader.done(entered.index, &compactions))
    }

    /// Like [`Store::restore`], but reads only the changes made after `saved`.
    ///
    /// # Errors
    /// Fails if the result could differ from that of [`Store::restore`].
    pub fn resume(view: &dyn View, saved: SavedIndex) -> Result<RestoredStore, ResumeError> {
        Store::resume_by(view, saved, in_turn)
    }

    /// Like [`Store::resume`], but `run_pipeline` runs the two stages, possibly in parallel.
    pub fn resume_by(
        view: &dyn View,
        saved: SavedIndex,
        run_pipeline: PipelineRunner,
    ) -> Result<RestoredStore, ResumeError> {
        if !saved.mark.is_in(view)? {
            return Err(ResumeError::Foreign);
        }
        let SavedIndex { revision, compact_revision, index, attached, .. } = saved;
        let compactions = Compactions::read(view)?;
        // Reject an index that is older than the last compaction: a key may have been deleted after
        // the save, and its tombstone compacted away.
        if compactions.at > revision {
            return Err(ResumeError::Compacted { compacted: compactions.at, revision });
        }
        if compactions.at < compact_revision {
            return Err(ResumeError::Foreign);
        }
        let mut reader = Reader { revision, attached, ..Reader::default() };
        let mut entered = IndexLoader::new(index);
        let from = revision_key(Revision::main(revision.saturating_add(1)), false);
        read_all(view, Bound::Included(&from), &mut reader, &mut entered, run_pipeline)?;
        if !entered.follows {
            return Err(ResumeError::Differs);
        }
        let mut restored = reader.done(entered.index, &compactions);
        if compactions.at >= 0 && compactions.unfinished.is_none() {
            // Compact only the index: the engine has already dropped these revisions.
            let mut trim = IndexTrim::new(compactions.at);
            while !trim.slice(&mut restored.store.now.index, SLICE, SLICE) {}
        }
        Ok(restored)
    }
}

/// Builds a store from the rows of the key table as they arrive, so that nobody has to read them
/// from the engine again.
pub struct StoreBuilder {
    reader: Reader,
    entered: IndexLoader,
}

impl Default for StoreBuilder {
    fn default() -> Self {
        let reader = Reader { revision: 1, ..Reader::default() };
        StoreBuilder { reader, entered: IndexLoader::new(Index::default()) }
    }
}

impl StoreBuilder {
    /// Adds the next row, in ascending order.
    ///
    /// # Errors
    /// `Corrupt`, with the row's key, if a row is invalid.
    pub fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        self.reader.read(key, value)?;
        match self.reader.part.is_full(self.reader.handed) {
            true => self.entered.enter(self.reader.take_part()),
            false => Ok(()),
        }
    }

    /// Returns what [`Store::restore`] would. The key table of `view` must hold the added rows.
    ///
    /// # Errors
    /// As [`Store::restore`].
    pub fn finish(mut self, view: &dyn View) -> Result<RestoredStore, EngineError> {
        self.entered.enter(self.reader.take_part())?;
        Ok(self.reader.done(self.entered.index, &Compactions::read(view)?))
    }
}

/// The limit on keys visited and revisions dropped per slice when compacting a loaded index.
const SLICE: usize = 100_000;

/// The maximum number of changes in a batch. A batch is sorted by key before it is inserted,
/// because in revision order each change would hit a different leaf and miss the CPU cache.
const BATCH_CHANGES: usize = 1 << 18;
/// The size of the first batches. They are small because the inserting stage is idle until they
/// arrive. Later batches grow.
const FIRST_BATCH_CHANGES: usize = 1 << 14;
/// A batch also ends when its keys total this many bytes, since each change has a copy of its key.
const BATCH_BYTES: usize = 32 << 20;

/// Inserts all changes from the revision key `from` onwards into an index.
fn read_all(
    view: &dyn View,
    from: Bound<&[u8]>,
    reader: &mut Reader,
    to: &mut IndexLoader,
    run_pipeline: PipelineRunner,
) -> Result<(), EngineError> {
    let (mut read, mut entered) = (Ok(()), Ok(()));
    run_pipeline(&mut |pass_on| read = reader.scan(view, from, pass_on), &mut |part| {
        if entered.is_ok() {
            entered = to.enter(part);
        }
        entered.is_ok()
    });
    entered.and(read)
}

/// Reads stored changes.
#[derive(Default)]
struct Reader {
    /// The highest main revision read so far.
    revision: i64,
    attached: LeasedKeys,
    /// The batch being filled.
    part: ChangeBatch,
    /// The number of changes in earlier batches.
    handed: usize,
}

/// A batch of stored changes to insert into an index.
#[derive(Default)]
pub struct ChangeBatch {
    changes: Vec<BatchedChange>,
    keys: Vec<u8>,
}

struct BatchedChange {
    /// The key's location in the batch's `keys`.
    key: Range<usize>,
    /// The [`head`] of the key, after stripping the prefix common to the batch. Set when the batch
    /// is sorted.
    head: u64,
    revision: Revision,
    /// `None` for a tombstone.
    key_version: Option<KeyVersion>,
}

impl Reader {
    /// Reads all changes from the revision key `from` onwards, and passes them on in batches.
    fn scan(
        &mut self,
        view: &dyn View,
        from: Bound<&[u8]>,
        pass_on: &mut dyn FnMut(ChangeBatch) -> bool,
    ) -> Result<(), EngineError> {
        let mut read = Ok(());
        view.scan(Table::Key, from, Bound::Unbounded, &mut |key, value| {
            read = self.read(key, value);
            let goes_on =
                read.is_ok() && (!self.part.is_full(self.handed) || pass_on(self.take_part()));
            if goes_on { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        read?;
        pass_on(self.take_part());
        Ok(())
    }

    fn take_part(&mut self) -> ChangeBatch {
        let mut part = std::mem::take(&mut self.part);
        self.handed += part.changes.len();
        part.sort();
        part
    }

    /// Builds the store around the finished index.
    fn done(self, index: Index, compactions: &Compactions) -> RestoredStore {
        let mut attached: Vec<(Key, LeaseId)> = self.attached.into_iter().collect();
        attached.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        let mut store = Store::default();
        store.now.index = index;
        store.now.revision = self.revision.max(compactions.at);
        store.now.stored = Revision { main: store.now.revision, sub: i64::MAX };
        store.now.compact_revision = compactions.at;
        RestoredStore { store, attached, unfinished: compactions.unfinished }
    }

    /// Parses a row of the key table, and adds it to the batch.
    fn read(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        let Some((revision, tombstone)) = parse_revision_key(key) else {
            return Err(corrupt(key, "not a revision key"));
        };
        let Some(stored) = peek(value) else {
            return Err(corrupt(key, "the value is not a KeyValue message"));
        };
        if stored.lease != 0 && !tombstone {
            self.attached.insert(stored.key.into(), LeaseId(stored.lease));
        } else if !self.attached.is_empty() {
            self.attached.remove(stored.key);
        }
        self.revision = self.revision.max(revision.main);
        let key_version = KeyVersion { created: stored.create_revision, version: stored.version };
        let ChangeBatch { changes, keys } = &mut self.part;
        let start = keys.len();
        keys.extend_from_slice(stored.key);
        let key = start..keys.len();
        changes.push(BatchedChange {
            key,
            head: 0,
            revision,
            key_version: (!tombstone).then_some(key_version),
        });
        Ok(())
    }
}

impl ChangeBatch {
    /// Whether the batch is ready to be passed on. `before` is the number of changes in all earlier
    /// batches.
    fn is_full(&self, before: usize) -> bool {
        self.changes.len() >= (before / 2).clamp(FIRST_BATCH_CHANGES, BATCH_CHANGES)
            || self.keys.len() >= BATCH_BYTES
    }

    /// Sorts the changes by key, then by revision.
    fn sort(&mut self) {
        let keys = &self.keys;
        let Some(first) = self.changes.first() else { return };
        let mut shared = &keys[first.key.clone()];
        for BatchedChange { key, .. } in &self.changes {
            let key = &keys[key.clone()];
            if !key.starts_with(shared) {
                let alike = key.iter().zip(shared).take_while(|(a, b)| a == b);
                shared = &shared[..alike.count()];
            }
        }
        let shared = shared.len();
        for change in &mut self.changes {
            change.head = head(&keys[change.key.clone()][shared..]);
        }
        self.changes.sort_unstable_by(|a, b| {
            // Comparing heads first avoids most cache misses on the keys themselves.
            let order = a.head.cmp(&b.head);
            let order = order.then_with(|| keys[a.key.clone()].cmp(&keys[b.key.clone()]));
            order.then(a.revision.cmp(&b.revision))
        });
    }
}

/// Inserts stored changes into an index.
struct IndexLoader {
    index: Index,
    /// Whether every change so far continued its key's history without a gap.
    follows: bool,
}

impl IndexLoader {
    fn new(index: Index) -> Self {
        IndexLoader { index, follows: true }
    }

    fn enter(&mut self, ChangeBatch { changes, keys }: ChangeBatch) -> Result<(), EngineError> {
        for BatchedChange { key, revision, key_version, .. } in changes {
            match self.index.restore(&keys[key], revision, key_version) {
                Ok(follows) => self.follows &= follows,
                Err(DoubleTombstone) => {
                    let key = revision_key(revision, true);
                    return Err(corrupt(&key, "a tombstone follows a tombstone"));
                }
            }
        }
        Ok(())
    }
}

fn compaction_mark(view: &dyn View, name: &[u8]) -> Result<Option<i64>, EngineError> {
    match view.get(Table::Meta, name)? {
        None => Ok(None),
        Some(key) => match parse_revision_key(&key) {
            Some((revision, _)) => Ok(Some(revision.main)),
            None => Err(corrupt(name, "not a revision key")),
        },
    }
}

fn corrupt(key: &[u8], what: &str) -> EngineError {
    EngineError::Corrupt { at: format!("key {}", key.escape_ascii()), what: what.to_string() }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::mvcc::encoding::KeyValueRef;

    /// An engine with 100 puts of a key.
    struct Puts(Vec<u8>);

    impl View for Puts {
        fn get(&self, _: Table, _: &[u8]) -> Result<Option<Bytes>, EngineError> {
            Ok(None)
        }

        fn scan(
            &self,
            _: Table,
            _: Bound<&[u8]>,
            _: Bound<&[u8]>,
            visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
        ) -> Result<(), EngineError> {
            for version in 1..=100 {
                let row = revision_key(Revision::main(version), false);
                let put = KeyValueRef {
                    key: &self.0,
                    create_revision: 1,
                    version,
                    ..KeyValueRef::default()
                };
                if visit(&row, &put.encode().0).is_break() {
                    break;
                }
            }
            Ok(())
        }

        fn last(&self, _: Table) -> Result<Option<(Bytes, Bytes)>, EngineError> {
            Ok(None)
        }
    }

    #[test]
    fn copies_of_a_long_key_do_not_pile_up() {
        let run_pipeline: PipelineRunner = |read, enter| {
            read(&mut |part| {
                assert!(part.keys.len() <= BATCH_BYTES, "{} bytes", part.keys.len());
                enter(part)
            });
        };
        let store = Store::restore_by(&Puts(vec![b'k'; 1 << 20]), run_pipeline).unwrap().store;
        assert_eq!((store.now.index.len(), store.now.index.revisions()), (1, 100));
    }
}
