//! Tests members on real file systems that fill up or hang.

mod cluster;
mod extents;
mod file_systems;
mod shrink;
mod snapshots;
mod way_out;

use std::fs::File;
use std::path::Path;

use nix::fcntl::{FallocateFlags, fallocate};

/// The bytes that an ordinary user can write to the file system of `dir`.
fn available(dir: &Path) -> u64 {
    let found = nix::sys::statvfs::statvfs(dir).unwrap();
    found.blocks_available() * found.fragment_size()
}

/// Acts as another program, whose file at `path` takes all but `left` of the bytes that are
/// available to ordinary users.
fn take_space(path: &Path, left: u64) {
    let file = File::options().create(true).append(true).open(path).unwrap();
    // A member may take some of the space meanwhile.
    while let bytes @ 4096.. = available(path).saturating_sub(left) {
        let (end, step) = (file.metadata().unwrap().len(), (bytes / 2).max(4096));
        if fallocate(&file, FallocateFlags::empty(), end as i64, step as i64).is_err() {
            return;
        }
    }
}
