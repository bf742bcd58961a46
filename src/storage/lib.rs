//! The files of a data directory other than the engine's: the write-ahead log, snapshot files and
//! locks. This crate does not depend on actix. Each of its objects is owned by an actor, which
//! calls it on a thread that may block on disk I/O.
//!
//! [`offline`] checks, restores and converts the directory of a stopped member.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::disk::{Disk, LockKind, OpenMode};

pub mod anchor_file;
pub mod bulk_load;
pub mod commit_claim;
pub mod defrag;
pub mod disk;
pub mod export;
pub mod forced_file;
pub mod index_file;
pub mod initial_log;
pub mod install;
pub mod ledger_file;
pub mod limits_file;
pub mod lineage_file;
pub mod lock;
pub mod member_engine;
pub mod offline;
pub mod outgoing;
pub mod page_cache;
pub mod patched_view;
pub mod repair;
pub mod reserve_file;
pub mod scrub;
pub mod sha;
pub mod snap_dir;
pub mod snap_fallback;
pub mod spool;
#[cfg(any(test, feature = "test-support"))]
pub mod test_support;
pub mod times_file;
pub mod volumes;
pub mod wal;

/// A failed file operation, with its path.
#[derive(thiserror::Error, Clone, Debug)]
#[error("{operation} {}: {source}", path.display())]
pub struct FileError {
    /// The failed operation, as a verb: "write".
    pub operation: &'static str,
    pub path: PathBuf,
    /// Shared, because a poisoned WAL returns the same error from every call.
    pub source: Arc<io::Error>,
}

impl FileError {
    /// Returns a closure for `map_err` that adds the operation and the path to an error.
    pub fn at(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> FileError {
        move |source| FileError { operation, path: path.to_path_buf(), source: Arc::new(source) }
    }

    /// Whether the disk is full.
    pub fn is_full(&self) -> bool {
        is_no_space(self)
    }
}

/// Whether a full disk or an exhausted quota is among the causes of `error`.
pub fn is_no_space(error: &(dyn Error + 'static)) -> bool {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    std::iter::successors(Some(error), |&error| error.source()).any(|cause| {
        let shared = cause.downcast_ref::<Arc<io::Error>>().map(|it| &**it);
        let system = shared.or(cause.downcast_ref());
        system.is_some_and(|it| matches!(it.kind(), StorageFull | QuotaExceeded))
    })
}

/// Returns the parent directory of `path`. For a bare file name that is `.`, where `Path::parent`
/// returns the empty path.
fn above(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => path,
    }
}

/// Makes the directory entry of `path` durable.
fn sync_parent(disk: &dyn Disk, path: &Path) -> Result<(), FileError> {
    let parent = above(path);
    disk.sync_dir(parent).map_err(FileError::at("sync", parent))
}

fn write_durably(disk: &dyn Disk, path: &Path, content: impl AsRef<[u8]>) -> Result<(), FileError> {
    let file = disk.open(path, OpenMode::Truncate).map_err(FileError::at("create", path))?;
    // Sync the directory entry first, because a marker file is effective even if empty, and an
    // empty file fits on a full disk.
    sync_parent(disk, path)?;
    file.write_at(content.as_ref(), 0).map_err(FileError::at("write", path))?;
    file.sync_all().map_err(FileError::at("sync", path))
}

fn exists(disk: &dyn Disk, path: &Path) -> Result<bool, FileError> {
    disk.exists(path).map_err(FileError::at("examine", path))
}

/// Removes a file or a directory durably, if it exists.
fn remove(disk: &dyn Disk, path: &Path) -> Result<(), FileError> {
    if !exists(disk, path)? {
        return Ok(());
    }
    match disk.remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::IsADirectory => disk.remove_dir_all(path),
        removed => removed,
    }
    .map_err(FileError::at("remove", path))?;
    sync_parent(disk, path)
}

/// Creates `dir` and its missing ancestors, and makes their directory entries durable.
fn create_dir_durably(disk: &dyn Disk, dir: &Path) -> Result<(), FileError> {
    let parent = above(dir);
    if parent != dir && !disk.exists(parent).map_err(FileError::at("examine", parent))? {
        create_dir_durably(disk, parent)?;
    }
    disk.create_dir_all(dir).map_err(FileError::at("create", dir))?;
    match disk.sync_dir(parent) {
        // Someone else has created `dir` for this user, in a parent directory that the user may not
        // read.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        synced => synced.map_err(FileError::at("sync", parent)),
    }
}

/// Removes the files in `dir` that `matches` accepts, in name order, until `keep` are left or a
/// locked file is reached. A `keep` of 0 keeps all files. Returns the removed files.
fn purge(
    disk: &dyn Disk,
    dir: &Path,
    keep: usize,
    matches: impl Fn(&str) -> bool,
) -> Result<Vec<PathBuf>, FileError> {
    if keep == 0 {
        return Ok(Vec::new());
    }
    let mut names = disk.list(dir).map_err(FileError::at("list", dir))?;
    names.retain(|name| matches(name));
    let surplus = names.len().saturating_sub(keep);
    remove_until_locked(disk, names[..surplus].iter().map(|name| dir.join(name)))
}

/// Removes `paths` in order, stopping at the first locked file. Returns the removed files.
fn remove_until_locked(
    disk: &dyn Disk,
    paths: impl Iterator<Item = PathBuf>,
) -> Result<Vec<PathBuf>, FileError> {
    let mut removed = Vec::new();
    for path in paths {
        let file = match disk.open(&path, OpenMode::Write) {
            Ok(file) => file,
            // Another process has removed the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(FileError::at("open", &path)(error)),
        };
        if !file.try_lock(LockKind::Range).map_err(FileError::at("lock", &path))? {
            break;
        }
        disk.remove_file(&path).map_err(FileError::at("remove", &path))?;
        removed.push(path);
    }
    Ok(removed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_known_by_the_cause_of_an_error_and_not_by_its_text() {
        use nix::errno::Errno::{EDQUOT, EIO, ENOSPC};
        for (errno, expected) in [(ENOSPC, true), (EDQUOT, true), (EIO, false)] {
            let path = PathBuf::from(io::Error::from(ENOSPC).to_string());
            let file = wal::WalError::from(FileError::at("write", &path)(errno.into()));
            let engine = engine_shared::files::failed("write", &path, errno.into());
            let errors: [&dyn Error; _] = [&file, &install::InstallError::from(engine)];
            assert_eq!(errors.map(is_no_space), [expected; 2]);
        }
    }

    #[test]
    fn a_name_alone_is_in_the_directory_of_the_process() {
        for (path, expected) in
            [("wal", "."), ("./wal", "."), ("a/wal", "a"), ("/wal", "/"), ("/", "/")]
        {
            assert_eq!(above(Path::new(path)), Path::new(expected), "{path}");
        }
    }
}
