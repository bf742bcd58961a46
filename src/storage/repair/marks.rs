//! The marker files that keep a damaged member from starting until it is repaired.

use std::path::{Path, PathBuf};

use quorate_core::repair::{DamageKind, Finding};

use super::{ReachedTerm, exists, remove, sync_parent, write_durably};
use crate::FileError;
use crate::disk::{SharedDisk, read_file};

/// One marker file per kind of damage, containing the cause as text. Only the file's existence
/// matters, so corruption cannot undo a mark, and a signal handler or an operator can set one.
#[derive(Clone, Debug)]
pub struct Marks {
    disk: SharedDisk,
    dir: PathBuf,
}

impl Marks {
    pub fn new(disk: SharedDisk, data_dir: &Path) -> Self {
        Marks { disk, dir: data_dir.join("member") }
    }

    pub fn path(&self, kind: DamageKind) -> PathBuf {
        self.dir.join(format!("damaged.{}", kind.name()))
    }

    /// The term is in a file of its own, because a mark may be replaced by one with another cause.
    pub fn reached_term(&self) -> ReachedTerm {
        ReachedTerm::new(self.disk.clone(), &self.dir)
    }

    /// Durably writes the marker file for `finding`, and the term that it shows.
    pub fn record(&self, finding: &Finding) -> Result<(), FileError> {
        self.write(finding)?;
        self.reached_term().raise(finding.reached)
    }

    fn write(&self, finding: &Finding) -> Result<(), FileError> {
        crate::create_dir_durably(&*self.disk, &self.dir)?;
        let (path, text) = (self.path(finding.kind), format!("{finding}\n"));
        // Write a rollback's marker atomically, so that a crash cannot leave the file empty. Only
        // the text distinguishes a rollback from a checksum finding.
        let new = self.dir.join("mark.new");
        let replace = || {
            write_durably(&*self.disk, &new, &text).is_ok() && self.disk.rename(&new, &path).is_ok()
        };
        if finding.is_rollback() && (replace() || exists(&*self.disk, &path)?) {
            return sync_parent(&*self.disk, &path);
        }
        write_durably(&*self.disk, &path, &text)
    }

    /// Returns the most severe recorded finding.
    pub fn read(&self) -> Result<Option<Finding>, FileError> {
        Ok(self.read_all()?.pop())
    }

    /// Returns all recorded findings, the most severe last.
    pub fn read_all(&self) -> Result<Vec<Finding>, FileError> {
        let mut findings = Vec::new();
        for kind in DamageKind::ALL {
            let path = self.path(kind);
            if exists(&*self.disk, &path)? {
                let text = read_file(&*self.disk, &path).unwrap_or_default();
                findings.push(match String::from_utf8_lossy(&text).trim() {
                    "" => Finding::new(kind, format_args!("{} exists", path.display())),
                    cause => Finding::decode(kind, cause),
                });
            }
        }
        Ok(findings)
    }

    /// Removes only the marker of `kind`.
    pub fn remove(&self, kind: DamageKind) -> Result<(), FileError> {
        remove(&*self.disk, &self.path(kind))
    }

    /// Removes the markers that a repair of `kind` resolves: its own, and those of less severe
    /// kinds.
    pub(super) fn clear(&self, kind: DamageKind) -> Result<(), FileError> {
        let mut settled = DamageKind::ALL.into_iter().filter(|it| *it <= kind);
        settled.try_for_each(|kind| self.remove(kind))
    }
}
