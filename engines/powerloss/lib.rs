//! Simulates power loss for a program under test.
//!
//! [`trace`] runs a program, written in any language, and records in a [`Log`] all its changes to
//! the files below a directory: writes (including those through memory maps), length changes,
//! creates, renames, removals and syncs. [`Log::image`] then builds a disk image that a power loss
//! at any point of the log (a cut) could have left. The program is restarted on that image, and
//! must find everything that it had reported as durable with [`mark`].
//!
//! # The disk
//!
//! | operation | guarantee after a power loss |
//! |---|---|
//! | `fsync`, `fdatasync`, `msync(MS_SYNC)` of a range | the file's data and length are durable when the call returns |
//! | a write to a file opened with `O_DSYNC` or `O_SYNC` | the written bytes are durable when the call returns |
//! | `fsync` of a directory | the directory's entries are durable when the call returns; see [`Metadata`] |
//! | `sync`, `syncfs` | everything is durable when the call returns |
//! | `sync_file_range`, `msync(MS_ASYNC)` | none |
//! | unsynced writes | any subset of the written 512-byte sectors survives, regardless of order; a file's new length can survive without the data, which then reads as zeros |
//! | writes to one sector | the sector holds one of its versions since the last sync, never a mix or garbage; corruption at rest is not modelled |
//! | truncating a file | the truncation reaches the disk before any later change to that file |
//!
//! A call that is in progress at the power loss counts as unsynced. A sync covers the writes that
//! had completed before it began. Some changes cannot be represented in the log and make the trace
//! fail: `io_uring`, cloned blocks and symbolic links.
//!
//! The crate runs on Linux on x86-64 and aarch64. The process must be allowed to use `ptrace` and
//! seccomp filters on its own children, which containers allow by default. Otherwise [`trace`]
//! fails with an error that explains this.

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

/// The environment variable that gives the traced program the file descriptor for its marks.
const MARK_FD: &str = "POWERLOSS_MARK_FD";

/// Adds a mark, which is a message from the traced program, to the tracer's I/O log. The mark is
/// ordered after all system calls that have already returned. Does nothing if the process is not
/// traced.
///
/// # Panics
/// If the mark cannot be written, because a test must not continue without it.
pub fn mark(mark: &[u8]) {
    if let Ok(fd) = std::env::var(MARK_FD) {
        let fd: std::os::fd::RawFd = fd.parse().expect("the number of a descriptor");
        sys::write(&fd, mark).expect("a mark is written");
    }
}
