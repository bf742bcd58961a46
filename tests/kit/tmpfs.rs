//! A disk that a test can fill.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::process::Command;

use needs::Need;

thread_local! {
    /// The mounts of the test that runs on this thread.
    static MOUNTS: Cell<usize> = const { Cell::new(0) };
}

/// A file system in memory, for as long as this lives.
pub struct Tmpfs(PathBuf);

impl Tmpfs {
    /// Mounts a file system of this size; `None`, and a recorded skip, if this process may not
    /// mount.
    pub fn mount(at: &Path, megabytes: u64) -> Option<Self> {
        std::fs::create_dir_all(at).unwrap();
        // A test that is killed leaves its mount behind.
        if !(Need::Full.is_met() && Need::Program("mount").is_met()) {
            return None;
        }
        let size = format!("size={megabytes}m,mode=0700");
        let mounted =
            Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(at).output();
        if !mounted.unwrap().status.success() {
            needs::forbidden("this user may not mount a tmpfs");
            return None;
        }
        MOUNTS.set(MOUNTS.get() + 1);
        Some(Tmpfs(at.to_path_buf()))
    }

    /// Whether the calling test has one mounted.
    pub fn is_in_use() -> bool {
        MOUNTS.get() > 0
    }

    pub fn resize(&self, megabytes: u64) {
        let size = format!("remount,size={megabytes}m");
        let status = Command::new("mount").args(["-o", &size]).arg(&self.0).status().unwrap();
        assert!(status.success(), "{status}");
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        MOUNTS.set(MOUNTS.get() - 1);
        // Lazily, should a process still have files there; a failure cannot be helped.
        Command::new("umount").arg("-l").arg(&self.0).status().ok();
    }
}
