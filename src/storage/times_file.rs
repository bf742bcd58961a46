//! The file with a member's [`RevisionTimes`]. It is not synced, because any prefix of it is still
//! valid.

use std::path::{Path, PathBuf};

use quorate_core::repair::progress::Position;
use quorate_core::revision_times::{FileWrite, Identity, RevisionTimes};

use crate::FileError;
use crate::disk::{OpenMode, SharedDisk};

/// The name of the file in `member`.
pub const REVISION_TIMES: &str = "revision-times";

#[derive(Clone, Debug)]
pub struct TimesFile {
    disk: SharedDisk,
    path: PathBuf,
}

impl TimesFile {
    pub fn new(disk: SharedDisk, data_dir: &Path) -> Self {
        TimesFile { disk, path: data_dir.join("member").join(REVISION_TIMES) }
    }

    /// Loads the revision times, or returns an empty record. A file that belongs to another raft
    /// log is removed, because it could look valid once this log has grown.
    pub fn load(&self, identity: Identity, log_has: impl Fn(Position) -> bool) -> RevisionTimes {
        let times = self.read().and_then(|bytes| RevisionTimes::decode(identity, &bytes));
        times.filter(|times| log_has(times.applied())).unwrap_or_else(|| {
            if let Err(error) = self.remove() {
                tracing::warn!(%error, "cannot remove outdated revision times; delete the file");
            }
            RevisionTimes::new(identity)
        })
    }

    fn read(&self) -> Option<Vec<u8>> {
        let file = self.disk.open(&self.path, OpenMode::Read).ok()?;
        let size = file.size().ok()?.min(RevisionTimes::FILE_BYTES_MAX as u64);
        let mut bytes = vec![0; size as usize];
        let read = file.read_at(&mut bytes, 0).ok()?;
        bytes.truncate(read);
        Some(bytes)
    }

    pub fn write(&self, FileWrite { offset, bytes }: &FileWrite) -> Result<(), FileError> {
        let mode = if *offset == 0 {
            // The file is removed because, unlike a truncation, the removal is durable. Discarded
            // times must not reappear after a crash.
            self.remove()?;
            OpenMode::Truncate
        } else {
            OpenMode::Write
        };
        let file = self.disk.open(&self.path, mode).map_err(FileError::at("open", &self.path))?;
        file.write_at(bytes, *offset).map_err(FileError::at("write", &self.path))
    }

    pub(crate) fn remove(&self) -> Result<(), FileError> {
        crate::remove(&*self.disk, &self.path)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_core::revision_times::Sample;
    use quorate_core::types::{ClusterId, Index, MemberId, Term, Uptime};

    use super::*;
    use crate::disk::MemDisk;

    #[test]
    fn the_times_of_a_lost_raft_log_never_become_valid_again() {
        let disk: SharedDisk = Arc::new(MemDisk::new());
        disk.create_dir_all(Path::new("/data/member")).unwrap();
        let file = TimesFile::new(disk, Path::new("/data"));
        let identity =
            Identity { cluster: ClusterId(1), member: MemberId(2), lineage: Default::default() };
        for revision in [1, 2] {
            let mut times = file.load(identity, |_| true);
            let applied = Position { term: Term(2), index: Index(revision as u64) };
            times.note_applied(Sample { uptime: Uptime(0), time: 1000, revision, applied });
            file.write(&times.take_write().unwrap()).unwrap();
            assert_eq!(file.load(identity, |entry| entry == applied).applied(), applied);
        }
        for log_has in [false, true] {
            assert_eq!(file.load(identity, |_| log_has).applied(), Position::default());
        }
    }
}
