//! Opens the fjall database, and runs the flush and compaction threads.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use engine_api::{EngineError, Options, Table};
use engine_shared::files::{exists, failed, private_file, remove_if_there, sync_dir, sync_new_dir};
use engine_shared::poison::Poison;
use engine_shared::reclaim::ReclaimLock;
use fjall::config::{BloomConstructionPolicy, CompressionPolicy, FilterPolicy, FilterPolicyEntry};
use fjall::{
    AbstractTree, CompressionType, Database, Keyspace, KeyspaceCreateOptions, LsmError, PersistMode,
};
use parking_lot::{Condvar, FairMutex, Mutex, MutexGuard};

use crate::damage;
use crate::journal;
use crate::mark::MarkFile;
use crate::space;
use crate::steps;
use crate::{
    CACHE_BYTES, COMPRESSION, DAMAGED, DAMAGED_NEW, FJALL, MARK, MetaRow, NEW, OWN, OWN_BATCH,
    OWN_COMPRESSION, OWN_ID, TREES,
};

/// Commits wait for compaction once level 0 has this many runs. fjall itself blocks a commit at 30,
/// even if no thread is compacting.
const FIRST_LEVEL_RUNS_MAX: usize = 24;

/// Commits wait once a tree has this many sealed memtables. fjall itself blocks a commit at 4, even
/// if no thread is flushing.
const SEALED_MAX: usize = 2;

/// The polling interval of a waiting thread. Polling is needed because fjall's own thread, which
/// flushes after startup, does not signal the condition variable.
const LOOK_AGAIN: Duration = Duration::from_millis(5);

/// The state that the engine, its threads and its views share.
pub(crate) struct Shared {
    pub(crate) dir: PathBuf,
    pub(crate) db: Database,
    /// The tables in the order of [`Table::ALL`].
    pub(crate) tables: [Keyspace; Table::ALL.len()],
    pub(crate) own: Keyspace,
    pub(crate) mark: Mutex<MarkFile>,
    /// The size of the tables when it was last measured.
    pub(crate) tables_bytes: AtomicU64,
    pub(crate) reclaiming: ReclaimLock,
    /// Held while tables are chosen and merged, so that a step of a reclaim and the compaction
    /// thread count neither on the same tables nor on the same free space.
    pub(crate) compacting: FairMutex<()>,
    #[cfg(test)]
    pub(crate) disk: crate::tests::Disk,
    pub(crate) poison: Poison,
    work: Mutex<Work>,
    /// Signalled when there is work, or the engine is closing.
    work_there: Condvar,
    /// Signalled when a flush or a compaction step has finished.
    work_done: Condvar,
}

#[derive(Default)]
struct Work {
    stop: bool,
    /// The number of memtable generations that have been sealed, and how many of them have been
    /// flushed.
    sealed: u64,
    flushed: u64,
    /// Whether the trees may need compaction.
    compact: bool,
}

/// Returns the index of `table` in [`Table::ALL`].
pub(crate) fn position(table: Table) -> usize {
    Table::ALL.iter().position(|t| *t == table).expect("all tables are there")
}

impl Shared {
    /// All trees that batches write to.
    pub(crate) fn trees(&self) -> impl Iterator<Item = &Keyspace> {
        self.tables.iter().chain([&self.own])
    }

    /// Poisons the engine as [`Poison::stop`] does, and wakes the commits that wait for a
    /// background thread.
    pub(crate) fn stop_after(&self, error: EngineError) -> EngineError {
        let error = self.poison.stop(error);
        journal::forget(&self.dir.join(FJALL));
        self.work_done.notify_all();
        error
    }

    /// Translates an error of fjall, and adds the directory.
    pub(crate) fn convert(&self, doing: &str, error: fjall::Error) -> EngineError {
        match error {
            fjall::Error::Poisoned => match self.poison.check() {
                Err(stopped) => stopped,
                Ok(()) => self.failed_in_the_background(),
            },
            error => convert(doing, &self.dir, error),
        }
    }

