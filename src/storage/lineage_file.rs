//! The file with a member's [`Lineage`] (docs/formats.md, "Lineage file").

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use quorate_core::repair::bump::PendingBump;
use quorate_core::repair::lineage::Lineage;
use quorate_core::repair::trust::Founding;
use quorate_core::types::MemberId;
use serde::{Deserialize, Serialize};

use crate::disk::{SharedDisk, read_file};
use crate::{FileError, above, create_dir_durably, remove, sync_parent, write_durably};

/// The name of the file in `member`.
pub const LINEAGE: &str = "lineage";

/// The content of the file. A member that founded its cluster together with other members has the
/// default value, and no file.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct SavedLineage {
    pub lineage: Lineage,
    /// The peers that have reported the same restore ID as this member.
    pub restored: BTreeSet<MemberId>,
    /// The peers that report no restore ID, but are known to have joined after the restore.
    pub joined: BTreeSet<MemberId>,
    /// The member whose data an operator has accepted to replace this member's data.
    pub awaits: Option<MemberId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub founding: Option<Founding>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bump: Option<PendingBump>,
}

impl From<Lineage> for SavedLineage {
    fn from(lineage: Lineage) -> Self {
        SavedLineage { lineage, ..Self::default() }
    }
}

#[derive(Clone, Debug)]
pub struct LineageFile {
    disk: SharedDisk,
    path: PathBuf,
}

impl LineageFile {
    pub fn new(disk: SharedDisk, data_dir: &Path) -> Self {
        LineageFile { disk, path: data_dir.join("member").join(LINEAGE) }
    }

    /// Reads the file. A corrupt file is treated as missing, so that it cannot prevent a start or a
    /// repair.
    pub fn read(&self) -> Result<SavedLineage, FileError> {
        let saved =
            match read_file(&*self.disk, &self.path).map_err(FileError::at("read", &self.path)) {
                Err(error) if error.source.kind() == io::ErrorKind::NotFound => {
                    Some(SavedLineage::default())
                }
                Err(error) if error.is_unreadable() => None,
                read => decode(&read?),
            };
        Ok(saved.unwrap_or_else(|| {
            tracing::warn!(
                path = %self.path.display(),
                hint = "copy this file from another member",
                "ignored a damaged file; members from before a restore may not be recognised"
            );
            SavedLineage::default()
        }))
    }

    /// Applies `change`, and writes the file if that makes a difference. Returns the new content.
    pub fn update(
        &self,
        change: impl FnOnce(&mut SavedLineage),
    ) -> Result<SavedLineage, FileError> {
        let old = self.read()?;
        let mut new = old.clone();
        change(&mut new);
        if new != old {
            self.write(&new)?;
        }
        Ok(new)
    }

    /// Replaces the file atomically and durably.
    pub fn write(&self, saved: &SavedLineage) -> Result<(), FileError> {
        let disk = &*self.disk;
        if *saved == SavedLineage::default() {
            return remove(disk, &self.path);
        }
        let json = serde_json::to_string(saved).expect("numbers are always JSON");
        let new = self.path.with_extension("new");
        create_dir_durably(disk, above(&new))?;
        write_durably(disk, &new, with_crc(&json))?;
        disk.rename(&new, &self.path).map_err(FileError::at("rename", &new))?;
        sync_parent(disk, &self.path)
    }
}

/// Returns `line`, followed by a line with its checksum.
pub(crate) fn with_crc(line: &str) -> String {
    format!("{line}\n{:08x}\n", crc32c::crc32c(line.as_bytes()))
}

/// Undoes [`with_crc`]. Returns `None` if the bytes are damaged.
pub(crate) fn without_crc(bytes: &[u8]) -> Option<&str> {
    let text = str::from_utf8(bytes).ok()?;
    text.lines().next().filter(|line| with_crc(line) == text)
}

fn decode(bytes: &[u8]) -> Option<SavedLineage> {
    serde_json::from_str(without_crc(bytes)?).ok()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_core::repair::lineage::RestoreId;

    use super::*;
    use crate::disk::MemDisk;

    #[test]
    fn a_flipped_bit_never_gives_another_identity() {
        let file = LineageFile::new(Arc::new(MemDisk::new()), Path::new("/data"));
        let saved = Lineage { restore: Some(RestoreId(u64::MAX - 9)), rollback: None }.into();
        file.write(&saved).unwrap();
        assert_eq!(file.read().unwrap(), saved);
        let sound = read_file(&*file.disk, &file.path).unwrap();
        for bit in 0..sound.len() * 8 {
            let mut bytes = sound.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&bytes), None, "bit {bit}");
        }
        file.write(&SavedLineage::default()).unwrap();
        assert!(!file.disk.exists(&file.path).unwrap());
    }
}
