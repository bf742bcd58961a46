//! The empty file that says that the last start of a member had `--force-new-cluster`.

use std::path::{Path, PathBuf};

use crate::disk::SharedDisk;
use crate::{FileError, exists, remove, write_durably};

/// The name of the file in `member`.
pub const FORCED: &str = "forced";

#[derive(Clone, Debug)]
pub struct ForcedFile {
    disk: SharedDisk,
    pub path: PathBuf,
}

impl ForcedFile {
    pub fn new(disk: SharedDisk, data_dir: &Path) -> Self {
        ForcedFile { disk, path: data_dir.join("member").join(FORCED) }
    }

    pub fn exists(&self) -> Result<bool, FileError> {
        exists(&*self.disk, &self.path)
    }

    pub fn create(&self) -> Result<(), FileError> {
        write_durably(&*self.disk, &self.path, "")
    }

    pub fn remove(&self) -> Result<(), FileError> {
        remove(&*self.disk, &self.path)
    }
}
