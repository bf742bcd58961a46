//! One redb file, with its tables, commits and snapshots.

use std::borrow::Cow;
use std::fs::File;
use std::io;
use std::ops::{Bound, ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use engine_api::{Batch, Durability, EngineError, Table, View, is_empty_range};
use engine_shared::file_id::FileId;
use engine_shared::files::private_file;
use engine_shared::replace::own_like;
use failpoint::failpoint;
use parking_lot::{Mutex, RwLock};
use redb::{
    CommitError, CompactionError, CompactionMode, Database, DatabaseError, ReadOnlyTable,
    ReadTransaction, ReadableDatabase, ReadableTable, StorageError, TableDefinition, TableError,
    TransactionError, WriteTransaction,
};

use crate::disk::{Disk, DiskState, Writers};
use crate::meta_table::{self, MetaRecord};
use crate::parts;
use crate::usage::{ReclaimStats, Usage};
use crate::values::{Pointer, ReadPin, Values};
use crate::write::apply;

/// First bytes of every redb file.
const MAGIC: &[u8] = b"redb\x1A\x0A\xA9\x0D\x0A";

/// The path of a redb file. Translates redb's errors into errors that name the file.
#[derive(Clone, Debug)]
pub(crate) struct DbPath(Arc<PathBuf>);

impl DbPath {
    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    fn io(&self, doing: &str, source: io::Error) -> EngineError {
        EngineError::Io { what: format!("{doing} {}", self.0.display()), source }
    }

    pub(crate) fn corrupt(&self, what: impl Into<String>) -> EngineError {
        EngineError::Corrupt { at: self.0.display().to_string(), what: what.into() }
    }

    pub(crate) fn storage(&self, doing: &str, error: StorageError) -> EngineError {
        match error {
            // These errors mean a truncated file or an invalid redb header.
            StorageError::Io(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof
                ) =>
            {
                self.corrupt(error.to_string())
            }
            StorageError::Io(error) => self.io(doing, error),
            StorageError::Corrupted(what) => self.corrupt(what),
            StorageError::ValueTooLarge(bytes) => EngineError::Unusable(format!(
                "a row of {bytes} bytes is more than {} can hold",
                self.0.display()
            )),
            StorageError::PreviousIo | StorageError::DatabaseClosed => EngineError::Poisoned(
                format!("{doing} {}: stopped after an earlier I/O error", self.0.display()),
            ),
            other => self.io(doing, io::Error::other(other.to_string())),
        }
    }

    pub(crate) fn table(&self, doing: &str, error: TableError) -> EngineError {
        match error {
            TableError::Storage(error) => self.storage(doing, error),
            // The engine chooses the table names, so a table of another type means corruption.
            other => self.corrupt(other.to_string()),
        }
    }

    fn begin(&self, error: TransactionError) -> EngineError {
        match error {
            TransactionError::Storage(error) => self.storage("begin a transaction in", error),
            other => self.io("begin a transaction in", io::Error::other(other.to_string())),
        }
    }

    fn commit_error(&self, error: CommitError) -> EngineError {
        match error {
            CommitError::Storage(error) => self.storage("commit to", error),
            other => self.io("commit to", io::Error::other(other.to_string())),
        }
    }

    fn open(&self, error: DatabaseError) -> EngineError {
        match error {
            DatabaseError::Storage(error) => self.storage("open", error),
            DatabaseError::DatabaseAlreadyOpen => {
                EngineError::Unusable(format!("{} is in use by another process", self.0.display()))
            }
            // This includes `UpgradeRequired`, because no release has written an older redb format.
            other => self.corrupt(other.to_string()),
        }
    }
}

/// An open file. Snapshots keep it open beyond the [`Store`].
struct Inner {
    /// Only [`Store::compact`] locks it for writing.
    database: RwLock<Database>,
    disk: Arc<DiskState>,
    values: Values,
    place: DbPath,
}

impl Inner {
    fn sync_values(&self) -> Result<(), EngineError> {
        self.values.file.sync(|written| self.disk.send(written))
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.disk.allow(Writers::All);
        // redb makes all commits durable when it closes a file. That is wasted work for a replaced
        // file, and must not happen unless the value file is synced first.
        if self.disk.retired() || self.sync_values().is_err() {
            self.disk.abandon();
        }
    }
}

/// An open redb file, with its usage counters.
pub(crate) struct Store {
    inner: Arc<Inner>,
    usage: Mutex<Usage>,
    repaired: bool,
    file_id: FileId,
}

impl Store {
    /// Durably creates `path`, which must not exist, and the value file with the number `values`
    /// next to it.
    pub(crate) fn create(
        path: &Path,
        values: u64,
        cache_bytes: usize,
    ) -> Result<Store, EngineError> {
        let place = DbPath(Arc::new(path.to_path_buf()));
        let file = private_file()
            .read(true)
            .write(true)
            .create_new(true)
            .open(path)
            .map_err(|error| place.io("create", error))?;
        own_like(&file, &path.with_file_name(crate::DATA));
        Store::over(file, path, place.clone(), cache_bytes, |database| {
            let write = database.begin_write().map_err(|error| place.begin(error))?;
            meta_table::create(&write, values, &place)?;
            write.commit().map_err(|error| place.commit_error(error))
        })
    }

    /// Opens `path`, which must exist. Error messages use `name`, which differs from `path` only if
    /// the file is about to be renamed.
    ///
    /// # Errors
    /// `Corrupt` or `Unusable` for a file that is damaged, not ours or in use.
    pub(crate) fn open(path: &Path, name: &Path, cache_bytes: usize) -> Result<Store, EngineError> {
        let place = DbPath(Arc::new(name.to_path_buf()));
        let file = File::options()
            .read(true)
            .write(true)
            .open(path)
            .map_err(|error| place.io("open", error))?;
        check_magic(&file, &place)?;
        Store::over(file, path, place, cache_bytes, |_| Ok(()))
    }

    /// Verifies that both paths still refer to the open files.
    pub(crate) fn verify_paths(&self) -> Result<(), EngineError> {
        self.file_id.verify(self.inner.place.path())?;
        self.inner.values.file.verify_path()
    }

    fn over(
        file: File,
        path: &Path,
        place: DbPath,
        cache_bytes: usize,
        prepare: impl FnOnce(&Database) -> Result<(), EngineError>,
    ) -> Result<Store, EngineError> {
        let file_id = FileId::of(&file, path)?;
        let repaired = Arc::new(AtomicBool::new(false));
        let opened = Disk::new(file, path).and_then(|(backend, disk)| {
            let repaired = Arc::clone(&repaired);
            let database = Database::builder()
                .set_cache_size(cache_bytes)
                .set_repair_callback(move |_| repaired.store(true, Ordering::Release))
                .create_with_backend(backend)?;
            Ok((database, disk))
        });
        let (database, disk) = opened.map_err(|error| place.open(error))?;
        prepare(&database)?;
        let read = database.begin_read().map_err(|error| place.begin(error))?;
        let MetaRecord { usage, values } = meta_table::read(&read, &place)?;
        let values = Values::open(path, values, &read, &place)?;
        // No checksum covers this count, and too high a value would raise NOSPACE for the entire
        // cluster.
        let metadata =
            disk.write_back.file().metadata().map_err(|error| place.io("examine", error))?;
        if usage.live > metadata.len() + values.file.length() {
            return Err(
                place.corrupt(format!("{} live bytes are more than the files hold", usage.live))
            );
        }
        disk.allow(Writers::Nobody);
        Ok(Store {
            file_id,
            inner: Arc::new(Inner { database: RwLock::new(database), disk, values, place }),
            usage: Mutex::new(usage),
            repaired: repaired.load(Ordering::Acquire),
        })
    }

    /// Whether opening had to scan the entire file, because the previous process crashed before its
    /// first durable commit.
    pub(crate) fn repaired(&self) -> bool {
        self.repaired
    }

    /// Returns the disk usage of both files.
    pub(crate) fn size(&self) -> Result<u64, EngineError> {
        let size = self.inner.disk.size().map_err(|error| self.inner.place.io("examine", error))?;
        Ok(size + self.values().file.length())
    }

    /// Checks that these blocks still hold the bytes that redb last read or wrote.
    pub(crate) fn verify_blocks(&self, blocks: Range<usize>) -> Result<(), EngineError> {
        let place = &self.inner.place;
        match self.disk().first_changed(blocks) {
            Ok(None) => Ok(()),
            Ok(Some(at)) => Err(place.corrupt(format!("the block at byte {at} has changed"))),
            Err(error) => Err(place.storage("read", StorageError::Io(error))),
        }
    }

    /// Switches both files to bulk loading, which assumes that no WAL competes for the disk.
    pub(crate) fn start_bulk_load(&self) {
        self.disk().start_bulk_load();
        self.values().file.write_back.start_bulk_load();
    }

    /// Starts writeback if so many bytes are dirty that the next durable commit would be slow.
    pub(crate) fn start_write_back(&self) {
        self.disk().write_back.start_write_back();
        self.values().file.write_back.start_write_back();
    }

    /// Runs `work` while background threads flush its writes to the disk. `work` must call its
    /// argument after each commit.
    pub(crate) fn with_background_flush<T>(&self, work: impl FnOnce(&dyn Fn()) -> T) -> T {
        self.disk().write_back.with_background_flush(|pages| {
            self.values().file.write_back.with_background_flush(|values| {
                work(&|| {
                    pages();
                    values();
                })
            })
        })
    }

    pub(crate) fn values(&self) -> &Values {
        &self.inner.values
    }

    pub(crate) fn disk(&self) -> &DiskState {
        &self.inner.disk
    }

    /// Returns the size of all rows, including redb's overhead per row. Pages are not full, so the
    /// rows occupy more space than this.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.usage().live
    }

    pub(crate) fn usage(&self) -> Usage {
        *self.usage.lock()
    }

    /// Records the current size as the result of a reclaim that has copied `padded` bytes. The next
    /// durable commit persists the record.
    pub(crate) fn record_reclaim(&self, padded: u64) -> Result<(), EngineError> {
        let (place, measured) = (&self.inner.place, ReclaimStats { padded, size: self.size()? });
        self.disk().as_writer(|| {
            let write = self.begin(Durability::Buffered)?;
            meta_table::set_reclaimed(&write, measured, place)?;
            write.commit().map_err(|error| place.commit_error(error))
        })?;
        self.usage.lock().reclaimed = measured;
        Ok(())
    }

    /// Shrinks redb's file. All commits must be durable.
    ///
    /// # Errors
    /// `Unusable` if a snapshot is open, or as [`Store::commit`].
    pub(crate) fn compact(&self) -> Result<(), EngineError> {
        let place = &self.inner.place;
        let compact = || {
            self.disk().as_writer(|| self.inner.database.write().compact(CompactionMode::Balanced))
        };
        let compacted = self.disk().overwriting(compact);
        let compacted = compacted.map_err(|error| place.storage("shrink", error.into()))?;
        compacted.map_err(|error| match error {
            CompactionError::Storage(error) => place.storage("shrink", error),
            other => EngineError::Unusable(format!("shrink {}: {other}", place.path().display())),
        })?;
        // redb's own commits have not recorded the free pages.
        self.commit(&Batch::default(), Durability::Durable)
    }

    fn begin(&self, durability: Durability) -> Result<WriteTransaction, EngineError> {
        let write = self.inner.database.read().begin_write();
        let mut write = write.map_err(|error| self.inner.place.begin(error))?;
        match durability {
            Durability::Buffered => write
                .set_durability(redb::Durability::None)
                .expect("only savepoints forbid a change of durability, and there are none"),
            Durability::Durable => write.set_quick_repair(true),
        }
        Ok(write)
    }

    /// Applies `batch` and commits.
    ///
    /// `Durable` also records which pages are free ("quick repair") and commits in two phases, so
    /// that recovery reads that record instead of the entire file. With two phases, redb also never
    /// falls back to the previous commit, whose large values may have been overwritten by then.
    pub(crate) fn commit(&self, batch: &Batch, durability: Durability) -> Result<(), EngineError> {
        self.disk().as_writer(|| self.write(batch, durability))
    }

    fn write(&self, batch: &Batch, durability: Durability) -> Result<(), EngineError> {
        let place = &self.inner.place;
        self.values().file.check()?;
        failpoint!("beforeStartDBTxn");
        let write = self.begin(durability)?;
        failpoint!("afterStartDBTxn");
        let mut values = self.values().edit();
        let change = match apply(&write, batch, &mut values, place) {
            Ok(change) => change,
            Err(error) => {
                // A failed abort would have the same cause, and the first error is more
                // informative.
                let _ = write.abort();
                return Err(error);
            }
        };
        let before = self.usage();
        let usage = before.after(change).ok_or_else(|| {
            place.corrupt(format!("{} live bytes changed by {}", before.live, change.live))
        })?;
        if usage != before || values.has_added() {
            meta_table::update(&write, usage, values.has_added(), place)?;
        }
        let (committed, written) = match durability {
            Durability::Buffered => (write.commit(), Ok(())),
            Durability::Durable => {
                self.inner.sync_values()?;
                self.inner.disk.in_runs(|| write.commit())
            }
        };
        committed.map_err(|error| place.commit_error(error))?;
        written.map_err(|error| place.io("write", error))?;
        values.committed(durability);
        *self.usage.lock() = usage;
        Ok(())
    }

    /// Returns a snapshot of the last commit.
    pub(crate) fn snapshot(&self) -> Result<Snapshot, EngineError> {
        let inner = Arc::clone(&self.inner);
        let _hold = inner.values.hold();
        let read = inner.database.read().begin_read().map_err(|error| inner.place.begin(error))?;
        Ok(Snapshot { tables: Default::default(), parts: Default::default(), read, _hold, inner })
    }
}

