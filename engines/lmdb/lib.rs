//! An engine based on LMDB, a copy-on-write B-tree in a single memory-mapped file, so rows are read
//! directly from the page cache. docs/benchmarks/engines.md compares it with the other engines.
//!
//! In `dir`:
//!
//! | file | holds |
//! |---|---|
//! | `data-N.mdb` | the tables, under their bbolt names; `N` starts as a timestamp, and each reclaim increments it |
//! | `data-N.mdb-lock` | LMDB's reader table, 512 KiB; recreated on opening |
//! | `head` | the current `N`, and the last durable state of its data file: see the module `head` |
//! | `new.mdb` | the first data file before it is complete; removed on opening, as are data files that `head` does not name |
//! | `lock` | nothing; locked by the process that has the engine open |
//!
//! # Durability
//! LMDB can commit with fsyncs, or without any at the risk that a power loss corrupts the file.
//! This engine commits without them, and protects the file itself:
//!
//! - A durable commit syncs the data file and then writes its meta page to `head`, with a checksum.
//!   These are two syncs, as many as LMDB's own durable commit makes.
//! - A read transaction stays open on the last durable state, so LMDB overwrites none of its pages.
//! - Opening copies the meta page from `head` into the data file. This restores the last durable
//!   state, no matter which later writes reached the disk, or in what order.
//!
//! So buffered commits need no fsync and no engine memory, and views read them like any other
//! commit. A crash of the machine or the process loses them completely. LMDB's own compromise,
//! which leaves only the meta page unsynced, still syncs the data on every commit.
//!
//! A clean shutdown makes buffered commits durable. The pages that they free can be reused only
//! after a durable commit. So a commit is made durable once the buffered commits have written
//! `buffer-bytes`, or when the file grows although that much of it is free.
//!
//! # Limits
//! - This build of LMDB accepts keys of up to 1982 bytes. `engine_shared::long_keys` describes how
//!   longer keys are stored.
//! - The file cannot outgrow `map-bytes` of address space, which is reserved on opening. The
//!   default costs nothing with 48 address bits. A process that lacks the space gets a smaller map.
//!   A commit that exceeds the map fails with `FileTooLarge`.
//! - An open view keeps the pages that later commits free from being reused, so the file grows
//!   while a view is open. At most 8192 views can be open at once; the next view fails.
//! - The engine's memory is the page cache. Mapped pages count towards the process's memory, and
//!   the kernel evicts them when it needs to. Only the changes of the current commit are held
//!   separately until they are written.
//! - LMDB has no checksums. Opening detects a data file that is truncated, stale or another
//!   program's, and a `head` without an intact slot. Each state is in two slots of `head`, so
//!   damage to a single slot loses nothing. Damage to both slots of the newest state looks like a
//!   torn write. The previous state is then opened, although some of its pages may have been
//!   reused.
//! - LMDB detects a corrupted page only if it points to a missing or invalid page. Other corruption
//!   is left to `engine_checked`. A page whose internal structure is damaged can crash the process.
//!   So does a disk read error (SIGBUS), as with any memory map. A message on stderr then names the
//!   directory.
//! - A full disk causes an error, not a crash. LMDB writes its lock file through a memory map,
//!   where a full disk would raise SIGBUS, so the engine preallocates that file. On a copy-on-write
//!   file system (btrfs, ZFS), an overwrite needs a new block, so the risk remains.
//! - The data file is portable only between machines of the same byte order and word size.

#[cfg(not(all(unix, target_pointer_width = "64")))]
compile_error!("engine lmdb reserves more address space than this platform has");

mod head;
mod reclaim;
mod store;

use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use engine_api::{
    Abilities, About, Batch, Durability, Engine, EngineError, Files, OptionKind, OptionSpec,
    Options, Pace, Reclaim, Reclaimed, Reclaiming, Space, Survives, View,
};
use engine_shared::compression::COMPRESSION;
use engine_shared::files::{Lock, create_dir, failed, lock, restrict, sync_dir, sync_new_dir};
use engine_shared::long_keys::LongKeys;
use engine_shared::poison::Poison;
use engine_shared::reclaim::{ALONE, Changes, RECLAIM_RATE, ReclaimLock, reclaim_rate};
use engine_shared::refresh::refresh_mapped;
use engine_shared::sigbus::explain_faults;
use parking_lot::{Mutex, RwLock};

