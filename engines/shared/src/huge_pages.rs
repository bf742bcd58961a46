//! Gets a few huge pages for a process that has none otherwise.

use std::ptr;

use parking_lot::Mutex;

/// Their length where ordinary pages have 4 KiB. Elsewhere, this module gives ordinary pages.
pub(crate) const HUGE_PAGE: usize = 2 << 20;

/// Held while huge pages are allowed.
static ALLOWED: Mutex<()> = Mutex::new(());

/// Zeros that are never freed, in huge pages if the system has any to give. `None` if it has no memory.
pub(crate) fn allocate(bytes: usize) -> Option<&'static mut [u8]> {
    let (access, kind) =
        (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
    // SAFETY: the mapping is new, has room for the slice at its first aligned address, and is never removed.
    let memory = unsafe {
        let mapped = libc::mmap(ptr::null_mut(), bytes + HUGE_PAGE, access, kind, -1, 0);
        if mapped == libc::MAP_FAILED {
            return None;
        }
        let start = mapped.byte_add(mapped.addr().wrapping_neg() % HUGE_PAGE);
        libc::madvise(start, bytes, libc::MADV_HUGEPAGE);
        std::slice::from_raw_parts_mut(start.cast::<u8>(), bytes)
    };
    // The daemon forbids huge pages. That counts only at the first write to a page, so it is lifted for these writes.
    // Another thread may get such a page meanwhile, which only costs its memory.
    let _allowed = ALLOWED.lock();
    let were_forbidden = are_forbidden();
    if were_forbidden {
        forbid(false);
    }
    for first in memory.iter_mut().step_by(HUGE_PAGE) {
        // SAFETY: the address is that of a reference.
        unsafe { ptr::write_volatile(first, 0) };
    }
    if were_forbidden {
        forbid(true);
    }
    Some(memory)
}

fn are_forbidden() -> bool {
    // SAFETY: the call takes numbers alone.
    unsafe { libc::prctl(libc::PR_GET_THP_DISABLE, 0_usize, 0_usize, 0_usize, 0_usize) == 1 }
}

fn forbid(forbidden: bool) {
    // SAFETY: as above.
    unsafe {
        libc::prctl(libc::PR_SET_THP_DISABLE, usize::from(forbidden), 0_usize, 0_usize, 0_usize)
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_setting_of_the_process_stays_as_it_was() {
        for forbidden in [true, false] {
            let setting = ALLOWED.lock();
            forbid(forbidden);
            let before = are_forbidden();
            drop(setting);
            assert!(allocate(2 * HUGE_PAGE).unwrap() == vec![0; 2 * HUGE_PAGE]);
            let _setting = ALLOWED.lock();
            assert_eq!(are_forbidden(), before);
        }
    }
}
