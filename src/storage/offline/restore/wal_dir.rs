//! The `--wal-dir` of a restore. It may be a mount point or hold other files, so the WAL is built
//! in a subdirectory and its files are then moved up. A failure removes only those files.

use std::fs;
use std::path::{Path, PathBuf};

use crate::FileError;
use crate::disk::{Disk, OsDisk};
use crate::wal::{WalError, has_log};
use engine_shared::replace::dir_of;

use crate::offline::directory::copy::{create_dir, remove, sync_dir};
use crate::offline::error::OfflineError;

const UNFINISHED: &str = "wal.restoring";

/// A WAL directory, and what a restore has added to it.
pub struct WalDir {
    dir: PathBuf,
    /// The directories that did not exist before, innermost first.
    new_dirs: Vec<PathBuf>,
    new_files: Vec<PathBuf>,
}

impl WalDir {
    /// `dir` is an absolute path.
    pub fn new(dir: PathBuf) -> Self {
        let new_dirs =
            dir.ancestors().take_while(|dir| !dir.exists()).map(Path::to_path_buf).collect();
        WalDir { dir, new_dirs, new_files: Vec::new() }
    }

    /// Calls `write` to create a WAL in a temporary directory, and moves the WAL into place. The
    /// WAL is durable on return.
    pub fn fill(
        &mut self,
        write: impl FnOnce(&Path) -> Result<(), OfflineError>,
    ) -> Result<(), OfflineError> {
        let work = self.dir.join(UNFINISHED);
        create_dir(&self.dir)?;
        remove(&work)?;
        write(&work)?;
        // A member may have started on this directory while the backup was being copied.
        if has_log(&OsDisk, &self.dir)? {
            return Err(WalError::Exists { dir: self.dir.clone() }.into());
        }
        let mut names = OsDisk.list(&work).map_err(FileError::at("list", &work))?;
        // The segment is moved last, because the WAL counts as complete once a segment exists.
        names.sort_by_key(|name| name.ends_with(".wal"));
        for name in names {
            let (from, to) = (work.join(&name), self.dir.join(&name));
            fs::rename(&from, &to).map_err(FileError::at("rename", &from))?;
            self.new_files.push(to);
        }
        remove(&work)?;
        sync_dir(&self.dir)?;
        Ok(self.new_dirs.iter().try_for_each(|dir| sync_dir(dir_of(dir)))?)
    }

    /// Removes what was added, unless `member` exists. The final sync can fail after `member` is
    /// complete, and the WAL then belongs to that member.
    pub fn undo(&self, member: &Path) -> Result<(), FileError> {
        if member.exists() {
            return Ok(());
        }
        self.new_files.iter().rev().try_for_each(|file| remove(file))?;
        remove(&self.dir.join(UNFINISHED))?;
        let mut made = self.new_dirs.iter().filter(|dir| dir.exists());
        made.try_for_each(|dir| fs::remove_dir(dir).map_err(FileError::at("remove", dir)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: &str = "0000000000000000-0000000000000000.wal";

    fn write(dir: &Path) -> Result<(), OfflineError> {
        fs::create_dir(dir).unwrap();
        Ok(fs::write(dir.join(SEGMENT), "").map_err(FileError::at("write", dir))?)
    }

    #[test]
    fn a_failure_removes_only_what_was_added() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path();
        fs::write(root.join("notes"), "").unwrap();
        for dir in [root.to_path_buf(), root.join("new/wal")] {
            for end in [Ok(()), Err(OfflineError::Interrupted)] {
                let mut wal = WalDir::new(dir.clone());
                let filled = wal.fill(|dir| write(dir).and(end));
                assert_eq!(dir.join(SEGMENT).exists(), filled.is_ok());
                wal.undo(&root.join("member")).unwrap();
                assert_eq!(OsDisk.list(root).unwrap(), ["notes"]);
            }
        }
    }

    #[test]
    fn the_wal_of_a_member_stays() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("wal");
        let mut complete = WalDir::new(dir.clone());
        complete.fill(write).unwrap();
        complete.undo(temp.path()).unwrap();
        let mut second = WalDir::new(dir.clone());
        second.fill(write).unwrap_err();
        second.undo(&temp.path().join("member")).unwrap();
        assert_eq!(OsDisk.list(&dir).unwrap(), [SEGMENT]);
    }
}