    /// Builds the error for a failure in fjall's own threads. Only fjall's log has the cause, so
    /// this writes a probe file to check whether the disk is full.
    fn failed_in_the_background(&self) -> EngineError {
        let probe = self.dir.join("probe");
        let written =
            fs::write(&probe, [0x5a; 64 << 10]).and_then(|()| fs::File::open(&probe)?.sync_all());
        // If the removal fails, the next probe overwrites the file.
        let _ = fs::remove_file(&probe);
        let source = written.err().unwrap_or_else(|| {
            io::Error::other("a thread of fjall has failed; the reason is not known")
        });
        failed("write tables in", &self.dir, source)
    }

    pub(crate) fn gc_watermark(&self) -> u64 {
        self.db.supervisor.snapshot_tracker.get_seqno_safe_to_gc()
    }

    /// Seals the memtables of all tables and schedules their flush. Call this only between two
    /// batches, with the journal synced.
    pub(crate) fn seal(&self) {
        for keyspace in &self.tables {
            keyspace.tree.rotate_memtable();
        }
        self.schedule_flush();
    }

    /// Has the flush thread write what is sealed, and then make fjall clean up.
    pub(crate) fn schedule_flush(&self) {
        let mut work = self.work.lock();
        work.sealed += 1;
        drop(work);
        self.work_there.notify_all();
    }

    fn sealed_memtables(&self) -> usize {
        self.trees().map(|keyspace| keyspace.sealed_memtable_count()).max().unwrap_or(0)
    }

    fn first_level_runs(&self) -> usize {
        self.trees().map(|keyspace| keyspace.tree.l0_run_count()).max().unwrap_or(0)
    }

    /// Applies backpressure: waits until a commit may add to the memtables. Returns whether
    /// flushing and compaction have caught up.
    pub(crate) fn wait_for_room(&self) -> Result<bool, EngineError> {
        let mut work = self.work.lock();
        loop {
            self.poison.check()?;
            let sealed = self.sealed_memtables();
            let runs = self.first_level_runs();
            if runs >= FIRST_LEVEL_RUNS_MAX {
                work.compact = true;
                self.work_there.notify_all();
            }
            if sealed < SEALED_MAX && runs < FIRST_LEVEL_RUNS_MAX {
                return Ok(sealed == 0 && runs < FIRST_LEVEL_RUNS_MAX / 2);
            }
            self.check_threads()?;
            self.work_done.wait_for(&mut work, LOOK_AGAIN);
        }
    }

    /// Waits, for a reclaim, until all memtables that were sealed before the call are flushed.
    /// Ignores memtables that are sealed later, because under heavy load there are always some.
    ///
    /// # Errors
    /// `Cancelled` if the reclaim was cancelled.
    pub(crate) fn wait_until_flushed(&self) -> Result<(), EngineError> {
        let mut work = self.work.lock();
        let sealed = work.sealed;
        while work.flushed < sealed {
            self.wait_for_flush(&mut work)?;
        }
        // Each flush ends by sealing the memtable of our own tree. Wait for that memtable too. It
        // is written out before the next flush completes.
        let flushed = work.flushed;
        while work.flushed == flushed && self.own.sealed_memtable_count() > 0 {
            self.wait_for_flush(&mut work)?;
        }
        Ok(())
    }

    fn wait_for_flush(&self, work: &mut MutexGuard<'_, Work>) -> Result<(), EngineError> {
        self.poison.check()?;
        self.reclaiming.check()?;
        self.check_threads()?;
        self.work_done.wait_for(work, LOOK_AGAIN);
        Ok(())
    }

    /// Fails if one of fjall's own threads has failed.
    fn check_threads(&self) -> Result<(), EngineError> {
        self.db.persist(PersistMode::Buffer).map_err(|error| self.convert("write to", error))
    }

    /// Makes both threads exit after their current work.
    pub(crate) fn stop(&self) {
        self.work.lock().stop = true;
        self.work_there.notify_all();
    }

