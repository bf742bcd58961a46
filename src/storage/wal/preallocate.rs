//! Makes the next segment, on a thread of its own, while the current segment is written.
//!
//! It is filled with zeros only as fast as the current segment fills. Zeroing it in one run would
//! keep the disk busy while the WAL waits for it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use super::{WalError, WalOptions};
use crate::FileError;
use crate::disk::{Disk, DiskFile, LockKind, OpenMode, SharedDisk};

/// etcd's names for a segment that is not complete yet.
pub(super) const SPARES: [&str; 2] = ["0.tmp", "1.tmp"];

/// Zeros mostly go in slices of this size, because a sync of the WAL waits for the slice that the
/// disk is writing.
const SLICE_BYTES: u64 = 256 << 10;

/// Zeros are synced after this many bytes. Where they go through the cache, the disk gets them only
/// then.
const SYNC_BYTES: u64 = 4 * SLICE_BYTES;

/// If the WAL takes at least this many writes for [`SLICE_BYTES`], slices have [`SYNC_BYTES`].
/// About one sync in a thousand then waits for zeros. With short slices, such syncs would be a
/// large part of the slowest 1% (p99).
const SMALL_WRITES: u64 = 256;

/// A segment to be: empty, allocated, locked, under a temporary name.
#[derive(Debug)]
pub(super) struct PreallocatedSegment {
    pub(super) path: PathBuf,
    pub(super) file: Box<dyn DiskFile>,
    /// The end of the written zeros in the file.
    pub(super) zeroed: u64,
}

pub(super) fn prepare(
    disk: &dyn Disk,
    path: &Path,
    options: &WalOptions,
) -> Result<PreallocatedSegment, FileError> {
    let file = disk.open(path, OpenMode::WriteOrCreate).map_err(FileError::at("create", path))?;
    // Before the file is emptied: two new members may have been given the same directory.
    if !file.try_lock(LockKind::Range).map_err(FileError::at("lock", path))? {
        let held = std::io::Error::from(std::io::ErrorKind::ResourceBusy);
        return Err(FileError::at("lock", path)(held));
    }
    file.set_size(0).map_err(FileError::at("truncate", path))?;
    options.allocate(&*file).map_err(FileError::at("allocate", path))?;
    Ok(PreallocatedSegment { path: path.to_path_buf(), file, zeroed: 0 })
}

/// The thread that makes the next segment while the current one is written.
#[derive(Debug)]
pub(super) struct Preallocator {
    /// A message for each call of [`Preallocator::proceed`]; `None` if the segment could not be made.
    ready: Receiver<Option<PreallocatedSegment>>,
    disk: SharedDisk,
    go: Option<SyncSender<()>>,
    shared: Arc<PreallocatorShared>,
    thread: Option<JoinHandle<()>>,
    /// The writes of the WAL since it last passed a multiple of [`SLICE_BYTES`].
    writes: u64,
}

#[derive(Default, Debug)]
struct PreallocatorShared {
    /// The number of segments that have been asked for. If it includes the segment in progress, that segment is needed
    /// at once.
    wanted: AtomicU64,
    /// The used bytes of the segment before it, without `WalLog::unmatched`: zeros are written no faster than they are
    /// needed, and no more of them.
    used: AtomicU64,
    /// What the same number was at the end of the segment before that; `u64::MAX` if this process
    /// has ended none. After a segment of large syncs, few zeros are written ahead, because more
    /// large syncs are likely.
    used_before: AtomicU64,
    /// See [`SMALL_WRITES`].
    has_small_writes: AtomicBool,
    stop: AtomicBool,
}

/// How much further the next segment is filled with zeros than the current segment with data. If
/// the whole segment were zeroed at once, the disk would be busy while the WAL waits for it, and an
/// idle log would use the disk for nothing.
const PREPARE_AHEAD_BYTES: u64 = 4 << 20;

impl PreallocatorShared {
    /// The zeros that the next segment needs by now.
    fn zeros_wanted(&self) -> u64 {
        let ahead = PREPARE_AHEAD_BYTES.min(self.used_before.load(Ordering::Relaxed));
        self.used.load(Ordering::Relaxed) + ahead
    }

    /// The end of the slice that begins at `from`. No slice goes beyond the place of a sync.
    fn slice_end(&self, from: u64) -> u64 {
        let has_small_writes = self.has_small_writes.load(Ordering::Relaxed);
        (from + 1).next_multiple_of(if has_small_writes { SYNC_BYTES } else { SLICE_BYTES })
    }
}

impl Preallocator {
    pub(super) fn start(
        disk: &SharedDisk,
        dir: &Path,
        options: &WalOptions,
    ) -> Result<Option<Self>, WalError> {
        if !options.prepare_ahead || options.saves_space {
            return Ok(None);
        }
        let (ready_sender, ready) = sync_channel(1);
        let (go, go_receiver) = sync_channel::<()>(1);
        let shared =
            Arc::new(PreallocatorShared { used_before: u64::MAX.into(), ..Default::default() });
        let worker = Worker {
            disk: Arc::clone(disk),
            dir: dir.to_path_buf(),
            options: *options,
            shared: Arc::clone(&shared),
        };
        let thread = std::thread::Builder::new()
            .name("wal-prepare".to_owned())
            .spawn(move || worker.run(&go_receiver, &ready_sender))
            .map_err(FileError::at("start the preparing thread for", dir))?;
        let mut preallocator = Preallocator {
            ready,
            disk: Arc::clone(disk),
            go: Some(go),
            shared,
            thread: Some(thread),
            writes: 0,
        };
        preallocator.proceed();
        Ok(Some(preallocator))
    }

