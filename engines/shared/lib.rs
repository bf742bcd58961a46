//! The code that storage engines with files share.
//!
//! - [`files`] keeps other processes and other users out of a directory, and makes names durable.
//! - [`file_id`] finds out that an open file was deleted or replaced.
//! - [`reclaim`] gives space back by copying, while commits go on.
//! - [`refresh`] makes a scrub read the disk, not the page cache.
//! - [`replace`] keeps the owner, the mode and the symlinks of a file that is replaced.
//! - [`long_keys`] stores keys that are longer than a file can hold.
//! - [`scope`] tells whether a crash has happened inside an engine.
//! - [`sigbus`] says why a process ends when a mapped file cannot be read.
//! - [`poison`] stops an engine after a failure.
//! - [`write_back`] and [`deferred_delete`] keep the syncs and the removal of a file from holding up the syncs of others.

#[cfg(not(target_os = "linux"))]
compile_error!(
    "Quorate runs on Linux alone: it relies on how that locks files, frees their space and schedules threads. \
     On other systems it runs in a container or a virtual machine."
);

pub mod deferred_delete;
pub mod file_id;
pub mod files;
pub mod long_keys;
pub mod poison;
pub mod reclaim;
pub mod refresh;
pub mod replace;
pub mod scope;
pub mod sigbus;
pub mod write_back;

use parking_lot::Mutex;

/// Held by a thread that works through all rows of an engine, for some milliseconds at a time and without waiting for a
/// sync. Two such threads at once would leave no CPU for the calls on a machine with two.
pub static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
