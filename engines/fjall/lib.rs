//! An engine based on fjall's log-structured merge trees. Commits append to a journal, and their
//! rows are flushed to sorted tables later, in bulk.
//!
//! In `dir`:
//!
//! | file | holds |
//! |---|---|
//! | `fjall/` | fjall's files: journals, and a tree for each table and for the engine's own rows |
//! | `fjall.new/` | an incomplete `fjall/` during the first start; removed on opening |
//! | `mark` | the number of the last durable batch |
//! | `mark.new` | an incomplete `mark` during the first start |
//! | `damaged-tail` | the bytes that were truncated from a damaged journal |
//! | `damaged-tail.new` | an incomplete `damaged-tail` |
//! | `lock` | nothing; locked by the process that has the engine open |
//!
//! Each batch is one batch in fjall's journal. Recovery applies it atomically, and only together
//! with all earlier batches. A buffered commit hands the batch to the operating system, so it
//! survives a process crash. A durable commit syncs the journal.
//!
//! Each batch also writes its consecutive number into the engine's own tree. Opening first scans
//! the journals and truncates a torn tail. If fjall then recovers a smaller number than the durable
//! number in `mark`, the engine refuses to open, because acknowledged batches are missing.
//!
//! fjall can show a half-applied batch to a reader: when one of its threads finishes a table at
//! that moment, the visible sequence number moves past the batch. So only the committer takes
//! snapshots, between two batches, and views share the latest snapshot.
//!
//! All memtables are sealed together, once their combined size reaches a limit, and an engine
//! thread flushes them to tables. So a journal can be deleted once all its memtables are flushed,
//! and the next commit reports a flush error with its cause. A commit stalls while two sealed
//! generations are unflushed, or when compaction has fallen far behind. Large values are stored
//! with their keys, not in separate blob files.
//!
//! A compaction that the disk has no room for is put off until commits would stall without it. A
//! reclaim copies all live rows at once if they fit, and otherwise works one table at a time.

#![forbid(unsafe_code)]

mod damage;
mod journal;
mod mark;
mod scrub;
mod space;
mod steps;
mod store;

use std::io;
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use engine_api::{
    Abilities, About, Batch, Durability, Engine, EngineError, Files, Op, OptionKind, OptionSpec,
    Options, Pace, Reclaim, Reclaimed, Reclaiming, Space, Survives, Table, View, is_empty_range,
};
use engine_shared::files::{Lock, create_dir, failed, lock, restrict};
use engine_shared::long_keys::LongKeys;
use fjall::{AbstractTree, Keyspace, OwnedWriteBatch, PersistMode, Readable, Slice, Snapshot};
use parking_lot::{Mutex, RwLock};
use rustc_hash::FxHashMap;

use store::{Shared, position};

const FJALL: &str = "fjall";
/// The directory in [`FJALL`] that has a directory for each tree.
const TREES: &str = "keyspaces";
const NEW: &str = "fjall.new";
const MARK: &str = "mark";
const MARK_NEW: &str = "mark.new";
const DAMAGED: &str = "damaged-tail";
const DAMAGED_NEW: &str = "damaged-tail.new";

/// The name of the engine's own tree.
const OWN: &str = "quorate";
/// The ID of our own tree. It is the first tree that is created, so the journal can be read without
/// fjall's catalogue.
const OWN_ID: u64 = 1;
/// The row of our own tree that every batch writes.
const OWN_BATCH: &[u8] = b"batch";
/// The row of our own tree with the compression of all trees.
const OWN_COMPRESSION: &[u8] = b"compression";

const CACHE_BYTES: &str = "cache-bytes";
const MEMTABLE_BYTES: &str = "memtable-bytes";
const COMPRESSION: &str = "compression";

/// The encoding of keys that are longer than fjall's limit.
const LONG_KEYS: LongKeys = LongKeys::new(u16::MAX as usize);
const VALUE_BYTES_MAX: u64 = u32::MAX as u64;
/// Values shorter than this are copied for the caller. fjall's values are slices of a table block,
/// which may end with a large row, and holding a short value must not keep that row in memory.
const COPIED_BELOW: usize = 4 << 10;

