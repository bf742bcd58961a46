//! A library for `LD_PRELOAD`, which `faults.rs` compiles. Reads of a file fail with EIO while the
//! directory `UNREADABLE` has an entry with its inode number.

use std::ffi::{c_char, c_int, c_void};
use std::fs::File;
use std::mem::{ManuallyDrop, transmute};
use std::os::fd::FromRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const EIO: c_int = 5;
const RTLD_NEXT: isize = -1;

unsafe extern "C" {
    fn dlsym(handle: isize, name: *const c_char) -> *const c_void;
    fn __errno_location() -> *mut c_int;
}

fn is_unreadable(fd: c_int) -> bool {
    // SAFETY: the descriptor is only examined, and never closed.
    let file = ManuallyDrop::new(unsafe { File::from_raw_fd(fd) });
    let Some(metadata) = file.metadata().ok().filter(|it| it.is_file()) else { return false };
    std::env::var_os("UNREADABLE")
        .is_some_and(|dir| Path::new(&dir).join(metadata.ino().to_string()).exists())
}

macro_rules! intercept {
    ($name:ident($($argument:ident: $type:ty),*)) => {
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name(fd: c_int, $($argument: $type),*) -> isize {
            // SAFETY: the next function of this name is libc's, which has this signature.
            unsafe {
                if fd >= 0 && is_unreadable(fd) {
                    *__errno_location() = EIO;
                    return -1;
                }
                let next = dlsym(RTLD_NEXT, concat!(stringify!($name), "\0").as_ptr().cast());
                let next: unsafe extern "C" fn(c_int, $($type),*) -> isize = transmute(next);
                next(fd, $($argument),*)
            }
        }
    };
}

intercept!(read(buffer: *mut c_void, length: usize));
intercept!(pread(buffer: *mut c_void, length: usize, offset: i64));
intercept!(pread64(buffer: *mut c_void, length: usize, offset: i64));
