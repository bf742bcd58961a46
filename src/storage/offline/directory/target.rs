//! The data directory that an offline job creates. The member directory is built as
//! `member.converting` or `member.restoring`, and renamed to `member` in the last step. A process
//! that starts on the directory before then finds no member, and Quorate explains why.

use std::fs::{self, File};
use std::io::{self};
use std::path::{Component, Path, PathBuf};

use engine_shared::files::LOST_FOUND;
use engine_shared::replace::follow_links;
use serde_json::json;

use crate::FileError;
use crate::disk::{Disk, DiskFile, LockKind, OpenMode, OsDisk};

use super::copy::{create_dir, remove, sync_dir};
use crate::offline::error::OfflineError;
use crate::offline::job::Progress;

/// The name of a member's directory while a conversion fills it.
pub const CONVERTING: &str = "member.converting";
/// The name of a member's directory while a restore fills it.
pub const RESTORING: &str = "member.restoring";

/// A kind of job that creates a data directory.
pub struct JobKind {
    /// The name of the member's directory until it is complete.
    work: &'static str,
    /// The job's name in messages.
    noun: &'static str,
}

pub static CONVERSION: JobKind = JobKind { work: CONVERTING, noun: "conversion" };
pub static RESTORE: JobKind = JobKind { work: RESTORING, noun: "restore" };

/// The file that names the source, for a process that finds the directory unfinished.
const NOTE: &str = "from.json";
/// The directory for generated certificates, next to `member`.
const FIXTURES: &str = "fixtures";
/// The data directory's lock file. The final rename moves this file to the path that a member
/// expects.
const LOCK: &str = "lock";

/// A target directory that is being filled. Dropping it unfinished restores the directory's
/// previous state.
pub struct Target<'a> {
    progress: &'a dyn Progress,
    kind: &'static JobKind,
    dir: PathBuf,
    /// The topmost directory that did not exist before.
    created: Option<PathBuf>,
    finished: bool,
    lock: Option<Box<dyn DiskFile>>,
}

impl<'a> Target<'a> {
    /// Creates `to`, or uses it if it is an empty directory. Removes the leftovers of an
    /// interrupted run. Neither `source` nor `to` may contain the other. `wal` is the WAL directory
    /// with symlinks resolved, and may already exist in `to`.
    pub fn begin(
        kind: &'static JobKind,
        source: &Path,
        to: &Path,
        wal: Option<&Path>,
        engine: &str,
        progress: &'a dyn Progress,
    ) -> Result<Self, OfflineError> {
        let JobKind { work, noun } = *kind;
        let (dir, created) = place(to)?;
        let refused = |what: &str| {
            OfflineError::Refused(format!("target directory {} {what}", dir.display()))
        };
        if dir == source {
            return Err(refused("is the source"));
        }
        if dir.starts_with(source) || source.starts_with(&dir) {
            return Err(refused(&format!(
                "and the source {} lie in one another",
                source.display()
            )));
        }
        if created.is_none() {
            let names = OsDisk.list(&dir).map_err(FileError::at("list", &dir))?;
            let resumed = names.iter().any(|name| name == work);
            let known = |name: &String| {
                let is_wal = name != "member"
                    && name != FIXTURES
                    && wal.is_some_and(|wal| wal == dir.join(name));
                is_wal || *name == LOST_FOUND || (resumed && (*name == work || *name == FIXTURES))
            };
            if let Some(name) = names.iter().find(|name| !known(name)) {
                let why = format!("it holds {name}, and a {noun} replaces nothing");
                if work == RESTORING {
                    // The wording matches etcdutl's, because scripts match on it.
                    let dir = to.display().to_string();
                    return Err(OfflineError::Refused(format!(
                        "data-dir {dir:?} not empty or could not be read: {why}"
                    )));
                }
                return Err(refused(&format!("is not empty: {why}")));
            }
        }
        let mut target = Target { progress, kind, dir, created, finished: false, lock: None };
        let work = target.work();
        create_dir(&work)?;
        let path = work.join(LOCK);
        let lock =
            OsDisk.open(&path, OpenMode::WriteOrCreate).map_err(FileError::at("open", &path))?;
        if !lock.try_lock(LockKind::Range).map_err(FileError::at("lock", &path))? {
            // The directory belongs to the other job, so it must not be removed on drop.
            target.finished = true;
            return Err(OfflineError::Refused(format!(
                "target directory {} is in use by another {noun}",
                target.dir.display()
            )));
        }
        target.lock = Some(lock);
        for name in OsDisk.list(&work).map_err(FileError::at("list", &work))? {
            if name != LOCK {
                remove(&work.join(name))?;
            }
        }
        remove(&target.dir.join(FIXTURES))?;
        let note = work.join(NOTE);
        let text = json!({ "from": source, "engine": engine }).to_string();
        fs::write(&note, text).map_err(FileError::at("write", &note))?;
        File::open(&note).and_then(|file| file.sync_all()).map_err(FileError::at("sync", &note))?;
        sync_dir(&work)?;
        sync_dir(&target.dir)?;
        Ok(target)
    }