/// The guarantees and options of the engine.
pub const ABOUT: About = About {
    name: "fjall",
    summary: "log-structured merge trees (fjall); for many small writes and data that compress",
    buffered_survives: Survives::Kill,
    durable_survives: Survives::PowerLoss,
    reclaim: Reclaim::Online,
    key_bytes_max: None,
    value_bytes_max: Some(VALUE_BYTES_MAX),
    memory: "blocks read, up to cache-bytes; what was written last, up to three times memtable-bytes; \
             indexes of the tables",
    files: "journals and tables, each written once; up to twice the data during reclaim, or \
            less in steps if the disk has no room for that",
    options: &[
        OptionSpec {
            name: CACHE_BYTES,
            kind: OptionKind::Number { min: 1 << 20, max: usize::MAX as u64, unit: "bytes" },
            default: "67108864",
            help: "memory for blocks of tables that were read",
        },
        OptionSpec {
            name: MEMTABLE_BYTES,
            kind: OptionKind::Number { min: 1 << 20, max: 4 << 30, unit: "bytes" },
            default: "33554432",
            help: "bytes written before they go into tables: more means fewer and larger tables, more \
                   memory, larger journals and a longer opening",
        },
        OptionSpec {
            name: COMPRESSION,
            kind: OptionKind::Choice(&["none", "lz4"]),
            default: "none",
            help: "of tables: less space for more work; chosen when the directory is made, another choice is \
                   refused later",
        },
    ],
};

/// The fjall engine, open on one directory.
pub struct Fjall {
    shared: Arc<Shared>,
    /// Held for the duration of a commit, which serialises commits.
    writer: Mutex<Writer>,
    /// The state after the last batch.
    current: RwLock<CurrentVersion>,
    memtable_bytes: u64,
    threads: Vec<JoinHandle<()>>,
    // This field is dropped last, so that another process cannot open the directory before the
    // files are closed.
    _lock: Lock,
}

struct CurrentVersion {
    snapshot: Snapshot,
    own: MetaRow,
}

struct Writer {
    own: MetaRow,
    /// An upper bound on the keys of each table. A greater key is new and needs no lookup.
    greatest: [Option<Bytes>; Table::ALL.len()],
    /// Bytes in the memtables.
    unsealed: u64,
    /// Whether sealed memtables are being flushed, in which case commits must check for
    /// backpressure.
    behind: bool,
}

/// The row that every batch writes into our own tree.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct MetaRow {
    /// The number of batches so far, including this one.
    pub(crate) number: u64,
    /// The number of rows in all tables.
    pub(crate) rows: u64,
    /// The size of all keys and values, in bytes.
    pub(crate) bytes: u64,
}

impl MetaRow {
    fn encode(self) -> Bytes {
        let words = [self.number, self.rows, self.bytes];
        words.iter().flat_map(|word| word.to_le_bytes()).collect()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; 24] = bytes.try_into().ok()?;
        let word = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"));
        Some(MetaRow { number: word(0), rows: word(8), bytes: word(16) })
    }

    fn add(&mut self, key: usize, value: usize) {
        self.rows += 1;
        self.bytes += (key + value) as u64;
    }

    fn subtract(&mut self, key: usize, value: usize) {
        self.rows = self.rows.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub((key + value) as u64);
    }
}

/// The memory overhead of a row in a memtable.
const MEMTABLE_ROW_BYTES: u64 = 100;

