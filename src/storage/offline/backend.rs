//! Opens the data of a stopped member: the engine of a data directory, or a bbolt file.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use engine_api::{Batch, Durability, Engine, EngineError, Options, Table, View};

use crate::FileError;
use crate::bulk_load::{Visit, fill};
use crate::disk::OsDisk;
use crate::lock::{DataDirLock, LockError};
use engine_built_in::BuiltIn;
use engine_shared::files::private_file;
use engine_shared::replace::own_like;
use quorate_core::bbolt::{LONG_KEYS, ReadAt, Reader};
use quorate_core::mvcc::ReadError;

use super::owner::AsOwner;
use crate::offline::error::OfflineError;
use crate::offline::job::Job;

/// An open engine, and its name in messages.
pub struct NamedEngine {
    pub engine: Arc<dyn Engine>,
    pub name: &'static str,
    pub dir: PathBuf,
}

impl NamedEngine {
    pub fn open(built_in: &BuiltIn, dir: PathBuf, options: &Options) -> Result<Self, OfflineError> {
        let name = built_in.name();
        match built_in.open(&dir, options) {
            Ok(engine) => Ok(NamedEngine { engine, name, dir }),
            Err(source) => Err(OfflineError::Engine { engine: name, dir, source }),
        }
    }

    pub fn failed(&self, source: EngineError) -> OfflineError {
        OfflineError::Engine { engine: self.name, dir: self.dir.clone(), source }
    }

    pub fn view(&self) -> Result<Box<dyn View + '_>, OfflineError> {
        self.engine.view().map_err(|error| self.failed(error))
    }

    /// Copies the rows that `scan` visits into this engine, which must be empty. The rows are
    /// durable on return. A second thread commits each batch while the calling thread reads the
    /// next.
    pub fn fill(
        &self,
        scan: &mut dyn FnMut(Table, &mut Visit<'_>) -> Result<(), OfflineError>,
        job: &Job<'_>,
    ) -> Result<(), OfflineError> {
        // The channel is unbuffered, so at most two batches are in memory.
        let (sender, batches) = mpsc::sync_channel::<(Batch, Durability)>(0);
        let (scanned, committed) = std::thread::scope(|scope| {
            let committing = scope.spawn(move || -> Result<(), OfflineError> {
                for (batch, durability) in batches {
                    job.check()?;
                    let committed = self.engine.commit(&batch, durability);
                    committed.map_err(|error| self.failed(error))?;
                    job.progress.add(batch.ops.iter().map(|op| op.len() as u64).sum());
                }
                Ok(())
            });
            let scanned = fill(scan, &mut |batch, durability| {
                // The send only fails after the commit thread has failed, and that thread's error
                // is reported instead.
                sender.send((batch, durability)).map_err(|_| OfflineError::Interrupted)
            });
            drop(sender);
            (scanned, committing.join().expect("the thread does not panic"))
        });
        committed?;
        scanned
    }

    pub fn unreadable(&self, source: ReadError) -> OfflineError {
        OfflineError::Data { engine: self.name, dir: self.dir.clone(), source }
    }
}

/// The engine of a data directory, which is locked so that no member can use it.
pub struct LockedEngine {
    pub opened: NamedEngine,
    _lock: DataDirLock,
    // This field is dropped last, because an engine may create files while it closes.
    _owner: Option<AsOwner>,
}

/// Returns the engine whose files are in `data_dir`.
///
/// # Errors
/// `Refused` if there is no engine or more than one. `File` for I/O errors.
pub fn engine_of(data_dir: &Path) -> Result<&'static BuiltIn, OfflineError> {
    let dir = data_dir.display();
    let member = data_dir.join("member");
    fs::metadata(&member).map_err(FileError::at("find", &member))?;
    let present = engine_built_in::present(data_dir).map_err(FileError::at("examine", data_dir))?;
    match &present[..] {
        [engine] => Ok(*engine),
        [] => Err(OfflineError::Refused(format!(
            "data directory {dir} holds the files of none of the engines {}",
            engine_built_in::names()
        ))),
        several => {
            let names: Vec<&str> = several.iter().map(|engine| engine.name()).collect();
            Err(OfflineError::Refused(format!(
                "data directory {dir} holds the files of several engines ({}): move those away that the member does not \
                 use",
                names.join(", ")
            )))
        }
    }
}

