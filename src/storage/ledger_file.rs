//! The file with a member's [`ProgressLedger`].
//!
//! The file is overwritten in place, usually without a sync. A ledger with up to 11 peers fits into
//! one sector, so a power loss leaves an older ledger, which is still valid.

use std::path::{Path, PathBuf};

use quorate_core::repair::progress::{Position, ProgressLedger};

use crate::disk::{OpenMode, SharedDisk, read_file};
use crate::initial_log::FOUNDING_TERM;
use crate::{FileError, above, sync_parent};

/// The name of the file in `member`, which is part of the released format.
pub const PROGRESS_LEDGER: &str = "witnessed";

#[derive(Debug)]
pub struct LedgerFile {
    disk: SharedDisk,
    path: PathBuf,
}

impl LedgerFile {
    pub fn new(disk: SharedDisk, data_dir: &Path) -> Self {
        LedgerFile { disk, path: data_dir.join("member").join(PROGRESS_LEDGER) }
    }

    /// Reads the ledger. Returns `None` if the file is missing, unreadable or corrupt.
    pub fn read(&self) -> Option<ProgressLedger> {
        ProgressLedger::decode(&read_file(&*self.disk, &self.path).ok()?)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Loads the ledger if it belongs to this raft log, which ends at `log_end`. Otherwise renames
    /// the file and returns an empty ledger, because another log's ledger would appear valid as
    /// this log grows.
    pub fn load(&self, log_end: Position) -> Result<ProgressLedger, FileError> {
        let Some(ledger) = self.read() else { return Ok(ProgressLedger::default()) };
        if log_end.term.0 > FOUNDING_TERM && log_end.reaches(ledger.own) {
            return Ok(ledger);
        }
        self.set_aside().map(|()| ProgressLedger::default())
    }

    /// Renames the file rather than deleting it, because it may be the only evidence of a later
    /// state.
    pub fn set_aside(&self) -> Result<(), FileError> {
        let Some(ledger) = self.read() else { return Ok(()) };
        let Position { term, index } = ledger.own;
        let kept = self.path.with_extension(format!("{term}-{index}"));
        self.disk.rename(&self.path, &kept).map_err(FileError::at("rename", &self.path))?;
        tracing::warn!(path = %kept.display(), "set aside the progress ledger of another raft log");
        sync_parent(&*self.disk, &kept)
    }

    pub fn write(&self, ledger: &ProgressLedger, sync: bool) -> Result<(), FileError> {
        let (path, dir) = (&self.path, above(&self.path));
        let file = self.disk.open(path, OpenMode::WriteOrCreate);
        let file = file.map_err(FileError::at("open", path))?;
        file.write_at(&ledger.encode(), 0).map_err(FileError::at("write", path))?;
        if sync {
            file.sync_data().map_err(FileError::at("sync", path))?;
            self.disk.sync_dir(dir).map_err(FileError::at("sync", dir))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_core::repair::progress::Report;
    use quorate_core::types::{Index, MemberId, Term};

    use super::*;
    use crate::disk::MemDisk;

    #[test]
    fn the_ledger_of_an_earlier_cluster_never_becomes_valid() {
        let at = |term, index| Position { term: Term(term), index: Index(index) };
        let disk: SharedDisk = Arc::new(MemDisk::new());
        disk.create_dir_all(Path::new("/data/member")).unwrap();
        let file = LedgerFile::new(disk, Path::new("/data"));
        assert_eq!(file.load(at(2, 9)).unwrap(), ProgressLedger::default());
        for (own, restored) in [(at(4, 90), at(1, 3)), (at(1, 3), at(1, 3)), (at(4, 90), at(2, 95))]
        {
            let reports = [(MemberId(2), Report { run: 1, applied: at(4, 99) })].into();
            let ledger = ProgressLedger { own, reports, ..ProgressLedger::default() };
            file.write(&ledger, false).unwrap();
            assert_eq!(file.load(at(4, 90)).unwrap(), ledger);
            assert_eq!(file.load(restored).unwrap(), ProgressLedger::default());
            assert_eq!(file.load(at(4, 90)).unwrap(), ProgressLedger::default());
            let kept = format!("/data/member/witnessed.{}-{}", own.term, own.index);
            assert_eq!(read_file(&*file.disk, Path::new(&kept)).unwrap(), ledger.encode());
        }
    }
}
