//! The storage backend for redb: redb's own file backend, plus the additions that the engine needs.

use std::fs::File;
use std::io;
use std::ops::{Bound, Range};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, ThreadId};

use engine_shared::extents::ExtentRewriter;
use engine_shared::write_back::WriteBack;
use parking_lot::Mutex;
use redb::backends::FileBackend;
use redb::{BackendError, DatabaseError, StorageBackend};

use crate::block_sums::BlockSums;
use crate::write_coalescing::WriteBuffer;

/// The threads that may write pages.
///
/// When a read misses its full cache, redb tries to write a dirty page, and the reader could wait
/// for the disk. If that write fails, redb keeps the page and evicts a clean one instead.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Writers {
    /// Any thread may write. This applies while the file is being opened or closed.
    All,
    Only(ThreadId),
    Nobody,
}

/// The state of a file that the engine and redb share.
#[derive(Debug)]
pub(crate) struct DiskState {
    /// Starts writeback of pages early. Its file handle is also used to get the file's size.
    pub(crate) write_back: WriteBack,
    write_buffer: WriteBuffer,
    writers: Mutex<Writers>,
    pub(crate) sums: BlockSums,
    /// Set on a file system that copies on write, since redb scatters its pages.
    rewriter: Option<Mutex<ExtentRewriter>>,
    /// Set while one commit may overwrite more pages than the disk has room for.
    is_moving_all: AtomicBool,
    /// Set once the engine serves from this file, whose flushes then favour low latency. A
    /// reclaim's copy favours throughput, so that it finishes in time.
    in_use: AtomicBool,
    /// Set once another file has replaced this file.
    retired: AtomicBool,
    /// Set if redb must close the file without a final commit. Writes then fail.
    abandoned: AtomicBool,
    #[cfg(test)]
    pub(crate) faults: faults::Faults,
}

impl DiskState {
    fn new(write_back: WriteBack) -> Self {
        DiskState {
            rewriter: ExtentRewriter::of(write_back.file()).map(Mutex::new),
            write_back,
            write_buffer: WriteBuffer::default(),
            writers: Mutex::new(Writers::All),
            sums: BlockSums::default(),
            is_moving_all: AtomicBool::new(false),
            in_use: AtomicBool::new(false),
            retired: AtomicBool::new(false),
            abandoned: AtomicBool::new(false),
            #[cfg(test)]
            faults: faults::Faults::default(),
        }
    }

    /// Switches to bulk loading, which uses more memory and assumes that no WAL competes for the
    /// disk.
    pub(crate) fn start_bulk_load(&self) {
        self.write_back.start_bulk_load();
        self.write_buffer.begin();
    }

    pub(crate) fn allow(&self, writers: Writers) {
        *self.writers.lock() = writers;
    }

    /// Runs a write transaction on this thread. The caller excludes other transactions.
    pub(crate) fn as_writer<T>(&self, transaction: impl FnOnce() -> T) -> T {
        self.allow(Writers::Only(thread::current().id()));
        let result = transaction();
        self.allow(Writers::Nobody);
        result
    }

    /// Runs `work`, which may overwrite more pages in one commit than the disk has room for.
    pub(crate) fn overwriting<T>(&self, work: impl FnOnce() -> T) -> io::Result<T> {
        let Some(rewriter) = &self.rewriter else { return Ok(work()) };
        rewriter.lock().rewrite_all(self.write_back.file())?;
        self.is_moving_all.store(true, Ordering::Relaxed);
        let result = work();
        self.is_moving_all.store(false, Ordering::Relaxed);
        rewriter.lock().rewrite_all(self.write_back.file())?;
        Ok(result)
    }

    /// Releases the old blocks around the written `bytes`, if that is due.
    fn release_extents(&self, bytes: Range<u64>) -> io::Result<()> {
        let is_moving_all = self.is_moving_all.load(Ordering::Relaxed);
        // A file that is being loaded overwrites little.
        let is_overwritten = is_moving_all || self.in_use.load(Ordering::Relaxed);
        let Some(rewriter) = self.rewriter.as_ref().filter(|_| is_overwritten) else {
            return Ok(());
        };
        let mut rewriter = rewriter.lock();
        if rewriter.wrote(bytes) {
            self.write_buffer.flush(&self.write_back)?;
            // An ordinary commit has waited for its room beforehand.
            if !rewriter.end_round(self.write_back.file())? && is_moving_all {
                let why = "the file system keeps the blocks that were overwritten; delete its \
                           snapshots of these files, or make room on the disk";
                return Err(io::Error::new(io::ErrorKind::StorageFull, why));
            }
        }
        Ok(())
    }

