//! Reloads a file's cached pages from the disk, so that a scrub verifies the disk and not the page
//! cache.

use std::fs::File;
use std::num::NonZeroU64;
use std::ops::ControlFlow;
use std::path::Path;

use rustix::fs::{Advice, SeekFrom, fadvise, seek};

/// The bytes refreshed at a time. This is the largest page size, because Linux evicts only complete
/// pages.
const SLICE_BYTES: u64 = 2 << 20;

/// The size of one read-ahead request. On some disks, Linux truncates a larger request.
const READ_AHEAD_BYTES: u64 = 128 << 10;

/// Evicts the file from the page cache a slice at a time, and immediately starts read-ahead of each
/// slice. Dirty and mapped pages stay cached. Errors are ignored, because an unreadable page causes
/// an error when it is next read.
pub fn refresh(path: &Path, pace: &mut dyn FnMut(u64) -> ControlFlow<()>) -> ControlFlow<()> {
    let (mut at, end) = (0, path.metadata().map_or(0, |metadata| metadata.len()));
    while at < end {
        let Some(start) = refresh_slice(path, at) else { break };
        at = start + SLICE_BYTES;
        pace(SLICE_BYTES.min(end.saturating_sub(start)))?;
    }
    ControlFlow::Continue(())
}

/// Refreshes the first slice that has data at or after offset `from`, and returns the slice's
/// offset. The file is reopened for each slice, because a reclaim may remove it.
fn refresh_slice(path: &Path, from: u64) -> Option<u64> {
    let file = File::open(path).ok()?;
    let start = seek(&file, SeekFrom::Data(from)).ok()? / SLICE_BYTES * SLICE_BYTES;
    fadvise(&file, start, NonZeroU64::new(SLICE_BYTES), Advice::DontNeed).ok()?;
    for at in (start..start + SLICE_BYTES).step_by(READ_AHEAD_BYTES as usize) {
        fadvise(&file, at, NonZeroU64::new(READ_AHEAD_BYTES), Advice::WillNeed).ok()?;
    }
    Some(start)
}
