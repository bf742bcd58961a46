//! What a row has in the place of a large value.

use std::ops::Range;

use twox_hash::XxHash3_64;

/// The shortest value that counts as long. redb would give it a page of its own, rounded up to a power of two.
const LONG: usize = 2 << 10;

/// Only values of the same write share a sector, so a write that a power failure tears spoils no older value.
pub(super) const SECTOR: u64 = 4096;

/// The first bytes of a pointer. Neither a protobuf message nor a text begins with a zero, so no row of an earlier format
/// looks like this.
const MARK: &[u8; 16] = b"\0\xffquorate.value\xfe";

const BYTES: usize = MARK.len() + 3 * 8;

/// The place of a value in the file of values.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pointer {
    pub offset: u64,
    pub length: u64,
    checksum: u64,
}

impl Pointer {
    /// Whether the row of this value gets a pointer. A value that looks like a pointer does, so it is never taken for one.
    pub(crate) fn is_needed(value: &[u8]) -> bool {
        value.len() >= LONG || Pointer::decode(value).is_some()
    }

    pub(super) fn to(value: &[u8], offset: u64) -> Self {
        Pointer { offset, length: value.len() as u64, checksum: XxHash3_64::oneshot(value) }
    }

    pub(super) fn matches(&self, value: &[u8]) -> bool {
        self.checksum == XxHash3_64::oneshot(value)
    }

    /// `None` if the row has a value of its own.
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

/// The sectors that a value touches. `None` if no value can lie there.
pub(super) fn sectors(offset: u64, length: u64) -> Option<Range<u64>> {
    let end = offset.checked_add(length)?.checked_next_multiple_of(SECTOR)?;
    (length > 0).then_some(offset - offset % SECTOR..end)
}