    /// The flush thread's loop. Flushes memtables whenever some have been sealed.
    pub(crate) fn flush_when_sealed(&self) {
        loop {
            let mut work = self.work.lock();
            while !work.stop && work.flushed == work.sealed {
                self.work_there.wait(&mut work);
            }
            if work.stop {
                return;
            }
            let sealed = work.sealed;
            drop(work);
            if let Err(error) = self.flush() {
                self.poison.note_unseen(&error);
                self.stop_after(error);
                return;
            }
            space::measure(self);
            let mut work = self.work.lock();
            (work.flushed, work.compact) = (sealed, true);
            drop(work);
            self.work_done.notify_all();
            self.work_there.notify_all();
        }
    }

    /// Flushes all sealed memtables to tables, including those that are sealed meanwhile.
    fn flush(&self) -> Result<(), EngineError> {
        for keyspace in &self.tables {
            let lock = keyspace.tree.get_flush_lock();
            let flushed = keyspace.tree.flush(&lock, self.gc_watermark());
            flushed.map_err(|error| self.convert("write a table in", error.into()))?;
        }
        self.turn_over()
    }

    /// Makes fjall clean up: drop data that no snapshot needs, start a new journal if the current
    /// journal is large, and remove journals whose rows are all in tables. fjall cleans up whenever
    /// it seals a memtable itself, so this function has it seal the memtable of our own tree, which
    /// every batch writes to.
    fn turn_over(&self) -> Result<(), EngineError> {
        let mut work = self.work.lock();
        // fjall's thread syncs the journal and then flushes the sealed memtables. So only one may
        // be sealed at a time, because a second could contain batches that are not yet synced.
        while self.own.sealed_memtable_count() > 0 {
            if work.stop {
                return Ok(());
            }
            self.check_threads()?;
            self.work_done.wait_for(&mut work, LOOK_AGAIN);
        }
        drop(work);
        self.own.rotate_memtable().map_err(|error| self.convert("start a table in", error))?;
        Ok(())
    }

    /// Translates the error of a change of a tree, and stops the engine unless the disk is full.
    /// The manifest on disk may be ahead of the one in memory, and the next change would truncate
    /// it.
    pub(crate) fn failed_change(&self, doing: &str, error: fjall::Error) -> EngineError {
        match self.convert(doing, error) {
            EngineError::Io { what, source } if source.kind() == io::ErrorKind::StorageFull => {
                EngineError::Io { what, source }
            }
            error => self.stop_after(error),
        }
    }

    /// The compaction thread's loop. Compacts the trees after each flush.
    pub(crate) fn compact_when_flushed(&self) {
        loop {
            let mut work = self.work.lock();
            while !work.stop && !work.compact {
                self.work_there.wait(&mut work);
            }
            if work.stop {
                return;
            }
            work.compact = false;
            drop(work);
            if let Err(error) = self.compact() {
                self.poison.note_unseen(&error);
                self.stop_after(error);
                return;
            }
            self.work_done.notify_all();
        }
    }

    pub(crate) fn compact(&self) -> Result<(), EngineError> {
        /// A flush adds a single run, which makes at most one step in each level necessary.
        const STEPS: usize = 7;

        for keyspace in &self.tables {
            for _ in 0..STEPS {
                if self.work.lock().stop {
                    return Ok(());
                }
                let _alone = self.compacting.lock();
                // A compaction that fills the disk stops the engine, and with it the reclaim that
                // could make room. So it is only risked once commits wait for it.
                if keyspace.tree.l0_run_count() < FIRST_LEVEL_RUNS_MAX
                    && !steps::compaction_fits(self, keyspace)?
                {
                    break;
                }
                let before = keyspace.tree.current_version().id();
                let strategy = keyspace.config.compaction_strategy.clone();
                let compacted = keyspace.tree.compact(strategy, self.gc_watermark());
                compacted.map_err(|error| self.convert("compact tables in", error.into()))?;
                if keyspace.tree.current_version().id() == before {
                    break;
                }
                space::measure(self);
                self.work_done.notify_all();
            }
        }
        Ok(())
    }
}

