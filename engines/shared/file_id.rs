//! Detects that an open file was deleted or replaced. Reads through the open handle still succeed,
//! so they do not reveal this.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use engine_api::EngineError;

use crate::files::failed;

/// The device and inode numbers of a file. They are unique for as long as the file is open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileId(u64, u64);

impl FileId {
    /// Returns the ID of `file`. `path` is only for error messages.
    pub fn of(file: &File, path: &Path) -> Result<FileId, EngineError> {
        let found = file.metadata().map_err(|error| failed("examine", path, error))?;
        Ok(FileId(found.dev(), found.ino()))
    }

    /// Verifies that `path` still names this file, so that a restart would find it.
    ///
    /// # Errors
    /// `Corrupt` if the file was deleted, moved or replaced.
    pub fn verify(self, path: &Path) -> Result<(), EngineError> {
        let what = match fs::metadata(path) {
            Ok(found) if FileId(found.dev(), found.ino()) == self => return Ok(()),
            Ok(_) => "the file was replaced while it was in use",
            Err(error) if error.kind() == ErrorKind::NotFound => {
                "the file was deleted or moved while it was in use"
            }
            Err(error) => return Err(failed("examine", path, error)),
        };
        Err(EngineError::Corrupt { at: path.display().to_string(), what: what.to_owned() })
    }
}
