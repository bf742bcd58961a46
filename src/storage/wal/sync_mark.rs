//! The file in the WAL directory that holds the [`SyncMark`], the position up to which the WAL was
//! synced.
//!
//! The mark is written after each WAL sync and before anything is acknowledged, but only to the
//! page cache. It therefore costs no second fsync, and is never ahead of the WAL. After a process
//! exit or crash, the mark is exact. After a power loss, it is as old as the kernel's last
//! writeback.
//!
//! The mark distinguishes a hole in the WAL from a torn tail. The segment's bytes alone cannot,
//! because the sectors of an unsynced write reach the disk in any order. At startup, the member
//! checks the mark before it opens any file for writing.
//!
//! If a running member's directory is copied, the mark may be copied after the segments, and so be
//! ahead of them. To detect a copy, the file also stores a fingerprint of its inode number and
//! creation time.

use std::io;
use std::path::{Path, PathBuf};

use crate::FileError;
use crate::disk::{Disk, DiskFile, OpenMode};
use quorate_core::wal::{SYNC_MARK, SyncMark};

/// Reads the sync mark of the WAL in `dir`. Returns `None` if there is no valid mark, as in a
/// directory written by etcd.
pub(super) fn read(disk: &dyn Disk, dir: &Path) -> Result<Option<SyncMark>, FileError> {
    let path = dir.join(SYNC_MARK);
    let mut bytes = [0; SyncMark::BYTES];
    match disk.open(&path, OpenMode::Read).and_then(|file| file.read_at(&mut bytes, 0)) {
        Ok(_) => Ok(SyncMark::decode(&bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(FileError::at("read", &path)(error)),
    }
}

/// Whether the mark file in `dir` is a copy, rather than the file that the member wrote.
pub(super) fn is_copied(disk: &dyn Disk, dir: &Path) -> bool {
    let Ok(file) = disk.open(&dir.join(SYNC_MARK), OpenMode::Read) else { return false };
    let mut stored = [0; STAMP_BYTES];
    file.read_at(&mut stored, SyncMark::BYTES as u64).ok();
    let original = u64::from_le_bytes(*stored.first_chunk().expect("a stamp begins with it"));
    stored == stamp(original) && file.fingerprint().is_some_and(|own| own != original)
}

/// Removes the sync mark in `dir`, so that the WAL is accepted up to its last valid record.
pub fn remove_mark(disk: &dyn Disk, dir: &Path) -> Result<(), FileError> {
    crate::remove(disk, &dir.join(SYNC_MARK))
}

const STAMP_BYTES: usize = 12;

/// Encodes a fingerprint followed by its CRC.
fn stamp(fingerprint: u64) -> [u8; STAMP_BYTES] {
    let number = fingerprint.to_le_bytes();
    let crc = crc32c::crc32c(&number).to_le_bytes();
    [&number[..], &crc].concat().try_into().expect("8 and 4 bytes")
}

/// Writes the sync mark. A full disk is not an error here, because an older mark is still valid and
/// the WAL's space is already allocated.
#[derive(Debug)]
pub(super) struct MarkFile {
    path: PathBuf,
    /// `None` if the file could not be created because the disk was full.
    file: Option<Box<dyn DiskFile>>,
}

impl MarkFile {
    /// Creates the file for a new WAL, and durably erases any mark of an earlier WAL.
    pub(super) fn create(disk: &dyn Disk, dir: &Path) -> Result<Self, FileError> {
        let path = dir.join(SYNC_MARK);
        let file = disk.open(&path, OpenMode::Truncate).map_err(FileError::at("create", &path))?;
        file.sync_all().map_err(FileError::at("sync", &path))?;
        MarkFile { path, file: Some(file) }.stamped()
    }

    pub(super) fn open(disk: &dyn Disk, dir: &Path) -> Result<Self, FileError> {
        let path = dir.join(SYNC_MARK);
        let file = unless_full("open", &path, disk.open(&path, OpenMode::WriteOrCreate))?;
        MarkFile { path, file }.stamped()
    }

    fn stamped(self) -> Result<Self, FileError> {
        if let Some(file) = &self.file
            && let Some(fingerprint) = file.fingerprint()
        {
            let written = file.write_at(&stamp(fingerprint), SyncMark::BYTES as u64);
            unless_full("write", &self.path, written)?;
        }
        Ok(self)
    }

    pub(super) fn write(&self, mark: SyncMark) -> Result<(), FileError> {
        let Some(file) = &self.file else { return Ok(()) };
        unless_full("write", &self.path, file.write_at(&mark.encode(), 0)).map(drop)
    }

    pub(super) fn sync(&self) -> Result<(), FileError> {
        let Some(file) = &self.file else { return Ok(()) };
        unless_full("sync", &self.path, file.sync_data()).map(drop)
    }
}

fn unless_full<T>(
    operation: &'static str,
    path: &Path,
    outcome: io::Result<T>,
) -> Result<Option<T>, FileError> {
    match outcome.map_err(FileError::at(operation, path)) {
        Err(error) if error.is_full() => Ok(None),
        outcome => outcome.map(Some),
    }
}
