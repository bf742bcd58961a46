//! Checksums, in memory, of the blocks that redb has read or written.
//!
//! redb cannot bypass its cache, which holds all of a small store. So a scrub reads the file
//! directly and compares it with these checksums.

use std::io;
use std::ops::Range;

use parking_lot::Mutex;
use twox_hash::XxHash3_64;

/// redb's smallest page size. Only the file header is shorter.
pub(crate) const BLOCK: usize = 4096;

const UNKNOWN: u64 = 0;

#[derive(Default, Debug)]
pub(crate) struct BlockSums {
    sums: Mutex<Vec<u64>>,
    /// Held while the file and the checksums may differ. Reads do not wait for it.
    writing: Mutex<()>,
}

impl BlockSums {
    /// Returns the number of the last known block, plus one.
    pub(crate) fn end(&self) -> usize {
        self.sums.lock().len()
    }

    /// Records the checksums of blocks that are read for the first time. redb never writes a page
    /// while it is being read.
    pub(crate) fn note_read(&self, offset: u64, data: &[u8]) {
        for (block, bytes) in whole_blocks(offset, data) {
            if self.get(block) == UNKNOWN {
                self.set(block, XxHash3_64::oneshot(bytes));
            }
        }
    }

    /// Runs `write`, which writes `data` at `offset`, and updates the checksums.
    pub(crate) fn write(
        &self,
        offset: u64,
        data: &[u8],
        write: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let _writing = self.writing.lock();
        let start = offset as usize;
        (start / BLOCK..(start + data.len()).div_ceil(BLOCK)).for_each(|at| self.set(at, UNKNOWN));
        write()?;
        for (block, bytes) in whole_blocks(offset, data) {
            self.set(block, XxHash3_64::oneshot(bytes));
        }
        Ok(())
    }

    /// Drops the checksums beyond `length`. Call this before the file's length is set.
    pub(crate) fn truncate(&self, length: u64) {
        let _writing = self.writing.lock();
        self.sums.lock().truncate(length as usize / BLOCK);
    }

    /// Reads `blocks` with `read`, and returns the offset of the first one that does not match its
    /// checksum.
    pub(crate) fn first_changed(
        &self,
        blocks: Range<usize>,
        read: impl Fn(u64, &mut [u8]) -> io::Result<()>,
    ) -> io::Result<Option<u64>> {
        let mut bytes = [0; BLOCK];
        for block in blocks {
            let offset = (block * BLOCK) as u64;
            let mut is_same = || match self.get(block) {
                UNKNOWN => Ok(true),
                sum => read(offset, &mut bytes).map(|()| XxHash3_64::oneshot(&bytes) == sum),
            };
            // The first attempt does not block commits, but may race with a write.
            if !is_same().unwrap_or(false) {
                let _writing = self.writing.lock();
                if !is_same()? {
                    return Ok(Some(offset));
                }
            }
        }
        Ok(None)
    }

    fn get(&self, block: usize) -> u64 {
        self.sums.lock().get(block).copied().unwrap_or(UNKNOWN)
    }

    fn set(&self, block: usize, sum: u64) {
        let mut sums = self.sums.lock();
        if sums.len() <= block {
            sums.resize(block + 1, UNKNOWN);
        }
        sums[block] = sum;
    }
}

fn whole_blocks(offset: u64, data: &[u8]) -> impl Iterator<Item = (usize, &[u8; BLOCK])> {
    let first = (offset as usize).div_ceil(BLOCK);
    let aligned = data.get(first * BLOCK - offset as usize..).unwrap_or_default();
    (first..).zip(aligned.as_chunks().0)
}