    /// The directory that becomes the member's directory.
    pub fn work(&self) -> PathBuf {
        self.dir.join(self.kind.work)
    }

    /// The directory for generated certificates.
    pub fn fixtures(&self) -> PathBuf {
        self.dir.join(FIXTURES)
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the topmost paths that the job has created.
    pub fn roots(&self) -> Vec<PathBuf> {
        match &self.created {
            Some(created) => vec![created.clone()],
            None => {
                let exists = |path: &PathBuf| path.exists();
                [self.work(), self.fixtures()].into_iter().filter(exists).collect()
            }
        }
    }

    /// Renames the work directory to `member`, which completes the data directory. The files must
    /// already be durable.
    pub fn finish(mut self) -> Result<(), OfflineError> {
        let (work, member) = (self.work(), self.dir.join("member"));
        remove(&work.join(NOTE))?;
        sync_dir(&work)?;
        sync_dir(&self.dir)?;
        fs::rename(&work, &member).map_err(FileError::at("rename", &work))?;
        // From here on the data directory is complete, even if syncing the rename fails.
        self.finished = true;
        let last = self.created.as_deref().and_then(Path::parent).unwrap_or(&self.dir);
        for dir in self.dir.ancestors() {
            sync_dir(dir)?;
            if dir == last {
                break;
            }
        }
        Ok(())
    }

    /// Removes the job's files, and the directories that the job has created.
    fn undo(&self) -> Result<(), FileError> {
        remove(&self.work())?;
        remove(&self.fixtures())?;
        let Some(created) = &self.created else { return Ok(()) };
        for dir in self.dir.ancestors() {
            fs::remove_dir(dir).map_err(FileError::at("remove", dir))?;
            if dir == created {
                break;
            }
        }
        Ok(())
    }
}

impl Drop for Target<'_> {
    fn drop(&mut self) {
        if self.finished {
            return;
        }
        if let Err(error) = self.undo() {
            self.progress.warn(format!("the beginning of a {} stays: {error}", self.kind.noun));
        }
    }
}

