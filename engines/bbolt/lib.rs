//! Reads and writes etcd's own database file, so that a data directory can move from etcd to
//! Quorate and back.
//!
//! In `dir`, which is `member/snap` of a data directory:
//!
//! | file | holds |
//! |---|---|
//! | `db` | the tables, as buckets of a bbolt file; locked with `flock` while open, as in etcd |
//! | `db.tmp.checksums` | a checksum for each page; rebuilt if it is missing or belongs to another database |
//! | `db.tmp.reclaim` | an unfinished database, from [`Engine::reclaim`] or the first start; both this engine and etcd remove it on opening |
//!
//! A buffered commit stays in memory until the next durable commit or a clean shutdown, either of
//! which makes all commits durable. Once dirty pages exceed half the cache size, they are written
//! early, to pages that the last durable state does not use. After a crash, the file holds the
//! state of the last durable commit.
//!
//! Pages are read with `pread` into the engine's own cache, not through a memory map as in bbolt.
//! This has three advantages. An unreadable sector, or a file that another program truncates,
//! causes a descriptive error instead of killing the process. Memory use is bounded. Each page is
//! checked once, when it enters the cache. The cost is a copy from the OS page cache on each cache
//! miss.
//!
//! Like etcd, the engine does not store the freelist by default. Opening a file then reads all of
//! it once, to find the free pages and check its integrity. A stored freelist is trusted, as in
//! bbolt; [`Bbolt::check`] detects a wrong one.
//!
//! An open view keeps the pages that it sees from being reused, so the file grows while a view is
//! open.

#![forbid(unsafe_code)]

mod cache;
mod check;
mod checksums;
mod committer;
mod disk;
pub mod format;
mod opening;
mod reclaim;
mod shrink;
mod space;
mod store;
mod tree;
mod version;

use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use engine_api::{
    Abilities, About, Batch, Checksums, Durability, Engine, EngineError, InPlace, OptionKind,
    OptionSpec, Options, Pace, Reclaim, Reclaimed, Reclaiming, Shrink, Space, Survives, View,
};
use engine_shared::files::{create_dir, failed, parent, remove_if_there};
use engine_shared::poison::Poison;
use engine_shared::reclaim::{ALONE, Changes, RECLAIM_RATE, ReclaimLock, reclaim_rate};
use engine_shared::replace::{beside, dir_of, follow_links};
use failpoint::failpoint;
use parking_lot::{Mutex, MutexGuard, RwLock};

pub use check::{CheckStats, PageSet};
pub use checksums::received::PageSums;
pub use opening::verify;

use checksums::log::{self, ChecksumLog};
use committer::{Committer, Settings};
use disk::{Files, OsFiles};
use format::{LONG_KEYS, VALUE_BYTES_MAX};
use version::Snapshot;

/// The name of the file in its directory.
pub const DATA: &str = "db";
/// The file name suffix of an unfinished copy. At startup, etcd removes files whose names begin
/// with `db.tmp`.
const NEW_SUFFIX: &str = ".tmp.reclaim";

/// The file name suffix of the page checksums. etcd ignores or removes a file of this name, but may
/// warn about other names.
pub const CHECKSUMS_SUFFIX: &str = ".tmp.checksums";
/// The file name suffix of the checksums of a file that is about to become [`DATA`]. The two
/// renames are not atomic, so the engine tries both names when it opens.
pub const NEXT_CHECKSUMS_SUFFIX: &str = ".tmp.checksums.next";

const CACHE_BYTES: &str = "cache-bytes";
const SYNC_FREELIST: &str = "sync-freelist";

/// The guarantees and options of the engine.
pub const ABOUT: About = About {
    name: "bbolt",
    summary: "etcd's own file: a data directory can be taken over from etcd and given back",
    buffered_survives: Survives::OrderlyEnd,
    durable_survives: Survives::PowerLoss,
    reclaim: Reclaim::Online,
    key_bytes_max: None,
    value_bytes_max: Some(VALUE_BYTES_MAX as u64),
    memory: "pages read and not yet written, up to cache-bytes and half as much, and 4 bytes for each page; twice that during reclaim",
    files: "one file, which never shrinks but by reclaim; the copy beside it meanwhile; a file of page checksums",
    options: &[
        OptionSpec {
            name: CACHE_BYTES,
            kind: OptionKind::Number { min: 1 << 20, max: usize::MAX as u64, unit: "bytes" },
            // The kernel caches the file too. With half of this, point reads are a tenth slower.
            default: "4194304",
            help: "memory for pages that were read; half as much again for those not yet written",
        },
        OptionSpec {
            name: SYNC_FREELIST,
            kind: OptionKind::Flag,
            default: "false",
            help: "store the list of free pages with each durable commit: opening need not read the whole \
                   file then, but each commit writes 8 bytes for each free page",
        },
        RECLAIM_RATE,
    ],
};

