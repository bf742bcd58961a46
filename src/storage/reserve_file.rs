//! A ballast file that reserves disk space, so that a member whose disk is full can start.
//!
//! The file exists only while the disk is low on space. Until then, the WAL's spare segment serves
//! the same purpose.

use std::path::{Path, PathBuf};

use crate::FileError;
use crate::disk::{Disk, OpenMode, SharedDisk};

#[derive(Clone, Debug)]
pub struct ReserveFile {
    disk: SharedDisk,
    path: PathBuf,
}

impl ReserveFile {
    pub fn of_data(disk: SharedDisk, data_dir: &Path) -> Self {
        ReserveFile { disk, path: data_dir.join("member/reserve") }
    }

    /// Returns the reserve file for the WAL, or `None` unless the WAL is on a separate file system.
    pub fn of_wal(disk: SharedDisk, data_dir: &Path, wal_dir: &Path) -> Option<Self> {
        let device = |dir: &Path| Some(disk.locate(dir).ok()??.device);
        let is_apart = device(&data_dir.join("member"))? != device(wal_dir)?;
        is_apart.then(|| ReserveFile { disk, path: wal_dir.join("reserve.tmp") })
    }

    pub fn exists(&self) -> bool {
        self.disk.exists(&self.path).unwrap_or(false)
    }

    /// Creates the file and allocates `bytes` for it. The file is removed if the allocation fails.
    pub fn create(&self, bytes: u64) -> Result<(), FileError> {
        let file = self.disk.open(&self.path, OpenMode::Truncate);
        let allocated = file.map_err(FileError::at("create", &self.path))?.allocate(bytes);
        if allocated.is_err() {
            self.remove()?;
        }
        allocated.map_err(FileError::at("allocate", &self.path))
    }

    pub fn remove(&self) -> Result<(), FileError> {
        free_at_once(&*self.disk, &self.path)
    }
}

/// Removes a file and frees its space immediately, if it exists and no process has locked it. A
/// normal removal frees large files gradually.
pub(crate) fn free_at_once(disk: &dyn Disk, path: &Path) -> Result<(), FileError> {
    if !crate::exists(disk, path)? {
        return Ok(());
    }
    let file = disk.open(path, OpenMode::Write).map_err(FileError::at("open", path))?;
    if file.try_lock(crate::LockKind::Range).map_err(FileError::at("lock", path))? {
        file.set_size(0).map_err(FileError::at("truncate", path))?;
        disk.remove_file(path).map_err(FileError::at("remove", path))?;
    }
    Ok(())
}
