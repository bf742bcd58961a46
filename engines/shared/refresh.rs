//! Reloads a file's cached pages from the disk, so that a scrub verifies the disk and not the page
//! cache.

use std::fs::File;
use std::num::NonZeroU64;
use std::ops::{ControlFlow, Range};
use std::path::Path;

use rustix::fs::{Advice, SeekFrom, fadvise, seek};

use crate::write_back::write_and_wait;

/// The size of the largest folio with pages of 4 KiB. Linux caches a file in folios, which are
/// aligned to their size, and evicts only those that lie completely inside the given range.
pub const FOLIO_BYTES_MAX: u64 = 2 << 20;

/// The size of one read-ahead request. On some disks, Linux truncates a larger request.
const READ_AHEAD_BYTES: u64 = 128 << 10;

/// Evicts all folios that overlap `bytes` from the page cache, except for mapped ones. Errors are
/// ignored, because an unreadable page causes an error when it is next read.
pub fn evict(file: &File, bytes: Range<u64>) {
    let start = bytes.start / FOLIO_BYTES_MAX * FOLIO_BYTES_MAX;
    let end = bytes.end.next_multiple_of(FOLIO_BYTES_MAX);
    let _ = fadvise(file, start, NonZeroU64::new(end - start), Advice::DontNeed);
}

/// Evicts the file from the page cache a slice at a time, and immediately starts read-ahead of each
/// slice.
pub fn refresh(path: &Path, pace: &mut dyn FnMut(u64) -> ControlFlow<()>) -> ControlFlow<()> {
    refresh_mapped(path, &|_| (), pace)
}

/// Like [`refresh`], for a file that this process has mapped. `unmap` has to take the pages of the
/// given bytes out of the page tables, because Linux evicts no mapped page.
pub fn refresh_mapped(
    path: &Path,
    unmap: &dyn Fn(Range<u64>),
    pace: &mut dyn FnMut(u64) -> ControlFlow<()>,
) -> ControlFlow<()> {
    let (mut at, end) = (0, path.metadata().map_or(0, |metadata| metadata.len()));
    while at < end {
        let Some(slice) = refresh_slice(path, at, unmap) else { break };
        at = slice.end;
        pace(at.min(end).saturating_sub(slice.start))?;
    }
    ControlFlow::Continue(())
}

/// Refreshes the first slice that has data at or after offset `from`, and returns that slice. The
/// file is reopened for each slice, because a reclaim may remove it.
fn refresh_slice(path: &Path, from: u64, unmap: &dyn Fn(Range<u64>)) -> Option<Range<u64>> {
    let file = File::open(path).ok()?;
    let start = seek(&file, SeekFrom::Data(from)).ok()? / FOLIO_BYTES_MAX * FOLIO_BYTES_MAX;
    let slice = start..start + FOLIO_BYTES_MAX;
    // One dirty page would keep its whole folio cached. Linux reports a write error to each open
    // file, so the engine's next sync still gets it.
    write_and_wait(&file, slice.clone());
    unmap(slice.clone());
    evict(&file, slice.clone());
    for at in slice.clone().step_by(READ_AHEAD_BYTES as usize) {
        fadvise(&file, at, NonZeroU64::new(READ_AHEAD_BYTES), Advice::WillNeed).ok()?;
    }
    Some(slice)
}
