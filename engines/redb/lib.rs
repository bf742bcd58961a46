//! The default engine: redb, a copy-on-write B-tree in a single file. Large values are stored in a
//! second file, the value file.
//!
//! In `dir`:
//!
//! | file | holds |
//! |---|---|
//! | `data.redb` | the tables, under their bbolt names, and the engine's own tables |
//! | `values-N` | large values; `data.redb` records the current N, and files with other numbers are removed on opening |
//! | `data.redb.new` | an unfinished database, from [`Engine::reclaim`] or the first start; removed on opening |
//! | `lock` | nothing; locked by the process that has the engine open |
//!
//! A buffered commit stays in memory until the next durable commit or a clean shutdown, either of
//! which makes all commits durable. Buffered commits take at most half the cache; older commits
//! spill into free pages of the file. After a crash, the file holds the state of the last durable
//! commit. Opening it takes milliseconds, because each durable commit records which pages are free.
//!
//! Freed pages are reused only after a durable commit, so a long run of buffered commits grows the
//! file. Views between two commits share a read transaction. An open view keeps the pages that
//! later commits free from being reused, so the file grows while a view is open.
//!
//! The reported `size` is the space that the files occupy. `data.redb` may be larger, because redb
//! doubles its length when it grows.

#![forbid(unsafe_code)]

mod block_sums;
mod disk;
mod meta_table;
mod parts;
mod reclaim;
mod shrink;
mod store;
mod usage;
mod values;
mod write;
mod write_coalescing;

use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use engine_api::{
    Abilities, About, Batch, Durability, Engine, EngineError, Files, InPlace, OptionKind,
    OptionSpec, Options, Pace, Reclaim, Reclaimed, Reclaiming, Shrink, Space, Survives, View,
};
use engine_shared::compression::COMPRESSION;
use engine_shared::files::{
    Lock, create_dir, exists, failed, lock, remove_if_there, restrict, sync_new_dir,
};
use engine_shared::poison::Poison;
use engine_shared::reclaim::{ALONE, Changes, RECLAIM_RATE, ReclaimLock, reclaim_rate};
use engine_shared::refresh::refresh;
use parking_lot::{Mutex, RwLock};

use store::{Snapshot, Store};

const DATA: &str = "data.redb";
const NEW: &str = "data.redb.new";

const CACHE_BYTES: &str = "cache-bytes";

/// The guarantees and options of the engine.
pub const ABOUT: About = About {
    name: "redb",
    summary: "copy-on-write B-tree, with large values beside it; the default",
    buffered_survives: Survives::OrderlyEnd,
    durable_survives: Survives::PowerLoss,
    reclaim: Reclaim::Online,
    key_bytes_max: None,
    value_bytes_max: None,
    memory: "pages read and not yet written, up to cache-bytes, and up to half as much during a durable commit; during \
             reclaim 8 MiB more and up to 64 MiB of changed keys, at its end as much again as cache-bytes",
    files: "a file that grows by doubling, of which only the blocks in use are occupied; a second one for values of \
            2 KiB or more, which never shrinks but by reclaim",
    options: &[
        OptionSpec {
            name: CACHE_BYTES,
            kind: OptionKind::Number { min: 1 << 20, max: usize::MAX as u64, unit: "bytes" },
            // The kernel caches the file too, so a miss costs only a system call. With half of
            // this, commits of 10,000 rows are a sixth slower.
            default: "8388608",
            help: "memory for pages read and not yet written",
        },
        RECLAIM_RATE,
        COMPRESSION,
    ],
};

/// The redb engine, open on one directory.
pub struct Redb {
    dir: PathBuf,
    cache_bytes: usize,
    /// The copy rate of a reclaim in bytes per second, or 0 if none is set.
    reclaim_rate: u64,
    /// Held for the duration of a commit, which serialises commits. Guards the keys that changed
    /// while a reclaim is running.
    writer: Mutex<Changes>,
    shared: RwLock<Shared>,
    reclaiming: ReclaimLock,
    poison: Poison,
    // This field is dropped last, so that another process cannot open the directory before the file
    // is closed.
    _lock: Lock,
}

