//! Files, behind a trait with the operations that the WAL, the snapshots and the locks need. There
//! is the operating system's file system, and a file system in memory for tests, which forgets
//! unsynced writes at a crash.
//!
//! A path is synced in two steps, as on any Unix: the bytes by [`DiskFile::sync_data`], the name by [`Disk::sync_dir`]
//! on the directory that holds it.

use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;

use quorate_core::disk_space::Space;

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
    /// An existing file, only to be read.
    Read,
    /// An existing file, to be read and written.
    Write,
    /// A file to be read and written, made with mode 0600 if it does not exist.
    WriteOrCreate,
    /// As [`OpenMode::WriteOrCreate`], and the file is emptied.
    Truncate,
}

/// Where a path leads.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Location {
    pub device: u64,
    pub inode: u64,
    /// The ID of the mount, or 0 if the kernel does not tell it.
    pub mount: u64,
}

/// A file system.
pub trait Disk: fmt::Debug + Send + Sync + 'static {
    /// Opens a file.
    ///
    /// # Errors
    /// The system's; `NotFound` for a missing file or directory.
    fn open(&self, path: &Path, how: OpenMode) -> io::Result<Box<dyn DiskFile>>;

    /// Makes a directory with mode 0700, and the missing directories above it. An existing directory is no error.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;

    /// The names in a directory, ascending in byte order; names that are not UTF-8 are left out.
    ///
    /// # Errors
    /// The system's; `NotFound` for a missing directory.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Whether there is a file or directory of this name.
    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Where `path` leads now, or `None` if nothing is there. The default suits a disk without mounts.
    fn locate(&self, path: &Path) -> io::Result<Option<Location>> {
        Ok(self.exists(path)?.then(Location::default))
    }

    /// The space of the file system that holds `path`, if it is known.
    fn space(&self, _path: &Path) -> Option<Space> {
        None
    }

    /// Gives a file or directory another name, replacing a file or empty directory of that name.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file's name.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Removes a directory and all below it.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Makes durable which names the directory holds.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
}

/// An open file. Closing it, by dropping, gives up its locks.
pub trait DiskFile: fmt::Debug + Send + Sync {
    /// The length in bytes.
    fn size(&self) -> io::Result<u64>;

    /// A number that tells this file from its copies, if the file system has one.
    fn fingerprint(&self) -> Option<u64> {
        None
    }

    /// A place from which the file has only zeros, as far as that is known without a read.
    fn data_end(&self) -> io::Result<u64> {
        self.size()
    }

    /// Reads bytes from `at` on into `buffer`. If there are fewer bytes than `buffer` holds, the file has ended.
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize>;

    /// Writes all of `bytes` at `at`. After an error any part of them may have been written.
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()>;

    /// Writes `bytes` at `at`, and then `zeros` zeros, to a file that is not read again soon. The file has no gap before
    /// `at`, and only zeros behind it. It may get up to 4 KiB of further zeros.
    ///
    /// This may wait for the disk. Only a sync makes the bytes durable all the same.
    fn append_at(&self, bytes: &[u8], at: u64, zeros: u64) -> io::Result<()> {
        append_cached(self, bytes, at, zeros)
    }

    /// Cuts the file, or lengthens it with zeros that take no space.
    fn set_size(&self, bytes: u64) -> io::Result<()>;

    /// Takes space for `bytes` from the beginning, lengthening the file with zeros if it is shorter;
    /// where the file system cannot do that, only lengthens it.
    ///
    /// # Errors
    /// The system's; `StorageFull` if there is not enough.
    fn allocate(&self, bytes: u64) -> io::Result<()>;

    /// Makes the bytes durable, and the length as far as it is needed to read them.
    ///
    /// # Errors
    /// Errors of the system. Bytes that were not yet durable may then be lost, even if a later sync succeeds.
    fn sync_data(&self) -> io::Result<()>;

    /// [`DiskFile::sync_data`], and every attribute.
    fn sync_all(&self) -> io::Result<()>;

    /// Lets the system drop what it keeps of the file in memory, as far as the disk has it. Only a hint.
    fn forget(&self);

    /// Takes the exclusive lock of this kind on the whole file; false if another open file has it.
    fn try_lock(&self, kind: LockKind) -> io::Result<bool>;
}

/// The two kinds of lock that etcd takes. They do not exclude each other.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum LockKind {
    /// The lock of an open file description (`F_OFD_SETLK`): WAL segments.
    Range,
    /// The lock of a whole file (`flock`): the bbolt file.
    Whole,
}

/// A disk that several parts of a member share.
pub type SharedDisk = Arc<dyn Disk>;

/// [`DiskFile::append_at`] through the system's cache, which does not wait for the disk.
pub fn append_cached(
    file: &(impl DiskFile + ?Sized),
    bytes: &[u8],
    at: u64,
    zeros: u64,
) -> io::Result<()> {
    // Linux keeps the pages of a single write together, and each later write into them looks at all of them.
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
