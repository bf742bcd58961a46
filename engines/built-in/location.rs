//! The place of an engine's files: a directory of its own, or a single file in a directory of others.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use engine_bbolt::{CHECKSUMS_SUFFIX, NEXT_CHECKSUMS_SUFFIX};
use engine_shared::replace::{beside, dir_of, follow_links};

/// The place of an engine's files in a member's directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Home {
    /// The directory that it is opened in.
    pub dir: PathBuf,
    /// The database file of the engine in the directory; `None` if the whole directory belongs to the engine.
    pub file: Option<&'static str>,
}

impl Home {
    /// A directory of the engine's own.
    pub fn own(dir: PathBuf) -> Self {
        Home { dir, file: None }
    }

    /// The path that exists if the engine has been there.
    pub fn path(&self) -> PathBuf {
        match self.file {
            Some(file) => self.dir.join(file),
            None => self.dir.clone(),
        }
    }

    /// All files or directories of the engine, its data first. Not all of them need to exist. For a database file that
    /// is a symlink, they are at its target, which may be on another file system.
    pub fn paths(&self) -> Vec<PathBuf> {
        if self.file.is_none() {
            return vec![self.dir.clone()];
        }
        let file = follow_links(&self.path()).unwrap_or_else(|_| self.path());
        ["", CHECKSUMS_SUFFIX, NEXT_CHECKSUMS_SUFFIX].map(|suffix| beside(&file, suffix)).into()
    }

    /// Whether the directory has files of the engine.
    pub fn exists(&self) -> io::Result<bool> {
        self.path().try_exists()
    }

    /// The directory where the engine's successor is filled. It is on the file system of what it replaces.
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

    /// The directory of the old engine while a new engine takes its place.
    pub fn replaced(&self) -> PathBuf {
        beside(&self.dir, ".replaced")
    }
}
