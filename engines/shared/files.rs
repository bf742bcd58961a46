//! Files, directories and the names in them. Every error names the operation and the path.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, IoSlice};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use engine_api::EngineError;

use crate::deferred_delete;

/// The lock file in each engine's directory. It is empty.
const LOCK: &str = "lock";

/// The directory that many file systems have at their top. Only root may list it.
pub const LOST_FOUND: &str = "lost+found";

/// Buffers of one write: the system's limit.
const BUFFERS_MAX: usize = 1024;

/// The error of a system call: `doing` is a verb, as in "open".
pub fn failed(doing: &str, path: &Path, source: io::Error) -> EngineError {
    EngineError::Io { what: format!("{doing} {}", path.display()), source }
}

/// Options that let only the owner use a file which they create.
pub fn private_file() -> OpenOptions {
    let mut options = File::options();
    options.mode(0o600);
    options
}

/// Creates `dir` and its missing parent directories, with access for the owner alone. Existing directories stay as they
/// are.
///
/// # Errors
/// `Io`.
pub fn create_dir(dir: &Path) -> Result<(), EngineError> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(|error| failed("create directory", dir, error))
}

/// Removes all permissions of group and others from `dir` and everything in it. Files of other users keep their
/// modes, also if root calls this: a member may reach them only through their group.
///
/// # Errors
/// `Io`.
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

/// The result of a call on `path`; `None` if `path` belongs to another user, or is gone.
fn if_ours<T>(done: io::Result<T>, doing: &str, path: &Path) -> Result<Option<T>, EngineError> {
    match done {
        Ok(done) => Ok(Some(done)),
        // On a volume that belongs to a group the server may use files without owning them. The root of a volume
        // may hold `lost+found`, which only the system's administrator can list.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(None),
        // An engine's threads remove files at any time.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(doing, path, error)),
    }
}

/// A lock on a directory, until this value goes.
#[derive(Debug)]
pub struct Lock(File);

impl Drop for Lock {
    /// Unlocks the file. Closing it is not enough: a child process that was started at this moment shares the file
    /// until its own program is loaded. If unlocking fails, closing unlocks the file in the end.
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

/// Takes the lock that keeps other processes out of `dir`, and keeps this process from opening it twice. The engine's
/// own files cannot carry the lock, because a reclaim replaces them.
///
/// # Errors
/// `Unusable` if the lock is taken; `Io`.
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

/// Writes all `parts` one after the other, from `at` on.
///
/// # Errors
/// Errors of the system. Any part may have been written then.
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

/// Whether a file or directory of this name exists.
///
/// # Errors
/// `Io`.
pub fn exists(path: &Path) -> Result<bool, EngineError> {
    path.try_exists().map_err(|error| failed("examine", path, error))
}

/// The bytes that the file system of `path` has left for this user; `None` if that is not known.
pub fn free_bytes(path: &Path) -> Option<u64> {
    rustix::fs::statvfs(path).ok().map(available)
}

pub(crate) fn available(disk: rustix::fs::StatVfs) -> u64 {
    disk.f_bavail.saturating_mul(disk.f_frsize)
}

/// Removes a file, unless it is absent.
///
/// # Errors
/// `Io`.
pub fn remove_if_there(path: &Path) -> Result<(), EngineError> {
    match deferred_delete::remove(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("remove", path, error)),
        _ => Ok(()),
    }
}

/// Makes the names in `dir` durable.
///
/// # Errors
/// `Io`.
pub fn sync_dir(dir: &Path) -> Result<(), EngineError> {
    File::open(dir)
        .and_then(|dir| dir.sync_all())
        .map_err(|error| failed("sync directory", dir, error))
}

/// Makes the names in `dir` durable, and its own, which may be as new.
///
/// # Errors
/// `Io`.
pub fn sync_new_dir(dir: &Path) -> Result<(), EngineError> {
    sync_dir(dir)?;
    match parent(dir) {
        Some(parent) => sync_dir(parent),
        None => Ok(()),
    }
}

/// The directory that has the name of `dir`, if the path says which that is.
pub fn parent(dir: &Path) -> Option<&Path> {
    dir.parent().filter(|parent| !parent.as_os_str().is_empty())
}
