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
use crate::disk::{Disk, SharedDisk, read_file};
use crate::lineage_file::LineageFile;
use crate::snap_dir::SnapDir;
use crate::wal::WalError;
use crate::witness_file::WitnessFile;
use crate::{FileError, exists, remove, sync_parent, write_durably};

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

impl DamagedDir {
    pub fn new(disk: SharedDisk, data_dir: &Path, wal_dir: &Path, home: Option<Home>) -> Self {
        let snapshots = SnapDir::at(disk.clone(), &data_dir.join("member").join("snap"));
        DamagedDir {
            disk,
            data_dir: data_dir.to_owned(),
            wal_dir: wal_dir.to_owned(),
            snapshots,
            home,
        }
    }

    pub fn lineage_file(&self) -> LineageFile {
        LineageFile::new(self.disk.clone(), &self.data_dir)
    }

    pub fn witness_file(&self) -> WitnessFile {
        WitnessFile::new(self.disk.clone(), &self.data_dir)
    }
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
