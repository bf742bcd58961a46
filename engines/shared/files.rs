//! File and directory helpers, with errors that name the operation and the path.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, IoSlice};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use engine_api::EngineError;

use crate::deferred_delete;
pub use crate::free_space::free_bytes;

/// The lock file in each engine's directory. It is empty.
const LOCK: &str = "lock";

/// A directory at the root of many file systems. Only root may list it.
pub const LOST_FOUND: &str = "lost+found";

/// The maximum number of buffers in a vectored write (`IOV_MAX`).
const BUFFERS_MAX: usize = 1024;

/// Wraps the error of a system call. `doing` is a verb, such as "open".
pub fn failed(doing: &str, path: &Path, source: io::Error) -> EngineError {
    EngineError::Io { what: format!("{doing} {}", path.display()), source }
}

/// Returns open options that create a file with owner-only permissions.
pub fn private_file() -> OpenOptions {
    let mut options = File::options();
    options.mode(0o600);
    options
}

/// Creates `dir` and its missing parents with owner-only permissions. Existing directories are not
/// changed.
pub fn create_dir(dir: &Path) -> Result<(), EngineError> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(|error| failed("create directory", dir, error))
}

/// Recursively removes all group and other permissions from `dir`. Files of other users keep their
/// modes, even if this process runs as root, because the member may depend on group access to them.
pub fn restrict(dir: &Path) -> Result<(), EngineError> {
    let mut dirs = vec![dir.to_path_buf()];
    while let Some(dir) = dirs.pop() {
        restrict_one(&dir)?;
        for entry in if_ours(fs::read_dir(&dir), "list", &dir)?.into_iter().flatten() {
            let entry = entry.map_err(|error| failed("list", &dir, error))?;
            let path = entry.path();
            let Some(kind) = if_ours(entry.file_type(), "examine", &path)? else { continue };
            if kind.is_dir() {
                dirs.push(path);
            } else if kind.is_file() {
                restrict_one(&path)?;
            }
        }
    }
    Ok(())
}

fn restrict_one(path: &Path) -> Result<(), EngineError> {
    const OTHERS: u32 = 0o077;
    let restricted = || {
        let found = fs::metadata(path)?;
        if found.mode() & OTHERS == 0 || found.uid() != rustix::process::geteuid().as_raw() {
            return Ok(());
        }
        fs::set_permissions(path, Permissions::from_mode(found.mode() & !OTHERS))
    };
    if_ours(restricted(), "restrict", path).map(drop)
}

/// Maps "permission denied" and "not found" to `None`, and adds `path` to other errors.
fn if_ours<T>(done: io::Result<T>, doing: &str, path: &Path) -> Result<Option<T>, EngineError> {
    match done {
        Ok(done) => Ok(Some(done)),
        // On a group-owned volume, the server may use files that it does not own. A volume may also
        // contain `lost+found`, which only root can list.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(None),
        // An engine's threads remove files at any time.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(doing, path, error)),
    }
}

/// A lock on a directory, released on drop.
#[derive(Debug)]
pub struct Lock(File);

impl Drop for Lock {
    /// Unlocks explicitly. Closing the file is not enough, because a child process that has just
    /// been forked shares the descriptor until its `exec`. If unlocking fails, the last close
    /// releases the lock.
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

/// Locks `dir`, so that neither another process nor this one can open it a second time. The lock is
/// on a separate file, because a reclaim (defragmentation) replaces the engine's own files.
///
/// # Errors
/// `Unusable` if the lock is already held, or `Io` if a system call fails.
pub fn lock(dir: &Path) -> Result<Lock, EngineError> {
    let path = dir.join(LOCK);
    let file = private_file()
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(|error| failed("open", &path, error))?;
    match file.try_lock() {
        Ok(()) => Ok(Lock(file)),
        Err(TryLockError::WouldBlock) => Err(EngineError::Unusable(format!(
            "{} is in use: {} is locked by another process",
            dir.display(),
            path.display()
        ))),
        Err(TryLockError::Error(error)) => Err(failed("lock", &path, error)),
    }
}

/// Writes all `parts` consecutively, starting at offset `at`. After an error, they may be partly
/// written.
pub fn write_parts(file: &File, parts: &[&[u8]], mut at: u64) -> io::Result<()> {
    for parts in parts.chunks(BUFFERS_MAX) {
        let mut slices: Vec<IoSlice<'_>> = parts.iter().map(|part| IoSlice::new(part)).collect();
        let mut left = &mut slices[..];
        while !left.is_empty() {
            match rustix::io::pwritev(file, left, at) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    at += written as u64;
                    IoSlice::advance_slices(&mut left, written);
                }
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}

/// Reads exactly `length` bytes at offset `at`, into memory that is not zeroed first.
pub fn read_at(file: &File, length: usize, at: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::<u8>::with_capacity(length);
    while bytes.len() < length {
        let (done, left) = (bytes.len(), length - bytes.len());
        let at = libc::off64_t::try_from(at + done as u64).map_err(io::Error::other)?;
        let target = bytes.spare_capacity_mut().as_mut_ptr().cast();
        // Tests inject read errors into libc, which rustix would bypass.
        // SAFETY: the spare capacity has at least `left` bytes, and the file is open.
        match usize::try_from(unsafe { libc::pread64(file.as_raw_fd(), target, left, at) }) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            // SAFETY: the kernel has written that many more bytes.
            Ok(read) => unsafe { bytes.set_len(done + read) },
            Err(_) => match io::Error::last_os_error() {
                error if error.kind() == io::ErrorKind::Interrupted => {}
                error => return Err(error),
            },
        }
    }
    Ok(bytes)
}

/// Whether a file or directory exists at `path`.
pub fn exists(path: &Path) -> Result<bool, EngineError> {
    path.try_exists().map_err(|error| failed("examine", path, error))
}

/// Removes a file, if it exists.
pub fn remove_if_there(path: &Path) -> Result<(), EngineError> {
    match deferred_delete::remove(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("remove", path, error)),
        _ => Ok(()),
    }
}

/// Makes the directory entries in `dir` durable.
pub fn sync_dir(dir: &Path) -> Result<(), EngineError> {
    File::open(dir)
        .and_then(|dir| dir.sync_all())
        .map_err(|error| failed("sync directory", dir, error))
}

/// Syncs `dir` and its parent, since `dir` itself may have just been created.
pub fn sync_new_dir(dir: &Path) -> Result<(), EngineError> {
    sync_dir(dir)?;
    match parent(dir) {
        Some(parent) => sync_dir(parent),
        None => Ok(()),
    }
}

/// The parent of `dir`, or `None` for the root or a bare name.
pub fn parent(dir: &Path) -> Option<&Path> {
    dir.parent().filter(|parent| !parent.as_os_str().is_empty())
}
