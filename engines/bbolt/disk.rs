//! The calls that the engine makes to the file system. Tests replace them.

use std::fmt;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

use engine_api::EngineError;
use engine_shared::file_id::FileId;
use engine_shared::files::write_parts;
use engine_shared::refresh::evict;
use engine_shared::write_back::WriteBack;

/// An open file that this process alone writes.
pub(crate) trait Disk: Send + Sync {
    fn len(&self) -> io::Result<u64>;

    /// Reads at offset `at`. A short read means the end of the file.
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize>;

    /// Writes all `parts` one after the other.
    fn write_at(&self, parts: &[&[u8]], at: u64) -> io::Result<()>;

    fn set_len(&self, bytes: u64) -> io::Result<()>;

    /// Makes all writes and the file length durable.
    fn sync(&self) -> io::Result<()>;

    /// Fails with `Corrupt` if `path` no longer refers to this file.
    fn verify_path(&self, path: &Path) -> Result<(), EngineError>;

    /// Drops this range from the OS page cache, if possible, so that the next read goes to the
    /// disk.
    fn evict(&self, _at: u64, _bytes: u64) {}
}

/// The file system.
pub(crate) trait Files: Send + Sync {
    /// Opens and locks a file. Returns `None` if another process holds the lock. With `create`, a
    /// missing file is created and an existing file is truncated.
    fn open(&self, path: &Path, create: bool) -> io::Result<Option<Box<dyn Disk>>>;

    /// Renames `from` to `to`, replacing any file of that name.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Syncs the directory entries of `dir`.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
}

/// The real file system.
pub(crate) struct OsFiles;

impl Files for OsFiles {
    /// Locks with `flock` as bbolt does, so etcd and its tools respect the lock.
    fn open(&self, path: &Path, create: bool) -> io::Result<Option<Box<dyn Disk>>> {
        loop {
            let file = OpenOptions::new()
                .read(true)
                .write(true)
                .create(create)
                .truncate(false)
                .mode(0o600)
                .open(path)?;
            match file.try_lock() {
                Ok(()) => {}
                Err(TryLockError::WouldBlock) => return Ok(None),
                Err(TryLockError::Error(error)) => return Err(error),
            }
            // The previous holder of the lock may have replaced the file.
            let (locked, named) = (file.metadata()?, fs::metadata(path)?);
            if (locked.dev(), locked.ino()) != (named.dev(), named.ino()) {
                continue;
            }
            if create {
                file.set_len(0)?;
            }
            return Ok(Some(Box::new(OsFile { file, write_back: WriteBack::open(path)? })));
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }
}

struct OsFile {
    file: File,
    write_back: WriteBack,
}

impl Drop for OsFile {
    /// Unlocks the file. Closing it is not enough, because a child process that was just forked
    /// shares the descriptor until it calls `exec`.
    fn drop(&mut self) {
        let _ = self.file.unlock();
    }
}

impl Disk for File {
    fn verify_path(&self, path: &Path) -> Result<(), EngineError> {
        FileId::of(self, path)?.verify(path)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        let mut done = 0;
        while done < buffer.len() {
            match FileExt::read_at(self, &mut buffer[done..], at + done as u64) {
                Ok(0) => break,
                Ok(read) => done += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    fn write_at(&self, parts: &[&[u8]], at: u64) -> io::Result<()> {
        write_parts(self, parts, at)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        File::set_len(self, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }
}

impl Disk for OsFile {
    fn verify_path(&self, path: &Path) -> Result<(), EngineError> {
        self.file.verify_path(path)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        Disk::read_at(&self.file, buffer, at)
    }

    fn evict(&self, at: u64, bytes: u64) {
        evict(&self.file, at..at + bytes);
    }

    fn write_at(&self, parts: &[&[u8]], at: u64) -> io::Result<()> {
        write_parts(&self.file, parts, at)?;
        self.write_back.wrote(at, parts.iter().map(|part| part.len()).sum());
        Ok(())
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.write_back.flush();
        self.file.sync_data()
    }
}

impl fmt::Debug for dyn Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Disk")
    }
}
