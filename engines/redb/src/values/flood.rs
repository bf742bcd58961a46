//! Appends a flood of values that nobody reads past the system's cache (`O_DIRECT`).
//!
//! New pages of the cache take up to two fifths of the processor time of a long put, and push out pages that are in use.
//! But a read of a value that the cache lacks waits for the disk. So a single read of any long value ends the flood.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use engine_shared::blocks::{BLOCK, WRITE_MAX, with_blocks};

/// A flood begins after so many bytes without a read.
pub(crate) const UNREAD_MIN: u64 = if cfg!(test) { 4 << 20 } else { 256 << 20 };

/// The lengths of its writes. Each waits for the disk, so short ones would slow the engine down. Each needs a copy, so
/// long ones would take much memory.
const WRITES: std::ops::RangeInclusive<usize> = 1 << 20..=WRITE_MAX;

#[derive(Debug)]
pub(crate) struct Flood {
    /// `None` if the file system has no such writes, or if a page of the cache is longer than a block.
    file: Option<File>,
    /// Whether the disk has refused one, because its blocks are longer.
    is_refused: AtomicBool,
    /// See [`Flood::expect_reads`].
    has_readers: AtomicBool,
    /// The bytes that were added since the last read.
    unread: AtomicU64,
}

impl Flood {
    pub(super) fn open(path: &Path) -> Self {
        // SAFETY: the call takes a number alone.
        let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
        // A longer page would hold the end of an old value and the start of a new one. A read of the old value during
        // the write could leave that page in the cache without the new bytes.
        let open = || File::options().write(true).custom_flags(libc::O_DIRECT).open(path).ok();
        let file = (page == BLOCK as libc::c_long).then(open).flatten();
        Flood {
            is_refused: file.is_none().into(),
            file,
            has_readers: false.into(),
            unread: 0.into(),
        }
    }

    /// Counts new values from now on. Before its first view, an engine is only being filled: by a restore, a leader's
    /// snapshot or a defragmentation. That nobody reads these values yet says nothing about later reads.
    pub(crate) fn expect_reads(&self) {
        self.has_readers.store(true, Ordering::Relaxed);
    }

    /// Takes note of new values.
    pub(super) fn added(&self, bytes: u64) {
        if self.has_readers.load(Ordering::Relaxed) {
            self.unread.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Takes note of a read.
    pub(super) fn end(&self) {
        self.unread.store(0, Ordering::Relaxed);
    }

    pub(super) fn is_on(&self) -> bool {
        self.unread.load(Ordering::Relaxed) >= UNREAD_MIN
            && !self.is_refused.load(Ordering::Relaxed)
    }

    /// Writes `parts`, which fill whole sectors with their `bytes`. Answers false if they have to go through the cache.
    /// Either way, only a sync makes them durable.
    pub(super) fn write(&self, offset: u64, parts: &[&[u8]], bytes: usize) -> io::Result<bool> {
        let Some(file) = self.file.as_ref().filter(|_| self.is_on() && WRITES.contains(&bytes))
        else {
            return Ok(false);
        };
        match with_blocks(parts, bytes, |blocks| file.write_all_at(blocks, offset)) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                self.is_refused.store(true, Ordering::Relaxed);
                Ok(false)
            }
            written => written.map(|()| true),
        }
    }
}
