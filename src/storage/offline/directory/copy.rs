//! Copies files and directories, preserving holes. Uses reflinks if the file system supports them.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread;

use engine_shared::files::LOST_FOUND;
use engine_shared::free_space::FileSystem;
use engine_shared::write_back;

use crate::FileError;
use crate::disk::data_from;

use crate::offline::error::OfflineError;
use crate::offline::job::Job;

/// The size of each read and write. Interrupts are checked between chunks.
const CHUNK_BYTES: usize = 1 << 20;
/// The number of chunks by which a copy may run ahead of writeback. A disk writes that much within
/// seconds.
const AHEAD_MAX: usize = 1 << 10;
/// The maximum directory depth, which stops symlink loops. No engine nests its directories this
/// deep.
const DEPTH_MAX: usize = 16;

/// A file to be copied.
pub struct Item {
    pub from: PathBuf,
    pub to: PathBuf,
    /// The file's size on disk.
    pub bytes: u64,
}

/// The files to be copied, and the directories that they go into.
#[derive(Default)]
pub struct Tree {
    pub dirs: Vec<PathBuf>,
    pub files: Vec<Item>,
}

impl Tree {
    /// Adds all files below `from`. With `takes`, adds only the files directly in `from` whose
    /// names `takes` accepts.
    ///
    /// # Errors
    /// Errors of the system. `Refused` if an entry is neither a file nor a directory.
    pub fn add(
        &mut self,
        from: &Path,
        to: &Path,
        takes: Option<&dyn Fn(&str) -> bool>,
    ) -> Result<(), OfflineError> {
        self.add_below(from, to, takes, 0)
    }

    fn add_below(
        &mut self,
        from: &Path,
        to: &Path,
        takes: Option<&dyn Fn(&str) -> bool>,
        depth: usize,
    ) -> Result<(), OfflineError> {
        if depth > DEPTH_MAX {
            return Err(OfflineError::Refused(format!(
                "{} is more than {DEPTH_MAX} directories deep",
                from.display()
            )));
        }
        self.dirs.push(to.to_path_buf());
        for entry in fs::read_dir(from).map_err(FileError::at("list", from))? {
            let entry = entry.map_err(FileError::at("list", from))?;
            let (path, name) = (entry.path(), entry.file_name());
            if name == LOST_FOUND || takes.is_some_and(|takes| !name.to_str().is_some_and(takes)) {
                continue;
            }
            let found = fs::metadata(&path).map_err(FileError::at("examine", &path))?;
            let to = to.join(&name);
            if found.is_file() {
                self.files.push(Item { from: path, to, bytes: found.blocks() * 512 });
            } else if found.is_dir() && takes.is_none() {
                self.add_below(&path, &to, None, depth + 1)?;
            } else {
                return Err(OfflineError::Refused(format!("{} is not a file", path.display())));
            }
        }
        Ok(())
    }

    /// Returns the total size of the files on disk.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|item| item.bytes).sum()
    }

    /// Creates the directories and copies the files. If `kept` is set, everything is durable on
    /// return, except for the directory entries of the topmost directories.
    pub fn copy(&self, kept: bool, job: &Job<'_>) -> Result<(), OfflineError> {
        for dir in &self.dirs {
            create_dir(dir)?;
        }
        let mut buffer = vec![0; CHUNK_BYTES];
        for Item { from, to, bytes } in &self.files {
            job.check()?;
            // Start writeback early, so that the disk writes while the rest is copied.
            copy_file(from, to, *bytes, kept, &mut buffer, &write_back::begin, job)?;
        }
        if kept {
            for dir in &self.dirs {
                sync_dir(dir)?;
            }
        }
        Ok(())
    }
}

