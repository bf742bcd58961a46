//! Writes a database that is being received to a file in the snapshot directory.

use std::io;
use std::path::{Path, PathBuf};

use quorate_core::snap::db_name;

use super::scrub::checksum_name;
use super::{SnapDir, SnapError};
use crate::FileError;
use crate::disk::{DiskFile, OpenMode};
use crate::spool::SYNC_BYTES;

/// Receives a database from the leader. Dropping the receiver unfinished removes the partial file.
#[derive(Debug)]
pub struct DbReceiver {
    snaps: SnapDir,
    index: u64,
    aside: PathBuf,
    file: Box<dyn DiskFile>,
    at: u64,
    crc: u32,
    finished: bool,
}

impl SnapDir {
    /// Starts receiving the database for the snapshot at `index`.
    pub fn receive_db(&self, index: u64) -> Result<DbReceiver, SnapError> {
        let aside = self.dir.join(format!("tmp.{}", db_name(index)));
        let file =
            self.disk.open(&aside, OpenMode::Truncate).map_err(FileError::at("create", &aside))?;
        Ok(DbReceiver { snaps: self.clone(), index, aside, file, at: 0, crc: 0, finished: false })
    }
}

impl DbReceiver {
    /// Leaves the first `bytes` of the file to [`DbReceiver::write_head`].
    #[must_use]
    pub fn after_head(mut self, bytes: u64) -> Self {
        self.at = bytes;
        self
    }

    /// Appends `bytes` to the database.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), SnapError> {
        self.file.write_at(bytes, self.at).map_err(FileError::at("write", &self.aside))?;
        self.crc = crc32c::crc32c_append(self.crc, bytes);
        if self.at % SYNC_BYTES + bytes.len() as u64 >= SYNC_BYTES {
            self.file.sync_data().map_err(FileError::at("sync", &self.aside))?;
        }
        self.at += bytes.len() as u64;
        Ok(())
    }

    /// Writes the start of the file, after all the rest.
    pub fn write_head(&mut self, head: &[u8]) -> Result<(), SnapError> {
        self.file.write_at(head, 0).map_err(FileError::at("write", &self.aside))?;
        let rest = self.at as usize - head.len();
        self.crc = crc32c::crc32c_combine(crc32c::crc32c(head), self.crc, rest);
        Ok(())
    }

    /// The length of the file so far.
    pub fn size(&self) -> u64 {
        self.at
    }

    /// The temporary name of the file.
    pub fn path(&self) -> &Path {
        &self.aside
    }

    /// Makes the database and its checksum file durable, and renames the database to its final
    /// name.
    pub fn finish(mut self) -> Result<PathBuf, SnapError> {
        self.file.sync_all().map_err(FileError::at("sync", &self.aside))?;
        let SnapDir { disk, dir } = &self.snaps;
        let checksum = dir.join(checksum_name(self.index, self.crc));
        disk.open(&checksum, OpenMode::WriteOrCreate)
            .map_err(FileError::at("create", &checksum))?;
        disk.sync_dir(dir).map_err(FileError::at("sync", dir))?;
        let path = dir.join(db_name(self.index));
        self.snaps.publish(&self.aside, &path)?;
        self.finished = true;
        Ok(path)
    }
}

/// `DbReceiver` is a writer, so that a download can be copied into it.
impl io::Write for DbReceiver {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        DbReceiver::write(self, bytes).map_err(io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for DbReceiver {
    fn drop(&mut self) {
        if !self.finished {
            // If the file cannot be removed now, the next start removes it.
            self.snaps.disk.remove_file(&self.aside).ok();
        }
    }
}
