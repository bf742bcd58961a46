//! Counts the space of the rows, and estimates the size of the files after a reclaim. It does no I/O.
//!
//! redb's exact figure needs a walk of all pages. So each row counts with the padding that it would have among rows of
//! its own length, and each reclaim records how far this sum was from the real size.

/// redb's smallest page. Larger pages are powers of two, and have a single row.
pub(crate) const PAGE: u64 = 4096;
const PAGE_HEADER: u64 = 4;

/// Bytes that redb adds to a row in a leaf: the ends of key and value.
const ROW_OVERHEAD: u64 = 8;

/// Bytes in redb for a value that lies outside: its pointer, and its row in the table of places.
const POINTER_OVERHEAD: u64 = 64;

/// The space of a row.
#[derive(Clone, Copy)]
pub(crate) struct Row {
    live: u64,
    padding: u64,
}

impl Row {
    /// A row whose value lies in a page.
    pub(crate) fn inline(key: &[u8], value_bytes: u64) -> Row {
        let live = key.len() as u64 + ROW_OVERHEAD + value_bytes;
        let padded = match (PAGE - PAGE_HEADER) / live {
            0 => (PAGE_HEADER + live).next_power_of_two(),
            rows_per_page => PAGE / rows_per_page,
        };
        Row { live, padding: padded - live }
    }

    /// A row whose value lies in the file of values. The length may be damaged, which its commit notices later.
    pub(crate) fn long(key: &[u8], value_bytes: u64) -> Row {
        let live = (key.len() as u64 + ROW_OVERHEAD).wrapping_add(value_bytes);
        Row { live, padding: POINTER_OVERHEAD }
    }
}

/// What a batch adds to the counts.
#[derive(Clone, Copy, Default)]
pub(crate) struct Change {
    pub live: i64,
    padding: i64,
}

impl Change {
    pub(crate) fn add(&mut self, row: Row) {
        self.live = self.live.wrapping_add_unsigned(row.live);
        self.padding += row.padding as i64;
    }

    pub(crate) fn remove(&mut self, row: Row) {
        self.live = self.live.wrapping_sub_unsigned(row.live);
        self.padding -= row.padding as i64;
    }
}

/// The space of all rows, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Usage {
    pub live: u64,
    /// Earlier releases do not count it, so it is inexact for their rows until a reclaim.
    pub padding: u64,
    pub reclaimed: ReclaimStats,
}

/// The result of the reclaim that has made the files; zeros if there was none.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct ReclaimStats {
    /// The highest [`Usage::padded`] during the copy. Rows that were deleted meanwhile have left free pages.
    pub padded: u64,
    pub size: u64,
}

impl Usage {
    /// `None` if more live bytes are removed than there are.
    pub(crate) fn after(self, change: Change) -> Option<Usage> {
        let live = self.live.checked_add_signed(change.live)?;
        let padding = self.padding.saturating_add_signed(change.padding).min(live);
        Some(Usage { live, padding, ..self })
    }

    pub(crate) fn padded(self) -> u64 {
        self.live.saturating_add(self.padding)
    }

    pub(crate) fn size_after_reclaim(self) -> u64 {
        let ReclaimStats { padded, size } = self.reclaimed;
        match self.padded().checked_sub(padded) {
            // Not in proportion: a small file consists mostly of pages that any file has.
            Some(grown) => size.saturating_add(grown),
            None => (u128::from(size) * u128::from(self.padded()) / u128::from(padded)) as u64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_measurement_shrinks_with_the_rows_but_does_not_grow_with_them() {
        let reclaimed = ReclaimStats { padded: 1000, size: 50_000 };
        let size = |live| Usage { live, padding: 0, reclaimed }.size_after_reclaim();
        assert_eq!([0, 500, 1000, 9000].map(size), [0, 25_000, 50_000, 58_000]);
    }

    #[test]
    fn rows_whose_padding_was_never_counted_can_be_removed() {
        let row = Row::inline(b"key", 8300);
        let mut change = Change::default();
        change.remove(row);
        let old = Usage { live: row.live, ..Usage::default() };
        assert_eq!(old.after(change), Some(Usage::default()));
        assert_eq!(Usage::default().after(change), None);
    }
}