impl LockedEngine {
    /// Opens the engine of a data directory. If a member is using the directory, waits for the
    /// lock.
    pub fn open(data_dir: &Path, job: &Job<'_>) -> Result<Self, OfflineError> {
        let built_in = engine_of(data_dir)?;
        let home = built_in.home(data_dir).expect("its files are there");
        let member = data_dir.join("member");
        let owner = AsOwner::of(&[&member, &home.path()], job);
        // An etcd data directory has no lock file, so one is created that the owner of the database
        // can open too. If that fails, taking the lock reports the error.
        if home.file.is_some()
            && let Ok(lock) = private_file().write(true).create_new(true).open(member.join("lock"))
        {
            own_like(&lock, &home.path());
        }
        let wal = member.join("wal");
        let mut held = None;
        let lock = job.wait_for_lock(|| match DataDirLock::take(&OsDisk, data_dir, &wal) {
            Ok(lock) => Ok(Some(lock)),
            Err(LockError::Io(error)) => Err(error.into()),
            Err(error) => {
                held = Some(error);
                Ok(None)
            }
        })?;
        let Some(mut lock) = lock else {
            return Err(held.expect("it was held by another process").into());
        };
        // The engine takes this lock itself.
        lock.release_db();
        let opened = NamedEngine::open(built_in, home.dir, &Options::defaults(built_in.about))?;
        Ok(LockedEngine { opened, _lock: lock, _owner: owner })
    }
}

/// A file with a shared lock, so that no server writes to it while it is open.
#[derive(Debug)]
pub struct LockedFile(File);

impl ReadAt for LockedFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        let mut done = 0;
        while done < buffer.len() {
            match FileExt::read_at(&self.0, &mut buffer[done..], at + done as u64) {
                Ok(0) => break,
                Ok(read) => done += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }
}

/// A database file: a backup, or etcd's own `db`.
pub struct Database {
    pub path: PathBuf,
    pub reader: Arc<Reader<LockedFile>>,
    /// Whether the file has page checksums. If so, all pages were verified on opening.
    pub(super) has_checksums: bool,
}

impl Database {
    /// Opens a database file for reading, waiting for any server that has it locked. If the file
    /// has page checksums, all are verified first.
    pub fn open(path: &Path, job: &Job<'_>) -> Result<Self, OfflineError> {
        let file = open_locked(path, job)?;
        let path = path.to_path_buf();
        match Reader::open(file) {
            Ok(reader) => match engine_bbolt::verify(&path) {
                Ok(has_checksums) => Ok(Database { path, reader: Arc::new(reader), has_checksums }),
                Err(source) => Err(OfflineError::Rows { path, source }),
            },
            Err(source) => Err(OfflineError::Database { path, source }),
        }
    }

    pub fn damaged(&self, source: quorate_core::bbolt::BboltError) -> OfflineError {
        OfflineError::Database { path: self.path.clone(), source }
    }
}

/// Opens a file with a shared lock, waiting until no server has it locked for writing.
pub fn open_locked(path: &Path, job: &Job<'_>) -> Result<LockedFile, OfflineError> {
    let file = File::open(path).map_err(FileError::at("open", path))?;
    if file.metadata().is_ok_and(|found| found.is_dir()) {
        return Err(OfflineError::Refused(format!(
            "{} is a directory, not a file",
            path.display()
        )));
    }
    let locked = job.wait_for_lock(|| match file.try_lock_shared() {
        Ok(()) => Ok(Some(())),
        Err(TryLockError::WouldBlock) => Ok(None),
        // The file system does not support locks.
        Err(TryLockError::Error(error)) if error.kind() == io::ErrorKind::Unsupported => {
            Ok(Some(()))
        }
        Err(TryLockError::Error(error)) => Err(FileError::at("lock", path)(error).into()),
    })?;
    match locked {
        Some(()) => Ok(LockedFile(file)),
        None => Err(OfflineError::Refused(format!(
            "{} is in use by another process: stop the member, or save a snapshot from it",
            path.display()
        ))),
    }
}