impl Fjall {
    /// Opens the engine in `dir`, which is created if it is absent. The time taken grows with the
    /// journals, which are read twice and hold up to 64 MB plus twice `memtable-bytes`.
    ///
    /// # Errors
    /// `Unusable` if another process has the directory open, or the files belong to another program
    /// or use a different compression. `Corrupt` if a file is damaged or durable data is missing.
    /// `Io` if a system call fails. Each error names the file or the directory.
    pub fn open(dir: &Path, options: &Options) -> Result<Fjall, EngineError> {
        create_dir(dir)?;
        let lock = lock(dir)?;
        let store = store::open(dir, options).map_err(|error| damage::lost_file(dir, error))?;
        // fjall creates files that other users may read. Until the engine is next opened, new files
        // are protected only by the directory's mode.
        restrict(dir)?;
        let snapshot = store.shared.db.snapshot();
        let mut greatest = [const { None }; Table::ALL.len()];
        for (keyspace, greatest) in store.shared.tables.iter().zip(&mut greatest) {
            if let Some(last) = snapshot.last_key_value(keyspace) {
                let key = last.key().map_err(|error| store.shared.convert("read", error))?;
                *greatest = Some(Bytes::copy_from_slice(&key));
            }
        }
        let writer = Writer {
            own: store.own,
            greatest,
            unsealed: store.shared.trees().map(|tree| tree.tree.active_memtable().size()).sum(),
            behind: true,
        };
        let shared = Arc::new(store.shared);
        let mut engine = Fjall {
            shared,
            writer: Mutex::new(writer),
            current: RwLock::new(CurrentVersion { snapshot, own: store.own }),
            memtable_bytes: options.number(MEMTABLE_BYTES),
            threads: Vec::new(),
            _lock: lock,
        };
        for (name, run) in [
            ("fjall-flush", Shared::flush_when_sealed as fn(&Shared)),
            ("fjall-compact", Shared::compact_when_flushed),
        ] {
            let shared = Arc::clone(&engine.shared);
            let thread = thread::Builder::new().name(name.to_owned()).spawn(move || {
                let _guard = PoisonOnPanic(&shared);
                run(&shared);
            });
            // On an error, dropping `engine` stops the threads that have already started.
            engine.threads.push(thread.map_err(|error| failed("start a thread for", dir, error))?);
        }
        engine.write_recovered()?;
        Ok(engine)
    }

    /// Flushes the recovered memtables if they exceed their size limit. Otherwise a process that is
    /// repeatedly killed soon after startup would accumulate ever larger journals, and load all of
    /// them into memory.
    fn write_recovered(&self) -> Result<(), EngineError> {
        let mut writer = self.writer.lock();
        if writer.unsealed < self.memtable_bytes {
            return Ok(());
        }
        self.seal(&mut writer)?;
        self.shared.wait_until_flushed()
    }

    fn write(
        &self,
        writer: &mut Writer,
        batch: &Batch,
        durability: Durability,
    ) -> Result<(), EngineError> {
        if writer.behind {
            writer.behind = !self.shared.wait_for_room()?;
        }
        // fjall gives all rows of a batch the same sequence number, so each key may occur only
        // once.
        let mut last: FxHashMap<(Table, &[u8]), usize> = FxHashMap::default();
        last.reserve(batch.len());
        for (at, op) in batch.ops.iter().enumerate() {
            let (Op::Put { table, key, .. } | Op::Delete { table, key }) = op;
            last.insert((*table, key), at);
        }
        let mode = match durability {
            // This mode hands the batch to the operating system, without an fsync.
            Durability::Buffered => PersistMode::Buffer,
            Durability::Durable => PersistMode::SyncData,
        };
        let shared = &*self.shared;
        let mut write = OwnedWriteBatch::with_capacity(shared.db.clone(), last.len() + 1)
            .durability(Some(mode));
        let mut own = MetaRow { number: writer.own.number + 1, ..writer.own };
        let mut unsealed = 0;
        let mut greatest: [Option<&[u8]>; Table::ALL.len()] = [None; Table::ALL.len()];
        for (at, op) in batch.ops.iter().enumerate() {
            let (Op::Put { table, key, .. } | Op::Delete { table, key }) = op;
            if last[&(*table, &key[..])] != at {
                continue;
            }
            let index = position(*table);
            let keyspace = &shared.tables[index];
            let is_new = writer.greatest[index].as_ref().is_none_or(|greatest| key > greatest);
            let old = if is_new {
                None
            } else {
                keyspace.size_of(key).map_err(|error| shared.convert("read", error))?
            };
            if let Some(old) = old {
                own.subtract(key.len(), old as usize);
            }
            match op {
                Op::Put { value, .. } => {
                    own.add(key.len(), value.len());
                    write.insert(keyspace, Slice::from(key.clone()), Slice::from(value.clone()));
                    greatest[index] = greatest[index].max(Some(key));
                }
                Op::Delete { .. } if old.is_none() => continue,
                Op::Delete { .. } => write.remove(keyspace, Slice::from(key.clone())),
            }
            unsealed += op.len() as u64 + MEMTABLE_ROW_BYTES;
        }
        write.insert(&shared.own, Slice::from(OWN_BATCH), Slice::from(own.encode()));
        write.commit().map_err(|error| shared.convert("append to the journal in", error))?;
        writer.own = own;
        writer.unsealed += unsealed + MEMTABLE_ROW_BYTES;
        for (kept, new) in writer.greatest.iter_mut().zip(greatest) {
            if let Some(new) = new.filter(|new| kept.as_ref().is_none_or(|kept| new > kept)) {
                *kept = Some(Bytes::copy_from_slice(new));
            }
        }
        self.refresh(own);
        if durability == Durability::Durable {
            shared.mark.lock().durable(own.number)?;
        }
        if writer.unsealed >= self.memtable_bytes {
            self.seal(writer)?;
        }
        Ok(())
    }