struct Shared {
    store: Arc<Store>,
    /// A snapshot of the last commit, created when a view first needs it.
    snapshot: Option<Arc<Snapshot>>,
}

impl Redb {
    /// Opens the engine in `dir`, which is created if it is absent.
    ///
    /// # Errors
    /// `Unusable` if another process has the directory open or the file is another program's,
    /// `Corrupt` if the file is damaged, and `Io` if a system call fails. Each error names the
    /// file.
    pub fn open(dir: &Path, options: &Options) -> Result<Redb, EngineError> {
        create_dir(dir)?;
        restrict(dir)?;
        let lock = lock(dir)?;
        let cache_bytes = options.number(CACHE_BYTES) as usize;
        let (data, new) = (dir.join(DATA), dir.join(NEW));
        remove_if_there(&new)?;
        if !exists(&data)? {
            refuse_lone_values(dir)?;
            // Create the file under a temporary name, so that a crash leaves either no file or a
            // complete one.
            drop(Store::create(&new, 0, cache_bytes)?);
            fs::rename(&new, &data).map_err(|error| failed("rename", &new, error))?;
            sync_new_dir(dir)?;
        }
        let store = Arc::new(Store::open(&data, &data, cache_bytes)?);
        // Other value files are leftovers of a reclaim. The store has synced the directory, so a
        // crash cannot bring back the redb file that uses them.
        for path in values::paths(dir)?.iter().filter(|path| *path != store.values().file.path()) {
            remove_if_there(path)?;
        }
        store.disk().put_in_use();
        if options.is_alone() {
            store.start_bulk_load();
        }
        Ok(Redb {
            dir: dir.to_path_buf(),
            cache_bytes,
            reclaim_rate: reclaim_rate(options),
            writer: Mutex::default(),
            shared: RwLock::new(Shared { store, snapshot: None }),
            reclaiming: ReclaimLock::default(),
            poison: Poison::default(),
            _lock: lock,
        })
    }

    /// Whether opening had to scan the entire file to find its free pages. That happens after a
    /// crash before the first durable commit, or after a disk failure.
    pub fn repaired(&self) -> bool {
        self.shared.read().store.repaired()
    }

    fn store(&self) -> Arc<Store> {
        Arc::clone(&self.shared.read().store)
    }

    /// Commits for the holder of the writer's lock, which guards `changes`.
    fn commit_as(
        &self,
        changes: &mut Changes,
        batch: &Batch,
        durability: Durability,
    ) -> Result<(), EngineError> {
        self.poison.check()?;
        self.store().commit(batch, durability).map_err(|error| self.poison.stop(error))?;
        changes.note(batch);
        let outdated = self.shared.write().snapshot.take();
        // Closing a read transaction takes redb's own locks, so do it after releasing `shared`.
        drop(outdated);
        Ok(())
    }

    fn snapshot(&self) -> Result<Arc<Snapshot>, EngineError> {
        if let Some(snapshot) = &self.shared.read().snapshot {
            return Ok(Arc::clone(snapshot));
        }
        // Create and cache the snapshot under one lock, or a commit in between could leave a stale
        // snapshot cached.
        let mut shared = self.shared.write();
        if let Some(snapshot) = &shared.snapshot {
            return Ok(Arc::clone(snapshot));
        }
        let snapshot = Arc::new(shared.store.snapshot()?);
        shared.snapshot = Some(Arc::clone(&snapshot));
        Ok(snapshot)
    }
}

impl Redb {
    /// Returns the disk usage of redb's file and the value file. redb's file can be longer than the
    /// space it occupies, since redb doubles the length whenever it needs more.
    fn size(&self) -> Result<u64, EngineError> {
        // Committed rows in memory will soon be in the file, so a quota must count them.
        let store = self.store();
        Ok(store.size()?.max(occupied(store.live_bytes())))
    }

