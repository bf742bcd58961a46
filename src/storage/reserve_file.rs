//! A ballast file that reserves disk space, so that a member whose disk is full can go on.
//!
//! The file exists only on a disk with little free space. On others, the WAL's spare segment serves
//! the same purpose.

use std::io;
use std::path::{Path, PathBuf};

use crate::FileError;
use crate::disk::{Disk, DiskFile, OpenMode, SharedDisk};

const CHUNK_BYTES: u64 = 1 << 20;

#[derive(Clone, Debug)]
pub struct ReserveFile {
    disk: SharedDisk,
    path: PathBuf,
}

impl ReserveFile {
    pub(crate) fn new(disk: SharedDisk, path: PathBuf) -> Self {
        ReserveFile { disk, path }
    }

    /// The disk space that the file holds. 0 if it is missing, or has only a hole.
    pub fn bytes(&self) -> u64 {
        allocated_bytes(&*self.disk, &self.path)
    }

    /// Creates the file and takes `bytes` for it. The file is removed if that fails.
    pub fn create(&self, bytes: u64) -> Result<(), FileError> {
        let file = self.disk.open(&self.path, OpenMode::Truncate);
        let taken = take_space(&*file.map_err(FileError::at("create", &self.path))?, bytes);
        if taken.is_err() {
            self.remove()?;
        }
        taken.map_err(FileError::at("allocate", &self.path))
    }

    pub fn remove(&self) -> Result<(), FileError> {
        free_at_once(&*self.disk, &self.path)?;
        if let Some(dir) = self.path.parent()
            && self.disk.space(dir).is_some_and(|space| space.is_copy_on_write)
        {
            engine_shared::free_space::show_freed_blocks_at(dir);
        }
        Ok(())
    }
}

/// ext3 and older NFS cannot preallocate, and ZFS only reports that it has. There the file is
/// filled with bytes that do not compress.
fn take_space(file: &dyn DiskFile, bytes: u64) -> io::Result<()> {
    file.allocate(bytes)?;
    if file.allocated_bytes()? >= bytes {
        return Ok(());
    }
    let (mut random, mut chunk) = (fastrand::Rng::with_seed(0), vec![0; CHUNK_BYTES as usize]);
    for at in (0..bytes).step_by(chunk.len()) {
        random.fill(&mut chunk);
        file.write_at(&chunk[..CHUNK_BYTES.min(bytes - at) as usize], at)?;
    }
    file.sync_data()?;
    file.forget();
    Ok(())
}

/// The disk space of the file at `path`, or 0 if it cannot be examined.
pub(crate) fn allocated_bytes(disk: &dyn Disk, path: &Path) -> u64 {
    disk.open(path, OpenMode::Read).and_then(|file| file.allocated_bytes()).unwrap_or(0)
}

/// Removes a file and frees its space immediately, if it exists and no process has locked it. A
/// normal removal frees large files gradually.
pub(crate) fn free_at_once(disk: &dyn Disk, path: &Path) -> Result<(), FileError> {
    if !crate::exists(disk, path)? {
        return Ok(());
    }
    let file = disk.open(path, OpenMode::Write).map_err(FileError::at("open", path))?;
    if file.try_lock(crate::LockKind::Range).map_err(FileError::at("lock", path))? {
        file.set_size(0).map_err(FileError::at("truncate", path))?;
        disk.remove_file(path).map_err(FileError::at("remove", path))?;
    }
    Ok(())
}
