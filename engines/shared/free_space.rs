//! Measures what this process can write to a file system.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::LazyLock;

use rustix::fs::StatFs;
use rustix::io::Errno;

/// The magic number of ext2, ext3 and ext4.
const EXT_MAGIC: u64 = 0xef53;
const OVERLAY_MAGIC: u64 = 0x794c_7630;
const XFS_MAGIC: u64 = 0x5846_5342;
const BTRFS_MAGIC: u64 = 0x9123_683e;
/// The magic numbers of btrfs, ZFS and bcachefs.
const COPY_ON_WRITE_MAGICS: [u64; 3] = [BTRFS_MAGIC, 0x2fc1_2fc1, 0xca45_1a4e];
/// The directory with all files of a member, and how far below it the files lie that grow large.
const MEMBER: &str = "member";
const MEMBER_DEPTH: usize = 3;
/// ext4 withholds 2 % of its blocks even from root, but at most this many.
const WITHHELD_BLOCKS_MAX: u64 = 4096;

/// Whether the kernel takes this process for root. Root of a user namespace may be any user.
static IS_ROOT: LazyLock<bool> = LazyLock::new(|| {
    rustix::process::geteuid().is_root()
        && std::fs::read_to_string("/proc/self/uid_map").is_ok_and(|map| keeps_root(&map))
});

fn keeps_root(uid_map: &str) -> bool {
    uid_map.lines().any(|line| line.split_whitespace().take(2).eq(["0", "0"]))
}

/// The state of a file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileSystem {
    /// What this process can write, with root's reserved blocks if it may use them.
    pub free_bytes: u64,
    /// 0 for a file system without a limit, such as ramfs.
    pub size_bytes: u64,
    /// `None` if there is no limit, as on btrfs.
    pub free_inodes: Option<u64>,
    /// Whether overwriting a part of a file takes new blocks.
    pub is_copy_on_write: bool,
    pub is_btrfs: bool,
}

impl FileSystem {
    /// Measures the file system that holds `path`.
    pub fn of(path: &Path) -> io::Result<Self> {
        let found = rustix::fs::statfs(path)?;
        let mut disk = FileSystem::from(found);
        // An overlay does not tell which file system lies below it.
        if [XFS_MAGIC, OVERLAY_MAGIC].contains(&(found.f_type as u64)) && !disk.is_copy_on_write {
            // XFS sets blocks aside behind the end of a growing file, up to as many as the file
            // has. It takes them back when it runs out of space.
            let dir = if path.is_dir() { path } else { path.parent().unwrap_or(path) };
            let member = dir.ancestors().take(MEMBER_DEPTH).find(|dir| dir.ends_with(MEMBER));
            let (dir, depth) = member.map_or((dir, 1), |member| (member, MEMBER_DEPTH));
            disk.free_bytes += bytes_beyond_ends(dir, path.metadata()?.dev(), depth);
        }
        Ok(disk)
    }
}

/// Makes the file system of `file` commit, if it copies on write. It shows freed blocks only then,
/// or by itself half a minute later.
pub fn show_freed_blocks(file: &fs::File) {
    if rustix::fs::fstatfs(file).is_ok_and(|found| FileSystem::from(found).is_copy_on_write) {
        // This also reports the errors of other files. Those of this file show in its own syncs.
        let _ = rustix::fs::syncfs(file);
    }
}

/// Like [`show_freed_blocks`], for the file system of `path`. A missing path has had no writes.
pub fn show_freed_blocks_at(path: &Path) {
    if let Ok(file) = fs::File::open(path) {
        show_freed_blocks(&file);
    }
}

/// Sums the blocks that lie beyond the ends of the files on `device`, down to `depth` below `dir`.
fn bytes_beyond_ends(dir: &Path, device: u64, depth: usize) -> u64 {
    let bytes = |entry: fs::DirEntry| match fs::metadata(entry.path()) {
        Ok(found) if found.is_dir() && depth > 1 => {
            bytes_beyond_ends(&entry.path(), device, depth - 1)
        }
        Ok(found) if found.is_file() && found.dev() == device => {
            (found.blocks() * 512).saturating_sub(found.len().next_multiple_of(found.blksize()))
        }
        _ => 0,
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(bytes).sum()
}

impl From<StatFs> for FileSystem {
    fn from(found: StatFs) -> Self {
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize as u64);
        let kind = found.f_type as u64;
        // An overlay has the figures of the file system below it. Of those, btrfs withholds blocks
        // from root too, and only btrfs counts no inodes.
        let may_be_ext = kind == EXT_MAGIC || (kind == OVERLAY_MAGIC && found.f_files > 0);
        let free = match may_be_ext && *IS_ROOT {
            true => blocks_for_root(found.f_blocks, found.f_bfree, found.f_bavail),
            false => found.f_bavail,
        };
        let is_btrfs = kind == BTRFS_MAGIC || (kind == OVERLAY_MAGIC && !may_be_ext);
        FileSystem {
            free_bytes: bytes(free),
            size_bytes: bytes(found.f_blocks),
            free_inodes: (found.f_files > 0).then_some(found.f_ffree),
            is_copy_on_write: COPY_ON_WRITE_MAGICS.contains(&kind) || is_btrfs,
            is_btrfs,
        }
    }
}

fn blocks_for_root(all: u64, free: u64, for_users: u64) -> u64 {
    // The kernel takes its 2 % of more blocks than it reports, so this rounds up.
    free.saturating_sub((all / 40).min(WITHHELD_BLOCKS_MAX)).max(for_users)
}

/// The bytes that this process can write to the file system of `path`, if that is known.
pub fn free_bytes(path: &Path) -> Option<u64> {
    FileSystem::of(path).ok().map(|found| found.free_bytes)
}

/// Replaces EIO with ENOSPC if the disk of `path` is full.
pub fn explain_short_write(path: &Path, error: io::Error) -> io::Error {
    let is_full = || free_bytes(path).is_some_and(|free| free < 1 << 20);
    match Errno::from_io_error(&error) == Some(Errno::IO) && is_full() {
        true => Errno::NOSPC.into(),
        false => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_has_the_reserved_blocks_but_for_those_that_ext4_withholds() {
        assert_eq!(blocks_for_root(5_000_000, 254_096, 0), 250_000);
        assert_eq!(blocks_for_root(40_000, 3000, 200), 2000);
        assert_eq!(blocks_for_root(40_000, 3000, 3000), 3000);
        assert_eq!(blocks_for_root(40_000, 900, 0), 0);
    }

    #[test]
    fn root_of_a_user_namespace_is_another_user() {
        assert!(keeps_root("         0          0 4294967295\n"));
        assert!(!keeps_root(
            "         0       1000          1\n         1     100000      65536\n"
        ));
    }
}
