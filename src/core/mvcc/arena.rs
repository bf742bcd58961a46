//! An arena for small keys and values. Several of them share one allocation, so most changes do not
//! allocate.

use bytes::{Bytes, BytesMut};

/// The size of a shared allocation. An allocation is freed only with its last slice, so one slice
/// can pin this many bytes.
const SHARED: usize = 4096;
/// A key or value larger than this gets its own allocation.
const SHORT: usize = SHARED / 4;

/// The unused part of the newest allocation.
#[derive(Default)]
pub(super) struct Arena(BytesMut);

impl Arena {
    /// Returns the bytes that `write` appends to a buffer. `write` must append exactly `length`
    /// bytes.
    pub fn fill(&mut self, length: usize, write: impl FnOnce(&mut BytesMut)) -> Bytes {
        if length > SHORT {
            let mut own = BytesMut::with_capacity(length);
            write(&mut own);
            return own.freeze();
        }
        if self.0.capacity() < length {
            self.0 = BytesMut::with_capacity(SHARED);
        }
        write(&mut self.0);
        debug_assert_eq!(self.0.len(), length);
        self.0.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_keep_their_bytes_whatever_comes_after_them() {
        let mut arena = Arena::default();
        let lengths = [1, 17, 300, SHORT, SHORT + 1, 3 * SHARED, 2, SHORT, SHORT, SHORT, 18];
        let parts: Vec<(usize, u8, Bytes)> = (0..20)
            .flat_map(|round| lengths.map(|length| (length, round)))
            .map(|(length, byte)| {
                let part = arena.fill(length, |to| to.resize(length, byte));
                (length, byte, part)
            })
            .collect();
        drop(arena);
        for (length, byte, part) in parts {
            assert_eq!(part, vec![byte; length]);
        }
    }
}