    /// Asks for another segment.
    pub(super) fn proceed(&mut self) {
        // The worker is idle and its queue of one message is empty. If the worker has gone, `take`
        // returns `None`.
        if let Some(go) = &self.go
            && go.try_send(()).is_err()
        {
            self.go = None;
        }
    }

    /// Tells after each write how many bytes of the current segment are used, without `WalLog::unmatched`.
    pub(super) fn advance(&mut self, used: u64) {
        let before = self.shared.used.swap(used, Ordering::Relaxed);
        self.writes += u64::from(used != before);
        if before / SLICE_BYTES != used / SLICE_BYTES {
            let are_small = std::mem::take(&mut self.writes) >= SMALL_WRITES;
            self.shared.has_small_writes.store(are_small, Ordering::Relaxed);
            self.wake();
        }
    }

    /// Whether zeros are better written rarely and in long runs: see [`SMALL_WRITES`].
    pub(super) fn has_small_writes(&self) -> bool {
        self.shared.has_small_writes.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(super) fn used(&self) -> u64 {
        self.shared.used.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(super) fn zeros_wanted(&self) -> u64 {
        self.shared.zeros_wanted()
    }

    fn wake(&self) {
        if let Some(thread) = &self.thread {
            thread.thread().unpark();
        }
    }

    /// The segment asked for, without the rest of its zeros if it is not finished.
    pub(super) fn take(&mut self) -> Option<PreallocatedSegment> {
        self.shared.wanted.fetch_add(1, Ordering::Relaxed);
        let used = self.shared.used.swap(0, Ordering::Relaxed);
        self.shared.used_before.store(used, Ordering::Relaxed);
        self.wake();
        self.go.as_ref()?;
        self.ready.recv().ok().flatten()
    }
}

impl Drop for Preallocator {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.wake();
        self.go = None;
        if let Some(thread) = self.thread.take() {
            // A panic has been reported by the thread itself, and nothing depends on it any more.
            thread.join().ok();
        }
        if let Ok(Some(unused)) = self.ready.try_recv() {
            // The file has not become a segment. If it stays, it does no harm: a log ignores the name when it is
            // opened, and empties the file before it is used.
            self.disk.remove_file(&unused.path).ok();
        }
    }
}

struct Worker {
    disk: SharedDisk,
    dir: PathBuf,
    options: WalOptions,
    shared: Arc<PreallocatorShared>,
}

impl Worker {
    fn run(&self, go: &Receiver<()>, ready: &SyncSender<Option<PreallocatedSegment>>) {
        let mut count = 0;
        while go.recv().is_ok() {
            // The file before may not have got its final name yet, so two names take turns.
            let path = self.dir.join(SPARES[(count % 2) as usize]);
            // The WAL can do without this segment. It makes the segment itself when it needs it,
            // and reports any error then.
            let prepared = self.make(&path, count).ok();
            if prepared.is_none() {
                // On a disk that is nearly full, the file may have taken the last space before the failure.
                self.disk.remove_file(&path).ok();
            }
            if ready.send(prepared).is_err() {
                return;
            }
            count += 1;
        }
    }

    fn make(&self, path: &Path, count: u64) -> Result<PreallocatedSegment, FileError> {
        let mut prepared = prepare(&*self.disk, path, &self.options)?;
        while self.options.zero_ahead_bytes > 0
            && prepared.zeroed < self.options.segment_bytes
            && self.shared.wanted.load(Ordering::Relaxed) <= count
            && !self.shared.stop.load(Ordering::Relaxed)
        {
            if prepared.zeroed >= self.shared.zeros_wanted() {
                // Each change to a value that this loop reads is followed by a call of `wake`.
                std::thread::park();
                continue;
            }
            let end = self.shared.slice_end(prepared.zeroed).min(self.options.segment_bytes);
            let slice = end - prepared.zeroed;
            let written = self.options.append(&*prepared.file, &[], prepared.zeroed, slice);
            written.map_err(FileError::at("write", path))?;
            prepared.zeroed = end;
            // The rest is synced with the segment's header.
            if prepared.zeroed.is_multiple_of(SYNC_BYTES) {
                prepared.file.sync_data().map_err(FileError::at("sync", path))?;
            }
        }
        Ok(prepared)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemDisk;

    #[test]
    fn a_log_without_zeros_gets_its_next_segment_without_them() {
        for (zero_ahead_bytes, zeroed) in [(0, 0), (1024, 4096)] {
            let disk: SharedDisk = Arc::new(MemDisk::new());
            let options =
                WalOptions { segment_bytes: 4096, zero_ahead_bytes, ..WalOptions::default() };
            let preallocator =
                Preallocator::start(&disk, Path::new("/"), &options).unwrap().unwrap();
            let next = preallocator.ready.recv().unwrap().unwrap();
            assert_eq!((next.file.size().unwrap(), next.zeroed), (4096, zeroed));
        }
    }

    #[test]
    fn slices_are_long_after_small_writes_of_the_log() {
        let disk: SharedDisk = Arc::new(MemDisk::new());
        let options = WalOptions { segment_bytes: 4096, ..WalOptions::default() };
        let mut preallocator =
            Preallocator::start(&disk, Path::new("/"), &options).unwrap().unwrap();
        let mut ends_after_writes_of = |bytes: u64| {
            for _ in 0..2 * SLICE_BYTES / bytes {
                preallocator.advance(preallocator.used() + bytes);
            }
            [0, 1, 4].map(|from| preallocator.shared.slice_end(from * SLICE_BYTES) / SLICE_BYTES)
        };
        assert_eq!(ends_after_writes_of(16 << 10), [1, 2, 5]);
        assert_eq!(ends_after_writes_of(400), [4, 4, 8]);
        assert_eq!(ends_after_writes_of(2 << 10), [1, 2, 5]);
    }
}
