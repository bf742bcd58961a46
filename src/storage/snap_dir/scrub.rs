//! Verifies snapshot files and received databases.
//!
//! etcd's database format has no checksum, so the checksum is stored in the name of an empty file
//! next to the database. A leader may send the same index twice with different bytes. Each transfer
//! adds its checksum file before it replaces the database, and a match with any checksum file
//! counts. Neither a crash nor a concurrent reader can therefore see an intact database without its
//! checksum.

use std::ops::ControlFlow;
use std::path::Path;

use super::{PIECE, SnapDir, SnapError};
use crate::FileError;
use crate::disk::{OpenMode, read_file};
use crate::scrub::{DamagedFile, Pace, cause_of, unless_gone};
use quorate_core::bbolt::BboltError;
use quorate_core::snap::{SnapName, db_name, decode, outline, parse_db_name};

/// The name under which [`SnapDir::discard`] keeps the last damaged file.
pub const DAMAGED_SNAPSHOT: &str = "damaged.snap.broken";

pub(super) fn checksum_name(index: u64, crc: u32) -> String {
    format!("{}.crc-{crc:08x}", db_name(index))
}

/// Parses the snapshot index from the name of a checksum file.
pub fn checksum_index(name: &str) -> Option<u64> {
    parse_db_name(name.split_once(".crc-")?.0)
}

impl SnapDir {
    /// Whether the database for `index` is unchanged since it was received. A database received by
    /// etcd or an earlier release has no checksum, and always passes.
    pub fn db_is_intact(&self, index: u64, pace: &mut Pace<'_>) -> Result<bool, FileError> {
        self.read_db(index, true, &mut |_, piece| pace(piece.len() as u64))
    }

    /// Like [`SnapDir::db_is_intact`], but passes each piece and its offset to `visit`. With
    /// `evicts`, the file leaves the page cache afterwards.
    pub fn read_db(
        &self,
        index: u64,
        evicts: bool,
        visit: &mut dyn FnMut(u64, &[u8]) -> ControlFlow<()>,
    ) -> Result<bool, FileError> {
        let path = self.dir.join(db_name(index));
        let file = self.disk.open(&path, OpenMode::Read).map_err(FileError::at("open", &path))?;
        let mut names = self.disk.list(&self.dir).map_err(FileError::at("list", &self.dir))?;
        names.retain(|name| checksum_index(name) == Some(index));
        let (mut piece, mut at, mut crc) = (vec![0; PIECE], 0, 0);
        loop {
            let read = file.read_at(&mut piece, at).map_err(FileError::at("read", &path))?;
            if read == 0 {
                if evicts {
                    file.forget();
                }
                return Ok(names.is_empty() || names.contains(&checksum_name(index, crc)));
            }
            if visit(at, &piece[..read]).is_break() {
                return Ok(true);
            }
            (at, crc) = (at + read as u64, crc32c::crc32c_append(crc, &piece[..read]));
        }
    }

    /// Verifies the database for `index`, and returns a description of any damage.
    ///
    /// # Errors
    /// `Io` for I/O errors that do not indicate damage.
    pub fn scrub_db(&self, index: u64, pace: &mut Pace<'_>) -> Result<Option<String>, SnapError> {
        let path = self.dir.join(db_name(index));
        // The cached pages would hide damage on disk. The read below reports a failure to open.
        if let Ok(file) = self.disk.open(&path, OpenMode::Read) {
            file.forget();
        }
        Ok(match self.db_is_intact(index, pace) {
            Ok(true) => None,
            Ok(false) => Some(format!("database {}: {}", path.display(), BboltError::Changed)),
            Err(error) => Some(cause_of(error)?),
        })
    }

    /// Reads the snapshot files from disk, and returns the damaged ones, identified by index. If
    /// `recorded`, the index of the newest snapshot in the WAL, is given, that snapshot's file must
    /// exist, and later files are ignored.
    ///
    /// # Errors
    /// `Io` for I/O errors that do not indicate damage.
    pub fn scrub(
        &self,
        recorded: Option<u64>,
        pace: &mut Pace<'_>,
    ) -> Result<Vec<DamagedFile>, SnapError> {
        let mut damaged = Vec::new();
        let mut missing = recorded.filter(|index| *index > 0);
        for name in self.snapshot_names()? {
            if name.index > recorded.unwrap_or(u64::MAX) {
                continue;
            }
            let path = self.dir.join(name.to_string());
            let cause = match self.verify(&path, name) {
                Ok(Ok(bytes)) if pace(bytes).is_break() => return Ok(damaged),
                Ok(Ok(_)) => None,
                Ok(Err(what)) => Some(format!("{} is damaged ({what})", path.display())),
                // The file was purged in the meantime.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
                Err(error) => Some(cause_of(FileError::at("read", &path)(error))?),
            };
            missing.take_if(|index| *index == name.index);
            damaged.extend(cause.map(|cause| DamagedFile { number: name.index, cause }));
        }
        if let Some(index) = missing {
            let cause = format!("{} lacks the snapshot at index {index}", self.dir.display());
            damaged.push(DamagedFile { number: index, cause });
        }
        Ok(damaged)
    }

    /// Returns the length of the file, or what is wrong with it.
    fn verify(&self, path: &Path, name: SnapName) -> std::io::Result<Result<u64, String>> {
        let file = self.disk.open(path, OpenMode::Read)?;
        file.forget();
        let snapshot = match outline(&file)? {
            Some((snapshot, _)) => Ok(snapshot),
            None => decode(read_file(&*self.disk, path)?.into()),
        };
        file.forget();
        Ok(match snapshot.map(|snapshot| snapshot.metadata.unwrap_or_default()) {
            Ok(at) if (at.term, at.index) == (name.term, name.index) => Ok(file.size()?),
            Ok(at) => Err(format!("it holds index {} of term {}", at.index, at.term)),
            Err(damage) => Err(damage.to_string()),
        })
    }

    /// Moves the snapshot file for `index` aside. The WAL must already record a later snapshot.
    pub fn discard(&self, index: u64) -> Result<(), SnapError> {
        for name in self.snapshot_names()?.iter().filter(|name| name.index == index) {
            let path = self.dir.join(name.to_string());
            unless_gone(self.disk.rename(&path, &self.dir.join(DAMAGED_SNAPSHOT)))
                .map_err(FileError::at("rename", &path))?;
        }
        Ok(self.disk.sync_dir(&self.dir).map_err(FileError::at("sync", &self.dir))?)
    }

    fn snapshot_names(&self) -> Result<Vec<SnapName>, SnapError> {
        if !self.disk.exists(&self.dir).map_err(FileError::at("examine", &self.dir))? {
            return Ok(Vec::new());
        }
        Ok(self.names(".snap")?.iter().filter_map(|name| SnapName::parse(name)).collect())
    }
}
