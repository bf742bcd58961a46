//! LMDB: a copy-on-write B-tree in a single file that is read through a memory map, so a row is found in the page cache
//! itself. docs/benchmarks/engines.md compares it with the other engines.
//!
//! In `dir`:
//!
//! | file | holds |
//! |---|---|
//! | `data-N.mdb` | the tables, under their bbolt names; `N` begins with the time and grows by 1 with each reclaim |
//! | `data-N.mdb-lock` | LMDB's table of readers, 512 KiB; made anew on opening |
//! | `head` | `N`, and the last durable state of that file: see the module `head` |
//! | `new.mdb` | the first data file before it is complete; removed on opening, as are data files that `head` does not name |
//! | `lock` | nothing; locked by the process that has the engine open |
//!
//! # Durability
//! LMDB knows two ways to commit: with syncs, or without any syncs and with a file that a power loss can ruin. This
//! engine commits in the second way, and protects the file itself:
//!
//! - A durable commit syncs the data file and then writes its meta page to `head`, with a checksum. These are two
//!   syncs, as many as LMDB's own durable commit makes.
//! - A read transaction stays open on the last durable state, so LMDB writes over none of its pages.
//! - Opening copies the meta page from `head` into the data file. So the file is in its last durable state, whatever
//!   later writes reached the disk, in whichever order.
//!
//! So buffered commits cost no sync and no memory of the engine's own. Views read them like all others. A crash of the
//! machine or of the process loses them whole. LMDB's own compromise, which leaves only the meta page unsynced, syncs
//! the data each time.
//!
//! An orderly drop makes buffered commits durable. The pages that they free can be reused only after a durable commit.
//! So a commit is made durable when the commits since the last durable commit have written `buffer-bytes`, or when the
//! file grows while that much of it is free.
//!
//! # Limits
//! - LMDB takes keys of 1982 bytes here. `engine_shared::long_keys` says how longer keys are stored.
//! - The file cannot outgrow `map-bytes` of address space, which is reserved on opening. The default costs nothing on
//!   64-bit Linux, where a process has 128 times as much. A commit beyond it fails as on a full disk.
//! - An open view keeps the pages that later commits free from being reused, so the file grows while a view is open. At
//!   most 8192 views can be open at once; the next view fails.
//! - Memory is the page cache: pages of the file count as the process's memory, and the system takes them back when it
//!   needs to. Only the changes of a commit are held apart until they are written.
//! - LMDB has no checksums. Opening notices a file that is shorter than it was, that belongs to an earlier state, or
//!   that is another program's, and a `head` without a whole slot. Each state is in two slots of `head`, so damage of a
//!   single slot loses nothing. Damage of both slots of the newest state looks like a write that a power loss cut
//!   short. Then the state before is opened, and some of its pages may have been reused.
//! - A page that the disk has changed is noticed only if it leads nowhere. Otherwise `engine_checked` has to notice it. A
//!   page whose inner structure is damaged can end the process. A read error of the disk ends the process too (SIGBUS),
//!   as with every memory map. A message on the standard error then names the directory.
//! - A full disk is only an error. LMDB writes to its lock file through a map, where a full disk would be a SIGBUS, so
//!   the engine fills this file before. A file system that copies overwritten blocks (btrfs, ZFS) has no block set
//!   aside for that, and keeps the risk.
//! - The data file belongs to machines of the same byte order and word size.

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
    About, Batch, Durability, Engine, EngineError, OptionKind, OptionSpec, Options, Reclaim,
    Reclaimed, Survives, View,
};
use engine_shared::files::{Lock, create_dir, failed, lock, restrict, sync_dir, sync_new_dir};
use engine_shared::long_keys::LongKeys;
use engine_shared::poison::Poison;
use engine_shared::reclaim::{ALONE, Changes, RECLAIM_RATE, ReclaimLock, reclaim_rate};
use engine_shared::refresh::refresh;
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

/// The form of longer keys.
const LONG_KEYS: LongKeys = LongKeys::new(KEY_BYTES_MAX);

/// The step of map sizes: a multiple of every platform's page size.
const MAP_STEP: usize = 1 << 16;

/// The promises and options of the engine.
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
            help: "address space to reserve: the file cannot outgrow it, and twice as much during reclaim",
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
    ],
};

