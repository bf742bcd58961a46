//! Replaces the cached pages of a file with what the disk has, so that a scrub verifies the disk.

use std::fs::File;
use std::num::NonZeroU64;
use std::ops::ControlFlow;
use std::path::Path;

use rustix::fs::{Advice, SeekFrom, fadvise, seek};

/// The size of the largest page. Linux evicts only whole pages.
const SLICE_BYTES: u64 = 2 << 20;

/// On some disks, Linux truncates a larger read-ahead request.
const READ_AHEAD_BYTES: u64 = 128 << 10;

/// Evicts the file from the page cache a slice at a time, and has each slice read again at once.
/// Dirty and mapped pages stay. It ignores errors: a page that cannot be read fails its next
/// reader.
pub fn refresh(path: &Path, pace: &mut dyn FnMut(u64) -> ControlFlow<()>) -> ControlFlow<()> {
    let (mut at, end) = (0, path.metadata().map_or(0, |metadata| metadata.len()));
    while at < end {
        let Some(start) = refresh_slice(path, at) else { break };
        at = start + SLICE_BYTES;
        pace(SLICE_BYTES.min(end.saturating_sub(start)))?;
    }
    ControlFlow::Continue(())
}

/// Refreshes the first slice with data from `from` on, and returns its offset. The file is closed
/// between slices, because a reclaim may remove it.
fn refresh_slice(path: &Path, from: u64) -> Option<u64> {
    let file = File::open(path).ok()?;
    let start = seek(&file, SeekFrom::Data(from)).ok()? / SLICE_BYTES * SLICE_BYTES;
    fadvise(&file, start, NonZeroU64::new(SLICE_BYTES), Advice::DontNeed).ok()?;
    for at in (start..start + SLICE_BYTES).step_by(READ_AHEAD_BYTES as usize) {
        fadvise(&file, at, NonZeroU64::new(READ_AHEAD_BYTES), Advice::WillNeed).ok()?;
    }
    Some(start)
}