use head::{HEAD_BYTES, Head};
use store::{ReadTxn, Settings, Store};

const HEAD: &str = "head";
const NEW: &str = "new.mdb";

const MAP_BYTES: &str = "map-bytes";
const BUFFER_BYTES: &str = "buffer-bytes";
const READ_AHEAD: &str = "read-ahead";

/// The longest key of which two fit into a page of 4 KiB, with LMDB's overhead.
const KEY_BYTES_MAX: usize = 1982;

/// The encoding of longer keys.
const LONG_KEYS: LongKeys = LongKeys::new(KEY_BYTES_MAX);

/// The granularity of map sizes, a multiple of every platform's page size.
const MAP_STEP: usize = 1 << 16;

/// The guarantees and options of the engine.
pub const ABOUT: About = About {
    name: "lmdb",
    summary: "copy-on-write B-tree in one memory-mapped file; fast reads",
    buffered_survives: Survives::OrderlyEnd,
    durable_survives: Survives::PowerLoss,
    reclaim: Reclaim::Online,
    key_bytes_max: None,
    value_bytes_max: None,
    memory: "the page cache, which the system takes back at need, and what one commit changes",
    files: "one file, which grows by pages; a second one during reclaim",
    options: &[
        OptionSpec {
            name: MAP_BYTES,
            kind: OptionKind::Number { min: 1 << 20, max: 1 << 46, unit: "bytes" },
            default: "1099511627776",
            help: "address space to reserve, or less if the process lacks it: the file cannot outgrow it",
        },
        OptionSpec {
            name: BUFFER_BYTES,
            kind: OptionKind::Number { min: 1 << 16, max: u64::MAX, unit: "bytes" },
            default: "67108864",
            help: "buffered commits are made durable when they have written this much: fewer syncs, a larger file",
        },
        OptionSpec {
            name: READ_AHEAD,
            kind: OptionKind::Flag,
            default: "true",
            help: "lets the system read neighbouring pages, and a start the whole file: false suits random reads of a \
                   file beyond memory",
        },
        RECLAIM_RATE,
        COMPRESSION,
    ],
};

/// The LMDB engine, open on one directory.
pub struct Lmdb {
    dir: PathBuf,
    settings: Settings,
    buffer_bytes: u64,
    /// The copy rate of a reclaim in bytes per second, or 0 if none is set.
    reclaim_rate: u64,
    /// Held for the duration of a commit, which serialises commits.
    writer: Mutex<Writer>,
    store: RwLock<Arc<Store>>,
    reclaiming: ReclaimLock,
    poison: Poison,
    // This field is dropped last, so that another process cannot open the directory before the
    // files are closed.
    _lock: Lock,
}

struct Writer {
    head: Head,
    generation: u64,
    /// A reader of the last durable state, which keeps the pages of this state from being reused.
    pin: ReadTxn,
    /// Whether there are commits that are not durable. The next fields are the bytes that these
    /// commits have written, and the length of the file before them.
    dirty: bool,
    buffered: u64,
    durable_bytes: u64,
    /// The keys that changed while a reclaim is running.
    changes: Changes,
}

fn data_name(generation: u64) -> String {
    format!("data-{generation}.mdb")
}