    fn check_writer(&self) -> io::Result<()> {
        match *self.writers.lock() {
            Writers::All => Ok(()),
            Writers::Only(writer) if writer == thread::current().id() => Ok(()),
            _ => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    /// Runs `work` with its page writes coalesced into long runs. Returns its result, and the
    /// result of writing the remaining buffered pages.
    pub(crate) fn in_runs<T>(&self, work: impl FnOnce() -> T) -> (T, io::Result<()>) {
        self.write_buffer.begin();
        (work(), self.write_buffer.end(&self.write_back))
    }

    /// Returns the file's disk usage. redb grows a file by doubling its length, so the length may
    /// be twice the bytes that were ever written.
    pub(crate) fn size(&self) -> io::Result<u64> {
        let metadata = self.write_back.file().metadata()?;
        Ok(metadata.len().min(metadata.blocks() * 512))
    }

    /// See [`BlockSums::first_changed`].
    pub(crate) fn first_changed(&self, blocks: Range<usize>) -> io::Result<Option<u64>> {
        self.sums.first_changed(blocks, |offset, out| {
            self.write_buffer
                .read(offset, out, |out| self.write_back.file().read_exact_at(out, offset))
        })
    }

    /// Marks this file as the one that the engine serves from.
    pub(crate) fn put_in_use(&self) {
        self.in_use.store(true, Ordering::Relaxed);
    }

    /// Marks the file as replaced. Only open views still read it, so later writes to it need no
    /// sync.
    pub(crate) fn retire(&self) {
        self.retired.store(true, Ordering::Release);
    }

    /// Makes all later writes fail.
    pub(crate) fn abandon(&self) {
        self.abandoned.store(true, Ordering::Release);
    }

    /// Starts writeback for `written`, which is this file or its value file, ahead of a sync.
    pub(crate) fn send(&self, written: &WriteBack) {
        match self.in_use.load(Ordering::Relaxed) {
            true => written.flush_low_latency(),
            false => written.flush(),
        }
    }

    fn check_abandoned(&self) -> io::Result<()> {
        if self.abandoned.load(Ordering::Acquire) {
            return Err(io::Error::other("the file has been given up"));
        }
        Ok(())
    }

    pub(crate) fn retired(&self) -> bool {
        self.retired.load(Ordering::Acquire)
    }
}

/// A file that redb reads and writes.
#[derive(Debug)]
pub(crate) struct Disk {
    file: FileBackend,
    state: Arc<DiskState>,
}

impl Disk {
    /// Wraps `file`, which was opened from `path`.
    pub(crate) fn new(file: File, path: &Path) -> Result<(Self, Arc<DiskState>), DatabaseError> {
        let state = Arc::new(DiskState::new(WriteBack::open(path)?));
        Ok((Disk { file: FileBackend::new(file), state: Arc::clone(&state) }, state))
    }
}

impl StorageBackend for Disk {
    fn len(&self) -> Result<u64, BackendError> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        // A commit reads too, and its error must distinguish lost data from a failed write.
        let as_damage = |error: BackendError| {
            let error = io::Error::from(error);
            match error.raw_os_error() {
                Some(libc::EIO | libc::EBADMSG | libc::EUCLEAN | libc::ENODATA) => io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!("cannot read at byte {offset}: {error}"),
                ),
                _ => error,
            }
        };
        self.state
            .write_buffer
            .read(offset, out, |out| self.file.read(offset, out).map_err(as_damage))?;
        self.state.sums.note_read(offset, out);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.state.check_abandoned()?;
        self.state.write_buffer.flush(&self.state.write_back)?;
        self.state.sums.truncate(len);
        self.file.set_len(len)?;
        #[cfg(test)]
        self.state.faults.note(|| faults::DiskOp::SetLen(len));
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        #[cfg(test)]
        self.state.faults.check_sync()?;
        if self.state.retired() {
            return Ok(());
        }
        self.state.write_buffer.flush(&self.state.write_back)?;
        self.state.send(&self.state.write_back);
        self.file.sync_data()?;
        #[cfg(test)]
        self.state.faults.note(|| faults::DiskOp::Sync);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.state.check_abandoned()?;
        self.state.check_writer()?;
        #[cfg(test)]
        self.state.faults.check_write()?;
        let write = || self.state.write_buffer.write(offset, data, &self.state.write_back);
        self.state.sums.write(offset, data, write)?;
        #[cfg(test)]
        self.state.faults.note(|| faults::DiskOp::Write { offset, data: data.to_vec() });
        Ok(self.state.release_extents(offset..offset + data.len() as u64)?)
    }