/// Copies the first `bytes` bytes of a file, which must be at least that long, and then calls
/// `next`. A second thread starts the writeback of the copy, because the kernel blocks a thread
/// that submits I/O to a busy disk. The copy is only durable after a sync.
pub fn copy_part<T>(
    from: &Path,
    to: &Path,
    bytes: u64,
    job: &Job<'_>,
    next: impl FnOnce() -> Result<T, OfflineError>,
) -> Result<T, OfflineError> {
    let over = &AtomicBool::new(false);
    let (sender, written) = mpsc::sync_channel::<(u64, u64)>(AHEAD_MAX);
    thread::scope(|scope| {
        let write = move || {
            let mut copy = None;
            for (at, bytes) in written {
                if over.load(Ordering::Relaxed) {
                    break;
                }
                copy = copy.or_else(|| File::open(to).ok());
                if let Some(copy) = &copy {
                    write_back::begin(copy, at, bytes);
                }
            }
        };
        // If the thread cannot be spawned, the later sync writes everything.
        let _ = thread::Builder::new().name("writing".into()).spawn_scoped(scope, write);
        let wrote = |_: &File, at, bytes| {
            // The send only fails if the thread could not be spawned.
            let _ = sender.send((at, bytes));
        };
        let copied = copy_file(from, to, bytes, false, &mut vec![0; CHUNK_BYTES], &wrote, job);
        let done = copied.and_then(|()| {
            let copy = File::options().write(true).open(to).map_err(FileError::at("open", to))?;
            copy.set_len(bytes).map_err(FileError::at("truncate", to))?;
            next()
        });
        // Stop the thread. Whatever it has not yet submitted is either durable by now or no longer
        // needed.
        over.store(true, Ordering::Relaxed);
        drop(sender);
        done
    })
}

/// Copies a file, and calls `wrote` with the offset and length of each range written.
fn copy_file(
    from: &Path,
    to: &Path,
    occupied: u64,
    kept: bool,
    buffer: &mut [u8],
    wrote: &dyn Fn(&File, u64, u64),
    job: &Job<'_>,
) -> Result<(), OfflineError> {
    let source = File::open(from).map_err(FileError::at("open", from))?;
    let target = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(to)
        .map_err(FileError::at("create", to))?;
    let size = source.metadata().map_err(FileError::at("examine", from))?.len();
    // SAFETY: both descriptors are open; the call changes nothing but the target's content.
    let shared = unsafe { libc::ioctl(target.as_raw_fd(), libc::FICLONE, source.as_raw_fd()) } == 0;
    if shared {
        job.progress.add(occupied);
    } else {
        target.set_len(size).map_err(FileError::at("lengthen", to))?;
        let mut at = 0;
        while let Some((begin, end)) =
            data_from(&source, at, size).map_err(FileError::at("read", from))?
        {
            at = begin;
            while at < end {
                job.check()?;
                let wanted = buffer.len().min(usize::try_from(end - at).unwrap_or(usize::MAX));
                let read = match source.read_at(&mut buffer[..wanted], at) {
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                    read => read.map_err(FileError::at("read", from))?,
                };
                if read == 0 {
                    return Err(OfflineError::Refused(format!(
                        "{} became shorter while it was read",
                        from.display()
                    )));
                }
                target.write_all_at(&buffer[..read], at).map_err(FileError::at("write", to))?;
                wrote(&target, at, read as u64);
                at += read as u64;
                job.progress.add(read as u64);
            }
        }
    }
    if kept {
        target.sync_all().map_err(FileError::at("sync", to))?;
    }
    Ok(())
}

/// Creates a directory and its missing ancestors.
pub fn create_dir(dir: &Path) -> Result<(), FileError> {
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.map_err(FileError::at("create", dir))
}

/// Makes the entries of a directory durable.
pub fn sync_dir(dir: &Path) -> Result<(), FileError> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(FileError::at("sync", dir))
}

/// Makes the entries of `dir` and of all its subdirectories durable.
pub fn sync_below(dir: &Path) -> Result<(), FileError> {
    for entry in fs::read_dir(dir).map_err(FileError::at("list", dir))? {
        let path = entry.map_err(FileError::at("list", dir))?.path();
        if path.is_dir() {
            sync_below(&path)?;
        }
    }
    sync_dir(dir)
}

