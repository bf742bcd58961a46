//! Ensures that only one process uses a data directory.
//!
//! `member/lock` is Quorate's own lock. It is held for as long as the member runs, and contains the
//! member's process ID for the error message of a second process. etcd does not know this file, so
//! etcd's locks on the WAL segments and on the `db` file are checked as well.

use std::io;
use std::path::{Path, PathBuf};

use super::FileError;
use crate::disk::{Disk, DiskFile, LockKind, OpenMode};
use crate::repair::is_read_error;
use quorate_core::wal::SegmentName;

/// Why a data directory cannot be used.
#[derive(thiserror::Error, Clone, Debug)]
pub enum LockError {
    #[error(transparent)]
    Io(#[from] FileError),
    #[error("data directory {} is in use by process {pid}", dir.display())]
    HeldBy { dir: PathBuf, pid: u32 },
    #[error("data directory {} is in use by another process: {} is locked", dir.display(), file.display())]
    Held { dir: PathBuf, file: PathBuf },
}

/// An exclusive lock on a data directory, released on drop.
#[derive(Debug)]
pub struct DataDirLock {
    /// The lock file. It stays open, because closing it unlocks.
    _own: Box<dyn DiskFile>,
    db: Option<Box<dyn DiskFile>>,
}

impl DataDirLock {
    /// Locks `data_dir`, whose WAL is in `wal_dir`. The segment locks are only probed, because the
    /// WAL takes them itself when it is opened. `member/snap/db` stays locked, if it exists.
    ///
    /// # Errors
    /// `HeldBy` or `Held` if another Quorate or etcd process uses the directory. `Io` for other
    /// failures.
    pub fn take(disk: &dyn Disk, data_dir: &Path, wal_dir: &Path) -> Result<Self, LockError> {
        let member = data_dir.join("member");
        disk.create_dir_all(&member).map_err(FileError::at("create", &member))?;
        let path = member.join("lock");
        let own =
            disk.open(&path, OpenMode::WriteOrCreate).map_err(FileError::at("open", &path))?;
        if !own.try_lock(LockKind::Range).map_err(FileError::at("lock", &path))? {
            let dir = data_dir.to_path_buf();
            return Err(match holder(&*own) {
                Some(pid) => LockError::HeldBy { dir, pid },
                None => LockError::Held { dir, file: path },
            });
        }
        // An unreadable file must not prevent the member's repair.
        let lock_unless_unreadable = |file: PathBuf, kind| match try_lock(disk, &file, kind) {
            Ok(None) => Err(LockError::Held { dir: data_dir.to_path_buf(), file }),
            Err(error)
                if error.source.kind() == io::ErrorKind::NotFound
                    || is_read_error(&error.source) =>
            {
                Ok(None)
            }
            locked => Ok(locked?),
        };

        let segments = match disk.list(wal_dir) {
            Ok(names) => names,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) if is_read_error(&error) => Vec::new(),
            Err(error) => return Err(FileError::at("list", wal_dir)(error).into()),
        };
        for name in segments.iter().filter(|name| SegmentName::parse(name).is_some()) {
            let path = wal_dir.join(name);
            lock_unless_unreadable(path, LockKind::Range)?;
        }
        let db = lock_unless_unreadable(member.join("snap").join("db"), LockKind::Whole)?;

        let pid = std::process::id().to_string();
        // The process ID is only used in an error message, and a member must be able to start on a
        // full disk, so a failure is ignored.
        own.set_size(0).and_then(|()| own.write_at(pid.as_bytes(), 0)).ok();
        Ok(DataDirLock { _own: own, db })
    }

    /// Releases the lock on `member/snap/db`, for an engine that is about to lock or replace the
    /// file itself.
    pub fn release_db(&mut self) {
        self.db = None;
    }
}

fn try_lock(
    disk: &dyn Disk,
    path: &Path,
    kind: LockKind,
) -> Result<Option<Box<dyn DiskFile>>, FileError> {
    let file = disk.open(path, OpenMode::Write).map_err(FileError::at("open", path))?;
    let locked = file.try_lock(kind).map_err(FileError::at("lock", path))?;
    Ok(locked.then_some(file))
}

/// The process ID in a lock file. `None` if the holder has not written it yet.
fn holder(file: &dyn DiskFile) -> Option<u32> {
    let mut text = [0; 16];
    let length = file.read_at(&mut text, 0).ok()?;
    std::str::from_utf8(&text[..length]).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Fault, MemDisk, OsDisk};

    #[test]
    fn a_second_process_is_told_who_has_the_directory() {
        let temp = tempfile::tempdir().unwrap();
        let data = temp.path().join("data");
        let wal = data.join("member/wal");
        let first = DataDirLock::take(&OsDisk, &data, &wal).unwrap();
        let error = DataDirLock::take(&OsDisk, &data, &wal).unwrap_err();
        assert_eq!(
            error.to_string(),
            format!(
                "data directory {} is in use by process {}",
                data.display(),
                std::process::id()
            )
        );
        drop(first);
        DataDirLock::take(&OsDisk, &data, &wal).unwrap();
    }

    #[test]
    fn a_full_disk_is_locked_too() {
        let disk = MemDisk::new();
        let (data, wal) = (Path::new("/d"), Path::new("/d/member/wal"));
        drop(DataDirLock::take(&disk, data, wal).unwrap());
        disk.fail_from(disk.changes(), Fault::NoSpace);
        let lock = DataDirLock::take(&disk, data, wal).unwrap();
        assert!(matches!(DataDirLock::take(&disk, data, wal), Err(LockError::Held { .. })));
        drop(lock);
    }

    #[test]
    fn the_locks_of_etcd_are_seen() {
        let disk = MemDisk::new();
        let data = Path::new("/d");
        let wal = Path::new("/d/member/wal");
        disk.create_dir_all(wal).unwrap();
        disk.create_dir_all(Path::new("/d/member/snap")).unwrap();
        let segment = wal.join("0000000000000000-0000000000000000.wal");
        let db = data.join("member/snap/db");
        let segment_file = disk.open(&segment, OpenMode::Truncate).unwrap();
        let db_file = disk.open(&db, OpenMode::Truncate).unwrap();

        assert!(segment_file.try_lock(LockKind::Range).unwrap());
        let error = DataDirLock::take(&disk, data, wal).unwrap_err();
        assert!(matches!(error, LockError::Held { file, .. } if file == segment));
        drop(segment_file);
        assert!(db_file.try_lock(LockKind::Whole).unwrap());
        let error = DataDirLock::take(&disk, data, wal).unwrap_err();
        assert!(matches!(error, LockError::Held { file, .. } if file == db));
        drop(db_file);

        let mut lock = DataDirLock::take(&disk, data, wal).unwrap();
        let etcd = disk.open(&db, OpenMode::Write).unwrap();
        assert!(!etcd.try_lock(LockKind::Whole).unwrap());
        lock.release_db();
        assert!(etcd.try_lock(LockKind::Whole).unwrap());
        // The segments stay unlocked, so that the WAL can lock them.
        assert!(disk.open(&segment, OpenMode::Write).unwrap().try_lock(LockKind::Range).unwrap());
    }
}
