//! One LMDB data file, with its tables, commits and views.

use std::borrow::Cow;
use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::{Bound, ControlFlow, Range};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering, fence};

use bytes::Bytes;
use engine_api::{Batch, EngineError, Op, Table, View, is_empty_range};
use engine_shared::file_id::FileId;
use engine_shared::files::{failed, private_file, remove_if_there};
use engine_shared::free_space::explain_short_write;
use engine_shared::mapping::{Mapping, can_reserve};
use engine_shared::replace::own_like;
use failpoint::failpoint;
use heed::{
    CommitOrAbort, Database, Env, EnvFlags, EnvOpenOptions, MdbError, PutFlags, RoTxn, RwTxn,
    WithoutTls,
};

use crate::head::{Checkpoint, Meta};
use crate::{KEY_BYTES_MAX, MAP_BYTES, MAP_STEP, corrupt};

type Rows = Database<'static, heed::types::Bytes, heed::types::Bytes>;

/// A read transaction that keeps its file open.
pub(crate) type ReadTxn = RoTxn<'static, WithoutTls>;

/// The maximum number of open read transactions. Each has a slot of 64 bytes in the lock file.
pub(crate) const READERS_MAX: u32 = 8192;

/// The size of a lock file for LMDB: a header as long as two slots, and a slot for each reader.
/// LMDB lengthens the file if its mutexes take more space.
const LOCK_BYTES: usize = (READERS_MAX as usize + 2) * 64;

/// The size of LMDB's page header: page number, padding, flags, and two fields that are zero in a
/// meta page.
const PAGE_HEADER: usize = 16;
/// The position of the flags in a page header, and the flag of a meta page.
const FLAGS: Range<usize> = 10..12;
const IS_META: u16 = 0x08;

/// The number of meta pages. They are the first pages of the file, and are written alternately.
const METAS: u64 = 2;

/// LMDB stores the length of a value in 32 bits.
const VALUE_BYTES_MAX: usize = u32::MAX as usize;

/// An estimate of the bytes that every commit writes: the paths to the leaves of the one or two
/// tables that it changes, the roots of the tables, and the freelist.
const COMMIT_BYTES: u64 = 8 * 4096;

/// An estimate of the extra bytes written for a change in the middle of a table. It is less than a
/// page because neighbouring changes share a leaf, as in a compaction that deletes every other row.
const CHANGE_BYTES: u64 = 512;

/// The settings for a data file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    /// The most address space to reserve. The file cannot outgrow it.
    pub(crate) map_bytes: usize,
    pub(crate) read_ahead: bool,
}

/// An open data file.
pub(crate) struct Store {
    env: Env<WithoutTls>,
    /// The tables by `Table as usize`.
    tables: [Rows; Table::ALL.len()],
    path: PathBuf,
    file: File,
    /// LMDB's map of the file, if it could be found.
    mapping: Option<Mapping>,
    /// The number of commits that have started to write their meta page. See [`Store::read`].
    begun: AtomicU64,
}

/// Returns `wanted`, or less if that `fits` no gap in the address space, as with 39 address bits
/// or `ulimit -v`. A smaller map leaves as much again to a reclaim and to the heap, unless a file
/// of `file_bytes` could then not grow by a quarter.
pub(crate) fn map_that_fits(
    wanted: usize,
    file_bytes: usize,
    fits: impl Fn(usize) -> bool,
) -> usize {
    if fits(wanted) {
        return wanted;
    }
    let half = (1..usize::BITS).map(|shift| wanted >> shift).find(|bytes| fits(2 * bytes));
    let least = (file_bytes + file_bytes / 4).max(MAP_STEP);
    half.unwrap_or(0).max(least).next_multiple_of(MAP_STEP).min(wanted)
}

/// Returns the path of the lock file, which holds LMDB's reader table.
fn lock_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push("-lock");
    name.into()
}

/// Removes a data file and its lock file. A process that has the data file open can still use it.
pub(crate) fn remove(path: &Path) -> Result<(), EngineError> {
    remove_if_there(path)?;
    remove_if_there(&lock_path(path))
}

