//! Gives the static program the usual texts of system errors. Operators search for those that etcd
//! and glibc print, such as `Too many open files`, and musl words them differently.

use std::ffi::{CStr, c_char, c_int};

/// The errors of disks and networks for which musl has another text.
const USUAL: [(c_int, &CStr); 16] = [
    (libc::EIO, c"Input/output error"),
    (libc::ENOMEM, c"Cannot allocate memory"),
    (libc::EBUSY, c"Device or resource busy"),
    (libc::EXDEV, c"Invalid cross-device link"),
    (libc::EMFILE, c"Too many open files"),
    (libc::ENAMETOOLONG, c"File name too long"),
    (libc::ELOOP, c"Too many levels of symbolic links"),
    (libc::EOPNOTSUPP, c"Operation not supported"),
    (libc::EADDRINUSE, c"Address already in use"),
    (libc::EADDRNOTAVAIL, c"Cannot assign requested address"),
    (libc::ENETUNREACH, c"Network is unreachable"),
    (libc::ECONNABORTED, c"Software caused connection abort"),
    (libc::ENOTCONN, c"Transport endpoint is not connected"),
    (libc::ETIMEDOUT, c"Connection timed out"),
    (libc::EHOSTUNREACH, c"No route to host"),
    (libc::EDQUOT, c"Disk quota exceeded"),
];

/// Takes the place of musl's function, through which `std::io::Error` gets its text.
///
/// # Safety
/// `buffer` has room for `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn __xpg_strerror_r(errno: c_int, buffer: *mut c_char, length: usize) -> c_int {
    let text = match USUAL.iter().find(|(known, _)| *known == errno) {
        Some((_, text)) => text,
        // SAFETY: musl returns a constant string for any number.
        None => unsafe { CStr::from_ptr(libc::strerror(errno)) },
    };
    let bytes = text.count_bytes() + 1;
    if bytes > length {
        return libc::ERANGE;
    }
    // SAFETY: the text and its terminator fit into the buffer.
    unsafe { buffer.copy_from_nonoverlapping(text.as_ptr(), bytes) };
    0
}
