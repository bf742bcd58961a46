//! Releases the pages of a file that a library has mapped, so that the page cache can evict them.

use std::ops::Range;

/// The addresses of a read-only, shared mapping that begins at the start of its file.
#[derive(Debug)]
pub struct Mapping(Range<usize>);

impl Mapping {
    /// Returns the mapping that holds `bytes`. `None` if it is of another kind, or without `/proc`.
    pub fn around(bytes: &[u8]) -> Option<Mapping> {
        // The paths of mapped files need not be UTF-8.
        let maps = std::fs::read("/proc/self/maps").ok()?;
        String::from_utf8_lossy(&maps).lines().find_map(|line| {
            let mut fields = line.split(' ');
            let ((start, end), access) = (fields.next()?.split_once('-')?, fields.next()?);
            let number = |digits| usize::from_str_radix(digits, 16).ok();
            let (addresses, offset) = (number(start)?..number(end)?, number(fields.next()?)?);
            let is_it = addresses.contains(&bytes.as_ptr().addr());
            (is_it && access == "r--s" && offset == 0).then_some(Mapping(addresses))
        })
    }

    /// Takes the pages of these bytes of the file out of the page tables. The next access maps them
    /// again. `bytes` has to begin at a page boundary.
    ///
    /// # Safety
    /// The mapping must still exist. Other memory at its addresses would be zeroed.
    pub unsafe fn release(&self, bytes: Range<u64>) {
        let address = |at: u64| self.0.start + at.min(self.0.len() as u64) as usize;
        let (start, end) = (address(bytes.start), address(bytes.end));
        // The first advice fails after `mlockall`, and the second before Linux 5.18.
        for advice in [libc::MADV_DONTNEED, libc::MADV_DONTNEED_LOCKED] {
            // SAFETY: the range is inside a shared mapping of a file, whose content stays as it is.
            if unsafe { libc::madvise(start as *mut libc::c_void, end - start, advice) } == 0 {
                return;
            }
        }
    }
}

/// Whether this process has `bytes` of unused address space in one piece.
pub fn can_reserve(bytes: usize) -> bool {
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
    // SAFETY: the kernel chooses unused addresses, and nothing else learns of them.
    unsafe {
        let start = libc::mmap(std::ptr::null_mut(), bytes, libc::PROT_NONE, flags, -1, 0);
        start != libc::MAP_FAILED && libc::munmap(start, bytes) == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_that_a_release_would_change_is_no_mapping() {
        let (heap, stack) = (vec![1; 1 << 20], [1; 8]);
        for bytes in [&heap[..], &stack, b"in the program's file"] {
            assert!(Mapping::around(bytes).is_none());
        }
    }
}
