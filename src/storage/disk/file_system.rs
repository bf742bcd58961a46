//! Queries the mounts, free space and type of a member's file systems.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::sys::stat::{major, minor};
use nix::sys::statfs::{BTRFS_SUPER_MAGIC, FsType, statfs};
use quorate_core::repair::mounts::{Mount, Mounts};
use quorate_core::space::disk_space::Space;

use super::{Disk, Location};

/// ZFS is not part of Linux, so `libc` lacks its magic number.
const ZFS_SUPER_MAGIC: FsType = FsType(0x2fc1_2fc1);

/// The mounts of a member's directories, which need not exist yet.
pub fn mounts(disk: &dyn Disk, data_dir: &Path, wal_dir: &Path) -> io::Result<Mounts> {
    let root = disk.locate(Path::new("/"))?.unwrap_or_default();
    let mount = |dir: &Path| {
        nearest(disk, dir).map(|found| match found {
            Some((_, at)) if at.device != root.device => Mount::Volume,
            Some((_, at)) if at.mount != root.mount => Mount::Bind,
            _ => Mount::Root,
        })
    };
    Ok(Mounts { data: mount(&data_dir.join("member"))?, wal: mount(wal_dir)? })
}

/// The space of the file system that holds `dir`, which need not exist yet.
pub fn space_for(disk: &dyn Disk, dir: &Path) -> Option<Space> {
    disk.space(&nearest(disk, dir).ok()??.0)
}

/// Returns `dir`, or else its nearest existing ancestor, with its location.
pub(super) fn nearest(disk: &dyn Disk, dir: &Path) -> io::Result<Option<(PathBuf, Location)>> {
    for path in Path::new(".").join(dir).ancestors() {
        if let Some(location) = disk.locate(path)? {
            return Ok(Some((path.to_owned(), location)));
        }
    }
    Ok(None)
}

/// Whether an fsync in `dir` is much cheaper if the written blocks were zero-filled beforehand.
/// `dir` need not exist yet.
///
/// The first write to a preallocated block changes metadata, so the following fsync has to commit
/// the file system's journal. Without a journal, the fsync only writes the inode, which is less I/O
/// than the zeros. A copy-on-write file system allocates a new block for every write, so
/// zero-filling does not help.
pub fn gains_from_zeros(dir: &Path) -> bool {
    let file_system =
        |dir: &Path| Some((statfs(dir).ok()?.filesystem_type(), fs::metadata(dir).ok()?.dev()));
    let existing = Path::new(".").join(dir).ancestors().find_map(file_system);
    existing.is_none_or(|(kind, device)| zeros_save_commits(Path::new("/sys"), kind, device))
}

fn zeros_save_commits(sysfs: &Path, kind: FsType, device: u64) -> bool {
    let is_copy_on_write = [BTRFS_SUPER_MAGIC, ZFS_SUPER_MAGIC].contains(&kind);
    !is_copy_on_write && !is_ext4_without_journal(sysfs, device)
}

fn is_ext4_without_journal(sysfs: &Path, device: u64) -> bool {
    let journal_task = || {
        let link = sysfs.join(format!("dev/block/{}:{}", major(device), minor(device)));
        let dir = sysfs.join("fs/ext4").join(fs::read_link(link).ok()?.file_name()?);
        fs::read_to_string(dir.join("journal_task")).ok()
    };
    journal_task().is_some_and(|task| task.trim() == "<none>")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_on_write_file_systems_get_no_zeros() {
        let sysfs = tempfile::tempdir().unwrap();
        for (name, magic, expected) in [
            ("btrfs", 0x9123_683e, false),
            ("ZFS", 0x2fc1_2fc1, false),
            ("XFS", 0x5846_5342, true),
            ("ext4", 0xef53, true),
        ] {
            assert_eq!(zeros_save_commits(sysfs.path(), FsType(magic), 0), expected, "{name}");
        }
    }

    #[test]
    fn a_file_system_has_a_journal_unless_the_kernel_denies_it() {
        let dir = tempfile::tempdir().unwrap();
        let sysfs = dir.path();
        let device = nix::sys::stat::makedev(8, 1);
        let lacks_journal = || !zeros_save_commits(sysfs, FsType(0xef53), device);
        assert!(!lacks_journal());
        fs::create_dir_all(sysfs.join("dev/block")).unwrap();
        std::os::unix::fs::symlink("../../devices/sda/sda1", sysfs.join("dev/block/8:1")).unwrap();
        assert!(!lacks_journal());
        fs::create_dir_all(sysfs.join("fs/ext4/sda1")).unwrap();
        for (task, expected) in [("312\n", false), ("<none>\n", true)] {
            fs::write(sysfs.join("fs/ext4/sda1/journal_task"), task).unwrap();
            assert_eq!(lacks_journal(), expected);
        }
    }
}
