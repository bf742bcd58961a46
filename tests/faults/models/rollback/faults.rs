//! What can happen to a data directory.

use std::sync::Arc;

use super::state::{Cluster, Disk, Name, require};
use super::{Assumption, Case};

impl Cluster {
    /// A snapshot of the member's volume, with all its files.
    pub(super) fn take_copy(&mut self, member: Name) -> Option<()> {
        require(self.copies[member as usize].is_none())?;
        self.copies[member as usize] = Some(Arc::new(self[member]));
        Some(())
    }

    pub(super) fn put_back(&mut self, member: Name) -> Option<()> {
        let copy = *self.copies[member as usize].take()?;
        self.replace_files(member, copy);
        Some(())
    }

    /// The ledger, the lineage file and the marks stay, as when an archive that lacks them is
    /// unpacked over the directory.
    pub(super) fn put_back_log(&mut self, member: Name) -> Option<()> {
        let Disk { log, term, has_engine, is_quarantined, notes, .. } =
            *self.copies[member as usize].take()?;
        // A lineage file that is older than the log is damage to that file.
        require(notes.era <= self[member].notes.era)?;
        let notes = self[member].notes.with_log_of(notes);
        let mixed = Disk { log, term, has_engine, is_quarantined, notes, ..self[member] };
        self.replace_files(member, mixed);
        Some(())
    }

    fn replace_files(&mut self, member: Name, files: Disk) {
        self.observe_rollback(member, &files);
        self[member] = files;
    }

    /// The member starts on an empty directory. Its flags give it its old ID again.
    pub(super) fn wipe(&mut self, case: &Case, member: Name) -> Option<()> {
        let may_be_empty = |peer: Name| {
            let copy = self.copies[peer as usize].as_deref();
            !self[peer].log.has_run() || copy.is_some_and(|copy| !copy.log.has_run())
        };
        let is_majority = member.peers().into_iter().any(may_be_empty);
        require(!(is_majority && case.assumes(Assumption::NoMajorityIsEmpty)))?;
        self[member] = Disk { notes: self[member].notes.of_empty_directory(), ..Disk::founded() };
        Some(())
    }

    pub(super) fn lose_engine(&mut self, member: Name) -> Option<()> {
        require(self[member].has_engine && self[member].log.has_run())?;
        self[member].has_engine = false;
        Some(())
    }
}
