//! Tracks the space that the rows use, and estimates the size of the files after a reclaim. Does no
//! I/O.
//!
//! redb's exact figure needs a walk of all pages. So each row is counted with the padding that it
//! would have in a page of equally long rows, and each reclaim calibrates this sum against the real
//! size.

/// redb's smallest page size. Larger pages are powers of two, and hold a single row.
pub(crate) const PAGE: u64 = 4096;
const PAGE_HEADER: u64 = 4;

/// The bytes that redb adds to a row in a leaf, for the end offsets of the key and the value.
const ROW_OVERHEAD: u64 = 8;

/// The bytes that a value in the value file takes in redb: its pointer, and its row in the `PLACES`
/// table.
const POINTER_OVERHEAD: u64 = 64;

/// The space that one row uses.
#[derive(Clone, Copy)]
pub(crate) struct Row {
    live: u64,
    padding: u64,
}

impl Row {
    /// A row whose value is stored inline in a page.
    pub(crate) fn inline(key: &[u8], value_bytes: u64) -> Row {
        let live = key.len() as u64 + ROW_OVERHEAD + value_bytes;
        let padded = match (PAGE - PAGE_HEADER) / live {
            0 => (PAGE_HEADER + live).next_power_of_two(),
            rows_per_page => PAGE / rows_per_page,
        };
        Row { live, padding: padded - live }
    }

    /// A row whose value is in the value file. The length may be corrupt, which the commit detects
    /// later, so the sum may wrap.
    pub(crate) fn long(key: &[u8], value_bytes: u64) -> Row {
        let live = (key.len() as u64 + ROW_OVERHEAD).wrapping_add(value_bytes);
        Row { live, padding: POINTER_OVERHEAD }
    }
}

/// The amounts by which a batch changes the counters.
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
    /// Earlier releases do not count padding, so this is inexact for their rows until a reclaim.
    pub padding: u64,
    pub reclaimed: ReclaimStats,
}

/// The result of the reclaim that created the files, or zeros if there was none.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct ReclaimStats {
    /// The highest [`Usage::padded`] during the copy. The peak counts, because rows that were
    /// deleted meanwhile have left free pages.
    pub padded: u64,
    pub size: u64,
}

impl Usage {
    /// Returns the usage after `change`, or `None` if the live bytes would become negative.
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
            // Growth is added rather than scaled, because a small file consists mostly of fixed
            // overhead.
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
