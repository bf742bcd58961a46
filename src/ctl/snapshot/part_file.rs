//! Writes a file atomically: it appears under its name only when it is complete.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use engine_shared::replace::{beside, dir_of, follow_links, own_privately_like, private};

use crate::failure::{Exit, Failure};

/// The temporary file `FILE.part`, which is renamed to `FILE` when finished, or removed if dropped
/// earlier. It is locked, because a second writer would corrupt the backup that the first one
/// finishes.
pub struct PartFile {
    path: PathBuf,
    part: PathBuf,
    file: File,
    is_finished: bool,
}

fn failed(what: &str, path: &Path, error: &io::Error) -> Failure {
    Failure::new(Exit::Interrupted, format!("could not {what} {} ({error})", path.display()))
}

/// Follows symlinks to the file that the backup will replace. Fails if that is not a regular file.
fn destination(path: &Path) -> io::Result<PathBuf> {
    refuse_special(fs::metadata(path))?;
    follow_links(path)
}

fn refuse_special(found: io::Result<fs::Metadata>) -> io::Result<()> {
    match found {
        Ok(found) if !found.is_file() => {
            Err(io::Error::other("it exists and is not a regular file: choose another name"))
        }
        _ => Ok(()),
    }
}

/// Creates a file and locks it. One that was left there is removed, because others may own it or
/// have it open.
fn open(part: &Path) -> io::Result<File> {
    loop {
        // Refuse a symlink, because the user did not name its target.
        refuse_special(fs::symlink_metadata(part))?;
        // Backups hold secrets.
        let made = OpenOptions::new().write(true).create_new(true).mode(0o600).open(part);
        let is_new = made.is_ok();
        let file = match made {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                match OpenOptions::new().write(true).open(part) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                    left => left?,
                }
            }
            made => made?,
        };
        // Any other error means that the file system does not support locks.
        if let Err(TryLockError::WouldBlock) = file.try_lock() {
            return Err(io::Error::other("another process is saving a snapshot there"));
        }
        // The previous holder of the lock may have renamed the file to its final name.
        let locked = file.metadata()?;
        match fs::metadata(part) {
            Ok(named) if (named.dev(), named.ino()) == (locked.dev(), locked.ino()) => {
                if is_new {
                    return Ok(file);
                }
                fs::remove_file(part)?;
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
}

impl PartFile {
    /// # Errors
    /// If the file cannot be created, or another process writes to it.
    pub fn create(path: &Path) -> Result<Self, Failure> {
        let path = destination(path).map_err(|error| failed("create", path, &error))?;
        let part = beside(&path, ".part");
        let file = open(&part).map_err(|error| failed("open", &part, &error))?;
        Ok(PartFile { path, part, file, is_finished: false })
    }

    /// # Errors
    /// If the disk is full or broken.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.file.write_all(bytes).map_err(|error| failed("write", &self.part, &error))
    }

    /// Fsyncs the file and renames it over any existing file.
    ///
    /// # Errors
    /// If a step fails. A failure before the rename leaves the existing file unchanged, unless it
    /// is a mount point.
    pub fn finish(mut self) -> Result<(), Failure> {
        own_privately_like(&self.file, &self.path);
        self.file.sync_all().map_err(|error| failed("sync", &self.part, &error))?;
        match fs::rename(&self.part, &self.path) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => return self.overwrite(),
            renamed => renamed.map_err(|error| failed("create", &self.path, &error))?,
        }
        self.is_finished = true;
        let folder = dir_of(&self.path);
        // The rename survives a power loss only once the directory is fsynced.
        let synced = File::open(folder).and_then(|folder| folder.sync_all());
        synced.map_err(|error| failed("sync", folder, &error))
    }

    /// Copies the backup into a destination that is a mount point, as in a container, and so cannot
    /// be replaced by a rename.
    fn overwrite(mut self) -> Result<(), Failure> {
        let copied = File::open(&self.part).and_then(|mut part| {
            let mut file = File::create(&self.path)?;
            // Like the owner of a replaced file, this is best effort: only the owner may do it.
            let mode = fs::Permissions::from_mode(private(file.metadata()?.mode() & 0o777));
            let _ = file.set_permissions(mode);
            io::copy(&mut part, &mut file)?;
            file.sync_all()
        });
        copied.map_err(|error| {
            self.is_finished = true;
            failed("write", &self.path, &error)
                .hint(format!("the backup is in {}", self.part.display()))
        })
    }
}

