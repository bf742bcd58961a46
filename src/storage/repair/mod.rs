//! The on-disk side of a repair: records damage in marker files, salvages cluster information from
//! a damaged directory, and replaces the directory's data with a peer's copy.

mod marks;
mod reached_term;
mod replace;
mod survey;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};

use engine_built_in::Home;
use quorate_core::repair::history::History;
use quorate_core::repair::{DamageKind, Evidence, Finding};

pub use self::marks::Marks;
pub use self::reached_term::ReachedTerm;
pub use self::replace::{DAMAGED, ReceivedCopy, ReplaceError};
pub use self::survey::Survey;
use crate::disk::{Disk, SharedDisk, read_file};
use crate::ledger_file::LedgerFile;
use crate::lineage_file::LineageFile;
use crate::snap_dir::SnapDir;
use crate::wal::WalError;
use crate::{FileError, exists, remove, sync_parent, write_durably};

/// The files of a member whose engine and WAL are closed. The caller holds the lock of the
/// directory.
#[derive(Clone, Debug)]
pub struct DamagedDir {
    pub disk: SharedDisk,
    pub data_dir: PathBuf,
    pub wal_dir: PathBuf,
    pub snapshots: SnapDir,
    /// The location of the engine's files, or `None` if the engine has no files.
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

    pub fn ledger_file(&self) -> LedgerFile {
        LedgerFile::new(self.disk.clone(), &self.data_dir)
    }
}

/// Whether the device or the file system failed to read stored data. ext4 and XFS report their own
/// checksum failures as `EBADMSG` and `EUCLEAN`. Direct I/O reports a medium error as `ENODATA`.
pub fn is_read_error(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EIO | libc::EBADMSG | libc::EUCLEAN | libc::ENODATA))
}

impl FileError {
    /// Whether the error means that stored data is lost. A failed write does not count, because it
    /// loses nothing that was acknowledged.
    pub fn is_unreadable(&self) -> bool {
        self.operation == "read" && is_read_error(&self.source)
    }
}

impl WalError {
    /// The damage that this error shows, if any.
    pub fn finding(&self) -> Option<Finding> {
        match self {
            Self::Truncated { .. } => Some(Finding::of_wal(Evidence::SyncMark, self)),
            Self::Io(error)
                if error.is_unreadable() && error.path.ends_with(crate::wal::SYNC_MARK) =>
            {
                Some(Finding::of_wal(Evidence::SyncMark, self))
            }
            Self::Io(error) if error.is_unreadable() => Some(Finding::new(DamageKind::Wal, self)),
            _ => self.is_damage().then(|| Finding::new(DamageKind::Wal, self)),
        }
    }
}

/// Returns the path of the repair history file in `data_dir`.
pub fn history_path(data_dir: &Path) -> PathBuf {
    data_dir.join("member").join("repairs")
}

/// Returns the repair history of `data_dir`, as far as it can be read.
pub fn history(disk: &dyn Disk, data_dir: &Path) -> History {
    let bytes = read_file(disk, &history_path(data_dir)).unwrap_or_default();
    History::parse(&String::from_utf8_lossy(&bytes))
}
