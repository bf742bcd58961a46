//! The file with the highest term that a damaged member knows its cluster to have reached
//! (docs/formats.md, "Reached term"). The member never takes an accepted copy that ends
//! in an earlier term.

use std::io;
use std::path::{Path, PathBuf};

use quorate_core::repair::lineage::AcceptedRollback;
use quorate_core::types::Term;

use super::{DamagedDir, Survey, sync_parent, write_durably};
use crate::FileError;
use crate::disk::{SharedDisk, read_file};
use crate::lineage_file::{with_crc, without_crc};

#[derive(Clone, Debug)]
pub struct ReachedTerm {
    disk: SharedDisk,
    path: PathBuf,
}

impl ReachedTerm {
    pub(super) fn new(disk: SharedDisk, member_dir: &Path) -> Self {
        ReachedTerm { disk, path: member_dir.join("reached-term") }
    }

    /// Returns the term, or 0 if the file is missing or damaged. A damaged file must not prevent
    /// every later acceptance.
    pub fn read(&self) -> Result<Term, FileError> {
        let path = &self.path;
        let term = match read_file(&*self.disk, path).map_err(FileError::at("read", path)) {
            Err(error) if error.source.kind() == io::ErrorKind::NotFound => Some(0),
            Err(error) if error.is_unreadable() => None,
            read => without_crc(&read?).and_then(|line| line.parse().ok()),
        };
        Ok(Term(term.unwrap_or_else(|| {
            tracing::warn!(
                path = %path.display(),
                hint = "if you run `quorate utl accept-rollback`, run it on every member",
                "ignored a damaged file; this member may not know that its cluster has gone on"
            );
            0
        })))
    }

    /// Stores `term` atomically and durably, unless the file has a higher one. A cluster that has
    /// never had an accepted rollback gets no file, because every acceptance exceeds its terms.
    pub fn raise(&self, term: Term) -> Result<(), FileError> {
        if term.0 < AcceptedRollback::STEP || term <= self.read()? {
            return Ok(());
        }
        let new = self.path.with_extension("new");
        write_durably(&*self.disk, &new, with_crc(&term.to_string()))?;
        self.disk.rename(&new, &self.path).map_err(FileError::at("rename", &new))?;
        sync_parent(&*self.disk, &self.path)
    }
}

impl DamagedDir {
    /// Returns the highest term that the cluster has reached according to any file of this
    /// directory. `survey` describes its WAL.
    pub fn reached(&self, survey: &Survey) -> Result<Term, FileError> {
        let ledger = self.ledger_file().read().unwrap_or_default();
        let terms = ledger.terms().chain([survey.last_term, survey.vote_term]);
        let shown = self.lineage_file().read()?.lineage.reached(terms);
        Ok(shown.max(self.marks().reached_term().read()?))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_core::repair::Finding;

    use super::*;
    use crate::disk::MemDisk;
    use crate::repair::Marks;

    #[test]
    fn the_term_of_a_finding_outlasts_its_mark_and_only_rises() {
        let marks = Marks::new(Arc::new(MemDisk::new()), Path::new("/data"));
        let (file, later) = (marks.reached_term(), Term(AcceptedRollback::STEP + 7));
        marks.record(&Finding::rollback("a test").in_term(Term(7))).unwrap();
        assert!(!file.disk.exists(&file.path).unwrap());
        for term in [later, Term(later.0 - 1), Term(0)] {
            marks.record(&Finding::rollback("a test").in_term(term)).unwrap();
            assert_eq!(file.read().unwrap(), later);
        }
        write_durably(&*file.disk, &file.path, "9000007\n00000000\n").unwrap();
        assert_eq!(file.read().unwrap(), Term(0));
    }
}
