//! The files of a repair: the marks of findings, what a damaged directory still tells, and its replacement by a copy.

mod marks;
mod replace;
mod survey;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};

use engine_built_in::Home;
use quorate_core::repair::history::History;
use quorate_core::repair::{DamageKind, Finding};

pub use self::marks::Marks;
pub use self::replace::{DAMAGED, ReceivedCopy, ReplaceError};
pub use self::survey::Survey;
use crate::disk::{Disk, OpenMode, SharedDisk, read_file};
use crate::snap_dir::SnapDir;
use crate::wal::WalError;
use crate::{FileError, sync_parent};

/// The files of a member whose engine and WAL are closed. The caller holds the lock of the directory.
#[derive(Clone, Debug)]
pub struct DamagedDir {
    pub disk: SharedDisk,
    pub data_dir: PathBuf,
    pub wal_dir: PathBuf,
    pub snapshots: SnapDir,
    /// `None` for an engine without files.
    pub home: Option<Home>,
}

/// Whether the device or the file system could not give the stored bytes back. ext4 and XFS report failed checksums of
/// their own as `EBADMSG` and `EUCLEAN`; direct I/O reports a medium error as `ENODATA`.
pub fn is_read_error(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EIO | libc::EBADMSG | libc::EUCLEAN | libc::ENODATA))
}

impl FileError {
    /// Whether stored bytes are lost. A failed write loses nothing that was acknowledged.
    pub fn is_unreadable(&self) -> bool {
        self.operation == "read" && is_read_error(&self.source)
    }
}

impl WalError {
    /// The damage that this error shows, if any.
    pub fn finding(&self) -> Option<Finding> {
        let is_unreadable = matches!(self, Self::Io(error) if error.is_unreadable());
        (self.is_damage() || is_unreadable).then(|| Finding::new(DamageKind::Wal, self))
    }
}

/// The file with the past repairs of `data_dir`.
pub fn history_path(data_dir: &Path) -> PathBuf {
    data_dir.join("member").join("repairs")
}

/// The past repairs of `data_dir`, as far as they can be read.
pub fn history(disk: &dyn Disk, data_dir: &Path) -> History {
    let bytes = read_file(disk, &history_path(data_dir)).unwrap_or_default();
    History::parse(&String::from_utf8_lossy(&bytes))
}

fn write_durably(disk: &dyn Disk, path: &Path, text: &str) -> Result<(), FileError> {
    let file = disk.open(path, OpenMode::Truncate).map_err(FileError::at("create", path))?;
    // The name first, because an empty mark counts too, and fits on a full disk.
    sync_parent(disk, path)?;
    file.write_at(text.as_bytes(), 0).map_err(FileError::at("write", path))?;
    file.sync_all().map_err(FileError::at("sync", path))
}

fn exists(disk: &dyn Disk, path: &Path) -> Result<bool, FileError> {
    disk.exists(path).map_err(FileError::at("examine", path))
}

/// Removes a file or a directory durably, if it exists.
fn remove(disk: &dyn Disk, path: &Path) -> Result<(), FileError> {
    if !exists(disk, path)? {
        return Ok(());
    }
    match disk.remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::IsADirectory => disk.remove_dir_all(path),
        removed => removed,
    }
    .map_err(FileError::at("remove", path))?;
    sync_parent(disk, path)
}
