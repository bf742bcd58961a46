//! The file with a member's [`Ledger`].
//!
//! It is overwritten in place, mostly only in the page cache. Up to 14 reports fit a sector, so a power loss leaves an
//! older ledger, which is still true.

use std::path::{Path, PathBuf};

use quorate_core::repair::witness::{Ledger, Position};

use crate::disk::{OpenMode, SharedDisk, read_file};
use crate::initial_log::FOUNDING_TERM;
use crate::{FileError, above};

/// `member/witnessed`.
#[derive(Debug)]
pub struct WitnessFile {
    disk: SharedDisk,
    path: PathBuf,
}

impl WitnessFile {
    pub fn new(disk: SharedDisk, data_dir: &Path) -> Self {
        WitnessFile { disk, path: data_dir.join("member").join("witnessed") }
    }

    /// `None` if the file is missing, unreadable or damaged.
    pub fn read(&self) -> Option<Ledger> {
        Ledger::decode(&read_file(&*self.disk, &self.path).ok()?)
    }

    /// The ledger of a member whose log ends at `log_end`. That of an earlier cluster is erased, or it would become
    /// valid as the new log grows.
    ///
    /// # Errors
    /// It cannot be erased.
    pub fn load(&self, log_end: Position) -> Result<Ledger, FileError> {
        let Some(ledger) = self.read() else { return Ok(Ledger::default()) };
        if log_end.term.0 > FOUNDING_TERM && log_end.reaches(ledger.own) {
            return Ok(ledger);
        }
        self.write(&Ledger::default(), true).map(|()| Ledger::default())
    }

    /// # Errors
    /// The disk's.
    pub fn write(&self, ledger: &Ledger, sync: bool) -> Result<(), FileError> {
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

    use quorate_core::repair::witness::Report;
    use quorate_core::types::{Index, MemberId, Term};

    use super::*;
    use crate::disk::MemDisk;

    #[test]
    fn the_ledger_of_an_earlier_cluster_never_becomes_valid() {
        let at = |term, index| Position { term: Term(term), index: Index(index) };
        let disk: SharedDisk = Arc::new(MemDisk::new());
        disk.create_dir_all(Path::new("/data/member")).unwrap();
        let file = WitnessFile::new(disk, Path::new("/data"));
        assert_eq!(file.load(at(2, 9)).unwrap(), Ledger::default());
        for (own, restored) in [(at(4, 90), at(1, 3)), (at(1, 3), at(1, 3)), (at(4, 90), at(2, 95))]
        {
            let reports = [(MemberId(2), Report { run: 1, applied: at(4, 99) })].into();
            let ledger = Ledger { own, reports };
            file.write(&ledger, false).unwrap();
            assert_eq!(file.load(at(4, 90)).unwrap(), ledger);
            assert_eq!(file.load(restored).unwrap(), Ledger::default());
            assert_eq!(file.load(at(4, 90)).unwrap(), Ledger::default());
        }
    }
}