impl Lmdb {
    /// Opens the engine in `dir`, which is created if it is absent.
    ///
    /// # Errors
    /// `Unusable` if another process has the directory open, or another version wrote it.
    /// `Corrupt` if a file is missing, damaged or another program's. `Io` if a system call fails,
    /// or the address space is too small. Each error names the file.
    pub fn open(dir: &Path, options: &Options) -> Result<Lmdb, EngineError> {
        create_dir(dir)?;
        restrict(dir)?;
        let lock = lock(dir)?;
        explain_faults(dir);
        let settings = Settings {
            map_bytes: (options.number(MAP_BYTES) as usize).next_multiple_of(MAP_STEP),
            read_ahead: options.flag(READ_AHEAD),
        };
        store::remove(&dir.join(NEW))?;
        let (head, point) = match Head::open(&dir.join(HEAD))? {
            Some(found) => found,
            None => {
                create(dir, settings)?;
                Head::open(&dir.join(HEAD))?.expect("the head was just created")
            }
        };
        let store = Store::open(&dir.join(data_name(point.generation)), settings, &point)?;
        // Remove other data files only after the open has succeeded. A damaged `head` may name a
        // missing file, and another file is then the only copy of the data.
        for generation in store::data_files(dir)? {
            if generation != point.generation {
                store::remove(&dir.join(data_name(generation)))?;
            }
        }
        let pin = store.read()?;
        Ok(Lmdb {
            dir: dir.to_path_buf(),
            settings,
            buffer_bytes: options.number(BUFFER_BYTES),
            reclaim_rate: reclaim_rate(options),
            writer: Mutex::new(Writer {
                head,
                generation: point.generation,
                pin,
                dirty: false,
                buffered: 0,
                durable_bytes: store.used_bytes(),
                changes: Changes::default(),
            }),
            store: RwLock::new(Arc::new(store)),
            reclaiming: ReclaimLock::default(),
            poison: Poison::default(),
            _lock: lock,
        })
    }

    fn store(&self) -> Arc<Store> {
        Arc::clone(&self.store.read())
    }

    /// Makes all commits durable.
    fn make_durable(&self, writer: &mut Writer) -> Result<(), EngineError> {
        if !writer.dirty {
            return Ok(());
        }
        let store = self.store();
        store.sync()?;
        let point = store.point(writer.generation)?;
        let pin = store.read()?;
        writer.head.write(&self.dir.join(HEAD), &point)?;
        // Move the pin only after `head` has the new state, because until then a crash reverts to
        // the old state.
        writer.pin = pin;
        writer.dirty = false;
        writer.buffered = 0;
        writer.durable_bytes = store.used_bytes();
        Ok(())
    }

    /// Returns whether buffered commits must be made durable, so that the pages they freed can be
    /// reused. That is the case once they have written enough bytes, or if the file grows although
    /// much of it is free.
    fn is_buffer_full(&self, writer: &Writer) -> Result<bool, EngineError> {
        /// The file may grow by the buffer size divided by this between two syncs. Otherwise a
        /// long-lived view, which blocks page reuse regardless, would cause a sync on every commit.
        const GROWTH_PART: u64 = 16;
        if writer.buffered >= self.buffer_bytes {
            return Ok(true);
        }
        let store = self.store();
        let used = store.used_bytes();
        if used.saturating_sub(writer.durable_bytes) < self.buffer_bytes / GROWTH_PART {
            return Ok(false);
        }
        Ok(used.saturating_sub(store.bytes_in_use()?) >= self.buffer_bytes)
    }
}

impl Drop for Lmdb {
    fn drop(&mut self) {
        if self.poison.reason().is_none() {
            // Buffered commits carry no durability guarantee, so an error can be ignored.
            let _ = self.make_durable(&mut self.writer.lock());
        }
    }
}

impl Lmdb {
    fn size(&self) -> Result<u64, EngineError> {
        Ok(self.store().file_bytes()? + HEAD_BYTES)
    }

    /// Returns the size of all tables' pages, from LMDB's own counters. Excludes the pages of the
    /// freelist.
    fn size_in_use(&self) -> Result<u64, EngineError> {
        self.poison.check()?;
        Ok(self.store().bytes_in_use()? + HEAD_BYTES)
    }
}

