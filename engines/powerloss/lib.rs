//! Cuts the power of a program, as often as a test wants.
//!
//! [`trace`] runs a program, in whatever language it is written, and notes in a [`Log`] all its changes to the files
//! below a directory: writes (also through memory maps), changes of length, names that are created, renamed and
//! removed, and syncs. [`Log::image`] then builds the content that a disk may have after a loss of power at any place
//! of the log. The same program is started on this disk. It has to find everything that it had reported as durable by
//! [`mark`].
//!
//! # The disk
//!
//! | | |
//! |---|---|
//! | `fsync`, `fdatasync`, `msync(MS_SYNC)` of a range | the bytes and the length of the file are on disk when it returns |
//! | a write to a file opened with `O_DSYNC` or `O_SYNC` | its own bytes are on disk when it returns |
//! | `fsync` of a directory | its names are on disk when it returns; see [`Metadata`] |
//! | `sync`, `syncfs` | everything is on disk when it returns |
//! | `sync_file_range`, `msync(MS_ASYNC)` | nothing |
//! | unsynced writes | any subset survives, whatever the order; of a larger write any of its sectors of 512 bytes; the length can survive without the bytes, which then are zeros |
//! | a sector | a version that it had since its last sync, never a mix and never garbage: damage to a file at rest is another subject |
//! | shortening a file | is done before anything later of the same file |
//!
//! A call that is under way at the loss of power counts as not synced. A sync covers the writes that had ended before
//! it began. Some changes cannot be shown by the log and end the trace with an error: `io_uring`, cloned blocks,
//! symbolic links.
//!
//! It runs on Linux on x86-64 and aarch64. `ptrace` and seccomp filters of own children must be permitted, as they are
//! by default in containers. Otherwise [`trace`] fails and says so.

mod rng;

mod image;
mod log;
mod sparse;
mod sys;
mod tracer;

pub use rng::Rng;

pub use self::{
    image::{Metadata, WriteOutcomes},
    log::Log,
    tracer::{Tracee, trace},
};

/// Tells the traced program where its marks go.
const MARK_FD: &str = "POWERLOSS_MARK_FD";

/// Puts a mark into the log of the tracer of this process. All calls that returned before stand before the mark.
/// Without a tracer, this does nothing.
///
/// # Panics
/// If the mark cannot be written: a test must not go on without it.
pub fn mark(mark: &[u8]) {
    if let Ok(fd) = std::env::var(MARK_FD) {
        let fd: std::os::fd::RawFd = fd.parse().expect("the number of a descriptor");
        sys::write(&fd, mark).expect("a mark is written");
    }
}