    fn close(&self) -> Result<(), BackendError> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(
        &self,
        start: Bound<u64>,
        end: Bound<u64>,
    ) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}

#[cfg(test)]
pub(crate) mod faults {
    //! Fault injection, and a trace of the operations on the file.

    use std::cell::Cell;
    use std::io;
    use std::sync::Mutex;
    use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

    thread_local! {
        static NEXT_FILES: Cell<[i64; 2]> = const { Cell::new([-1; 2]) };
    }

    /// The next file that this thread opens has space for `writes` writes only.
    pub(crate) fn fill_disk_of_next_file_after(writes: u32) {
        NEXT_FILES.set([writes.into(), -1]);
    }

    /// The second file that this thread opens from now on, which is the value file, has no space.
    pub(crate) fn fill_disk_of_next_values() {
        NEXT_FILES.set([-1, 0]);
    }

    #[derive(Clone, Debug)]
    pub(crate) enum DiskOp {
        Write { offset: u64, data: Vec<u8> },
        SetLen(u64),
        Sync,
    }

    #[derive(Debug)]
    pub(crate) struct Faults {
        /// The number of writes that succeed before the disk is full. Negative means unlimited.
        writes_left: AtomicI64,
        sync_fails: AtomicBool,
        record: Mutex<Option<Vec<DiskOp>>>,
    }

    impl Default for Faults {
        fn default() -> Self {
            let [next, later] = NEXT_FILES.get();
            NEXT_FILES.set([later, -1]);
            Faults {
                writes_left: AtomicI64::new(next),
                sync_fails: AtomicBool::new(false),
                record: Mutex::new(None),
            }
        }
    }

    impl Faults {
        /// Lets `writes` more writes succeed, and fails all later ones with `ENOSPC`.
        pub(crate) fn fill_disk_after(&self, writes: u32) {
            self.writes_left.store(writes.into(), Ordering::Release);
        }

        /// Fails each sync from now on.
        pub(crate) fn fail_syncs(&self) {
            self.sync_fails.store(true, Ordering::Release);
        }

        /// Lets syncs succeed again, as the kernel does once it has reported a failure.
        pub(crate) fn pass_syncs(&self) {
            self.sync_fails.store(false, Ordering::Release);
        }

        /// Starts to record.
        pub(crate) fn record(&self) {
            *self.record.lock().unwrap() = Some(Vec::new());
        }

        /// Returns the number of operations recorded so far.
        pub(crate) fn recorded(&self) -> usize {
            self.record.lock().unwrap().as_ref().map_or(0, Vec::len)
        }

        /// Stops recording, and returns the operations.
        pub(crate) fn take_record(&self) -> Vec<DiskOp> {
            self.record.lock().unwrap().take().unwrap_or_default()
        }

        pub(super) fn note(&self, op: impl FnOnce() -> DiskOp) {
            if let Some(record) = &mut *self.record.lock().unwrap() {
                record.push(op());
            }
        }

        pub(crate) fn check_write(&self) -> io::Result<()> {
            let next = |left: i64| (left > 0).then(|| left - 1);
            match self.writes_left.try_update(Ordering::AcqRel, Ordering::Acquire, next) {
                Err(0) => Err(io::Error::from(io::ErrorKind::StorageFull)),
                _ => Ok(()),
            }
        }

        pub(crate) fn check_sync(&self) -> io::Result<()> {
            if self.sync_fails.load(Ordering::Acquire) {
                return Err(io::Error::other("a failed sync was asked for"));
            }
            Ok(())
        }
    }
}
