//! A checksum for each page, overflow pages included. The meta pages have their own.
//!
//! All checksums are held in memory, and [`log`] persists them in a file next to the database.
//! Because they are stored outside the pages, they also detect a page that is intact but stale or
//! misplaced.

pub(crate) mod log;
pub(crate) mod received;

use std::ops::Range;

use parking_lot::RwLock;
use twox_hash::XxHash3_64;

/// The placeholder for a page that has no checksum yet.
const UNKNOWN: u32 = 0;

fn checksum(page: &[u8]) -> u32 {
    (XxHash3_64::oneshot(page) as u32).max(UNKNOWN + 1)
}

/// The checksum of what was last written to each page, by page number.
#[derive(Default, Debug)]
pub(crate) struct Checksums(RwLock<Vec<u32>>);

impl Checksums {
    /// Records the checksum of a page's new content.
    pub(crate) fn set(&self, id: u64, page: &[u8]) {
        let (id, sum) = (id as usize, checksum(page));
        let mut sums = self.0.write();
        if sums.len() <= id {
            sums.resize(id + 1, UNKNOWN);
        }
        sums[id] = sum;
    }

    /// Returns whether a page that was read matches its checksum. If the page has no checksum yet,
    /// records one and accepts the page.
    pub(crate) fn accept(&self, id: u64, page: &[u8]) -> bool {
        let expected = self.0.read().get(id as usize).copied().unwrap_or(UNKNOWN);
        if expected == UNKNOWN {
            self.set(id, page);
            return true;
        }
        expected == checksum(page)
    }

    fn encode(&self, ids: Range<u64>, out: &mut Vec<u8>) {
        let sums = self.0.read();
        for id in ids {
            out.extend_from_slice(&sums.get(id as usize).unwrap_or(&UNKNOWN).to_le_bytes());
        }
    }
}

#[cfg(test)]
mod tests;