/// Returns `to` with symlinks resolved, and the topmost directory on that path that does not exist
/// yet.
pub(crate) fn place(to: &Path) -> Result<(PathBuf, Option<PathBuf>), OfflineError> {
    let to = follow_links(to).and_then(std::path::absolute).map_err(FileError::at("find", to))?;
    let above = to.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
    let found = fs::canonicalize(above).map_err(FileError::at("find", above))?;
    if !found.is_dir() {
        let error = io::ErrorKind::NotADirectory.into();
        return Err(FileError::at("use", above)(error).into());
    }
    let rest = to.strip_prefix(above).expect("it is above");
    if rest.components().any(|component| component == Component::ParentDir) {
        return Err(OfflineError::Refused(format!(
            "target directory {} goes up from a directory that does not exist",
            to.display()
        )));
    }
    let created = rest.components().next().map(|first| found.join(first));
    // Joining an empty path would add a trailing slash.
    let dir = if created.is_some() { found.join(rest) } else { found };
    Ok((dir, created))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::offline::job::Job;

    fn begin(source: &Path, to: &Path) -> Result<Target<'static>, String> {
        Target::begin(&CONVERSION, source, to, None, "x", Job::silent().progress)
            .map_err(|error| error.to_string())
    }

    fn names(dir: &Path) -> Vec<String> {
        OsDisk.list(dir).unwrap()
    }

    #[test]
    fn a_target_is_whole_or_as_it_was() {
        let temp = tempfile::tempdir().unwrap();
        let root = fs::canonicalize(temp.path()).unwrap();
        let source = root.join("source");
        let to = root.join("a/b/to");
        let target = begin(&source, &to).unwrap();
        assert_eq!(target.roots(), [root.join("a")]);
        fs::write(target.work().join("wal"), "x").unwrap();
        assert_eq!(names(&to), [CONVERTING]);
        // A second conversion cannot use the directory meanwhile, and its attempt does no harm.
        let error_text = begin(&source, &to).err().unwrap();
        assert!(error_text.ends_with("is in use by another conversion"), "{error_text}");
        assert_eq!(names(&target.work()), [NOTE, LOCK, "wal"]);
        drop(target);
        assert_eq!(names(&root), [""; 0]);

        let target = begin(&source, &to).unwrap();
        fs::write(target.work().join("wal"), "x").unwrap();
        target.finish().unwrap();
        assert_eq!(names(&to), ["member"]);
        assert_eq!(names(&to.join("member")), [LOCK, "wal"]);
    }

    #[test]
    fn what_was_left_goes_and_what_is_anothers_stays() {
        let temp = tempfile::tempdir().unwrap();
        let root = fs::canonicalize(temp.path()).unwrap();
        let (source, to) = (root.join("source"), root.join("to"));
        fs::create_dir_all(to.join(CONVERTING).join("wal/more")).unwrap();
        fs::create_dir_all(to.join(FIXTURES)).unwrap();
        let target = begin(&source, &to).unwrap();
        assert_eq!(names(&target.work()), [NOTE, LOCK]);
        assert_eq!(names(&to), [CONVERTING]);
        drop(target);
        assert_eq!(names(&to), [""; 0]);

        for other in ["member", FIXTURES, "notes"] {
            fs::create_dir(to.join(other)).unwrap();
            let error_text = begin(&source, &to).err().unwrap();
            assert!(
                error_text.contains(&format!("is not empty: it holds {other}")),
                "{error_text}"
            );
            assert_eq!(names(&to), [other]);
            fs::remove_dir(to.join(other)).unwrap();
        }
    }

    #[test]
    fn source_and_target_are_apart() {
        let temp = tempfile::tempdir().unwrap();
        let root = fs::canonicalize(temp.path()).unwrap();
        let source = root.join("source");
        fs::create_dir(&source).unwrap();
        std::os::unix::fs::symlink(&source, root.join("link")).unwrap();
        for (to, what) in [
            ("source", "is the source"),
            ("link", "is the source"),
            ("link/in/it", "lie in one another"),
            (".", "lie in one another"),
            ("none/../source", "goes up from a directory"),
        ] {
            let error_text = begin(&source, &root.join(to)).err().unwrap();
            assert!(error_text.contains(what), "{to}: {error_text}");
            assert_eq!(names(&root), ["link", "source"]);
            assert_eq!(names(&source), [""; 0]);
        }
        fs::write(root.join("file"), "").unwrap();
        let error_text = begin(&source, &root.join("file/to")).err().unwrap();
        assert!(error_text.contains("file: not a directory"), "{error_text}");
    }
}