/// Fails if `dir` has less than `needed` bytes free. `what` names the operation in the error.
pub fn check_free_space(dir: &Path, needed: u64, what: &str) -> Result<(), OfflineError> {
    let free = FileSystem::of(dir).map_err(FileError::at("examine", dir))?.free_bytes;
    if free < needed {
        return Err(OfflineError::Refused(format!(
            "the {what} needs about {} MiB in {}, which has {} MiB free",
            needed.div_ceil(1 << 20),
            dir.display(),
            free >> 20
        )));
    }
    Ok(())
}

/// Removes the file or directory at `path`, if it exists.
pub fn remove(path: &Path) -> Result<(), FileError> {
    let removed = match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(FileError::at("remove", path)(error))
        }
        _ => Ok(()),
    }
}

/// Recursively changes the owner of `path`.
pub fn give(path: &Path, uid: u32, gid: u32) -> Result<(), FileError> {
    std::os::unix::fs::lchown(path, Some(uid), Some(gid))
        .map_err(FileError::at("give away", path))?;
    if fs::symlink_metadata(path).is_ok_and(|found| found.is_dir()) {
        for entry in fs::read_dir(path).map_err(FileError::at("list", path))? {
            give(&entry.map_err(FileError::at("list", path))?.path(), uid, gid)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_equal_and_its_holes_are_holes() {
        let temp = tempfile::tempdir().unwrap();
        let (from, to) = (temp.path().join("from"), temp.path().join("to"));
        fs::create_dir_all(from.join("in/it")).unwrap();
        let file = File::create(from.join("in/it/sparse")).unwrap();
        file.write_all_at(b"begin", 0).unwrap();
        file.write_all_at(&[7; 3 << 20], 40 << 20).unwrap();
        file.set_len(80 << 20).unwrap();
        fs::write(from.join("empty"), "").unwrap();
        let mut tree = Tree::default();
        tree.add(&from, &to, None).unwrap();
        let job = Job::silent();
        tree.copy(true, &job).unwrap();
        let copied = to.join("in/it/sparse");
        assert!(fs::read(&copied).unwrap() == fs::read(from.join("in/it/sparse")).unwrap());
        assert!(fs::metadata(&copied).unwrap().blocks() * 512 < 8 << 20);
        assert_eq!(fs::metadata(to.join("empty")).unwrap().len(), 0);
        assert!(tree.bytes() >= 3 << 20 && tree.bytes() < 8 << 20, "{}", tree.bytes());

        let interrupted = || true;
        let job = Job { interrupted: &interrupted, ..Job::silent() };
        remove(&to).unwrap();
        assert!(matches!(tree.copy(true, &job), Err(OfflineError::Interrupted)));
        assert!(!copied.exists());
    }

    #[test]
    fn a_part_is_whole_when_the_next_step_begins() {
        const BYTES: usize = 3 << 20;
        let temp = tempfile::tempdir().unwrap();
        let (from, to) = (temp.path().join("from"), temp.path().join("to"));
        fs::write(&from, vec![7; BYTES + 32]).unwrap();
        let job = Job::silent();
        let read = || Ok(fs::read(&to).unwrap());
        let copied = copy_part(&from, &to, BYTES as u64, &job, read).unwrap();
        assert!(copied == vec![7; BYTES]);
        remove(&to).unwrap();
        let refuse = || Err::<(), _>(OfflineError::Refused("damaged".into()));
        let refused = copy_part(&from, &to, BYTES as u64, &job, refuse);
        assert!(matches!(refused, Err(OfflineError::Refused(_))));
    }

    #[test]
    fn only_what_is_asked_for_is_copied() {
        let temp = tempfile::tempdir().unwrap();
        let from = temp.path().join("from");
        fs::create_dir_all(from.join("dir")).unwrap();
        for name in ["db", "1.snap"] {
            fs::write(from.join(name), "x").unwrap();
        }
        let mut tree = Tree::default();
        tree.add(&from, &temp.path().join("to"), Some(&|name| name == "db")).unwrap();
        let names: Vec<_> = tree.files.iter().map(|item| item.from.clone()).collect();
        assert_eq!(names, [from.join("db")]);
        let mut tree = Tree::default();
        let error = tree.add(&from, &temp.path().join("to"), Some(&|name| name == "dir"));
        assert!(error.unwrap_err().to_string().ends_with("dir is not a file"));
    }
}