/// Recreates the lock file with all its blocks allocated. LMDB would create a sparse file and write
/// to it through a memory map. A full disk would then kill the process (SIGBUS) instead of causing
/// an error, on opening or whenever the reader table reaches a new page. LMDB cannot distinguish
/// written zeros from a hole, so it finds no other user and initialises the file.
fn make_lock_file(path: &Path) -> Result<(), EngineError> {
    let path = lock_path(path);
    // This process has locked the directory, so any readers in the old file belong to a killed
    // process.
    remove_if_there(&path)?;
    let written = private_file()
        .write(true)
        .create_new(true)
        .open(&path)
        .and_then(|mut file| file.write_all(&vec![0; LOCK_BYTES]));
    written.map_err(|error| {
        // The write error is the one to report. A leftover file is recreated on the next open.
        let _ = remove_if_there(&path);
        failed("create", &path, error)
    })
}

fn read_meta(file: &File, path: &Path, at: u64) -> Result<Meta, EngineError> {
    let mut page = [0; PAGE_HEADER + Meta::LEN];
    match file.read_exact_at(&mut page, at) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            return Err(corrupt(path, "the file is shorter than its meta pages"));
        }
        Err(error) => return Err(failed("read", path, error)),
    }
    let flags = u16::from_ne_bytes(page[FLAGS].try_into().expect("2 bytes"));
    let meta = Meta(page[PAGE_HEADER..].try_into().expect("the length of a meta"));
    match meta.fault() {
        None if flags == IS_META => Ok(meta),
        None => Err(corrupt(path, format!("byte {at} begins no meta page"))),
        Some(fault) => Err(corrupt(path, format!("meta page at byte {at}: {fault}"))),
    }
}

/// Returns the ID of the newest transaction in a data file's meta pages, durable or not.
pub(crate) fn newest_transaction(path: &Path) -> Result<u64, EngineError> {
    let file = File::open(path).map_err(|error| failed("open", path, error))?;
    let first = read_meta(&file, path, 0)?;
    let second = read_meta(&file, path, first.page_bytes().into())?;
    Ok(first.transaction().max(second.transaction()))
}

/// Rolls the file back to the durable state `point`. This works because none of that state's pages
/// has been overwritten.
fn restore(path: &Path, point: &Checkpoint) -> Result<(), EngineError> {
    let file = match File::options().read(true).write(true).open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(corrupt(path, "the data file is missing"));
        }
        Err(error) => return Err(failed("open", path, error)),
    };
    let bytes = file.metadata().map_err(|error| failed("examine", path, error))?.len();
    if bytes < point.file_bytes {
        return Err(corrupt(
            path,
            format!("the file has {bytes} bytes; {} of them were durable", point.file_bytes),
        ));
    }
    let page_bytes = u64::from(point.meta.page_bytes());
    let mut newest = 0;
    for number in 0..METAS {
        let meta = read_meta(&file, path, number * page_bytes)?;
        newest = newest.max(meta.transaction());
    }
    if newest < point.meta.transaction() {
        return Err(corrupt(
            path,
            format!(
                "the file ends with transaction {newest}; {} was durable",
                point.meta.transaction()
            ),
        ));
    }
    for number in 0..METAS {
        let mut page = [0; PAGE_HEADER + Meta::LEN];
        page[..8].copy_from_slice(&number.to_ne_bytes());
        page[FLAGS].copy_from_slice(&IS_META.to_ne_bytes());
        page[PAGE_HEADER..].copy_from_slice(&point.meta.0);
        file.write_all_at(&page, number * page_bytes)
            .map_err(|error| failed("write", path, error))?;
    }
    Ok(())
}

impl Store {
    /// Creates `path`, which must not exist. The file is not durable before [`Store::sync`].
    pub(crate) fn create(path: &Path, settings: Settings) -> Result<Store, EngineError> {
        Store::over(path, settings)
    }

    /// Opens `path` in the state of `point`.
    ///
    /// # Errors
    /// `Corrupt` if the file cannot be in that state.
    pub(crate) fn open(
        path: &Path,
        settings: Settings,
        point: &Checkpoint,
    ) -> Result<Store, EngineError> {
        restore(path, point)?;
        Store::over(path, settings)
    }