/// Translates an error of fjall.
pub(crate) fn convert(doing: &str, dir: &Path, error: fjall::Error) -> EngineError {
    let corrupt = |what: String| EngineError::Corrupt { at: dir.display().to_string(), what };
    match error {
        fjall::Error::Io(source) | fjall::Error::Storage(LsmError::Io(source)) => {
            match source.kind() {
                // These errors mean that a file is truncated or has invalid content.
                io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => {
                    corrupt(format!("cannot {doing} it: {source}"))
                }
                _ => failed(doing, dir, source),
            }
        }
        fjall::Error::Poisoned => {
            EngineError::Poisoned(format!("a thread of fjall has failed in {}", dir.display()))
        }
        fjall::Error::Locked => EngineError::Unusable(format!(
            "{} is in use: its fjall database is locked by another process",
            dir.display()
        )),
        fjall::Error::InvalidVersion(Some(version)) => {
            EngineError::Unusable(format!("{} is of version {version} of fjall", dir.display()))
        }
        fjall::Error::InvalidVersion(None) => {
            corrupt("its file named version is damaged".to_owned())
        }
        fjall::Error::JournalRecovery(error) => {
            corrupt(format!("a journal cannot be replayed ({error:?})"))
        }
        error => corrupt(damage::describe(&error)),
    }
}

/// An opened database, and its recovered meta row.
pub(crate) struct Store {
    pub(crate) shared: Shared,
    pub(crate) own: MetaRow,
}

fn database(path: &Path, cache_bytes: u64) -> Result<Database, EngineError> {
    Database::builder(path)
        .cache_size(cache_bytes)
        .journal_compression(CompressionType::None)
        // The engine seals memtables itself, so fjall must not seal individual trees when the
        // journals grow.
        .max_journaling_size(u64::MAX)
        .worker_threads(1)
        .with_compaction_filter_factories(Arc::new(|_| Some(Arc::new(steps::Filters))))
        .open()
        .map_err(|error| damage::locate(path, convert("open", path, error)))
}

fn settings(compression: &str) -> KeyspaceCreateOptions {
    let compression = match compression {
        // Level 0 is compressed too, because tables of appended keys move to the last level without
        // being rewritten.
        "lz4" => CompressionPolicy::all(CompressionType::Lz4),
        _ => CompressionPolicy::disabled(),
    };
    KeyspaceCreateOptions::default()
        // The engine seals memtables itself.
        .max_memtable_size(u64::MAX)
        .data_block_compression_policy(compression)
        // Lookups do not miss, because the revisions that callers read come from the index.
        .expect_point_read_hits(true)
        .filter_policy(FilterPolicy::all(FilterPolicyEntry::Bloom(
            BloomConstructionPolicy::BitsPerKey(10.0),
        )))
}

