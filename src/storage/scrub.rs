//! Code shared by the WAL scrub and the snapshot scrub, and the file that records the time of the
//! last scrub.

use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::FileError;
use crate::disk::{Disk, OpenMode, read_file};
use crate::repair::is_read_error;

/// A throttling callback. It receives the number of bytes read since its last call, and may block.
/// Returning `Break` ends the scrub early.
pub type Pace<'p> = dyn FnMut(u64) -> ControlFlow<()> + 'p;

/// A file that is missing, unreadable or corrupt.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DamagedFile {
    /// The sequence number of a segment, or the index of a snapshot.
    pub number: u64,
    /// What is wrong and where.
    pub cause: String,
}

/// Returns the error's text if it indicates damage. Other errors, such as too many open files, say
/// nothing about the file and are returned as `Err`.
pub(crate) fn cause_of(error: FileError) -> Result<String, FileError> {
    match error.source.kind() == io::ErrorKind::NotFound || is_read_error(&error.source) {
        true => Ok(error.to_string()),
        false => Err(error),
    }
}

/// Ignores `NotFound`, because a purge may have removed the file first.
pub(crate) fn unless_gone(outcome: io::Result<()>) -> io::Result<()> {
    outcome
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

fn time_path(data_dir: &Path) -> PathBuf {
    data_dir.join("member").join("scrubbed")
}

/// Returns when the last scrub that left no damage ended, as the time since the Unix epoch.
pub fn read_time(disk: &dyn Disk, data_dir: &Path) -> Option<Duration> {
    let text = String::from_utf8(read_file(disk, &time_path(data_dir)).ok()?).ok()?;
    text.trim().parse().ok().map(Duration::from_millis)
}

/// Records the time of the last scrub. No sync is needed, because losing the file only makes the
/// next scrub run earlier.
pub fn write_time(disk: &dyn Disk, data_dir: &Path, time: Duration) -> Result<(), FileError> {
    let (path, text) = (time_path(data_dir), format!("{}\n", time.as_millis()));
    let file = disk.open(&path, OpenMode::Truncate).map_err(FileError::at("create", &path))?;
    file.write_at(text.as_bytes(), 0).map_err(FileError::at("write", &path))
}
