//! Memory for writes past the system's cache (`O_DIRECT`).
//!
//! The disk fetches such a write from the memory of this process. Ordinary pages lie scattered, so it gets a list with a
//! place for each 4 KiB. A virtual disk may take several times as long for that as for a single place. So long writes
//! come from huge pages, once there have been many. The process keeps these pages: as many as it has used at a time.

use std::cell::RefCell;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::huge_pages::{self, HUGE_PAGE};

/// Place, length and memory of a write are multiples of this. A disk with longer blocks refuses the write.
pub const BLOCK: usize = 4096;
/// The longest write.
pub const WRITE_MAX: usize = 4 * HUGE_PAGE;

/// The shortest write that counts as long.
const LONG: usize = 4 * BLOCK;
/// The bytes of long writes after which huge pages are worth their memory.
const HUGE_AFTER: u64 = 16 << 20;

static LONG_BYTES: AtomicU64 = AtomicU64::new(0);
/// The huge pages that no write uses now. Threads share them, because some threads live for a single file.
static HUGE: Mutex<Vec<&'static mut [u8]>> = Mutex::new(Vec::new());

thread_local! {
    static ORDINARY: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Puts `parts` and zeros into `length` bytes of the whole blocks in `memory`.
fn fill<'m>(memory: &'m mut [u8], parts: &[&[u8]], length: usize) -> &'m [u8] {
    let start = memory.as_ptr().addr().wrapping_neg() % BLOCK;
    let (blocks, mut end) = (&mut memory[start..][..length], 0);
    for part in parts {
        blocks[end..][..part.len()].copy_from_slice(part);
        end += part.len();
    }
    blocks[end..].fill(0);
    blocks
}

/// Huge pages for a write of this length, if it is to have them.
fn take_huge(length: usize) -> Option<&'static mut [u8]> {
    if length < LONG || LONG_BYTES.fetch_add(length as u64, Ordering::Relaxed) < HUGE_AFTER {
        return None;
    }
    let size = if length <= HUGE_PAGE { HUGE_PAGE } else { WRITE_MAX };
    let mut free = HUGE.lock();
    if let Some(at) = free.iter().rposition(|memory| memory.len() == size) {
        return Some(free.remove(at));
    }
    drop(free);
    huge_pages::allocate(size)
}

/// Gives `write` whole blocks of memory with `length` bytes: `parts`, and zeros.
///
/// # Panics
/// If `length` is above [`WRITE_MAX`].
pub fn with_blocks<T>(parts: &[&[u8]], length: usize, write: impl FnOnce(&[u8]) -> T) -> T {
    assert!(length <= WRITE_MAX, "the caller cuts longer writes");
    if let Some(memory) = take_huge(length) {
        let written = write(fill(memory, parts, length));
        HUGE.lock().push(memory);
        return written;
    }
    ORDINARY.with_borrow_mut(|memory| {
        if memory.len() < length + BLOCK {
            *memory = vec![0; length.next_power_of_two() + BLOCK];
        }
        write(fill(memory, parts, length))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_write_has_bytes_of_another_and_memory_is_used_again() {
        let writes = |byte: u8| {
            let data = vec![byte; WRITE_MAX];
            let lengths =
                [LONG, BLOCK, HUGE_PAGE, 2 * BLOCK, HUGE_PAGE + BLOCK, 3 * LONG, WRITE_MAX];
            for (step, length) in lengths.into_iter().cycle().take(56).enumerate() {
                let filled = [length, 1, 0, length / 2][step % 4];
                let (first, second) = data[..filled].split_at(filled / 3);
                with_blocks(&[first, second], length, |blocks| {
                    let is_huge = step >= 28 && length >= LONG;
                    assert_eq!(blocks.as_ptr().addr() % if is_huge { HUGE_PAGE } else { BLOCK }, 0);
                    assert!(blocks[..filled] == data[..filled], "step {step}");
                    assert!(blocks[filled..] == vec![0; length - filled], "step {step}");
                });
            }
        };
        std::thread::scope(|scope| {
            scope.spawn(|| writes(1));
            writes(2);
        });
        assert!((2..=4).contains(&HUGE.lock().len()), "each thread needs two sizes");
    }
}
