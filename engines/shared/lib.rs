//! Code shared by the file-based storage engines.
//!
//! - [`compression`] is the option that turns compression on.
//! - [`files`] locks directories, restricts their permissions, and syncs them.
//! - [`file_id`] detects that an open file was deleted or replaced.
//! - [`reclaim`] defragments an engine by copying its rows to a new file, while commits continue.
//! - [`shrink`] defragments an engine within its files, if the disk has no room for a copy.
//! - [`extents`] keeps scattered overwrites from filling a file system that copies on write.
//! - [`refresh`] makes a scrub (an integrity scan) read from the disk, not from the page cache.
//! - [`mapping`] releases the mapped pages of a file, so that they can be refreshed.
//! - [`replace`] preserves the owner, mode and symlinks of a file that is replaced.
//! - [`long_keys`] stores keys that exceed an engine's key size limit.
//! - [`scope`] tells whether a crash happened inside an engine.
//! - [`sigbus`] prints an explanation when a mapped file cannot be read.
//! - [`poison`] makes an engine reject commits after a failure.
//! - [`write_back`] and [`deferred_delete`] keep the sync or deletion of one file from stalling the
//!   syncs of other files.

#[cfg(not(target_os = "linux"))]
compile_error!(
    "Quorate runs on Linux alone: it relies on how that locks files, frees their space and schedules threads. \
     On other systems it runs in a container or a virtual machine."
);

pub mod compression;
pub mod deferred_delete;
pub mod extents;
pub mod file_id;
pub mod files;
pub mod free_space;
pub mod long_keys;
pub mod mapping;
pub mod poison;
pub mod reclaim;
pub mod refresh;
pub mod replace;
pub mod scope;
pub mod shrink;
pub mod sigbus;
pub mod write_back;

use parking_lot::FairMutex;

/// Serializes background jobs that scan a whole engine: on a two-core machine, two at once would
/// leave no CPU for requests. Hold it for a few milliseconds at a time, and never across a sync.
/// It is fair, because each job takes it again at once.
pub static ONE_AT_A_TIME: FairMutex<()> = FairMutex::new(());
