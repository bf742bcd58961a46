//! Keeps scattered overwrites from filling a btrfs.
//!
//! That file system frees an extent only when all of it has been overwritten. Scattered writes
//! therefore keep both their new blocks and the old ones, and a compaction could fill the disk. So
//! on a nearly full disk, the file is written again with the bytes that it already has, as one
//! extent for each chunk. From then on, writing a chunk again frees all of its old blocks. A crash
//! leaves the same content either way.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use crate::free_space::{FileSystem, show_freed_blocks};

const CHUNK_BYTES: u64 = 1 << 20;
/// Rewrites begin below the first of these amounts of free space, and end at the second.
const BEGIN_BYTES: u64 = 48 << 20;
const END_BYTES: u64 = 80 << 20;
/// Below this, each round of writes becomes an extent of its own. The first rewrite needs room for
/// a whole extent before it frees any.
const SMALL_EXTENTS_BYTES: u64 = 256 << 20;
/// The first rewrite takes space before it frees any, and this much has to remain for the WAL and
/// for commits.
const FREE_BYTES_MIN: u64 = 12 << 20;
/// Later ones free at once what they take, so they go on below that, one chunk at a time. Otherwise
/// a disk that has once been that full would never get its blocks back.
const ALIGNED_FREE_BYTES_MIN: u64 = 3 << 20;
/// They have met blocks that a snapshot shares if the disk loses this much meanwhile.
const LOSS_BYTES_MAX: u64 = 3 << 20;
/// The writes after which the disk is measured again. A single write should not be much larger.
pub const ROUND_BYTES: u64 = 2 << 20;

/// Releases the old blocks of one file. Nothing else may write to that file during a call.
#[derive(Default, Debug)]
pub struct ExtentRewriter {
    /// Whether each extent is one chunk, but for those in `chunks`.
    is_aligned: bool,
    /// The numbers of the chunks that have been written to since the last rewrite.
    chunks: BTreeSet<u64>,
    /// The bytes of those writes.
    unreleased: u64,
    /// The bytes of this round.
    written: u64,
}

impl ExtentRewriter {
    /// Returns `None` unless `file` lies on btrfs.
    pub fn of(file: &File) -> Option<Self> {
        measure(file).ok()?.is_btrfs.then(Self::default)
    }

    /// Records a write. Returns whether it is time for [`Self::end_round`].
    pub fn wrote(&mut self, bytes: Range<u64>) -> bool {
        self.chunks.extend(bytes.start / CHUNK_BYTES..bytes.end.div_ceil(CHUNK_BYTES));
        self.written += bytes.end - bytes.start;
        self.written >= ROUND_BYTES
    }

    /// Releases the old blocks of the recorded writes, if the disk needs them. Returns false if the
    /// disk has no room for that, as when a snapshot shares the old blocks.
    pub fn end_round(&mut self, file: &File) -> io::Result<bool> {
        let free = measure(file)?.free_bytes;
        if free < SMALL_EXTENTS_BYTES {
            file.sync_data()?;
        }
        self.unreleased += std::mem::take(&mut self.written);
        if !self.is_aligned || free >= END_BYTES {
            *self = ExtentRewriter::default();
            return Ok(free >= BEGIN_BYTES || self.rewrite_all(file)?);
        }
        // Scattered writes soon touch every chunk, so each rewrite should release many of them.
        if self.unreleased < free.saturating_sub(FREE_BYTES_MIN) / 4 {
            return Ok(true);
        }
        self.is_aligned = rewrite(file, std::mem::take(self).chunks, true)?;
        Ok(self.is_aligned)
    }

    /// Releases the old blocks of the whole file. Returns as [`Self::end_round`].
    pub fn rewrite_all(&mut self, file: &File) -> io::Result<bool> {
        let is_aligned = rewrite(file, 0..file.metadata()?.len().div_ceil(CHUNK_BYTES), false)?;
        *self = ExtentRewriter { is_aligned, ..Self::default() };
        Ok(is_aligned)
    }
}

fn measure(file: &File) -> io::Result<FileSystem> {
    Ok(rustix::fs::fstatfs(file)?.into())
}

/// Returns whether there was room for all `chunks`. The file's other extents may be `is_aligned`.
fn rewrite(
    file: &File,
    chunks: impl IntoIterator<Item = u64>,
    is_aligned: bool,
) -> io::Result<bool> {
    let mut floor = None;
    // Returns how many chunks may be written until the next call.
    let mut sync_for_room = || {
        show_freed_blocks(file);
        let free = measure(file)?.free_bytes;
        let floor = *floor.get_or_insert(free.min(FREE_BYTES_MIN).saturating_sub(LOSS_BYTES_MAX));
        let goes_on = is_aligned && free >= floor.max(ALIGNED_FREE_BYTES_MIN);
        io::Result::Ok((free.saturating_sub(FREE_BYTES_MIN) / 2 / CHUNK_BYTES).max(goes_on.into()))
    };
    let (end, mut buffer) = (file.metadata()?.len(), vec![0; CHUNK_BYTES as usize]);
    let mut room = 0;
    for start in chunks.into_iter().map(|it| it * CHUNK_BYTES).filter(|start| *start < end) {
        if room == 0 {
            room = sync_for_room()?;
        }
        if room == 0 {
            return Ok(false);
        }
        let chunk = &mut buffer[..CHUNK_BYTES.min(end - start) as usize];
        file.read_exact_at(chunk, start)?;
        // Zeros may be a hole, which has no blocks yet.
        if chunk.iter().any(|byte| *byte != 0) {
            file.write_all_at(chunk, start)?;
            // Chunks that are written back together would become one extent.
            file.sync_data()?;
            room -= 1;
        }
    }
    Ok(sync_for_room()? > 0)
}
