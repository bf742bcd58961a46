//! The place of an engine's files: a directory of its own, or a single file in a directory of others.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use engine_shared::replace::{beside, dir_of, follow_links};

/// The place of an engine's files in a member's directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Home {
    /// The directory that it is opened in.
    pub dir: PathBuf,
    /// The only file of the engine in the directory; `None` if the whole directory belongs to the engine.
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

    /// Whether the directory has files of the engine.
    ///
    /// # Errors
    /// The errors of the file system.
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