/// The bbolt engine, open on one directory.
pub struct Bbolt {
    /// The file [`DATA`], or its target if it is a symlink.
    data: PathBuf,
    settings: Settings,
    /// The copy rate of a reclaim in bytes per second, or 0 if none is set.
    reclaim_rate: u64,
    files: Arc<dyn Files>,
    /// Held for the duration of a commit, which serialises commits.
    writer: Mutex<Writer>,
    /// The state after the last commit.
    newest: RwLock<Arc<Snapshot>>,
    /// Kept outside `writer`, so that reading the flag never waits for a commit.
    has_checksums: AtomicBool,
    reclaiming: ReclaimLock,
    poison: Poison,
}

struct Writer {
    committer: Committer,
    /// The keys that changed while a reclaim is running.
    changes: Changes,
}

impl Bbolt {
    /// Opens the engine in `dir`, which is created if it is absent.
    ///
    /// # Errors
    /// `Unusable` if another process has the file open or it is not a bbolt file, `Corrupt` if it
    /// is damaged, and `Io` if a system call fails. Each error names the file.
    pub fn open(dir: &Path, options: &Options) -> Result<Bbolt, EngineError> {
        Bbolt::open_with(dir, options, Arc::new(OsFiles))
    }

    fn open_with(
        dir: &Path,
        options: &Options,
        files: Arc<dyn Files>,
    ) -> Result<Bbolt, EngineError> {
        let settings = Settings {
            cache_bytes: options.number(CACHE_BYTES) as usize,
            sync_freelist: options.flag(SYNC_FREELIST),
        };
        create_dir(dir)?;
        let named = dir.join(DATA);
        let data = follow_links(&named).map_err(|error| failed("open", &named, error))?;
        let (dir, new) = (dir_of(&data), beside(&data, NEW_SUFFIX));
        let in_use = |path: &Path| {
            EngineError::Unusable(format!("{} is in use by another process", path.display()))
        };
        let log = ChecksumLog::new(&files, &data, CHECKSUMS_SUFFIX);
        let (committer, is_new) = match files.open(&data, false) {
            Ok(Some(disk)) => {
                remove_if_there(&new)?;
                // The directory entry may not be durable yet, if the process that created it
                // crashed.
                sync_dir(&*files, dir)?;
                (Committer::open(disk, &data, settings, log)?, false)
            }
            Ok(None) => return Err(in_use(&data)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // Create the file under a temporary name, so that a crash leaves either no file or
                // a complete one.
                let disk = files
                    .open(&new, true)
                    .map_err(|error| failed("create", &new, error))?
                    .ok_or_else(|| in_use(&new))?;
                log::remove(&beside(&data, CHECKSUMS_SUFFIX))?;
                log::remove(&beside(&data, NEXT_CHECKSUMS_SUFFIX))?;
                let committer = Committer::create(disk, &data, settings, log)?;
                files.rename(&new, &data).map_err(|error| failed("rename", &new, error))?;
                sync_dir(&*files, dir)?;
                if let Some(parent) = parent(dir) {
                    sync_dir(&*files, parent)?;
                }
                (committer, true)
            }
            Err(error) => return Err(failed("open", &data, error)),
        };
        let newest = Arc::new(committer.snapshot());
        Ok(Bbolt {
            data,
            settings,
            reclaim_rate: reclaim_rate(options),
            files,
            has_checksums: AtomicBool::new(is_new || committer.log.is_begun()),
            writer: Mutex::new(Writer { committer, changes: Changes::default() }),
            newest: RwLock::new(newest),
            reclaiming: ReclaimLock::default(),
            poison: Poison::default(),
        })
    }

    /// Checks that each page is either free or used exactly once, and that all keys are sorted, as
    /// `bbolt check` does. Reads all pages in use, and blocks commits meanwhile.
    ///
    /// # Errors
    /// `Corrupt`, naming the page, or `Io`.
    pub fn check(&self) -> Result<CheckStats, EngineError> {
        self.writer.lock().committer.check()
    }

    fn note_checksums(&self, committer: &Committer) {
        self.has_checksums.fetch_or(committer.log.is_begun(), Ordering::Release);
    }

