//! The location of an engine's files: a dedicated directory, or a single file in a shared
//! directory.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use engine_bbolt::{CHECKSUMS_SUFFIX, NEXT_CHECKSUMS_SUFFIX};
use engine_shared::replace::{beside, dir_of, follow_links};

/// The location of an engine's files in a member directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Home {
    /// The directory in which the engine is opened.
    pub dir: PathBuf,
    /// The name of the engine's database file in `dir`, or `None` if the entire directory belongs
    /// to the engine.
    pub file: Option<&'static str>,
}

impl Home {
    /// Returns the location of an engine that has `dir` to itself.
    pub fn own(dir: PathBuf) -> Self {
        Home { dir, file: None }
    }

    /// Returns the path of the engine's database file, or else of its directory. The path exists
    /// once the engine has been used.
    pub fn path(&self) -> PathBuf {
        match self.file {
            Some(file) => self.dir.join(file),
            None => self.dir.clone(),
        }
    }

    /// Returns all files or directories of the engine, the data first. Some may not exist. If the
    /// database file is a symlink, the paths are next to its target, which may be on another file
    /// system.
    pub fn paths(&self) -> Vec<PathBuf> {
        if self.file.is_none() {
            return vec![self.dir.clone()];
        }
        let file = follow_links(&self.path()).unwrap_or_else(|_| self.path());
        ["", CHECKSUMS_SUFFIX, NEXT_CHECKSUMS_SUFFIX].map(|suffix| beside(&file, suffix)).into()
    }

    /// Whether the engine's files exist.
    pub fn exists(&self) -> io::Result<bool> {
        self.path().try_exists()
    }

    /// Returns the staging directory in which a replacement engine is built. It is on the same file
    /// system as the files to be replaced.
    pub fn installing(&self) -> PathBuf {
        let device = |path: &Path| Some(path.metadata().ok()?.dev());
        let is_mounted =
            || device(&self.dir).is_some_and(|own| Some(own) != device(dir_of(&self.dir)));
        match follow_links(&self.path()) {
            Ok(file) if self.file.is_some() && (file != self.path() || is_mounted()) => {
                beside(&file, ".installing")
            }
            _ => beside(&self.dir, ".installing"),
        }
    }

    /// Returns the path to which the old engine's directory is moved while a new engine replaces
    /// it.
    pub fn replaced(&self) -> PathBuf {
        beside(&self.dir, ".replaced")
    }
}
