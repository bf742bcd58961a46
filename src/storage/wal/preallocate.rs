//! Prepares the next WAL segment on a background thread while the current segment is being written.
//!
//! The next segment is zero-filled only as fast as the current segment fills up. Zeroing it all at
//! once would keep the disk busy and delay the WAL's syncs.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use super::{WalError, WalOptions};
use crate::FileError;
use crate::disk::{Disk, DiskFile, LockKind, OpenMode, SharedDisk};

/// etcd's temporary names for a segment that is being prepared.
pub(super) const SPARES: [&str; 2] = ["0.tmp", "1.tmp"];

/// The usual size of a write of zeros. It is small, because a WAL fsync has to wait for the slice
/// that the disk is writing.
const SLICE_BYTES: u64 = 256 << 10;

/// Zeros are synced after this many bytes. If they are written through the page cache, they only
/// reach the disk at that sync.
const SYNC_BYTES: u64 = 4 * SLICE_BYTES;

/// If the WAL needs at least this many writes to fill [`SLICE_BYTES`], the slices grow to
/// [`SYNC_BYTES`]. Only about one sync in a thousand then waits for zeros. With small slices, such
/// syncs would make up much of the slowest 1% (p99).
const SMALL_WRITES: u64 = 256;

/// A spare segment: empty, allocated and locked, under a temporary name.
#[derive(Debug)]
pub(super) struct PreallocatedSegment {
    pub(super) path: PathBuf,
    pub(super) file: Box<dyn DiskFile>,
    /// The offset up to which the file is zero-filled.
    pub(super) zeroed: u64,
}

pub(super) fn prepare(
    disk: &dyn Disk,
    path: &Path,
    options: &WalOptions,
) -> Result<PreallocatedSegment, FileError> {
    let file = disk.open(path, OpenMode::WriteOrCreate).map_err(FileError::at("create", path))?;
    // Lock the file before truncating it, because two new members may have been given the same
    // directory.
    if !file.try_lock(LockKind::Range).map_err(FileError::at("lock", path))? {
        let held = std::io::Error::from(std::io::ErrorKind::ResourceBusy);
        return Err(FileError::at("lock", path)(held));
    }
    file.set_size(0).map_err(FileError::at("truncate", path))?;
    options.allocate(&*file).map_err(FileError::at("allocate", path))?;
    Ok(PreallocatedSegment { path: path.to_path_buf(), file, zeroed: 0 })
}

/// A handle to the thread that prepares the next segment.
#[derive(Debug)]
pub(super) struct Preallocator {
    /// Yields one message per call of [`Preallocator::proceed`]: the segment, or `None` if it could
    /// not be created.
    ready: Receiver<Option<PreallocatedSegment>>,
    disk: SharedDisk,
    go: Option<SyncSender<()>>,
    shared: Arc<PreallocatorShared>,
    thread: Option<JoinHandle<()>>,
    /// The number of WAL writes since the used size last crossed a multiple of [`SLICE_BYTES`].
    writes: u64,
}

#[derive(Default, Debug)]
struct PreallocatorShared {
    /// The number of segments that the WAL has requested with `take`. If it includes the segment
    /// being prepared, that segment is needed immediately.
    wanted: AtomicU64,
    /// The used bytes of the WAL's current segment, excluding `Wal::bytes_without_prefill`. This
    /// paces the zero-filling, so that zeros are written no earlier and no further than needed.
    used: AtomicU64,
    /// The final value of `used` for the previous segment, or `u64::MAX` if this process has not
    /// finished a segment. After a segment of large syncs, few zeros are written ahead, because
    /// more large syncs are likely.
    used_before: AtomicU64,
    /// See [`SMALL_WRITES`].
    has_small_writes: AtomicBool,
    stop: AtomicBool,
}

/// How far the zero-filling of the next segment runs ahead of the data in the current segment.
/// Zeroing an entire segment at once would delay the WAL's syncs, and would waste disk I/O on an
/// idle WAL.
const PREPARE_AHEAD_BYTES: u64 = 4 << 20;

