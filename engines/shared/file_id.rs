//! Tells whether a path still leads to an open file. Reads do not notice that their file was deleted or replaced.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use engine_api::EngineError;

use crate::files::failed;

/// The device and the inode of a file. No other file has them while it is open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileId(u64, u64);

impl FileId {
    /// The ID of `file`, which errors call `path`.
    ///
    /// # Errors
    /// `Io`.
    pub fn of(file: &File, path: &Path) -> Result<FileId, EngineError> {
        let found = file.metadata().map_err(|error| failed("examine", path, error))?;
        Ok(FileId(found.dev(), found.ino()))
    }

    /// Verifies that the next start would find this file at `path`.
    ///
    /// # Errors
    /// `Corrupt` if it would not; `Io`.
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
