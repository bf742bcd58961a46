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
        let size = format!("size={megabytes}m,mode=0700");
        Tmpfs::mount_with(at, &["-t", "tmpfs", "-o", &size, "tmpfs"])
    }

    /// Like [`Tmpfs::mount`], for the file system `kind` in a temporary file. `flags` are those of
    /// `mke2fs`.
    pub fn mount_ext(at: &Path, megabytes: u64, kind: &str, flags: &[&str]) -> Option<Self> {
        if !(Need::Full.is_met() && Need::Program("mke2fs").is_met()) {
            return None;
        }
        // The loop device keeps the file until the unmount.
        let image = tempfile::NamedTempFile::new().unwrap();
        image.as_file().set_len(megabytes << 20).unwrap();
        let mut make = Command::new("mke2fs");
        make.args(["-q", "-b4096", "-t", kind]).args(flags).arg(image.path());
        let made = make.output().unwrap();
        assert!(made.status.success(), "{made:?}");
        Tmpfs::mount_with(at, &["-o", "loop", image.path().to_str().unwrap()])
    }

    fn mount_with(at: &Path, args: &[&str]) -> Option<Self> {
        std::fs::create_dir_all(at).unwrap();
        // A test that is killed leaves its mount behind.
        if !(Need::Full.is_met() && Need::Program("mount").is_met()) {
            return None;
        }
        let mounted = Command::new("mount").args(args).arg(at).output();
        if !mounted.unwrap().status.success() {
            needs::forbidden("this user may not mount this file system");
            return None;
        }
        MOUNTS.set(MOUNTS.get() + 1);
        Some(Tmpfs(at.to_path_buf()))
    }

    /// Whether the calling test has one mounted.
    pub fn is_in_use() -> bool {
        MOUNTS.get() > 0
    }

    /// Lets all writes to an ext file system hang, until the result is dropped.
    pub fn freeze(&self) -> Frozen<'_> {
        let status = Command::new("fsfreeze").arg("--freeze").arg(&self.0).status().unwrap();
        assert!(status.success(), "{status}");
        Frozen(self)
    }

    pub fn resize(&self, megabytes: u64) {
        let size = format!("remount,size={megabytes}m");
        let status = Command::new("mount").args(["-o", &size]).arg(&self.0).status().unwrap();
        assert!(status.success(), "{status}");
    }
}

pub struct Frozen<'a>(&'a Tmpfs);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        Command::new("fsfreeze").arg("--unfreeze").arg(&self.0.0).status().ok();
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        MOUNTS.set(MOUNTS.get() - 1);
        // Lazily, should a process still have files there; a failure cannot be helped.
        Command::new("umount").arg("-l").arg(&self.0).status().ok();
    }
}
