//! The source directory of an offline job. This module finds the directory's engine, and locks the
//! directory against other processes. It never writes to the directory, not even to a lock file.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};

use crate::FileError;
use crate::anchor_file::BACKUP_ANCHOR;
use crate::disk::OsDisk;
use crate::forced_file::FORCED;
use crate::ledger_file::PROGRESS_LEDGER;
use crate::limits_file::TEMPORARY_LIMITS;
use crate::lineage_file::LINEAGE;
use crate::lock::LockError;
use crate::times_file::REVISION_TIMES;
use crate::wal;
use engine_built_in::BuiltIn;
use quorate_core::wal::SegmentName;

use super::copy::{Item, Tree};
use super::target::CONVERTING;
use crate::offline::error::OfflineError;
use crate::offline::job::Job;

/// A data directory that is locked against members until this value is dropped.
pub struct Source {
    pub dir: PathBuf,
    pub wal: PathBuf,
    pub engine: &'static BuiltIn,
    /// The engine's files: a directory, or a single file in a shared directory.
    files: PathBuf,
    _locks: Vec<File>,
}

impl Source {
    /// Finds the WAL and the engine in `dir`, and locks the directory. If a member is running,
    /// waits for the lock.
    ///
    /// # Errors
    /// `Refused` if `dir` is not a data directory, or its engine is not built in; `Locked`; `File`.
    pub fn take(dir: &Path, wal: Option<&Path>, job: &Job<'_>) -> Result<Self, OfflineError> {
        let dir = fs::canonicalize(dir).map_err(FileError::at("find", dir))?;
        let refused = |what: String| {
            OfflineError::Refused(format!("source directory {} {what}", dir.display()))
        };
        if dir.join(CONVERTING).exists() {
            return Err(refused(format!(
                "holds a conversion that has not come to its end ({CONVERTING})"
            )));
        }
        let member = dir.join("member");
        if !member.is_dir() {
            return Err(refused("is no data directory: it has no directory member".to_owned()));
        }
        let wal = wal.map_or_else(|| member.join("wal"), Path::to_path_buf);
        if !wal::has_log(&OsDisk, &wal)? {
            return Err(refused(format!(
                "has no WAL in {}: if its member was started with --wal-dir, name that with \
                 --from-wal-dir",
                wal.display()
            )));
        }
        let locks = lock_shared(&dir, &wal, job)?;
        let mut found = Vec::new();
        for engine in engine_built_in::present(&dir).map_err(FileError::at("examine", &dir))? {
            let Some(home) = engine.home(&dir) else { continue };
            // If a crash interrupted a snapshot install, the old engine is in the `.replaced`
            // directory.
            let beside = home.file.is_none().then(|| home.replaced());
            for path in [Some(home.path()), beside].into_iter().flatten() {
                if path.try_exists().map_err(FileError::at("examine", &path))? {
                    found.push((engine, path));
                    break;
                }
            }
        }
        let (engine, files) = match &found[..] {
            [one] => one.clone(),
            [] => {
                return Err(refused(format!(
                    "holds the files of none of the engines {}; a member with an engine that has no \
                     files is moved by starting it with another one, which is filled from the WAL",
                    engine_built_in::names()
                )));
            }
            several => {
                let names: Vec<&str> = several.iter().map(|(engine, _)| engine.name()).collect();
                return Err(refused(format!(
                    "holds the files of several engines ({}): only one of them is the member's",
                    names.join(", ")
                )));
            }
        };
        Ok(Source { dir, wal, engine, files, _locks: locks })
    }

    /// Lists the engine's files, for copying into the member directory `to`.
    pub fn engine_files(&self, to: &Path) -> Result<Tree, OfflineError> {
        let mut tree = Tree::default();
        let home = self.engine.home_in(to).expect("it has files");
        match home.file {
            None => tree.add(&self.files, &home.dir, None)?,
            Some(file) => {
                let dir = self.files.parent().expect("a file is in a directory");
                tree.add(dir, &home.dir, Some(&|name| name == file))?;
                // The checksum files are copied too, so that the copy is verified when it is read.
                let from = self.engine.home(&self.dir).expect("it has files");
                for (from, to) in from.paths().into_iter().zip(home.paths()).skip(1) {
                    if let Ok(found) = from.metadata() {
                        tree.files.push(Item { from, to, bytes: found.len() });
                    }
                }
            }
        }
        Ok(tree)
    }

