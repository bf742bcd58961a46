//! Appends to the temporary file of a snapshot, without taking time or space from the WAL.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use engine_shared::files::free_bytes;

/// A snapshot's file is synced after this many bytes. Otherwise gigabytes of dirty pages would be
/// flushed at once, and stall the WAL's fsyncs for seconds.
pub(crate) const SYNC_BYTES: u64 = 8 << 20;
/// The free space that a temporary file leaves for the WAL and the engine.
pub(crate) const RESERVE_BYTES: u64 = 128 << 20;

/// Appends `bytes` to a temporary file in `dir` whose current length is `size`.
///
/// # Errors
/// I/O errors. `StorageFull` is returned before the disk is actually full.
pub fn append(file: &File, size: u64, bytes: &[u8], dir: &Path) -> io::Result<()> {
    append_within(file, size, bytes, free_bytes(dir))
}

/// Like [`append`], for a disk with `free` bytes.
pub(crate) fn append_within(
    file: &File,
    size: u64,
    bytes: &[u8],
    free: Option<u64>,
) -> io::Result<()> {
    if free.is_some_and(|free| free < RESERVE_BYTES + bytes.len() as u64) {
        let why = format!(
            "the disk is nearly full: it needs room for a copy of the database and {} MiB more",
            RESERVE_BYTES >> 20
        );
        return Err(io::Error::new(io::ErrorKind::StorageFull, why));
    }
    file.write_all_at(bytes, size)?;
    if size % SYNC_BYTES + bytes.len() as u64 >= SYNC_BYTES {
        file.sync_data()?;
    }
    Ok(())
}