    /// Makes all commits so far visible to new views. Call this only between two batches; the
    /// crate's documentation explains why.
    fn refresh(&self, own: MetaRow) {
        let current = CurrentVersion { snapshot: self.shared.db.snapshot(), own };
        let outdated = std::mem::replace(&mut *self.current.write(), current);
        // Closing a snapshot takes fjall's own locks, so do it after releasing `current`.
        drop(outdated);
    }

    /// Seals all memtables and schedules their flush.
    fn seal(&self, writer: &mut Writer) -> Result<(), EngineError> {
        // Sync the journal first, because another thread may flush sealed memtables at any moment.
        // A batch can then be in the tables of some trees, but only in the journal for the
        // remaining trees. The mark file must be synced too, or later damage to the journal could
        // leave a batch partly applied.
        self.sync(writer)?;
        self.shared.seal();
        writer.unsealed = 0;
        writer.behind = true;
        Ok(())
    }

    fn view_of_file(&self) -> FjallView<'_> {
        FjallView { shared: &self.shared, snapshot: self.current.read().snapshot.clone() }
    }

    /// Makes all earlier batches durable.
    fn sync(&self, writer: &Writer) -> Result<(), EngineError> {
        let shared = &self.shared;
        let synced = shared.db.persist(PersistMode::SyncData);
        synced.map_err(|error| shared.convert("sync the journal in", error))?;
        shared.mark.lock().durable(writer.own.number)
    }
}

impl Engine for Fjall {
    fn about(&self) -> &'static About {
        &ABOUT
    }

    fn view(&self) -> Result<Box<dyn View + '_>, EngineError> {
        self.shared.poison.check()?;
        Ok(Box::new(LONG_KEYS.view(self.view_of_file())))
    }

    fn commit(&self, batch: &Batch, durability: Durability) -> Result<(), EngineError> {
        let mut writer = self.writer.lock();
        self.shared.poison.check()?;
        batch.refuse_empty_keys()?;
        refuse_large(batch)?;
        let newest = self.view_of_file();
        let mut held = |table, key: &[u8]| newest.get(table, key);
        let folded =
            LONG_KEYS.fold(batch, &mut held).map_err(|error| self.shared.stop_after(error))?;
        drop(newest);
        let batch = &*folded;
        let result = match (batch.is_empty(), durability) {
            (true, Durability::Buffered) => Ok(()),
            (true, Durability::Durable) => self.sync(&writer),
            (false, _) => self.write(&mut writer, batch, durability),
        };
        result.map_err(|error| self.shared.stop_after(error))
    }

    fn space(&self) -> Result<Space, EngineError> {
        // The files that even empty trees have.
        const FIXED_BYTES: u64 = 128 << 10;
        self.shared.poison.check()?;
        // The tables count as of the last flush, compaction or reclaim.
        let (size, own) = (space::size(&self.shared)?, self.current.read().own);
        // Each row has about 24 bytes of lengths, sequence number, indexes and filters. Compressed
        // tables can be smaller than their rows.
        let in_use = own.bytes.saturating_add(own.rows.saturating_mul(24)).min(size);
        Ok(Space {
            // A thirty-second covers the headers and index entries of blocks.
            after_reclaim: (in_use + in_use / 32 + FIXED_BYTES).min(size),
            // An LSM tree always writes new files, and needs extra space to compact the old ones.
            is_reused: false,
            ..Space::new(size, in_use)
        })
    }

    fn reclaim(&self) -> Result<Reclaimed, EngineError> {
        space::reclaim(self)
    }

    fn abilities(&self) -> Abilities<'_> {
        Abilities { files: Some(self), reclaiming: Some(self), ..Abilities::default() }
    }
}