    /// Lists all other files that a member needs, for copying into the member directory `to`.
    pub fn other_files(&self, to: &Path) -> Result<Tree, OfflineError> {
        let mut tree = Tree::default();
        // Unfinished segments and databases are skipped, because a member recreates them.
        tree.add(&self.wal, &to.join("wal"), Some(&wal::is_part))?;
        // These files record facts about the WAL, which hold for its copy too.
        let of_member = [
            "snap.copy",
            BACKUP_ANCHOR,
            FORCED,
            LINEAGE,
            PROGRESS_LEDGER,
            REVISION_TIMES,
            TEMPORARY_LIMITS,
            "damaged.wal",
        ];
        tree.add(&self.dir.join("member"), to, Some(&|name| of_member.contains(&name)))?;
        let of_snap = |name: &str| {
            let is_kept = [".snap", ".snap.db", ".broken"].iter().any(|end| name.ends_with(end));
            (is_kept || crate::snap_dir::checksum_index(name).is_some()) && !name.starts_with("tmp")
        };
        let (from, to) = (self.dir.join("member").join("snap"), to.join("snap"));
        match from.is_dir() {
            true => tree.add(&from, &to, Some(&of_snap))?,
            false => tree.dirs.push(to),
        }
        Ok(tree)
    }
}

/// Locks `dir` against members until the returned files are dropped. If a member is running, waits
/// for the lock.
pub fn lock_shared(dir: &Path, wal: &Path, job: &Job<'_>) -> Result<Vec<File>, OfflineError> {
    let mut held = None;
    let locks = job.wait_for_lock(|| match lock(dir, &dir.join("member"), wal) {
        Err(OfflineError::Lock(error)) => {
            held = Some(error);
            Ok(None)
        }
        locked => locked.map(Some),
    })?;
    locks.ok_or_else(|| held.expect("it was held by another process").into())
}

/// Takes the locks that a running Quorate or etcd member holds, but as shared locks, which need no
/// write access to the files.
fn lock(dir: &Path, member: &Path, wal: &Path) -> Result<Vec<File>, OfflineError> {
    let mut locks = Vec::new();
    let own = member.join("lock");
    match File::open(&own) {
        Ok(file) if !lock_range(&file).map_err(FileError::at("lock", &own))? => {
            let dir = dir.to_path_buf();
            let pid = fs::read_to_string(&own).ok().and_then(|text| text.trim().parse().ok());
            return Err(match pid {
                Some(pid) => LockError::HeldBy { dir, pid }.into(),
                None => LockError::Held { dir, file: own }.into(),
            });
        }
        Ok(file) => locks.push(file),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(FileError::at("open", &own)(error).into()),
    }
    // A missing directory is ignored here, and reported when the WAL is read.
    for entry in fs::read_dir(wal).into_iter().flatten() {
        let path = entry.map_err(FileError::at("list", wal))?.path();
        if path.file_name().and_then(|name| SegmentName::parse(name.to_str()?)).is_none() {
            continue;
        }
        let file = File::open(&path).map_err(FileError::at("open", &path))?;
        if !lock_range(&file).map_err(FileError::at("lock", &path))? {
            return Err(LockError::Held { dir: dir.to_path_buf(), file: path }.into());
        }
        locks.push(file);
    }
    let db = member.join("snap").join("db");
    match File::open(&db) {
        Ok(file) if !lock_whole(&file).map_err(FileError::at("lock", &db))? => {
            return Err(LockError::Held { dir: dir.to_path_buf(), file: db }.into());
        }
        Ok(file) => locks.push(file),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(FileError::at("open", &db)(error).into()),
    }
    Ok(locks)
}

