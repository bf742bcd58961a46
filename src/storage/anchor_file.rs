//! Persists the entry IDs with which a member proves that a backup history is its cluster's.

use std::path::{Path, PathBuf};

use quorate_core::backup::EntryId;
use quorate_core::backup::backlog::Anchor;

use crate::FileError;
use crate::disk::{SharedDisk, read_file};

/// The name of the file in `member`.
pub const BACKUP_ANCHOR: &str = "backup-anchor";

#[derive(Clone, Debug)]
pub struct AnchorFile {
    disk: SharedDisk,
    path: PathBuf,
}

impl AnchorFile {
    pub fn new(disk: SharedDisk, data_dir: &Path) -> Self {
        AnchorFile { disk, path: data_dir.join("member").join(BACKUP_ANCHOR) }
    }

    /// Returns `None` if the file is missing or damaged. The member then only lacks a proof.
    pub fn read(&self) -> Option<Anchor> {
        let bytes = read_file(&*self.disk, &self.path).ok()?;
        let (body, sum) = bytes.split_last_chunk()?;
        let (ids, _) = body.as_chunks::<8>().0.as_chunks();
        let mut ids = ids.iter().map(|id| {
            let [index, term, request] = id.map(u64::from_be_bytes);
            EntryId { index, term, request }
        });
        let anchor = Anchor { end: ids.next()?, ids: ids.collect() };
        (crc32c::crc32c(body).to_be_bytes() == *sum).then_some(anchor)
    }

    /// Replaces the anchor durably. A failure is only logged, because it must not stop the member.
    pub fn save(&self, anchor: &Anchor) {
        if let Err(error) = self.write(anchor) {
            tracing::warn!(%error, "cannot save the backup's anchor; after a restart, a restore may ask which history is meant");
        }
    }

    fn write(&self, Anchor { end, ids }: &Anchor) -> Result<(), FileError> {
        let numbers = [end].into_iter().chain(ids).flat_map(|id| [id.index, id.term, id.request]);
        let mut bytes = Vec::from_iter(numbers.flat_map(u64::to_be_bytes));
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        let (disk, new) = (&*self.disk, self.path.with_extension("new"));
        crate::write_durably(disk, &new, bytes)?;
        disk.rename(&new, &self.path).map_err(FileError::at("rename", &new))?;
        crate::sync_parent(disk, &self.path)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::disk::OsDisk;

    #[test]
    fn only_an_intact_anchor_comes_back() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("member")).unwrap();
        let file = AnchorFile::new(Arc::new(OsDisk), dir.path());
        assert_eq!(file.read(), None);
        let id = |index| EntryId { index, term: 2, request: u64::MAX - index };
        let anchor = Anchor { end: id(9), ids: vec![id(3), id(4)] };
        file.save(&anchor);
        assert_eq!(file.read(), Some(anchor));
        let bytes = std::fs::read(&file.path).unwrap();
        for length in 0..bytes.len() {
            std::fs::write(&file.path, &bytes[..length]).unwrap();
            assert_eq!(file.read(), None, "{length}");
        }
    }
}