impl Drop for PartFile {
    fn drop(&mut self) {
        if !self.is_finished {
            // If the file cannot be removed, the next snapshot replaces it.
            let _ = fs::remove_file(&self.part);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_file_is_replaced_when_the_new_one_is_whole() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.db");
        fs::write(&path, "old").unwrap();
        let mut file = PartFile::create(&path).unwrap();
        file.write(b"half").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"old");
        drop(file);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
        let mut file = PartFile::create(&path).unwrap();
        file.write(b"new").unwrap();
        file.finish().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
        let failure = PartFile::create(Path::new("/nowhere/a.db")).err().unwrap();
        assert!(failure.message.starts_with("could not open /nowhere/a.db.part ("), "{failure}");
    }

    #[test]
    fn two_processes_do_not_save_in_the_same_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.db");
        let mut slow = PartFile::create(&path).unwrap();
        slow.write(b"one, ").unwrap();
        let failure = PartFile::create(&path).err().unwrap();
        assert!(failure.message.contains("another process is saving"), "{failure}");
        slow.write(b"whole").unwrap();
        slow.finish().unwrap();
        drop(PartFile::create(&path).unwrap());
        assert_eq!(fs::read(&path).unwrap(), b"one, whole");
    }

    #[test]
    fn a_symlink_and_the_mode_of_its_target_stay() {
        let folder = tempfile::tempdir().unwrap();
        let (link, target) = (folder.path().join("link"), folder.path().join("target"));
        fs::write(&target, "old").unwrap();
        fs::set_permissions(&target, fs::Permissions::from_mode(0o640)).unwrap();
        symlink("target", &link).unwrap();
        let mut file = PartFile::create(&link).unwrap();
        file.write(b"new").unwrap();
        file.finish().unwrap();
        assert!(link.is_symlink());
        assert_eq!(fs::read(&target).unwrap(), b"new");
        assert_eq!(fs::metadata(&target).unwrap().mode() & 0o777, 0o640);
    }

    #[test]
    fn others_get_no_rights_from_an_earlier_file() {
        for (earlier, mode) in [("a.db", 0o644), ("a.db", 0o666), ("a.db.part", 0o644)] {
            let folder = tempfile::tempdir().unwrap();
            let (earlier, path) = (folder.path().join(earlier), folder.path().join("a.db"));
            fs::write(&earlier, "").unwrap();
            fs::set_permissions(&earlier, fs::Permissions::from_mode(mode)).unwrap();
            let reader = File::open(&earlier).unwrap();
            let mut file = PartFile::create(&path).unwrap();
            file.write(b"secret").unwrap();
            file.finish().unwrap();
            assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600, "{earlier:?}");
            assert_eq!(io::read_to_string(reader).unwrap(), "");
        }
    }

    #[test]
    fn only_regular_files_are_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name| folder.path().join(name);
        fs::write(at("notes"), "mine").unwrap();
        symlink("notes", at("a.db.part")).unwrap();
        std::os::unix::net::UnixListener::bind(at("socket")).unwrap();
        for name in ["a.db", "socket"] {
            let failure = PartFile::create(&at(name)).err().unwrap();
            assert!(failure.message.contains("not a regular file"), "{failure}");
        }
        assert_eq!(fs::read(at("a.db.part")).unwrap(), b"mine");
    }
}
