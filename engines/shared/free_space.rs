//! Measures what this process can write to a file system.

use std::io;
use std::path::Path;
use std::sync::LazyLock;

use rustix::fs::StatFs;
use rustix::io::Errno;

/// The magic number of ext2, ext3 and ext4.
const EXT_MAGIC: u64 = 0xef53;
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
}

impl FileSystem {
    /// Measures the file system that holds `path`.
    pub fn of(path: &Path) -> io::Result<Self> {
        Ok(rustix::fs::statfs(path)?.into())
    }
}

impl From<StatFs> for FileSystem {
    fn from(found: StatFs) -> Self {
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize as u64);
        let free = match found.f_type as u64 == EXT_MAGIC && *IS_ROOT {
            true => blocks_for_root(found.f_blocks, found.f_bfree, found.f_bavail),
            false => found.f_bavail,
        };
        FileSystem {
            free_bytes: bytes(free),
            size_bytes: bytes(found.f_blocks),
            free_inodes: (found.f_files > 0).then_some(found.f_ffree),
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