/// The engine over one directory.
pub struct Lmdb {
    dir: PathBuf,
    settings: Settings,
    buffer_bytes: u64,
    /// The bytes a second that reclaim copies; 0 if no rate is set.
    reclaim_rate: u64,
    /// Held by a commit from its start to its end: one committer at a time.
    writer: Mutex<Writer>,
    store: RwLock<Arc<Store>>,
    reclaiming: ReclaimLock,
    poison: Poison,
    // last: another process may open the directory only when the files are closed
    _lock: Lock,
}

struct Writer {
    head: Head,
    generation: u64,
    /// A reader of the last durable state, which keeps the pages of this state from being reused.
    pin: ReadTxn,
    /// Whether there are commits that are not durable. The next fields are the bytes that these commits have written,
    /// and the length of the file before them.
    dirty: bool,
    buffered: u64,
    durable_bytes: u64,
    /// The changed keys, for a reclaim.
    changes: Changes,
}

fn data_name(generation: u64) -> String {
    format!("data-{generation}.mdb")
}

impl Lmdb {
    /// Opens the engine in `dir`, which is created if it is absent.
    ///
    /// # Errors
    /// `Unusable`: another process has it open, another version wrote it, or the address space is too small. `Corrupt`: a file is
    /// missing, damaged, or another program's. `Io`: the system refused. Each names the file.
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
        // not earlier: a damaged head may name a missing file, and then another file is all that is left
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
        // not earlier: until the head has the new state, a crash leads back to the old state
        writer.pin = pin;
        writer.dirty = false;
        writer.buffered = 0;
        writer.durable_bytes = store.used_bytes();
        Ok(())
    }

    /// Whether buffered commits must become durable now, so that the pages that they freed can be reused. This is so if
    /// they have written enough bytes, or if the file grows although much of it is free.
    fn is_buffer_full(&self, writer: &Writer) -> Result<bool, EngineError> {
        /// The file may grow by this part of the buffer between two syncs: a long view, which keeps pages
        /// from being reused whatever we do, must not cause one for each commit.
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
            // commits that cannot be made durable here were never promised
            let _ = self.make_durable(&mut self.writer.lock());
        }
    }
}

impl Engine for Lmdb {
    fn about(&self) -> &'static About {
        &ABOUT
    }

    fn row_files(&self) -> Vec<PathBuf> {
        Vec::from_iter(self.settings.read_ahead.then(|| self.store().path().to_path_buf()))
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

    fn size(&self) -> Result<u64, EngineError> {
        Ok(self.store().file_bytes()? + HEAD_BYTES)
    }

    /// The pages of all tables, as LMDB counts them in each commit, without the pages that list free pages.
    fn size_in_use(&self) -> Result<u64, EngineError> {
        self.poison.check()?;
        Ok(self.store().bytes_in_use()? + HEAD_BYTES)
    }

    fn reclaim(&self) -> Result<Reclaimed, EngineError> {
        self.rebuild(self.reclaim_rate)
    }

    fn reclaim_alone(&self) -> Result<Reclaimed, EngineError> {
        self.rebuild(ALONE)
    }

    fn cancel_reclaim(&self) {
        self.reclaiming.cancel();
    }

    fn scrub_files(
        &self,
        pace: &mut dyn FnMut(u64) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, EngineError> {
        // a reclaim switches files under this lock
        let writer = self.writer.lock();
        writer.head.verify_path(&self.dir.join(HEAD))?;
        self.store().verify_path()?;
        drop(writer);
        let path = self.store().path().to_path_buf();
        Ok(refresh(&path, pace))
    }
}

/// Makes the first data file and then the head that names it; a crash leaves no head, or both.
fn create(dir: &Path, settings: Settings) -> Result<(), EngineError> {
    for generation in store::data_files(dir)? {
        let path = dir.join(data_name(generation));
        // a new file has a single transaction, which makes the tables; a file with more transactions once had a head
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

/// The number of the first data file. It is the current time, so that data files of different directories have
/// different names. The bindings identify open files by path and refuse to open a path twice, but a directory can take
/// the path of another directory whose files are still open.
fn first_generation() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    // a clock before 1970 is as good a beginning as any
    now.map_or(1, |now| now.as_nanos() as u64)
}

fn corrupt(path: &Path, what: impl Into<String>) -> EngineError {
    EngineError::Corrupt { at: path.display().to_string(), what: what.into() }
}

#[cfg(test)]
mod tests;