/// Opens the database in `dir`, creating it if there is none.
pub(crate) fn open(dir: &Path, options: &Options) -> Result<Store, EngineError> {
    let (path, mark_path) = (dir.join(FJALL), dir.join(MARK));
    let cache_bytes = options.number(CACHE_BYTES);
    let compression = options.word(COMPRESSION);
    remove_dir_if_there(&dir.join(NEW))?;
    if exists(&path)? {
        check_is_fjall(&path, exists(&mark_path)?)?;
    } else {
        if exists(&mark_path)? && MarkFile::open(&mark_path)?.state().durable > 0 {
            return Err(EngineError::Corrupt {
                at: dir.display().to_string(),
                what: format!("{FJALL} is missing, but {MARK} says that there was something in it"),
            });
        }
        create(dir, compression, cache_bytes)?;
    }
    let mut mark = MarkFile::open(&mark_path)?;
    if let Some(fill) = mark.state().fill {
        journal::fill(&path, fill)?;
        mark.fill(None)?;
    }
    let durable = mark.state().durable;
    let cut = check_journals(dir, &path, durable)?;
    let db = database(&path, cache_bytes)?;
    let own = existing(&db, OWN, dir, durable)?;
    let mut tables = Vec::with_capacity(Table::ALL.len());
    for table in Table::ALL {
        tables.push(existing(&db, table.name(), dir, durable)?);
    }
    let tables = tables.try_into().unwrap_or_else(|_| unreachable!("as many as there are tables"));

    let row = own.get(OWN_BATCH).map_err(|error| convert("read", dir, error))?;
    let corrupt = |what: String| Err(EngineError::Corrupt { at: path.display().to_string(), what });
    let found = match row.as_deref().map(MetaRow::decode) {
        None => MetaRow::default(),
        Some(Some(row)) => row,
        Some(None) => return corrupt("the row that counts batches is damaged".to_owned()),
    };
    if found.number < durable {
        let because = cut.map_or(String::new(), |cut| format!("; {cut}"));
        return corrupt(format!(
            "batch {} is the last one, but batch {durable} was durable{because}",
            found.number
        ));
    }
    remove_if_there(&dir.join(DAMAGED))?;
    remove_if_there(&dir.join(DAMAGED_NEW))?;
    let made = own.get(OWN_COMPRESSION).map_err(|error| convert("read", dir, error))?;
    let made = made.as_deref().map(String::from_utf8_lossy).unwrap_or_default();
    if made != compression {
        return Err(EngineError::Unusable(format!(
            "{} was made with {COMPRESSION} {made}, and {compression} is asked for: convert it into a new \
             directory, or ask for {made}",
            dir.display()
        )));
    }
    // Recovery has synced the journal.
    mark.durable(found.number)?;
    let shared = Shared {
        dir: dir.to_path_buf(),
        db,
        tables,
        own,
        mark: Mutex::new(mark),
        tables_bytes: AtomicU64::new(space::occupied(&path.join(TREES))?),
        reclaiming: ReclaimLock::default(),
        compacting: FairMutex::default(),
        #[cfg(test)]
        disk: crate::tests::Disk::default(),
        poison: Poison::default(),
        work: Mutex::default(),
        work_there: Condvar::new(),
        work_done: Condvar::new(),
    };
    Ok(Store { shared, own: found })
}

fn existing(db: &Database, name: &str, dir: &Path, durable: u64) -> Result<Keyspace, EngineError> {
    if !db.keyspace_exists(name) {
        if durable > 0 {
            let what = format!("the tree {name} is missing");
            return Err(EngineError::Corrupt { at: dir.display().to_string(), what });
        }
        return Err(EngineError::Unusable(format!(
            "{} holds a fjall database of another program: it has no tree {name}",
            dir.display()
        )));
    }
    db.keyspace(name, KeyspaceCreateOptions::default).map_err(|error| convert("open", dir, error))
}

/// Creates an empty database under a temporary name and renames it, so that a crash leaves either
/// no database or a complete one.
fn create(dir: &Path, compression: &str, cache_bytes: u64) -> Result<(), EngineError> {
    // The mark file must be in place before the database that needs it.
    MarkFile::create(dir)?;
    let new = dir.join(NEW);
    let db = database(&new, cache_bytes)?;
    let create = |name: &str| {
        db.keyspace(name, || settings(compression)).map_err(|error| convert("create", &new, error))
    };
    let own = create(OWN)?;
    assert_eq!(own.id(), OWN_ID, "the first tree has the first number");
    for table in Table::ALL {
        create(table.name())?;
    }
    own.insert(OWN_COMPRESSION, compression)
        .and_then(|()| db.persist(PersistMode::SyncAll))
        .map_err(|error| convert("write to", &new, error))?;
    drop(own);
    drop(db);
    sync_dirs(&new)?;
    fs::rename(&new, dir.join(FJALL)).map_err(|error| failed("rename", &new, error))?;
    sync_new_dir(dir)
}

