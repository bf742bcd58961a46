//! The pointer that a row stores instead of a large value.

use std::ops::Range;

use twox_hash::XxHash3_64;

/// Values of at least this length go to the value file. redb would give each its own page, rounded
/// up to a power of two.
pub(super) const LONG: usize = 2 << 10;

/// The unit of allocation. Only values of the same write share a sector, so a torn write cannot
/// damage an older value.
pub(super) const SECTOR: u64 = 4096;

/// The prefix of a pointer. Neither protobuf messages nor text begin with a zero byte, so no row of
/// an earlier format looks like a pointer.
const MARK: &[u8; 16] = b"\0\xffquorate.value\xfe";

const BYTES: usize = MARK.len() + 3 * 8;

/// The location and checksum of a value in the value file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pointer {
    pub offset: u64,
    pub length: u64,
    checksum: u64,
}

impl Pointer {
    /// Whether `value` must be stored in the value file. This includes a short value that looks
    /// like a pointer, so that it is never mistaken for a pointer.
    pub(crate) fn is_needed(value: &[u8]) -> bool {
        value.len() >= LONG || Pointer::decode(value).is_some()
    }

    pub(super) fn to(value: &[u8], offset: u64) -> Self {
        Pointer { offset, length: value.len() as u64, checksum: XxHash3_64::oneshot(value) }
    }

    pub(super) fn matches(&self, value: &[u8]) -> bool {
        self.checksum == XxHash3_64::oneshot(value)
    }

    /// Decodes a pointer, or returns `None` if `stored` is an inline value.
    pub(crate) fn decode(stored: &[u8]) -> Option<Self> {
        let (numbers, _) = <&[u8; BYTES]>::try_from(stored).ok()?.strip_prefix(MARK)?.as_chunks();
        let [offset, length, checksum] = [0, 1, 2].map(|at| u64::from_le_bytes(numbers[at]));
        Some(Pointer { offset, length, checksum })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let numbers = [self.offset, self.length, self.checksum].map(u64::to_le_bytes);
        [MARK, numbers.as_flattened()].concat()
    }
}

/// Returns the byte range of the sectors that a value touches, or `None` if the value is empty or
/// its end overflows.
pub(super) fn sectors(offset: u64, length: u64) -> Option<Range<u64>> {
    let end = offset.checked_add(length)?.checked_next_multiple_of(SECTOR)?;
    (length > 0).then_some(offset - offset % SECTOR..end)
}