fn check_magic(file: &File, place: &DbPath) -> Result<(), EngineError> {
    use std::os::unix::fs::FileExt;

    let mut start = [0; MAGIC.len()];
    match file.read_exact_at(&mut start, 0) {
        Ok(()) if start == MAGIC => Ok(()),
        Ok(()) => Err(place.corrupt("the file does not begin with redb's header")),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err(place.corrupt("the file is shorter than its header"))
        }
        Err(error) => Err(place.io("read", error)),
    }
}

type ReadRows = ReadOnlyTable<&'static [u8], &'static [u8]>;

/// A table that is opened on first use. Holds `None` if the file does not have the table.
type LazyTable = OnceLock<Option<ReadRows>>;

/// A consistent snapshot of a file, shared by all views between two commits.
pub(crate) struct Snapshot {
    // The fields are declared in the order in which they must be dropped.
    tables: [LazyTable; Table::ALL.len()],
    parts: [LazyTable; Table::ALL.len()],
    read: ReadTransaction,
    _hold: ReadPin,
    inner: Arc<Inner>,
}

impl Snapshot {
    fn open<'s>(
        &self,
        slot: &'s LazyTable,
        name: &str,
    ) -> Result<Option<&'s ReadRows>, EngineError> {
        if let Some(rows) = slot.get() {
            return Ok(rows.as_ref());
        }
        let rows = match self.read.open_table(TableDefinition::new(name)) {
            Ok(rows) => Some(rows),
            Err(TableError::TableDoesNotExist(_)) => None,
            Err(error) => return Err(self.inner.place.table("read", error)),
        };
        Ok(slot.get_or_init(|| rows).as_ref())
    }

    fn rows(&self, table: Table) -> Result<Option<&ReadRows>, EngineError> {
        self.open(&self.tables[table as usize], table.name())
    }

    /// Returns the full value of the row that holds `stored` under `key`, following a pointer or
    /// joining parts if necessary.
    fn value<'v>(
        &self,
        table: Table,
        key: &[u8],
        stored: &'v [u8],
    ) -> Result<Cow<'v, [u8]>, EngineError> {
        if let Some(pointer) = Pointer::decode(stored) {
            return self.inner.values.file.read(pointer).map(Cow::Owned);
        }
        if !parts::may_go_on(key, stored) {
            return Ok(stored.into());
        }
        let Some(later) = self.open(&self.parts[table as usize], &parts::name(table))? else {
            return Ok(stored.into());
        };
        parts::join(later, key, stored).map(Cow::Owned).map_err(|error| self.failed(error))
    }

    /// Returns where the value of `key` lies in the value file, if it does.
    pub(crate) fn offset(&self, table: Table, key: &[u8]) -> Result<Option<u64>, EngineError> {
        let Some(rows) = self.rows(table)? else { return Ok(None) };
        let stored = rows.get(key).map_err(|error| self.failed(error))?;
        Ok(stored.and_then(|stored| Some(Pointer::decode(stored.value())?.offset)))
    }

    /// Visits the keys from `from` on, each with its [`offset`](Self::offset).
    pub(crate) fn scan_offsets(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        visit: &mut impl FnMut(&[u8], Option<u64>) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        let Some(rows) = self.rows(table)? else { return Ok(()) };
        let failed = |error| self.failed(error);
        for row in rows.range((from, Bound::Unbounded)).map_err(failed)? {
            let (key, stored) = row.map_err(failed)?;
            if visit(key.value(), Pointer::decode(stored.value()).map(|it| it.offset)).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn failed(&self, error: StorageError) -> EngineError {
        self.inner.place.storage("read", error)
    }
}

impl View for Snapshot {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let Some(rows) = self.rows(table)? else {
            return Ok(None);
        };
        let Some(stored) = rows.get(key).map_err(|error| self.failed(error))? else {
            return Ok(None);
        };
        Ok(Some(self.value(table, key, stored.value())?.into_owned().into()))
    }

    fn length_hint(&self, table: Table, key: &[u8]) -> Result<Option<usize>, EngineError> {
        let Some(rows) = self.rows(table)? else {
            return Ok(None);
        };
        let stored = rows.get(key).map_err(|error| self.failed(error))?;
        Ok(stored.and_then(|stored| match Pointer::decode(stored.value()) {
            Some(Pointer { length, .. }) => usize::try_from(length).ok(),
            None => (!parts::may_go_on(key, stored.value())).then(|| stored.value().len()),
        }))
    }

    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        let Some(rows) = self.rows(table)?.filter(|_| !is_empty_range(from, to)) else {
            return Ok(());
        };
        for row in rows.range((from, to)).map_err(|error| self.failed(error))? {
            let (key, stored) = row.map_err(|error| self.failed(error))?;
            if visit(key.value(), &self.value(table, key.value(), stored.value())?).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn last(&self, table: Table) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        let Some(rows) = self.rows(table)? else {
            return Ok(None);
        };
        let Some((key, stored)) = rows.last().map_err(|error| self.failed(error))? else {
            return Ok(None);
        };
        let value = self.value(table, key.value(), stored.value())?;
        Ok(Some((Bytes::copy_from_slice(key.value()), value.into_owned().into())))
    }
}