/// A source of rows: a database file, or the engine of a data directory.
pub enum Backend {
    File(Database),
    Directory(LockedEngine),
}

impl Backend {
    /// Opens a database file, or the engine of a data directory.
    pub fn open(path: &Path, job: &Job<'_>) -> Result<Self, OfflineError> {
        let found = fs::metadata(path).map_err(FileError::at("open", path))?;
        if !found.is_dir() {
            return Ok(Backend::File(Database::open(path, job)?));
        }
        let engine = engine_of(path)?;
        match engine.home(path) {
            // etcd's database file is read directly, because opening an engine would write to it.
            Some(home) if home.file.is_some() => {
                Ok(Backend::File(Database::open(&home.path(), job)?))
            }
            _ => Ok(Backend::Directory(LockedEngine::open(path, job)?)),
        }
    }

    /// The path of the file, or of the engine's directory.
    pub fn path(&self) -> &Path {
        match self {
            Backend::File(database) => &database.path,
            Backend::Directory(place) => &place.opened.dir,
        }
    }

    /// Returns a view of all tables.
    pub fn view(&self) -> Result<Box<dyn View + '_>, OfflineError> {
        match self {
            Backend::File(database) => Ok(Box::new(LONG_KEYS.view(database.reader.clone()))),
            Backend::Directory(place) => place.opened.view(),
        }
    }

    /// Converts a read error into an `OfflineError` that names this backend.
    pub fn unreadable(&self, source: ReadError) -> OfflineError {
        match (self, source) {
            (Backend::File(database), ReadError::Storage(source)) => {
                OfflineError::Rows { path: database.path.clone(), source }
            }
            (Backend::File(database), source) => {
                OfflineError::Refused(format!("database {}: {source}", database.path.display()))
            }
            (Backend::Directory(place), source) => place.opened.unreadable(source),
        }
    }
}

#[cfg(test)]
mod tests {
    use engine_conformance::Failing;
    use engine_memory::Memory;

    use super::*;

    #[test]
    fn the_first_error_of_either_thread_ends_a_fill() {
        let job = Job::silent();
        // Writes `numbers` rows to an engine that fails at commit `failing_at`. Returns the result,
        // the number of rows read and the last key.
        let fill = |failing_at, numbers: u64, end: Result<(), OfflineError>| {
            let engine = Arc::new(Failing::new(Memory::new(), failing_at));
            let new = NamedEngine { engine, name: "failing", dir: PathBuf::new() };
            let (mut read, mut end) = (0_u64, Some(end));
            let filled = new.fill(
                &mut |table, visit| {
                    if table != Table::Key {
                        return Ok(());
                    }
                    while read < numbers && visit(&read.to_be_bytes(), b"").is_continue() {
                        read += 1;
                    }
                    end.take().expect("the table is read once")
                },
                &job,
            );
            let last = new.view().ok().and_then(|view| view.last(Table::Key).unwrap());
            (filled, read, last.map(|(key, _)| key))
        };
        let (filled, _, last) = fill(100, 25_000, Ok(()));
        assert!(filled.is_ok());
        assert_eq!(last.as_deref(), Some(&24_999_u64.to_be_bytes()[..]));

        let (filled, read, _) = fill(3, 1_000_000, Ok(()));
        assert!(matches!(filled, Err(OfflineError::Engine { .. })), "{filled:?}");
        assert!(read < 100_000, "{read} rows were read");

        let damaged = Err(OfflineError::Refused("damaged".into()));
        let (filled, ..) = fill(100, 25_000, damaged);
        assert!(matches!(filled, Err(OfflineError::Refused(_))), "{filled:?}");
    }
}
