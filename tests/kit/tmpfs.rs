//! A disk that a test can fill, freeze or damage.

use std::cell::Cell;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use needs::Need;

thread_local! {
    /// The mounts of the test that runs on this thread.
    static MOUNTS: Cell<usize> = const { Cell::new(0) };
}

/// A file system in memory, for as long as this lives.
pub struct Tmpfs {
    at: PathBuf,
    /// The file behind the loop device, if there is one.
    image: Option<File>,
}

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
        Tmpfs::mount_image(at, megabytes, "mke2fs", &[&["-b4096", "-t", kind], flags].concat())
    }

    /// Like [`Tmpfs::mount_ext`], for XFS, which needs at least 300 MB.
    pub fn mount_xfs(at: &Path, megabytes: u64) -> Option<Self> {
        Tmpfs::mount_image(at, megabytes, "mkfs.xfs", &["-bsize=4096"])
    }

    /// Like [`Tmpfs::mount_ext`], for btrfs.
    pub fn mount_btrfs(at: &Path, megabytes: u64) -> Option<Self> {
        Tmpfs::mount_image(at, megabytes, "mkfs.btrfs", &[])
    }

    /// Mounts an overlay whose upper layer lies in the directory `below`, as a container has.
    pub fn mount_overlay(at: &Path, below: &Path) -> Option<Self> {
        let layers = ["lowerdir", "upperdir", "workdir"].map(|name| {
            std::fs::create_dir(below.join(name)).unwrap();
            format!("{name}={}", below.join(name).display())
        });
        Tmpfs::mount_with(at, &["-t", "overlay", "-o", &layers.join(","), "overlay"])
    }

    fn mount_image(at: &Path, megabytes: u64, mkfs: &'static str, flags: &[&str]) -> Option<Self> {
        if !(Need::Mounts.is_met() && Need::Program(mkfs).is_met()) {
            return None;
        }
        // The loop device and this value keep the file, so it needs its name only for the mount.
        let image = tempfile::NamedTempFile::new().unwrap();
        image.as_file().set_len(megabytes << 20).unwrap();
        let made = Command::new(mkfs).arg("-q").args(flags).arg(image.path()).output().unwrap();
        assert!(made.status.success(), "{made:?}");
        let mut disk = Tmpfs::mount_with(at, &["-o", "loop", image.path().to_str().unwrap()])?;
        disk.image = Some(image.into_file());
        Some(disk)
    }

    fn mount_with(at: &Path, args: &[&str]) -> Option<Self> {
        std::fs::create_dir_all(at).unwrap();
        if !Need::Mounts.is_met() {
            return None;
        }
        let mounted = Command::new("mount").args(args).arg(at).output().unwrap();
        assert!(mounted.status.success(), "mount {args:?}: {mounted:?}");
        MOUNTS.set(MOUNTS.get() + 1);
        Some(Tmpfs { at: at.to_path_buf(), image: None })
    }

    /// Whether the calling test has one mounted.
    pub fn is_in_use() -> bool {
        MOUNTS.get() > 0
    }

    /// Lets all writes to an ext file system hang, until the result is dropped.
    pub fn freeze(&self) -> Frozen<'_> {
        let status = Command::new("fsfreeze").arg("--freeze").arg(&self.at).status().unwrap();
        assert!(status.success(), "{status}");
        Frozen(self)
    }

    /// Flips a bit of the file at `path` on the loop device, as a failing disk would. The file's
    /// cached pages stay as they are.
    pub fn flip_on_device(&self, path: &Path, at: u64) {
        const FIBMAP: libc::Ioctl = 1;
        const BLOCK_BYTES: u64 = 4096;
        let file = File::open(path).unwrap();
        // A later writeback would undo the damage.
        file.sync_all().unwrap();
        let mut block = libc::c_int::try_from(at / BLOCK_BYTES).unwrap();
        // SAFETY: the descriptor is open, and the call reads and writes one `c_int`.
        let result = unsafe { libc::ioctl(file.as_raw_fd(), FIBMAP, &raw mut block) };
        assert!(result == 0 && block > 0, "{} has no block at byte {at}", path.display());
        let (image, mut byte) = (self.image.as_ref().expect("it has a loop device"), [0]);
        let at = block as u64 * BLOCK_BYTES + at % BLOCK_BYTES;
        image.read_exact_at(&mut byte, at).unwrap();
        image.write_all_at(&[byte[0] ^ 1], at).unwrap();
    }

    pub fn resize(&self, megabytes: u64) {
        let size = format!("remount,size={megabytes}m");
        let status = Command::new("mount").args(["-o", &size]).arg(&self.at).status().unwrap();
        assert!(status.success(), "{status}");
    }
}

pub struct Frozen<'a>(&'a Tmpfs);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        Command::new("fsfreeze").arg("--unfreeze").arg(&self.0.at).status().ok();
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        MOUNTS.set(MOUNTS.get() - 1);
        // Lazily, should a process still have files there; a failure cannot be helped.
        Command::new("umount").arg("-l").arg(&self.at).status().ok();
    }
}
