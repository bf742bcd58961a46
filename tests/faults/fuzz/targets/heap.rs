//! Measures the memory that a decoder allocates. A decoder must not trust a length in its input
//! before that many bytes have arrived.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    /// Bytes that this thread has allocated and not freed; negative if others have allocated them.
    static HELD: Cell<isize> = const { Cell::new(0) };
    static MOST: Cell<isize> = const { Cell::new(0) };
}

struct Counting;

#[global_allocator]
static HEAP: Counting = Counting;

fn count(bytes: isize) {
    // At the end of a thread its variables may be gone, and no test asks for them any more.
    let _ = HELD.try_with(|held| {
        held.set(held.get() + bytes);
        let _ = MOST.try_with(|most| most.set(most.get().max(held.get())));
    });
}

// SAFETY: all is left to the system's allocator; counting allocates nothing.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as isize);
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as isize);
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        count(-(layout.size() as isize));
        unsafe { System.dealloc(at, layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        count(bytes as isize - layout.size() as isize);
        unsafe { System.realloc(at, layout, bytes) }
    }
}

/// The memory that any decoder may use, for buffers of a fixed size.
const FREE_BYTES: usize = 4 << 20;

/// Does `work` with `input`, which may take `times` as much memory as the input has bytes, and 4
/// MiB.
///
/// A message of many empty parts is the worst: a part of 2 bytes becomes a value of 60 to 100.
pub fn bounded<T>(input: &[u8], times: usize, work: impl FnOnce() -> T) -> T {
    let before = HELD.get();
    MOST.set(before);
    let done = work();
    let taken = (MOST.get() - before) as usize;
    let bytes = input.len();
    assert!(taken <= FREE_BYTES + times * bytes, "{taken} bytes of memory for {bytes} of input");
    done
}
