//! The private directory for the copy, and the limits that keep the rehearsal from harming etcd.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use engine_api::{Batch, Durability};
use engine_shared::files::free_bytes;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use quorate_flags::number::size;
use quorate_storage::FileError;
use quorate_storage::offline::backend::NamedEngine;
use quorate_storage::offline::error::OfflineError;
use tempfile::TempDir;

use crate::context::{Context, POLL, check_signal};
use crate::report::{Stop, failed};
use crate::settings::Directories;

const PREFIX: &str = "quorate-rehearse-";
/// The disk space to leave free: several WAL segments, for etcd and for the copy.
const DISK_RESERVE: u64 = 512 << 20;
const MEMORY_RESERVE: u64 = 256 << 20;
/// The number of bytes written between two fsyncs, which bounds how much data etcd's own fsyncs can
/// queue behind.
const STEP_BYTES: u64 = 4 << 20;

pub struct Scratch<'a> {
    dir: TempDir,
    context: &'a Context,
    /// The write rate limit in bytes per second, or 0 for no limit.
    rate: u64,
    step_bytes: u64,
    step_began: Instant,
}

impl<'a> Scratch<'a> {
    pub fn create(
        named: Option<&Path>,
        etcd: Option<&Directories>,
        mib_per_second: u32,
        context: &'a Context,
    ) -> Result<Self, Stop> {
        let etcds = Vec::from_iter(etcd.into_iter().flat_map(|it| [&it.data, &it.wal]));
        let dir = match named {
            Some(parent) => {
                let parent = fs::canonicalize(parent).map_err(FileError::at("find", parent))?;
                if etcds.iter().flat_map(fs::canonicalize).any(|dir| parent.starts_with(dir)) {
                    return Err(failed("--scratch is inside etcd's directory: name another one"));
                }
                private_dir(&parent)?
            }
            None => default_dir(&etcds)?,
        };
        for other in dir.path().parent().into_iter().flat_map(fs::read_dir).flatten().flatten() {
            if other.file_name().to_string_lossy().starts_with(PREFIX) && other.path() != dir.path()
            {
                context.tell(format_args!(
                    "warning: {} holds a copy of etcd's data: remove it, unless another rehearsal runs",
                    other.path().display()
                ));
            }
        }
        // Release builds abort on panic without running `Drop`, so the panic hook removes the
        // directory.
        let (path, report) = (dir.path().to_owned(), std::panic::take_hook());
        std::panic::set_hook(Box::new(move |panic| {
            fs::remove_dir_all(&path).ok();
            report(panic);
        }));
        let rate = u64::from(mib_per_second) << 20;
        Ok(Scratch { dir, context, rate, step_bytes: 0, step_began: Instant::now() })
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Fails unless `disk` bytes of disk and `memory` bytes of memory are free, in addition to the
    /// reserves.
    pub fn check_room(&self, disk: u64, memory: u64) -> Result<(), Stop> {
        let memory = memory + MEMORY_RESERVE + if is_tmpfs(self.path()) { disk } else { 0 };
        let (disk, free) = (disk + DISK_RESERVE, free_bytes(self.path()).unwrap_or(0));
        if free < disk {
            let (path, free, disk) = (self.path().display(), size(free), size(disk));
            return Err(failed(format!(
                "{path} has {free} free, and the rehearsal needs {disk}: name another --scratch"
            )));
        }
        let available = (self.context.daemon.available_memory)();
        if available < memory {
            let (available, memory) = (size(available), size(memory));
            return Err(failed(format!(
                "{available} of memory are available, and the rehearsal needs {memory}: run it on \
                 another machine"
            )));
        }
        Ok(())
    }

    /// Throttles writes. After every `STEP_BYTES` it calls `sync`, and sleeps as long as the rate
    /// limit requires.
    pub fn pace(
        &mut self,
        bytes: usize,
        sync: impl FnOnce() -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        self.step_bytes += bytes as u64;
        if self.step_bytes >= STEP_BYTES {
            sync()?;
            self.check_room(0, 0)?;
            let micros = (self.step_bytes * 1_000_000).checked_div(self.rate).unwrap_or(0);
            while let Some(left) =
                Duration::from_micros(micros).checked_sub(self.step_began.elapsed())
            {
                check_signal()?;
                std::thread::sleep(left.min(POLL));
            }
            (self.step_bytes, self.step_began) = (0, Instant::now());
        }
        check_signal()
    }

    /// Throttles a compaction. Its deletes are in revision order, so a few of them share a page and
    /// each counts as 1 KiB.
    pub fn pace_deletes(&mut self, copy: &NamedEngine, deletes: usize) -> Result<(), OfflineError> {
        self.pace(deletes << 10, || sync(copy)).map_err(|stop| OfflineError::Refused(stop.reason))
    }
}

pub fn sync(copy: &NamedEngine) -> Result<(), Stop> {
    Ok(copy.engine.commit(&Batch::default(), Durability::Durable)?)
}

impl Drop for Scratch<'_> {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(self.path()) {
            let path = self.path().display();
            self.context.tell(format!("warning: remove {path}, which holds etcd's data: {error}"));
        }
    }
}

fn private_dir(parent: &Path) -> Result<TempDir, FileError> {
    let mut builder = tempfile::Builder::new();
    builder.prefix(PREFIX).permissions(Permissions::from_mode(0o700));
    builder.tempdir_in(parent).map_err(FileError::at("create a directory in", parent))
}

fn is_tmpfs(dir: &Path) -> bool {
    statfs(dir).is_ok_and(|found| found.filesystem_type() == TMPFS_MAGIC)
}

fn default_dir(etcds: &[&PathBuf]) -> Result<TempDir, Stop> {
    // This user may not have access to etcd's directory, so fall back to its nearest accessible
    // ancestor.
    let device = |dir: &Path| Some(dir.ancestors().find_map(|it| fs::metadata(it).ok())?.dev());
    let taken = Vec::from_iter(etcds.iter().filter_map(|dir| device(dir)).chain(locked_by_etcd()));
    [std::env::temp_dir(), "/var/tmp".into(), ".".into()]
        .iter()
        .flat_map(fs::canonicalize)
        .filter(|dir| !is_tmpfs(dir) && device(dir).is_some_and(|it| !taken.contains(&it)))
        .find_map(|dir| private_dir(&dir).ok())
        .ok_or_else(|| {
            failed(
                "no place for the copy: the temporary and the current directory are on tmpfs, on \
                 etcd's file system, or read-only. Name a directory with --scratch, if possible on \
                 another disk than etcd's",
            )
        })
}

/// Returns the devices on which a process named etcd holds a file lock. This finds etcd's file
/// system even without its settings.
fn locked_by_etcd() -> Vec<u64> {
    // A line looks like this: 1: FLOCK  ADVISORY  WRITE 4711 fe:00:1234 0 EOF
    let device = |line: &str| {
        let mut words = line.split_whitespace().skip(4);
        let name = fs::read_to_string(format!("/proc/{}/comm", words.next()?)).ok()?;
        let mut numbers = words.next()?.split(':').map(|it| u64::from_str_radix(it, 16).ok());
        let device = nix::sys::stat::makedev(numbers.next()??, numbers.next()??);
        name.starts_with("etcd").then_some(device)
    };
    fs::read_to_string("/proc/locks").unwrap_or_default().lines().filter_map(device).collect()
}