/// Syncs `dir` and all directories below it. fjall syncs the directory entries of its files, but
/// not those of its trees' directories.
fn sync_dirs(dir: &Path) -> Result<(), EngineError> {
    let refused = |error| failed("list directory", dir, error);
    for entry in fs::read_dir(dir).map_err(refused)? {
        let entry = entry.map_err(refused)?;
        if entry.file_type().map_err(refused)?.is_dir() {
            sync_dirs(&entry.path())?;
        }
    }
    sync_dir(dir)
}

/// Rejects a directory that fjall would misread as its own. If there is a mark file, the database
/// is ours, so missing files count as corruption.
fn check_is_fjall(path: &Path, has_mark: bool) -> Result<(), EngineError> {
    let foreign = |what: &str| {
        Err(EngineError::Unusable(format!("{} is not a fjall database: {what}", path.display())))
    };
    let lacks = |what: &str| match has_mark {
        true => Err(EngineError::Corrupt { at: path.display().to_string(), what: what.to_owned() }),
        false => foreign(what),
    };
    if !path.is_dir() {
        return foreign("it is no directory");
    }
    let version = path.join("version");
    if !exists(&version)? {
        return lacks("it has no file named version");
    }
    let trees = path.join(TREES);
    if !trees.is_dir() {
        return lacks("it has no directory named keyspaces");
    }
    for entry in fs::read_dir(&trees).map_err(|error| failed("list", &trees, error))? {
        let entry = entry.map_err(|error| failed("list", &trees, error))?;
        if entry.path().is_dir()
            && entry.file_name().to_str().is_none_or(|name| name.parse::<u64>().is_err())
        {
            return foreign(&format!("{} is no tree", entry.path().display()));
        }
    }
    Ok(())
}

/// Checks the journals before fjall reads them, because fjall would treat any damage as a torn
/// tail. Truncates the torn tail of the last journal, and returns a message that describes it.
fn check_journals(dir: &Path, path: &Path, durable: u64) -> Result<Option<String>, EngineError> {
    let journals = journal::list(path)?;
    let newest = journals.last().map(|(id, _)| *id);
    let mut last = None;
    let mut cut = None;
    for (id, journal) in journals {
        let scan = journal::scan(&journal, last)?;
        last = scan.last;
        if let Some(what) = scan.damage {
            if Some(id) != newest {
                // An older journal cannot be torn, because it was synced before the next one was
                // started.
                return Err(EngineError::Corrupt {
                    at: journal.display().to_string(),
                    what: format!("{what}, at byte {}", scan.end),
                });
            }
            let mut note = format!("{} was cut at byte {}: {what}", journal.display(), scan.end);
            if last.is_none_or(|last| last < durable) {
                // The tail may contain durable batches, not just a torn write, so keep a copy.
                let kept = dir.join(DAMAGED);
                keep_tail(&journal, scan.end, dir, &kept)?;
                note = format!("{note}; {} has the rest", kept.display());
            }
            cut = Some(note);
        }
        if Some(id) == newest {
            journal::cut(&journal, scan.end)?;
        }
    }
    Ok(cut)
}

/// Saves the bytes after the last intact batch. The copy has a temporary name until it is complete,
/// so that a partial copy is not mistaken for a complete one after a crash.
fn keep_tail(journal: &Path, from: u64, dir: &Path, kept: &Path) -> Result<(), EngineError> {
    use std::io::Seek;

    if exists(kept)? {
        // The first copy is the most informative, so keep it.
        return Ok(());
    }
    let new = dir.join(DAMAGED_NEW);
    let copy = || {
        let mut journal = fs::File::open(journal)?;
        journal.seek(io::SeekFrom::Start(from))?;
        let mut file = private_file().write(true).create(true).truncate(true).open(&new)?;
        io::copy(&mut journal, &mut file)?;
        file.sync_all()?;
        fs::rename(&new, kept)
    };
    copy().map_err(|error| failed("keep the end of a journal in", kept, error))?;
    // The copy must be durable before the journal is truncated.
    sync_dir(dir)
}

fn remove_dir_if_there(path: &Path) -> Result<(), EngineError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("remove", path, error)),
        _ => Ok(()),
    }
}