impl Files for Fjall {
    fn row_paths(&self) -> Vec<PathBuf> {
        vec![self.shared.dir.join(FJALL).join(TREES)]
    }

    fn verify(&self, pace: Pace<'_>) -> Result<ControlFlow<()>, EngineError> {
        scrub::scrub(&self.shared, pace)
    }
}

impl Reclaiming for Fjall {
    /// fjall cannot interrupt the compaction of a tree, so a compaction that has started runs to
    /// completion. Finished compactions are not undone.
    fn cancel(&self) {
        self.shared.reclaiming.cancel();
    }

    fn run_alone(&self) -> Result<Reclaimed, EngineError> {
        self.reclaim()
    }

    /// A reclaim can work in steps, each of which copies the live rows of one table or of level 0.
    fn room(&self) -> Option<u64> {
        Some(steps::room(&self.shared, self.space().ok()?.in_use))
    }
}

impl Drop for Fjall {
    /// Waits for any running flush or compaction, and makes all commits durable.
    fn drop(&mut self) {
        self.shared.stop();
        for thread in self.threads.drain(..) {
            // If the thread panicked, it has already poisoned the engine.
            let _ = thread.join();
        }
        let writer = self.writer.get_mut();
        if self.shared.poison.check().is_ok()
            && self.shared.db.persist(PersistMode::SyncAll).is_ok()
        {
            let mut mark = self.shared.mark.lock();
            // A stale mark only weakens the check at the next startup, so errors are ignored.
            let _ = mark.durable(writer.own.number).and_then(|()| mark.sync());
        }
    }
}

/// Poisons the engine if a background thread panics. Otherwise commits would wait for that thread
/// for ever.
struct PoisonOnPanic<'a>(&'a Shared);

impl Drop for PoisonOnPanic<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            let source = io::Error::other("a thread of the engine has panicked");
            self.0.stop_after(failed("write tables in", &self.0.dir, source));
        }
    }
}

/// Refuses rows that are too large for the format.
fn refuse_large(batch: &Batch) -> Result<(), EngineError> {
    for (at, op) in batch.ops.iter().enumerate() {
        if let Op::Put { table, value, .. } = op
            && value.len() as u64 > VALUE_BYTES_MAX
        {
            return Err(EngineError::Unusable(format!(
                "operation {at} of the batch has a value of {} bytes for table {table}; the engine takes \
                 {VALUE_BYTES_MAX} at most",
                value.len()
            )));
        }
    }
    Ok(())
}

struct FjallView<'a> {
    shared: &'a Shared,
    snapshot: Snapshot,
}

impl FjallView<'_> {
    fn keyspace(&self, table: Table) -> &Keyspace {
        &self.shared.tables[position(table)]
    }
}

impl View for FjallView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        if key.is_empty() {
            return Ok(None);
        }
        let found = self.snapshot.get(self.keyspace(table), key);
        let found = found.map_err(|error| self.shared.convert("read", error))?;
        Ok(found.map(|value| {
            if value.len() < COPIED_BELOW { Bytes::copy_from_slice(&value) } else { value.into() }
        }))
    }

    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        if is_empty_range(from, to) {
            return Ok(());
        }
        for row in self.snapshot.range::<&[u8], _>(self.keyspace(table), (from, to)) {
            let (key, value) =
                row.into_inner().map_err(|error| self.shared.convert("read", error))?;
            if visit(&key, &value).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn last(&self, table: Table) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        let Some(last) = self.snapshot.last_key_value(self.keyspace(table)) else {
            return Ok(None);
        };
        let (key, value) = last.into_inner().map_err(|error| self.shared.convert("read", error))?;
        Ok(Some((Bytes::from(key), Bytes::from(value))))
    }
}

/// Fuzzing entry points for the files that the engine parses itself, before fjall opens the
/// database.
#[doc(hidden)]
pub mod fuzzing {
    use super::{EngineError, Path, journal, mark};

    /// Returns the end offset and the number of a journal's last intact batch.
    pub fn journal(path: &Path) -> Result<(u64, Option<u64>), EngineError> {
        journal::scan(path, None).map(|scan| (scan.end, scan.last))
    }

    /// Parses a mark file.
    pub fn mark(path: &Path) -> Result<(), EngineError> {
        mark::MarkFile::open(path).map(drop)
    }
}

#[cfg(test)]
mod tests;