    /// Locks the writer. Fails if a commit has failed, because the file's content is then unknown.
    fn sound_writer(&self) -> Result<MutexGuard<'_, Writer>, EngineError> {
        let writer = self.writer.lock();
        self.poison.check()?;
        Ok(writer)
    }

    fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.newest.read())
    }
}

impl Engine for Bbolt {
    fn about(&self) -> &'static About {
        &ABOUT
    }

    fn view(&self) -> Result<Box<dyn View + '_>, EngineError> {
        self.poison.check()?;
        Ok(Box::new(LONG_KEYS.view(self.snapshot())))
    }

    fn commit(&self, batch: &Batch, durability: Durability) -> Result<(), EngineError> {
        failpoint!("beforeStartDBTxn");
        let mut writer = self.writer.lock();
        failpoint!("afterStartDBTxn");
        self.poison.check()?;
        batch.refuse_empty_keys()?;
        let newest = self.snapshot();
        let mut held = |table, key: &[u8]| newest.get(table, key);
        let batch = &*LONG_KEYS.fold(batch, &mut held).map_err(|error| self.poison.stop(error))?;
        drop(newest);
        writer.committer.put_in_use();
        let changed =
            writer.committer.commit(batch, durability).map_err(|error| self.poison.stop(error))?;
        self.note_checksums(&writer.committer);
        if changed {
            writer.changes.note(batch);
            let newest = Arc::new(writer.committer.snapshot());
            let outdated = std::mem::replace(&mut *self.newest.write(), newest);
            drop(outdated);
        }
        Ok(())
    }

    fn space(&self) -> Result<Space, EngineError> {
        // As in etcd, the size ends at the high-water mark. The file grows in steps, so it can be a
        // little larger.
        let newest = self.newest.read();
        Ok(Space::new(newest.store.size(), newest.store.size_in_use()))
    }

    fn reclaim(&self) -> Result<Reclaimed, EngineError> {
        self.rebuild(self.reclaim_rate)
    }

    fn abilities(&self) -> Abilities<'_> {
        Abilities {
            others_read: true,
            files: Some(self),
            reclaiming: Some(self),
            shrink: Some(self),
            checksums: Some(self),
        }
    }
}

impl engine_api::Files for Bbolt {
    /// A start has read the whole file.
    fn row_paths(&self) -> Vec<PathBuf> {
        Vec::new()
    }

    /// Reads the pages in use, in file order. A commit waits for one slice at most.
    fn verify(&self, pace: Pace<'_>) -> Result<ControlFlow<()>, EngineError> {
        let mut left = self.sound_writer()?.committer.begin_scrub()?;
        while !left.is_empty() {
            let writer = self.sound_writer()?;
            let bytes = writer.committer.scrub(&mut left)?;
            MutexGuard::unlock_fair(writer);
            if pace(bytes).is_break() {
                break;
            }
        }
        Ok(ControlFlow::Break(()))
    }
}

impl Reclaiming for Bbolt {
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

impl Shrink for Bbolt {
    fn estimate(&self) -> InPlace {
        let store = &self.snapshot().store;
        InPlace::new(store.size().saturating_sub(store.size_in_use()), true)
    }

    fn run(&self, is_alone: bool) -> Result<Reclaimed, EngineError> {
        self.shrink_at(if is_alone { ALONE } else { self.reclaim_rate })
    }
}

impl Checksums for Bbolt {
    fn are_complete(&self) -> bool {
        self.has_checksums.load(Ordering::Acquire)
    }

    fn extend(&self, bytes: u64) -> Result<ControlFlow<()>, EngineError> {
        let mut writer = self.sound_writer()?;
        let flow =
            writer.committer.add_checksums(bytes).map_err(|error| self.poison.stop(error))?;
        self.note_checksums(&writer.committer);
        Ok(flow)
    }
}

impl Drop for Bbolt {
    fn drop(&mut self) {
        let committer = &mut self.writer.get_mut().committer;
        // Skip the flush if the database file has been replaced, because the flush could overwrite
        // the new file's checksum log.
        let is_replaced = matches!(
            committer.store().disk.verify_path(&self.data),
            Err(EngineError::Corrupt { .. })
        );
        if self.poison.reason().is_none() && !is_replaced {
            // The error cannot be returned from here. On failure, the file keeps the last durable
            // state.
            let _ = committer.flush();
        }
    }
}

/// Syncs the directory entries of `dir`.
fn sync_dir(files: &dyn Files, dir: &Path) -> Result<(), EngineError> {
    files.sync_dir(dir).map_err(|error| failed("sync directory", dir, error))
}

#[cfg(test)]
mod tests;