/// Takes a shared OFD lock, the kind of lock used for WAL segments. Returns `false` if another
/// process has locked the file.
fn lock_range(file: &File) -> io::Result<bool> {
    // A length of 0 locks the entire file, however it grows. The casts are needed because `l_type`
    // and `l_whence` are narrower than the constants.
    let lock = libc::flock {
        l_type: libc::F_RDLCK as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    match fcntl(file, FcntlArg::F_OFD_SETLK(&lock)) {
        Ok(_) => Ok(true),
        Err(Errno::EAGAIN | Errno::EACCES) => Ok(false),
        // The file system does not support OFD locks, so a member would use `flock` instead.
        Err(Errno::EINVAL | Errno::ENOSYS) => lock_whole(file),
        Err(errno) => Err(errno.into()),
    }
}

fn lock_whole(file: &File) -> io::Result<bool> {
    match file.try_lock_shared() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::lock::DataDirLock;

    fn refusal(dir: &Path) -> String {
        match Source::take(dir, None, &Job::silent()) {
            Ok(_) => panic!("it was taken"),
            Err(error) => error.to_string(),
        }
    }

    /// Creates a data directory in which all files exist but are empty.
    fn directory(engine: &BuiltIn) -> tempfile::TempDir {
        let temp = tempfile::tempdir().unwrap();
        let member = temp.path().join("member");
        fs::create_dir_all(member.join("wal")).unwrap();
        fs::create_dir_all(member.join("snap")).unwrap();
        fs::write(member.join("wal/0000000000000000-0000000000000000.wal"), "").unwrap();
        let home = engine.home(temp.path()).unwrap();
        fs::create_dir_all(&home.dir).unwrap();
        if home.file.is_some() {
            fs::write(home.path(), "").unwrap();
        }
        temp
    }

    #[test]
    fn the_engine_is_found_by_its_files() {
        for engine in
            engine_built_in::ALL.iter().filter(|engine| engine.home(Path::new("")).is_some())
        {
            let temp = directory(engine);
            let source = Source::take(temp.path(), None, &Job::silent()).unwrap();
            assert_eq!(source.engine, *engine);
            assert!(!temp.path().join("member/lock").exists(), "the source was written to");
            let home = engine.home(temp.path()).unwrap();
            if home.file.is_some() {
                continue;
            }
            // A crash during a snapshot install leaves the engine under this name.
            fs::rename(&home.dir, home.replaced()).unwrap();
            assert_eq!(Source::take(temp.path(), None, &Job::silent()).unwrap().engine, *engine);
        }
    }

    #[test]
    fn a_directory_in_use_is_refused_and_one_being_read_cannot_be_used() {
        let temp = directory(engine_built_in::DEFAULT);
        let wal = temp.path().join("member/wal");
        let member = DataDirLock::take(&OsDisk, temp.path(), &wal).unwrap();
        let begun = Instant::now();
        let error_text = refusal(temp.path());
        assert!(
            error_text.ends_with(&format!("is in use by process {}", std::process::id())),
            "{error_text}"
        );
        assert!(begun.elapsed() >= Job::silent().lock_timeout, "it did not wait for the member");
        drop(member);
        let source = Source::take(temp.path(), None, &Job::silent()).unwrap();
        DataDirLock::take(&OsDisk, temp.path(), &wal).unwrap_err();
        drop(source);
        DataDirLock::take(&OsDisk, temp.path(), &wal).unwrap();
        // Without Quorate's lock file, etcd's own locks protect the directory.
        fs::remove_file(temp.path().join("member/lock")).unwrap();
        let source = Source::take(temp.path(), None, &Job::silent()).unwrap();
        DataDirLock::take(&OsDisk, temp.path(), &wal).unwrap_err();
        drop(source);
    }

    #[test]
    fn what_is_no_source_is_refused_with_what_it_lacks() {
        let temp = tempfile::tempdir().unwrap();
        let error_text = refusal(&temp.path().join("none"));
        assert!(error_text.contains("none: No such file or directory"), "{error_text}");
        assert!(refusal(temp.path()).ends_with("it has no directory member"));
        fs::create_dir_all(temp.path().join("member")).unwrap();
        let error_text = refusal(temp.path());
        assert!(
            error_text.contains("no WAL") && error_text.ends_with("--from-wal-dir"),
            "{error_text}"
        );
        let temp = directory(engine_built_in::DEFAULT);
        fs::create_dir(temp.path().join(CONVERTING)).unwrap();
        assert!(refusal(temp.path()).contains("has not come to its end"));
        let temp = directory(engine_built_in::DEFAULT);
        fs::remove_dir(engine_built_in::DEFAULT.dir(temp.path()).unwrap()).unwrap();
        assert!(refusal(temp.path()).contains("none of the engines"));
    }
}