impl Engine for Lmdb {
    fn about(&self) -> &'static About {
        &ABOUT
    }

    fn view(&self) -> Result<Box<dyn View + '_>, EngineError> {
        self.poison.check()?;
        Ok(Box::new(LONG_KEYS.view(self.store().view()?)))
    }

    fn commit(&self, batch: &Batch, durability: Durability) -> Result<(), EngineError> {
        let mut writer = self.writer.lock();
        self.poison.check()?;
        Store::check(batch)?;
        if !batch.is_empty() {
            let store = self.store();
            let mut held = |table, key: &[u8]| store.clone().view()?.get(table, key);
            let batch =
                &*LONG_KEYS.fold(batch, &mut held).map_err(|error| self.poison.stop(error))?;
            writer.buffered += store.commit(batch).map_err(|error| self.poison.stop(error))?;
            writer.dirty = true;
            writer.changes.note(batch);
        }
        let due = durability == Durability::Durable
            || self.is_buffer_full(&writer).map_err(|error| self.poison.stop(error))?;
        if due {
            self.make_durable(&mut writer).map_err(|error| self.poison.stop(error))?;
        }
        Ok(())
    }

    fn space(&self) -> Result<Space, EngineError> {
        Ok(Space::new(self.size()?, self.size_in_use()?))
    }

    fn reclaim(&self) -> Result<Reclaimed, EngineError> {
        self.rebuild(self.reclaim_rate)
    }

    fn abilities(&self) -> Abilities<'_> {
        Abilities { files: Some(self), reclaiming: Some(self), ..Abilities::default() }
    }
}

impl Files for Lmdb {
    fn row_paths(&self) -> Vec<PathBuf> {
        Vec::from_iter(self.settings.read_ahead.then(|| self.store().path().to_path_buf()))
    }

    fn verify(&self, pace: Pace<'_>) -> Result<ControlFlow<()>, EngineError> {
        // A reclaim switches files under this lock.
        let writer = self.writer.lock();
        writer.head.verify_path(&self.dir.join(HEAD))?;
        self.store().verify_path()?;
        drop(writer);
        let path = self.store().path().to_path_buf();
        Ok(refresh_mapped(&path, &|bytes| self.store().unmap(bytes), pace))
    }
}

impl Reclaiming for Lmdb {
    fn cancel(&self) {
        self.reclaiming.cancel();
    }

    fn run_alone(&self) -> Result<Reclaimed, EngineError> {
        self.rebuild(ALONE)
    }

    fn room(&self) -> Option<u64> {
        None
    }
}

/// Creates the first data file and then the `head` that names it. A crash leaves either no `head`,
/// or both files.
fn create(dir: &Path, settings: Settings) -> Result<(), EngineError> {
    for generation in store::data_files(dir)? {
        let path = dir.join(data_name(generation));
        // A new file has a single transaction, which creates the tables. A file with more
        // transactions must once have had a `head`.
        if store::newest_transaction(&path)? > 1 {
            return Err(corrupt(
                &dir.join(HEAD),
                format!("the file is missing, but {} holds data", path.display()),
            ));
        }
        store::remove(&path)?;
    }
    let generation = first_generation();
    let (data, new) = (dir.join(data_name(generation)), dir.join(NEW));
    let store = Store::create(&new, settings)?;
    store.sync()?;
    let point = store.point(generation)?;
    drop(store);
    fs::rename(&new, &data).map_err(|error| failed("rename", &new, error))?;
    store::remove(&new)?;
    sync_dir(dir)?;
    Head::create(dir, HEAD, &point)?;
    sync_new_dir(dir)
}

/// Returns the number of the first data file. It is the current time, so that data files of
/// different directories have different names. The LMDB bindings identify open files by path and
/// refuse to open a path twice, but a directory can be renamed to the path of another whose files
/// are still open.
fn first_generation() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    // If the clock is before 1970, any number will do.
    now.map_or(1, |now| now.as_nanos() as u64)
}

fn corrupt(path: &Path, what: impl Into<String>) -> EngineError {
    EngineError::Corrupt { at: path.display().to_string(), what: what.into() }
}

#[cfg(test)]
mod tests;