    fn over(path: &Path, settings: Settings) -> Result<Store, EngineError> {
        make_lock_file(path)?;
        let mut options = EnvOpenOptions::new().read_txn_without_tls();
        let file_bytes = fs::metadata(path).map_or(0, |found| found.len() as usize);
        let map_bytes = map_that_fits(settings.map_bytes, file_bytes, can_reserve);
        options.map_size(map_bytes).max_dbs(Table::ALL.len() as u32).max_readers(READERS_MAX);
        // The engine makes commits durable itself; see the crate's documentation.
        let mut flags = EnvFlags::NO_SUB_DIR | EnvFlags::NO_SYNC;
        if !settings.read_ahead {
            flags |= EnvFlags::NO_READ_AHEAD;
        }
        // SAFETY: Nothing else changes or truncates the file, because the caller holds the
        // directory lock. With `NO_SYNC`, a crash can leave a meta page whose pages are missing,
        // but `restore` replaces the meta pages before an existing file is opened.
        let opened = unsafe { options.flags(flags).open(path) };
        let env = opened.map_err(|error| match error {
            heed::Error::Io(error) if error.kind() == io::ErrorKind::OutOfMemory => {
                // As an error of the system, it is never taken for damage.
                let what = format!(
                    "reserve {map_bytes} bytes of address space for {} (raise ulimit -v, or \
                     LimitAS= under systemd)",
                    path.display()
                );
                EngineError::Io { what, source: error }
            }
            other => translate("open", path, other),
        })?;
        if env.max_key_size() < KEY_BYTES_MAX {
            return Err(EngineError::Unusable(format!(
                "{} has pages for keys of {} bytes; {KEY_BYTES_MAX} are needed",
                path.display(),
                env.max_key_size()
            )));
        }
        let file = env.try_clone_inner_file().map_err(|error| translate("open", path, error))?;
        let tables = open_tables(&env).map_err(|error| translate("open", path, error))?;
        let mapping = find_mapping(&env).map_err(|error| translate("open", path, error))?;
        Ok(Store { env, tables, path: path.to_path_buf(), file, mapping, begun: AtomicU64::new(0) })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Verifies that the path still refers to the open file.
    pub(crate) fn verify_path(&self) -> Result<(), EngineError> {
        FileId::of(&self.file, &self.path)?.verify(&self.path)
    }

    /// Takes these bytes of the file out of the page tables, until they are read again.
    pub(crate) fn unmap(&self, bytes: Range<u64>) {
        if let Some(mapping) = &self.mapping {
            // SAFETY: `env` keeps its map at the same addresses, because it is never resized.
            unsafe { mapping.release(bytes) };
        }
    }

    fn failed(&self, doing: &str, error: heed::Error) -> EngineError {
        translate(doing, &self.path, error)
    }

    fn rows(&self, table: Table) -> &Rows {
        &self.tables[table as usize]
    }

    /// Starts a read transaction on the last commit.
    pub(crate) fn read(&self) -> Result<ReadTxn, EngineError> {
        loop {
            let before = self.begun.load(Ordering::Acquire);
            let read = match self.env.clone().static_read_txn() {
                Err(heed::Error::Mdb(MdbError::ReadersFull)) => {
                    return Err(failed(
                        "read",
                        &self.path,
                        io::Error::other(format!("{READERS_MAX} views are open already")),
                    ));
                }
                read => read.map_err(|error| self.failed("read", error))?,
            };
            // LMDB first chooses one of the two meta pages and then copies it. If two commits
            // happened in between, the second would overwrite that page. Commits do not sync, so
            // they are fast enough for this race.
            fence(Ordering::Acquire);
            if self.begun.load(Ordering::Relaxed) == before {
                return Ok(read);
            }
        }
    }

    /// Refuses rows that the file cannot hold, before any change is made.
    pub(crate) fn check(batch: &Batch) -> Result<(), EngineError> {
        batch.refuse_empty_keys()?;
        for (at, op) in batch.ops.iter().enumerate() {
            if let Op::Put { table, value, .. } = op
                && value.len() > VALUE_BYTES_MAX
            {
                return Err(EngineError::Unusable(format!(
                    "operation {at} of the batch has a value of {} bytes for table {table}; engine lmdb holds at \
                     most {VALUE_BYTES_MAX}",
                    value.len()
                )));
            }
        }
        Ok(())
    }

    /// Applies and commits `batch`, which must have been checked and have no overlong keys. Returns
    /// an estimate of the page bytes written.
    pub(crate) fn commit(&self, batch: &Batch) -> Result<u64, EngineError> {
        let failed = |error| self.failed("write", error);
        failpoint!("beforeStartDBTxn");
        let mut write = self.env.write_txn().map_err(failed)?;
        failpoint!("afterStartDBTxn");
        let written = self.apply(&mut write, batch).map_err(failed)?;
        self.begun.fetch_add(1, Ordering::AcqRel);
        write.commit().map_err(failed)?;
        Ok(written)
    }

    fn apply<'b>(&self, write: &mut RwTxn<'_>, batch: &'b Batch) -> heed::Result<u64> {
        let mut written = COMMIT_BYTES;
        // This caches the greatest key of each table that gets a put. Deletes may leave it too
        // high, which only costs speed.
        let mut highest: [Option<Cow<'b, [u8]>>; Table::ALL.len()] = Default::default();
        for op in &batch.ops {
            match op {
                Op::Put { table, key, value } => {
                    written += op.len() as u64;
                    let rows = self.rows(*table);
                    let highest = &mut highest[*table as usize];
                    if highest.is_none() {
                        // For an empty table, use the empty key, which sorts below every key.
                        let last = rows.last(write)?.map_or_else(Vec::new, |(key, _)| key.to_vec());
                        *highest = Some(last.into());
                    }
                    if highest.as_deref().is_none_or(|highest| key[..] > *highest) {
                        *highest = Some(Cow::Borrowed(key));
                        // `APPEND` fills pages completely, whereas an ordinary put would leave them
                        // half full.
                        rows.put_with_flags(write, PutFlags::APPEND, key, value)?;
                    } else {
                        written += CHANGE_BYTES;
                        rows.put(write, key, value)?;
                    }
                }
                Op::Delete { table, key } => {
                    written += CHANGE_BYTES;
                    self.rows(*table).delete(write, key)?;
                }
            }
        }
        Ok(written)
    }

    /// Syncs all commits. They survive a crash once their [`Store::point`] is written to `head`.
    pub(crate) fn sync(&self) -> Result<(), EngineError> {
        self.env.force_sync().map_err(|error| self.failed("sync", error))
    }

    /// Returns the state after the last commit. The caller must exclude concurrent commits.
    pub(crate) fn point(&self, generation: u64) -> Result<Checkpoint, EngineError> {
        let transaction = self.env.info().last_txn_id as u64;
        let page_bytes = u64::from(self.env.unnamed_database_stat().page_size);
        // The parity of the transaction ID determines which meta page was written.
        let meta = read_meta(&self.file, &self.path, transaction % METAS * page_bytes)?;
        if meta.transaction() != transaction {
            return Err(corrupt(
                &self.path,
                format!("the meta page of transaction {transaction} has {}", meta.transaction()),
            ));
        }
        Ok(Checkpoint { generation, file_bytes: self.file_bytes()?, meta })
    }

    /// Returns the size up to the last page that is in use or free. The file is shorter if it ends
    /// with free pages that were never written.
    pub(crate) fn used_bytes(&self) -> u64 {
        let page_bytes = u64::from(self.env.unnamed_database_stat().page_size);
        (self.env.info().last_page_number as u64 + 1) * page_bytes
    }

    /// Gives the file the owner and the mode of the file that it will replace.
    pub(crate) fn own_like(&self, old: &Store) {
        own_like(&self.file, &old.path);
    }

    /// The length of the file.
    pub(crate) fn file_bytes(&self) -> Result<u64, EngineError> {
        let metadata =
            self.file.metadata().map_err(|error| failed("examine", &self.path, error))?;
        Ok(metadata.len())
    }

    /// Returns the size of the meta, branch, leaf and overflow pages in use.
    pub(crate) fn bytes_in_use(&self) -> Result<u64, EngineError> {
        let read = self.read()?;
        let root = self.env.unnamed_database_stat();
        let mut pages = METAS + (root.branch_pages + root.leaf_pages) as u64;
        for rows in &self.tables {
            let stat = rows.stat(&read).map_err(|error| self.failed("read", error))?;
            pages += (stat.branch_pages + stat.leaf_pages + stat.overflow_pages) as u64;
        }
        Ok(pages * u64::from(root.page_size))
    }

    pub(crate) fn view(self: Arc<Self>) -> Result<Snapshot, EngineError> {
        Ok(Snapshot { read: self.read()?, store: self })
    }
}

/// Opens all tables, creating those that are missing.
fn open_tables(env: &Env<WithoutTls>) -> heed::Result<[Rows; Table::ALL.len()]> {
    let opened = env.create_databases_and_commit(env.write_txn()?, |opener, write| {
        let mut tables = [const { None }; Table::ALL.len()];
        for table in Table::ALL {
            tables[table as usize] = Some(opener.create_database(write, Some(table.name()))?);
        }
        let tables = tables.map(|rows| rows.expect("every table was opened"));
        Ok::<_, heed::Error>(CommitOrAbort::<_, ()>::Commit(tables))
    })?;
    match opened {
        CommitOrAbort::Commit(tables) => Ok(tables),
        CommitOrAbort::Abort(()) => unreachable!("the function above commits"),
    }
}

/// LMDB does not tell the address of its map, but the names of the tables are read from it.
fn find_mapping(env: &Env<WithoutTls>) -> heed::Result<Option<Mapping>> {
    let found = env.open_databases_and_commit(env.read_txn()?, |opener, read| {
        let names = opener.open_database::<heed::types::Bytes, heed::types::Bytes>(read, None)?;
        let first = names.map(|names| names.first(read)).transpose()?.flatten();
        let mapping = first.and_then(|(name, _)| Mapping::around(name));
        Ok::<_, heed::Error>(CommitOrAbort::<Database<'_, (), ()>, _>::Abort(mapping))
    })?;
    match found {
        CommitOrAbort::Abort(mapping) => Ok(mapping),
        CommitOrAbort::Commit(_) => unreachable!("the function above aborts"),
    }
}

/// Translates an error of LMDB. It reports a write that was cut short as EIO, whatever the cause.
fn translate(doing: &str, path: &Path, error: heed::Error) -> EngineError {
    match error {
        heed::Error::Io(error) => failed(doing, path, explain_short_write(path, error)),
        heed::Error::Mdb(MdbError::MapFull) => failed(
            doing,
            path,
            io::Error::new(
                io::ErrorKind::FileTooLarge,
                format!(
                    "the file fills its map: raise the option {MAP_BYTES}, or restart with more \
                     address space if that is limited (ulimit -v)"
                ),
            ),
        ),
        heed::Error::Mdb(
            error @ (MdbError::PageNotFound
            | MdbError::Corrupted
            | MdbError::KeyExist
            | MdbError::VersionMismatch
            | MdbError::Invalid
            | MdbError::CursorFull
            | MdbError::PageFull
            | MdbError::Incompatible
            | MdbError::Problem),
        ) => corrupt(path, error.to_string()),
        // A read fails its transaction only at a missing or invalid page. LMDB does not always
        // report that first error.
        heed::Error::Mdb(error @ MdbError::BadTxn) if doing == "read" => {
            corrupt(path, error.to_string())
        }
        heed::Error::Mdb(error @ (MdbError::Panic | MdbError::BadTxn)) => {
            EngineError::Poisoned(format!("{doing} {}: {error}", path.display()))
        }
        other => failed(doing, path, io::Error::other(other.to_string())),
    }
}

/// A consistent snapshot of a file.
pub(crate) struct Snapshot {
    // The transaction belongs to the store, so this field must be dropped before the store.
    read: ReadTxn,
    store: Arc<Store>,
}

impl Snapshot {
    fn failed(&self, error: heed::Error) -> EngineError {
        self.store.failed("read", error)
    }
}

impl View for Snapshot {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        if key.is_empty() {
            // LMDB rejects a lookup of the empty key.
            return Ok(None);
        }
        let value = self.store.rows(table).get(&self.read, key);
        Ok(value.map_err(|error| self.failed(error))?.map(Bytes::copy_from_slice))
    }

    fn length_hint(&self, table: Table, key: &[u8]) -> Result<Option<usize>, EngineError> {
        if key.is_empty() {
            return Ok(None);
        }
        let value = self.store.rows(table).get(&self.read, key);
        Ok(value.map_err(|error| self.failed(error))?.map(<[u8]>::len))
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
        // No key is empty, and LMDB rejects the empty key as a bound.
        let from = match from {
            Bound::Included([]) | Bound::Excluded([]) => Bound::Unbounded,
            from => from,
        };
        let rows = self.store.rows(table).range(&self.read, &(from, to));
        for row in rows.map_err(|error| self.failed(error))? {
            let (key, value) = row.map_err(|error| self.failed(error))?;
            if visit(key, value).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn last(&self, table: Table) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        let last = self.store.rows(table).last(&self.read).map_err(|error| self.failed(error))?;
        Ok(last.map(|(key, value)| (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))))
    }
}

/// Returns the generation numbers of the data files in `dir`.
pub(crate) fn data_files(dir: &Path) -> Result<Vec<u64>, EngineError> {
    let listed = || -> io::Result<Vec<u64>> {
        let mut generations = Vec::new();
        for entry in fs::read_dir(dir)? {
            let name = entry?.file_name();
            let generation: Option<u64> = name
                .to_str()
                .and_then(|name| name.strip_prefix("data-")?.strip_suffix(".mdb")?.parse().ok());
            generations.extend(generation);
        }
        Ok(generations)
    };
    listed().map_err(|error| failed("list", dir, error))
}
