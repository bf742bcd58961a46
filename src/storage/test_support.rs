//! Test helpers: a snapshot installer for a directory, and per-thread I/O counters.

use std::path::Path;
use std::sync::Arc;

use engine_built_in::Home;
use quorate_core::cluster::membership::Version;

use super::disk::SharedDisk;
use super::install::{Installer, OpenEngine};
use super::snap_dir::SnapDir;

pub fn version() -> Version {
    Version::parse("3.7.1").expect("a version")
}

/// Opens redb in a directory, with a reclaim rate so low that a test can observe a reclaim in
/// progress.
pub fn open_redb() -> OpenEngine {
    Arc::new(|dir| {
        let slow = [("reclaim-mib-per-second".to_owned(), "1".to_owned())].into();
        let options = engine_api::Options::new(&engine_redb::ABOUT, &slow).expect("its options");
        Ok(Arc::new(engine_redb::Redb::open(dir, &options)?))
    })
}

/// Returns an installer for `dir`, set up as a member would set it up.
pub fn installer(disk: SharedDisk, dir: &Path, persistent: bool) -> Installer {
    let snaps = SnapDir::open(disk.clone(), &dir.join("snap")).expect("a directory");
    let open: OpenEngine = match persistent {
        true => open_redb(),
        false => Arc::new(|_| Ok(Arc::new(engine_memory::Memory::new()))),
    };
    let engine = persistent.then(|| Home::own(dir.join("engine-redb")));
    Installer::new(disk, snaps, engine, open, version())
}

/// Returns how much the thread's Linux I/O counter `counter` grows during `work`. I/O on an
/// in-memory file system is not counted.
pub fn counted(counter: &str, work: impl FnOnce()) -> u64 {
    let now = || {
        let counts = std::fs::read_to_string("/proc/thread-self/io").unwrap_or_default();
        counts.lines().find_map(|line| line.strip_prefix(counter)?.parse().ok()).unwrap_or(0)
    };
    let before: u64 = now();
    work();
    now() - before
}
