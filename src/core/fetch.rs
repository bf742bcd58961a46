//! Reads memory ahead of its use.
//!
//! A read that misses the processor's cache takes as long as hundreds of instructions. The processor waits for reads
//! together if they follow each other closely, and none needs the result of another.

use std::hint::black_box;

/// The bytes that the processor's cache takes in at a time.
const LINE: usize = 64;

/// Brings the first 4 KiB of `bytes` into the processor's cache. The rest is of long keys or values, which are read
/// in order or not at all.
pub(crate) fn bytes(bytes: &[u8]) {
    let lines = bytes[..bytes.len().min(4096)].iter().step_by(LINE);
    black_box(lines.fold(0, |sum, byte| sum ^ byte));
}

/// Brings into the processor's cache what `read` reads of each item. It should take few instructions.
pub(crate) fn each<T, R>(items: &[T], read: impl Fn(&T) -> R) {
    for item in items {
        black_box(read(item));
    }
}
