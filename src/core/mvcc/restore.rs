//! Rebuilds the index from the content of an engine (docs/etcd/formats.md, "Key index").

use std::ops::{Bound, ControlFlow, Range};

use engine_api::{Batch, EngineError, Table, View};

use super::compact::{Compaction, FINISHED, SCHEDULED};
use super::encoding::{parse_revision_key, peek, revision_key};
use super::index::{DoubleTombstone, Index, head};
use super::key_index::KeyVersion;
use super::saved_index::{LeasedKeys, SavedIndex};
use super::{Key, Store};
use crate::types::{LeaseId, Revision};

/// A restored store, and the other results of the walk through the engine.
pub struct RestoredStore {
    pub store: Store,
    /// Live keys that are attached to a lease, ascending.
    pub attached: Vec<(Key, LeaseId)>,
    /// A compaction whose superseded revisions may still be stored.
    pub unfinished: Option<i64>,
}

/// Why a start does not go on from a saved index. It then reads the whole engine.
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

/// The compactions that an engine knows of.
struct Compactions {
    /// -1 if there is none.
    at: i64,
    /// The newest, if its superseded revisions may still be stored.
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

/// The revision of the store that `view` shows, without reading its rows.
///
/// # Errors
/// `Corrupt` for a mark of a compaction; the errors of the view.
pub fn stored_revision(view: &dyn View) -> Result<i64, EngineError> {
    let last = view.last(Table::Key)?.and_then(|(key, _)| parse_revision_key(&key));
    // A compaction may have removed the last change, if it was a tombstone.
    Ok(last.map_or(1, |(revision, _)| revision.main).max(Compactions::read(view)?.at))
}

/// Runs the two halves of a restore: one reads changes, and the other puts them into the index. Both take long, so the
/// caller may give each a thread.
///
/// `read` gets a function that hands over the next part of the changes. `enter` has to get each part, in the same
/// order. Both functions answer false when no further part is wanted.
pub type PipelineRunner = fn(
    read: &mut dyn FnMut(&mut dyn FnMut(ChangeBatch) -> bool),
    enter: &mut (dyn FnMut(ChangeBatch) -> bool + Send),
);

/// Runs both halves on the caller's thread.
fn in_turn(
    read: &mut dyn FnMut(&mut dyn FnMut(ChangeBatch) -> bool),
    enter: &mut (dyn FnMut(ChangeBatch) -> bool + Send),
) {
    read(enter);
}

impl Store {
    /// Reads the store that `view` shows.
    ///
    /// # Errors
    /// `Corrupt` with the table and the impossible key, or the errors of the view.
    pub fn restore(view: &dyn View) -> Result<RestoredStore, EngineError> {
        Store::restore_by(view, in_turn)
    }

    /// As [`Store::restore`], with `run_pipeline` to run the work.
    ///
    /// # Errors
    /// As [`Store::restore`].
    pub fn restore_by(
        view: &dyn View,
        run_pipeline: PipelineRunner,
    ) -> Result<RestoredStore, EngineError> {
        let mut reader = Reader { revision: 1, ..Reader::default() };
        let mut entered = IndexLoader::new(Index::default());
        read_all(view, Bound::Unbounded, &mut reader, &mut entered, run_pipeline)?;
        let compactions = Compactions::read(view)?;
        Ok(reader.done(entered.index, &compactions))
    }

    /// As [`Store::restore`], but reads only the changes that came after `saved`.
    ///
    /// # Errors
    /// [`ResumeError`]: the answer might not be what [`Store::restore`] answers.
    pub fn resume(view: &dyn View, saved: SavedIndex) -> Result<RestoredStore, ResumeError> {
        Store::resume_by(view, saved, in_turn)
    }

    /// As [`Store::resume`], with `run_pipeline` to run the work.
    ///
    /// # Errors
    /// As [`Store::resume`].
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
        // A key may have been deleted after the file, and the compaction has left no trace of it.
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
            // The engine has dropped these revisions already.
            let mut compaction = Compaction::new(compactions.at);
            while !compaction.slice(&mut restored.store, &mut Batch::default(), SLICE, SLICE).done {
            }
        }
        Ok(restored)
    }
}

/// Revisions that are dropped from a saved index at a time, and keys that are looked at for it.
const SLICE: usize = 100_000;

/// Up to so many changes are put into the index at a time, in the order of their keys. In the order of their revisions, each
/// would come upon another leaf, which is not in the CPU cache.
const BATCH_CHANGES: usize = 1 << 18;
/// The first parts have only so many changes, because the index waits for them. Later parts grow.
const FIRST_BATCH_CHANGES: usize = 1 << 14;
/// The changes go into the index earlier if their keys take so many bytes, as each change has a copy of its key.
const BATCH_BYTES: usize = 32 << 20;

/// Puts all changes from a revision key on into an index.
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
    /// The greatest main revision.
    revision: i64,
    attached: LeasedKeys,
    /// The changes that are not handed over yet.
    part: ChangeBatch,
    /// The number of changes that are handed over.
    handed: usize,
}

/// Stored changes on their way into an index.
#[derive(Default)]
pub struct ChangeBatch {
    changes: Vec<BatchedChange>,
    keys: Vec<u8>,
}

struct BatchedChange {
    /// The place in the part's `keys`.
    key: Range<usize>,
    /// The [`head`] of the part of the key that not all gathered keys share. It is known when they are sorted.
    head: u64,
    revision: Revision,
    /// `None` for a tombstone.
    key_version: Option<KeyVersion>,
}

impl Reader {
    /// Reads all changes from a revision key on, and hands them over in parts.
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

    /// The store with the index of all changes.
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

    /// Takes the next change of the table.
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
    /// `before`: the changes in all earlier parts.
    fn is_full(&self, before: usize) -> bool {
        self.changes.len() >= (before / 2).clamp(FIRST_BATCH_CHANGES, BATCH_CHANGES)
            || self.keys.len() >= BATCH_BYTES
    }

    /// Puts the changes into the order of their keys.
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
            // The keys lie scattered in memory, so most are not looked at.
            let order = a.head.cmp(&b.head);
            let order = order.then_with(|| keys[a.key.clone()].cmp(&keys[b.key.clone()]));
            order.then(a.revision.cmp(&b.revision))
        });
    }
}

/// An index that gets stored changes.
struct IndexLoader {
    index: Index,
    /// Whether each change followed what the index had of its key.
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
