//! What a second copy of the store takes on a disk, and whether it fits: for a defragmentation, a
//! snapshot and a repair. `space_account/` knows the room for it.

use crate::space::disk_space::{PAGE_BYTES, ROW_BYTES};

/// The disk space for a copy of `live_bytes`, with the padding of its pages.
pub fn copy_bytes(live_bytes: u64) -> u64 {
    live_bytes.saturating_add(live_bytes / 4).saturating_add(8 << 20)
}

/// Returns the disk space of a row in a defragmented B-tree, whose pages are filled with rows of
/// its size.
pub fn packed_row_bytes(bytes: u64) -> u64 {
    let row = bytes + ROW_BYTES;
    match (PAGE_BYTES * 9 / 10) / row {
        0 => row.next_multiple_of(PAGE_BYTES),
        rows_per_page => PAGE_BYTES.div_ceil(rows_per_page),
    }
}

/// Returns the disk space of a row in a new engine that keeps the rows below `paged_bytes_max` in
/// pages.
pub fn loaded_row_bytes(bytes: u64, paged_bytes_max: u64) -> u64 {
    if bytes < paged_bytes_max { packed_row_bytes(bytes) } else { bytes + 2 * ROW_BYTES }
}

/// Estimates the disk space for a streamed snapshot of `live` bytes. `stored` is what they take in
/// the sender's engine, if both members compress.
pub fn stream_bytes(live: u64, stored: Option<u64>) -> u64 {
    // The new engine learns its dictionaries as the rows arrive, and its pages have padding.
    stored.map_or(live, |stored| live.min(stored.saturating_mul(2)))
}

/// Estimates the disk space of a snapshot of `size` bytes, whose first `received` bytes have used
/// up `room`. The result exceeds `room` even if the size was too low.
pub fn snapshot_bytes(room: u64, received: u64, size: u64) -> u64 {
    let in_proportion = (room as f64 * size as f64 / received.max(1) as f64) as u64;
    in_proportion.min(room.saturating_add(size)).max(room + room / 20)
}

/// What a defragmentation of an engine takes and returns, in bytes.
#[derive(Clone, Copy, Default, Debug)]
pub struct Defrag {
    /// The copy, with the growth from rewriting compressed values.
    pub copy_bytes: u64,
    /// What the copy returns to the file system.
    pub free_bytes: u64,
    /// What the engine returns without room for a copy, if it can work in steps.
    pub in_steps: Option<u64>,
}

impl Defrag {
    /// `room` is `None` for a disk without a known limit.
    pub fn copy_fits(self, room: Option<u64>) -> bool {
        room.is_none_or(|room| self.copy_bytes <= room)
    }

    /// What it returns with this `room`, or `None` if it is refused.
    pub fn returns(self, room: Option<u64>) -> Option<u64> {
        if self.copy_fits(room) { Some(self.free_bytes) } else { self.in_steps }
    }

    /// The free bytes that only a copy returns.
    pub fn retained_bytes(self) -> u64 {
        self.free_bytes.saturating_sub(self.in_steps.unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packed_row_takes_its_share_of_a_page_or_whole_pages() {
        assert_eq!([68, 1500, 2000, 5000].map(packed_row_bytes), [114, 2048, 4096, 8192]);
    }

    #[test]
    fn a_snapshot_that_has_filled_the_disk_needs_more_than_there_was() {
        let needed = |received| snapshot_bytes(100, received, 200);
        assert_eq!([100, 0, 300].map(needed), [200, 300, 105]);
    }

    #[test]
    fn steps_are_taken_only_without_room_for_the_copy() {
        let defrag = Defrag { copy_bytes: 100, free_bytes: 50, in_steps: Some(20) };
        let returned = [None, Some(100), Some(99)].map(|room| defrag.returns(room));
        assert_eq!(returned, [Some(50), Some(50), Some(20)]);
        assert_eq!(Defrag { in_steps: None, ..defrag }.returns(Some(99)), None);
    }
}
