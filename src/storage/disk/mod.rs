//! A file system abstraction with the operations that the WAL, the snapshots and the locks need. It
//! is implemented by the real file system, and by an in-memory one for tests, which loses unsynced
//! writes in a crash.
//!
//! As on any Unix, making a file durable takes two steps: [`DiskFile::sync_data`] for its content,
//! and [`Disk::sync_dir`] on its parent for its directory entry.

use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;

use quorate_core::space::disk_space::Space;

mod direct_io;
mod file_system;
mod mem;
mod os;
mod pinned;

pub use direct_io::BLOCK;
pub use file_system::{gains_from_zeros, mounts, space_for};
pub use mem::{Fault, MemDisk};
pub use os::{OsDisk, data_from};
pub use pinned::{DirectoryMoved, PinnedDisk};

/// How [`Disk::open`] treats an existing file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpenMode {
    /// Opens an existing file read-only.
    Read,
    /// Opens an existing file for reading and writing.
    Write,
    /// Opens a file for reading and writing, and creates it with mode 0600 if it does not exist.
    WriteOrCreate,
    /// Like [`OpenMode::WriteOrCreate`], but also truncates the file.
    Truncate,
}

/// The device, inode and mount that a path resolves to.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Location {
    pub device: u64,
    pub inode: u64,
    /// The mount ID, or 0 if the kernel does not report it.
    pub mount: u64,
}

/// A file system.
pub trait Disk: fmt::Debug + Send + Sync + 'static {
    /// Opens a file.
    ///
    /// # Errors
    /// Any OS error. `NotFound` if the file or its directory is missing.
    fn open(&self, path: &Path, how: OpenMode) -> io::Result<Box<dyn DiskFile>>;

    /// Creates a directory and its missing ancestors with mode 0700. Succeeds if the directory
    /// already exists.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Lists the names in a directory in ascending byte order, skipping names that are not UTF-8.
    ///
    /// # Errors
    /// Any OS error. `NotFound` if the directory is missing.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Whether there is a file or directory of this name.
    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Returns what `path` currently resolves to, or `None` if it does not exist. The default
    /// implementation suits a disk without mounts.
    fn locate(&self, path: &Path) -> io::Result<Option<Location>> {
        Ok(self.exists(path)?.then(Location::default))
    }

    /// The space of the file system that holds `path`, if it is known.
    fn space(&self, _path: &Path) -> Option<Space> {
        None
    }

    /// Renames a file or directory, replacing any file or empty directory at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Unlinks a file.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Removes a directory recursively.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Makes the directory's entries durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
}

/// An open file. Dropping it closes the file and releases its locks.
pub trait DiskFile: fmt::Debug + Send + Sync {
    /// The length in bytes.
    fn size(&self) -> io::Result<u64>;

    /// The disk space that the file takes. Holes take none.
    fn allocated_bytes(&self) -> io::Result<u64> {
        self.size()
    }

    /// Returns a number that distinguishes this file from copies of it, if the file system provides
    /// one.
    fn fingerprint(&self) -> Option<u64> {
        None
    }

    /// Returns an offset after which the file is known to hold only zeros, without reading the
    /// file.
    fn data_end(&self) -> io::Result<u64> {
        self.size()
    }

    /// Reads into `buffer` from offset `at`. A short read means that the end of the file was
    /// reached.
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize>;

    /// Writes all of `bytes` at `at`. After an error, any part of `bytes` may have been written.
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()>;

    /// Writes `bytes` at `at`, followed by `zeros` zeros, to a file that will not be read again
    /// soon. The file must have no gap before `at`, and only zeros after it. Up to 4 KiB of extra
    /// zeros may be written as padding.
    ///
    /// The call may block on the disk, but the bytes are still only durable after a sync.
    fn append_at(&self, bytes: &[u8], at: u64, zeros: u64) -> io::Result<()> {
        append_cached(self, bytes, at, zeros)
    }

    /// Truncates the file, or extends it with a hole.
    fn set_size(&self, bytes: u64) -> io::Result<()>;

    /// Allocates disk space for the first `bytes` bytes, extending the file with zeros if it is
    /// shorter. If the file system cannot preallocate, the file is only extended.
    ///
    /// # Errors
    /// Any OS error. `StorageFull` if there is not enough space.
    fn allocate(&self, bytes: u64) -> io::Result<()>;

    /// Makes the data durable, along with the length if it is needed to read the data
    /// (`fdatasync`).
    ///
    /// # Errors
    /// Any OS error. Data that was not yet durable may then be lost, even if a later sync succeeds.
    fn sync_data(&self) -> io::Result<()>;

    /// Like [`DiskFile::sync_data`], but also syncs all metadata (`fsync`).
    fn sync_all(&self) -> io::Result<()>;

    /// Evicts the file's clean pages from the page cache. This is only a hint.
    fn forget(&self);

    /// Tries to take an exclusive lock of this kind on the entire file. Returns `false` if another
    /// open file holds the lock.
    fn try_lock(&self, kind: LockKind) -> io::Result<bool>;
}

/// The two kinds of lock that etcd takes. They do not exclude each other.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum LockKind {
    /// An open file description lock (`F_OFD_SETLK`), used for WAL segments.
    Range,
    /// A whole-file lock (`flock`), used for the bbolt file.
    Whole,
}

/// A disk that several parts of a member share.
pub type SharedDisk = Arc<dyn Disk>;

/// Like [`DiskFile::append_at`], but writes through the page cache, so it does not wait for the
/// disk.
pub fn append_cached(
    file: &(impl DiskFile + ?Sized),
    bytes: &[u8],
    at: u64,
    zeros: u64,
) -> io::Result<()> {
    // Zeros are written in small chunks. Linux groups the pages of a single write, and each later
    // write to any of them processes the entire group.
    static ZEROS: [u8; 32 << 10] = [0; 32 << 10];
    if !bytes.is_empty() {
        file.write_at(bytes, at)?;
    }
    let mut from = at + bytes.len() as u64;
    let end = from + zeros;
    while from < end {
        let to = (from + 1).next_multiple_of(ZEROS.len() as u64).min(end);
        file.write_at(&ZEROS[..(to - from) as usize], from)?;
        from = to;
    }
    Ok(())
}

/// Reads a whole file.
pub fn read_file(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    let file = disk.open(path, OpenMode::Read)?;
    let size = usize::try_from(file.size()?).map_err(|_| io::ErrorKind::FileTooLarge)?;
    let mut bytes = vec![0; size];
    let read = file.read_at(&mut bytes, 0)?;
    bytes.truncate(read);
    Ok(bytes)
}

impl quorate_core::bbolt::ReadAt for dyn DiskFile {
    fn size(&self) -> io::Result<u64> {
        DiskFile::size(self)
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        DiskFile::read_at(self, buffer, at)
    }
}