impl PreallocatorShared {
    /// Returns the offset up to which the next segment should be zero-filled by now.
    fn zeros_wanted(&self) -> u64 {
        let ahead = PREPARE_AHEAD_BYTES.min(self.used_before.load(Ordering::Relaxed));
        self.used.load(Ordering::Relaxed) + ahead
    }

    /// Returns the end of the slice that begins at `from`. No slice crosses a multiple of
    /// `SYNC_BYTES`.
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

    /// Tells the thread to start preparing another segment.
    pub(super) fn proceed(&mut self) {
        // The send cannot find the channel full, because the worker is idle and its single-slot
        // queue is empty. If the worker has exited, `take` returns `None`.
        if let Some(go) = &self.go
            && go.try_send(()).is_err()
        {
            self.go = None;
        }
    }

    /// Called after each WAL write with the used bytes of the current segment, excluding
    /// `Wal::bytes_without_prefill`.
    pub(super) fn advance(&mut self, used: u64) {
        let before = self.shared.used.swap(used, Ordering::Relaxed);
        self.writes += u64::from(used != before);
        if before / SLICE_BYTES != used / SLICE_BYTES {
            let are_small = std::mem::take(&mut self.writes) >= SMALL_WRITES;
            self.shared.has_small_writes.store(are_small, Ordering::Relaxed);
            self.wake();
        }
    }

    /// Whether the WAL's writes are small, so that zeros should be written rarely and in long runs.
    /// See [`SMALL_WRITES`].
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

    /// Returns the prepared segment, cutting its zero-filling short if it is not finished.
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
            // The thread has reported any panic itself, and nothing depends on the thread any more.
            thread.join().ok();
        }
        if let Ok(Some(unused)) = self.ready.try_recv() {
            // Remove the unused spare file. A failure is harmless, because opening a WAL ignores
            // the name, and the file is truncated before reuse.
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
            // Two names alternate, because the previous file may not have been renamed yet.
            let path = self.dir.join(SPARES[(count % 2) as usize]);
            // A failure is ignored, because the WAL then creates the segment itself when needed,
            // and reports any error at that point.
            let prepared = self.has_room().then(|| self.make(&path, count).ok()).flatten();
            if prepared.is_none() {
                // On a disk that is nearly full, the file may have taken the last space before the
                // failure.
                self.disk.remove_file(&path).ok();
            }
            if ready.send(prepared).is_err() {
                return;
            }
            count += 1;
        }
    }

    /// Whether a spare would take at most half of the free space. An allocation that does not fit
    /// holds all free space until it fails, and meanwhile other writers find the disk full.
    fn has_room(&self) -> bool {
        self.disk.space(&self.dir).is_none_or(|space| space.free / 2 >= self.options.segment_end())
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
            // Any remaining zeros are synced together with the segment's header.
            if prepared.zeroed.is_multiple_of(SYNC_BYTES) {
                prepared.file.sync_data().map_err(FileError::at("sync", path))?;
            }
        }
        Ok(prepared)
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::space::disk_space::Space;

    use super::*;
    use crate::disk::MemDisk;

    #[test]
    fn a_spare_never_takes_the_last_free_space() {
        for (free, has_spare) in [(4095, false), (8191, false), (8192, true)] {
            let disk = MemDisk::new();
            disk.report_space(Some(Space { free, size: 1 << 20, ..Space::default() }));
            let disk: SharedDisk = Arc::new(disk);
            let options = WalOptions { segment_bytes: 4096, ..WalOptions::default() };
            let mut preallocator =
                Preallocator::start(&disk, Path::new("/"), &options).unwrap().unwrap();
            assert_eq!(preallocator.take().is_some(), has_spare, "{free}");
            assert_eq!(disk.exists(Path::new("/0.tmp")).unwrap(), has_spare, "{free}");
        }
    }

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
