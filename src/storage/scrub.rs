//! What the scrubs of the WAL and of the snapshot files share, and the file with the time of the last scrub.

use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::FileError;
use crate::disk::{Disk, OpenMode, read_file};
use crate::repair::is_read_error;

/// Gets the bytes that were read since its last call, and may wait. If it breaks, the scrub ends early.
pub type Pace<'p> = dyn FnMut(u64) -> ControlFlow<()> + 'p;

/// A file that is missing, unreadable, or not as it was written.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DamagedFile {
    /// The sequence number of a segment, or the index of a snapshot.
    pub number: u64,
    /// What is wrong and where.
    pub cause: String,
}

/// The text of an error that means damage. Other errors, such as too many open files, say nothing about the file.
pub(crate) fn cause_of(error: FileError) -> Result<String, FileError> {
    match error.source.kind() == io::ErrorKind::NotFound || is_read_error(&error.source) {
        true => Ok(error.to_string()),
        false => Err(error),
    }
}

/// A purge may have removed the file first.
pub(crate) fn unless_gone(outcome: io::Result<()>) -> io::Result<()> {
    outcome
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

fn time_path(data_dir: &Path) -> PathBuf {
    data_dir.join("member").join("scrubbed")
}

/// The end of the last scrub that left no damage, since 1970.
pub fn read_time(disk: &dyn Disk, data_dir: &Path) -> Option<Duration> {
    let text = String::from_utf8(read_file(disk, &time_path(data_dir)).ok()?).ok()?;
    text.trim().parse().ok().map(Duration::from_millis)
}

/// Needs no sync: without the file, the next scrub only comes earlier.
pub fn write_time(disk: &dyn Disk, data_dir: &Path, time: Duration) -> Result<(), FileError> {
    let (path, text) = (time_path(data_dir), format!("{}\n", time.as_millis()));
    let file = disk.open(&path, OpenMode::Truncate).map_err(FileError::at("create", &path))?;
    file.write_at(text.as_bytes(), 0).map_err(FileError::at("write", &path))
}
