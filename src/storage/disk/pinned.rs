//! A `Disk` wrapper that fails all path operations once a member's paths resolve to different
//! directories.
//!
//! After a mount, a rename or a new symlink, open files stay in the old directory while paths
//! resolve to the new one. The member would acknowledge writes that its next start cannot find, and
//! would purge or overwrite files that it has never read.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use quorate_core::space::disk_space::Space;

use super::file_system::nearest;
use super::{Disk, DiskFile, Location, OpenMode, SharedDisk};

#[derive(thiserror::Error, Clone, Debug)]
#[error(
    "{} no longer leads to the directory that this member has open: it was mounted over, unmounted, moved or \
     deleted. Put the right directory there, and start the member again",
    .0.display()
)]
pub struct DirectoryMoved(PathBuf);

/// Checks the pinned directories before each operation on a path. Operations on open files have no
/// overhead.
#[derive(Debug)]
pub struct PinnedDisk {
    disk: SharedDisk,
    pins: [(PathBuf, Mutex<Option<Pin>>); 2],
    moved: OnceLock<DirectoryMoved>,
}

/// A pinned directory. Until the directory is created, its nearest existing ancestor is pinned
/// instead.
#[derive(Debug)]
struct Pin {
    path: PathBuf,
    location: Location,
    /// Keeps the inode number from being reused.
    _open: Option<Box<dyn DiskFile>>,
}

impl PinnedDisk {
    /// Pins the directories that the paths currently resolve to.
    pub fn new(disk: SharedDisk, data_dir: &Path, wal_dir: &Path) -> Arc<Self> {
        let pins = [data_dir.join("member"), wal_dir.to_owned()];
        let pins = pins.map(|dir| (Path::new(".").join(dir), Mutex::new(None)));
        let pinned = PinnedDisk { disk, pins, moved: OnceLock::new() };
        pinned.check().expect("nothing was pinned before");
        Arc::new(pinned)
    }

    /// Fails if a pinned directory has moved, and keeps failing from then on. A path that cannot be
    /// examined does not count as moved, because the operation itself reports that error.
    pub fn check(&self) -> Result<(), DirectoryMoved> {
        for (dir, pin) in &self.pins {
            let mut pin = pin.lock();
            // Look up the new pin before checking the old one, so that a mount between the two
            // steps is noticed.
            let is_final = pin.as_ref().is_some_and(|pin| pin.path == *dir);
            let nearer = if is_final { None } else { nearest(&*self.disk, dir).ok().flatten() };
            if pin.as_ref().is_some_and(|pin| self.has_moved(pin)) {
                self.moved.get_or_init(|| DirectoryMoved(dir.clone()));
            } else if let Some((path, location)) = nearer {
                let _open = self.disk.open(&path, OpenMode::Read).ok();
                *pin = Some(Pin { path, location, _open });
            }
        }
        self.moved().map_or(Ok(()), Err)
    }

    /// Returns the result of the checks so far, without any disk I/O.
    pub fn moved(&self) -> Option<DirectoryMoved> {
        self.moved.get().cloned()
    }

    fn has_moved(&self, pin: &Pin) -> bool {
        let directory = |at: Location| (at.device, at.inode);
        self.disk
            .locate(&pin.path)
            .is_ok_and(|now| now.map(directory) != Some(directory(pin.location)))
    }

    fn checked(&self) -> io::Result<&dyn Disk> {
        self.check().map(|()| &*self.disk).map_err(io::Error::other)
    }
}

impl Disk for PinnedDisk {
    fn open(&self, path: &Path, how: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        self.checked()?.open(path, how)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.checked()?.create_dir_all(path)?;
        // Pins the new directory.
        self.checked().map(drop)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.checked()?.list(dir)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.checked()?.exists(path)
    }

    fn locate(&self, path: &Path) -> io::Result<Option<Location>> {
        self.checked()?.locate(path)
    }

    fn space(&self, path: &Path) -> Option<Space> {
        self.checked().ok()?.space(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.checked()?.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.checked()?.remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.checked()?.remove_dir_all(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.checked()?.sync_dir(dir)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::disk::OsDisk;

    #[test]
    fn nothing_is_written_to_a_directory_that_takes_the_place_of_a_pinned_one() {
        for (replaced, has_wal) in
            [("data", true), ("data/member", true), ("ssd/wal", true), ("ssd", false)]
        {
            let temp = tempfile::tempdir().unwrap();
            let at = |path: &str| temp.path().join(path);
            fs::create_dir(at("ssd")).unwrap();
            let disk = PinnedDisk::new(Arc::new(OsDisk), &at("data"), &at("ssd/wal"));
            disk.create_dir_all(&at("data/member")).unwrap();
            if has_wal {
                disk.create_dir_all(&at("ssd/wal")).unwrap();
            }
            disk.check().unwrap();

            fs::rename(at(replaced), at("hidden")).unwrap();
            fs::create_dir_all(at("data/member")).unwrap();
            fs::create_dir_all(at("ssd/wal")).unwrap();
            let error = disk.open(&at("data/member/witnessed"), OpenMode::Truncate).unwrap_err();
            assert!(error.to_string().contains("no longer leads to"), "{replaced}: {error}");
            assert!(!at("data/member/witnessed").exists());
        }
    }
}