    /// Returns an estimate, because redb's exact figure needs a walk of all pages. The estimate is
    /// the file header, plus the bytes of all rows, plus a sixteenth for page headers and branches.
    /// It ignores the space that deletes have left unused within pages.
    fn size_in_use(&self) -> u64 {
        occupied(self.store().live_bytes())
    }
}

impl Engine for Redb {
    fn about(&self) -> &'static About {
        &ABOUT
    }

    fn view(&self) -> Result<Box<dyn View + '_>, EngineError> {
        self.poison.check()?;
        Ok(Box::new(self.snapshot()?))
    }

    fn commit(&self, batch: &Batch, durability: Durability) -> Result<(), EngineError> {
        let mut changes = self.writer.lock();
        self.poison.check()?;
        batch.refuse_empty_keys()?;
        if batch.is_empty() && durability == Durability::Buffered {
            return Ok(());
        }
        let store = self.store();
        self.commit_as(&mut changes, batch, durability)?;
        drop(changes);
        // Start writeback early. Otherwise the next durable commit has to sync everything that has
        // spilled, and a slow commit stalls the applier.
        store.start_write_back();
        Ok(())
    }

    fn space(&self) -> Result<Space, EngineError> {
        let (store, size, in_use) = (self.store(), self.size()?, self.size_in_use());
        let after_reclaim = store.usage().size_after_reclaim().max(in_use).min(size);
        let value_file = Some(store.values().state(size, after_reclaim));
        Ok(Space { after_reclaim, value_file, ..Space::new(size, in_use) })
    }

    fn reclaim(&self) -> Result<Reclaimed, EngineError> {
        self.rebuild(self.reclaim_rate)
    }

    fn abilities(&self) -> Abilities<'_> {
        Abilities {
            files: Some(self),
            reclaiming: Some(self),
            shrink: Some(self),
            ..Abilities::default()
        }
    }
}

impl Files for Redb {
    fn row_paths(&self) -> Vec<PathBuf> {
        vec![self.dir.join(DATA), self.store().values().file.path().to_path_buf()]
    }

    fn verify(&self, pace: Pace<'_>) -> Result<ControlFlow<()>, EngineError> {
        const SLICE_BLOCKS: usize = 256;
        // A reclaim switches files under this lock, and poisons the engine if it fails halfway.
        let writer = self.writer.lock();
        self.poison.check()?;
        self.store().verify_paths()?;
        drop(writer);
        let mut flow = self.row_paths().iter().try_for_each(|path| refresh(path, pace));
        let (mut at, end) = (0, self.store().disk().sums.end());
        while at < end && flow.is_continue() {
            let blocks = SLICE_BLOCKS.min(end - at);
            self.store().verify_blocks(at..at + blocks)?;
            at += blocks;
            flow = pace((blocks * block_sums::BLOCK) as u64);
        }
        Ok(flow)
    }
}

impl Reclaiming for Redb {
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

impl Shrink for Redb {
    fn estimate(&self) -> InPlace {
        let store = self.store();
        let free_bytes = store.values().file.length().saturating_sub(store.values().value_bytes());
        InPlace::new(free_bytes, false)
    }

    fn run(&self, is_alone: bool) -> Result<Reclaimed, EngineError> {
        self.shrink_at(if is_alone { ALONE } else { self.reclaim_rate })
    }
}

/// Fails if `dir` has a non-empty value file. Its redb file may only have been moved away, and a
/// new engine would overwrite the values.
fn refuse_lone_values(dir: &Path) -> Result<(), EngineError> {
    let Some(path) = values::any_filled(dir)? else { return Ok(()) };
    let what = format!("the file is missing, but {} has its large values", path.display());
    Err(EngineError::Corrupt { at: dir.join(DATA).display().to_string(), what })
}

/// Estimates the file space that `live` bytes of rows need. Never returns 0, because clients treat
/// a size of 0 as missing.
fn occupied(live: u64) -> u64 {
    HEADER_BYTES + live + live / 16
}

/// The size of the header page at the start of every file.
const HEADER_BYTES: u64 = 4096;

#[cfg(test)]
mod tests;
