//! The file next to the engine that holds the saved MVCC index. Its format is defined in
//! `core::mvcc::saved_index`.
//!
//! A new file is written under a temporary name and then renamed over the old file. The replacement
//! needs no fsync, because a reader detects an incomplete file.

use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use super::disk::{DiskFile, OpenMode, SharedDisk};
use crate::FileError;
use crate::reserve_file::{allocated_bytes, free_at_once};
use quorate_core::mvcc::saved_index::{SavedIndex, SavedIndexError};

/// The location of a saved index.
#[derive(Clone, Debug)]
pub struct IndexFile {
    disk: SharedDisk,
    path: PathBuf,
}

/// Bytes read at a time.
const READ_BYTES: usize = 1 << 20;

impl IndexFile {
    /// The file that belongs to the engine in the directory `engine`.
    pub fn beside(disk: SharedDisk, engine: &Path) -> Self {
        let mut path = engine.as_os_str().to_owned();
        path.push(".index");
        IndexFile { disk, path: path.into() }
    }

    /// The path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The disk space that the file takes.
    pub fn bytes(&self) -> u64 {
        allocated_bytes(&*self.disk, &self.path)
    }

    /// Removes the file, and frees its space at once.
    pub fn remove(&self) -> Result<(), FileError> {
        free_at_once(&*self.disk, &self.path)
    }

    /// Reads the index. Returns `None` if there is no file.
    ///
    /// # Errors
    /// [`SavedIndexError`]: the file is of no use.
    pub fn read(&self) -> Result<Option<SavedIndex>, SavedIndexError> {
        let file = match self.disk.open(&self.path, OpenMode::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let mut input = BufReader::with_capacity(READ_BYTES, Reader { file, at: 0 });
        SavedIndex::read(&mut input).map(Some)
    }

    /// Starts writing a new file under a temporary name.
    pub fn create(&self) -> io::Result<NewFile> {
        let mut path = self.path.clone().into_os_string();
        path.push(".new");
        let path = PathBuf::from(path);
        let file = self.disk.open(&path, OpenMode::Truncate)?;
        Ok(NewFile { of: self.clone(), path, file, bytes: 0 })
    }
}

/// An index file that is being written. It is removed on drop unless [`NewFile::finish`] was
/// called.
#[derive(Debug)]
pub struct NewFile {
    of: IndexFile,
    path: PathBuf,
    file: Box<dyn DiskFile>,
    bytes: u64,
}

impl NewFile {
    /// Appends bytes.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(bytes, self.bytes)?;
        self.bytes += bytes.len() as u64;
        Ok(())
    }

    /// Flushes the appended bytes to disk, so that dirty pages do not pile up and delay a WAL
    /// fsync.
    pub fn send(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    /// Renames the file over the old file, and returns its length.
    pub fn finish(mut self) -> io::Result<u64> {
        self.of.disk.rename(&self.path, &self.of.path)?;
        self.path = PathBuf::new();
        Ok(self.bytes)
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if !self.path.as_os_str().is_empty() {
            // A failure is harmless, because the next new file overwrites this one.
            self.of.disk.remove_file(&self.path).ok();
        }
    }
}

/// Reads a file from its beginning.
struct Reader {
    file: Box<dyn DiskFile>,
    at: u64,
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(buffer, self.at)?;
        self.at += read as u64;
        Ok(read)
    }
}
