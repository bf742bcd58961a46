//! The value file: naming, writes, syncs and verified reads.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use engine_api::EngineError;
use engine_shared::file_id::FileId;
use engine_shared::files::{exists, failed, parent, private_file, read_at, sync_dir, write_parts};
use engine_shared::replace::own_like;
use engine_shared::write_back::WriteBack;
use parking_lot::Mutex;

use super::Pointer;
use crate::DATA;

const PREFIX: &str = "values-";

/// The path of the file with this number.
pub(crate) fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{PREFIX}{number}"))
}

/// Returns the paths of all value files in `dir`.
pub(crate) fn paths(dir: &Path) -> Result<Vec<PathBuf>, EngineError> {
    let entries = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let number =
        |entry: &fs::DirEntry| entry.file_name().to_str()?.strip_prefix(PREFIX)?.parse().ok();
    let entries = entries.map_err(|error| failed("list", dir, error))?;
    Ok(entries.iter().filter_map(number).map(|number| path(dir, number)).collect())
}

/// Returns the path of a non-empty value file in `dir`, if there is one.
pub(crate) fn any_filled(dir: &Path) -> Result<Option<PathBuf>, EngineError> {
    for path in paths(dir)? {
        if fs::metadata(&path).map_err(|error| failed("examine", &path, error))?.len() > 0 {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum State {
    Synced,
    Written,
    /// A sync has failed. The kernel would let the next one succeed without writing anything.
    Lost,
}

#[derive(Debug)]
pub(crate) struct ValueFile {
    path: PathBuf,
    file: File,
    length: AtomicU64,
    state: Mutex<State>,
    /// The first damage that a read has found.
    damage: OnceLock<String>,
    /// Declared after `file`, because its handle must be closed last.
    pub(crate) write_back: WriteBack,
    #[cfg(test)]
    pub(crate) faults: crate::disk::faults::Faults,
}

impl ValueFile {
    /// Opens the value file next to the redb file `data`, and syncs the directory. `end` is the
    /// offset at which the stored values end. If it is 0, a missing file is created.
    pub(super) fn open(data: &Path, number: u64, end: u64) -> Result<Self, EngineError> {
        let dir = parent(data).unwrap_or(Path::new("."));
        let path = path(dir, number);
        let is_new = !exists(&path)?;
        if is_new && end > 0 {
            return Err(corrupt(&path, "the file is missing, and with it all large values".into()));
        }
        // A crash cannot cause this state, but an operator who replaces only one of the two files
        // can.
        if is_new
            && data.ends_with(DATA)
            && let Some(other) = any_filled(dir)?
        {
            let what =
                format!("the file is missing, and {} belongs to another {DATA}", other.display());
            return Err(corrupt(&path, what));
        }
        let open = || {
            let file = private_file().read(true).write(true).create_new(is_new).open(&path)?;
            if is_new {
                own_like(&file, data);
                file.sync_all()?;
            }
            Ok((file.metadata()?.len(), file, WriteBack::open(&path)?))
        };
        let (length, file, write_back) = open().map_err(|error| failed("open", &path, error))?;
        if length < end {
            let what = format!("the file has {length} bytes, but its values end at {end}");
            return Err(corrupt(&path, what));
        }
        sync_dir(dir)?;
        Ok(ValueFile {
            path,
            file,
            length: AtomicU64::new(length),
            state: Mutex::new(State::Synced),
            damage: OnceLock::new(),
            write_back,
            #[cfg(test)]
            faults: Default::default(),
        })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Verifies that the path still refers to the open file.
    pub(crate) fn verify_path(&self) -> Result<(), EngineError> {
        FileId::of(&self.file, &self.path)?.verify(&self.path)
    }

    pub(crate) fn length(&self) -> u64 {
        self.length.load(Ordering::Acquire)
    }

    /// Writes `parts` one after the other.
    pub(super) fn write(&self, offset: u64, parts: &[&[u8]]) -> Result<(), EngineError> {
        let failed = |error| failed("write", &self.path, error);
        let mut state = self.state.lock();
        if *state == State::Synced {
            *state = State::Written;
        }
        #[cfg(test)]
        self.faults.check_write().map_err(failed)?;
        let bytes = parts.iter().map(|part| part.len()).sum();
        write_parts(&self.file, parts, offset).map_err(failed)?;
        self.write_back.wrote(offset, bytes);
        self.length.fetch_max(offset + bytes as u64, Ordering::Release);
        Ok(())
    }

    /// Durably cuts the file to `length` bytes, if it is longer.
    pub(super) fn truncate(&self, length: u64) -> Result<(), EngineError> {
        if self.length.fetch_min(length, Ordering::Release) <= length {
            return Ok(());
        }
        let mut state = self.state.lock();
        if *state == State::Synced {
            *state = State::Written;
        }
        self.file.set_len(length).map_err(|error| failed("truncate", &self.path, error))?;
        drop(state);
        self.sync(WriteBack::flush)
    }

    /// Makes all writes durable. Calls `send` first to start their writeback.
    pub(crate) fn sync(&self, send: impl FnOnce(&WriteBack)) -> Result<(), EngineError> {
        let failed = |error| failed("sync", &self.path, error);
        let mut state = self.state.lock();
        match std::mem::replace(&mut *state, State::Lost) {
            State::Synced => {}
            State::Written => {
                #[cfg(test)]
                self.faults.check_sync().map_err(failed)?;
                send(&self.write_back);
                self.file.sync_data().map_err(failed)?;
            }
            State::Lost => return Err(failed(io::Error::other("an earlier sync has failed"))),
        }
        *state = State::Synced;
        Ok(())
    }

    /// Fails once a read has found damage. Background tasks only log their errors, so the next
    /// commit has to stop the member. Otherwise the member would stay leader, but could never send
    /// a snapshot again.
    pub(crate) fn check(&self) -> Result<(), EngineError> {
        self.damage.get().map_or(Ok(()), |what| Err(corrupt(&self.path, what.clone())))
    }

    /// Reads a value and verifies its checksum.
    pub(crate) fn read(&self, pointer: Pointer) -> Result<Vec<u8>, EngineError> {
        let Pointer { offset, length, .. } = pointer;
        let damaged = |how| {
            let what = format!("the value of {length} bytes at {offset} {how}");
            self.damage.get_or_init(|| what.clone());
            corrupt(&self.path, what)
        };
        if offset.saturating_add(length) > self.length() {
            return Err(damaged("ends behind the file"));
        }
        let value = read_at(&self.file, length as usize, offset)
            .map_err(|error| failed("read", &self.path, error))?;
        if !pointer.matches(&value) {
            return Err(damaged("does not match its checksum"));
        }
        Ok(value)
    }
}

fn corrupt(path: &Path, what: String) -> EngineError {
    EngineError::Corrupt { at: path.display().to_string(), what }
}
