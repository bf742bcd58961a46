//! The snapshots that have arrived and are not installed yet: the engines that were built for them,
//! and what was learned on the way, so that the install need not read them again.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use engine_bbolt::PageSums;
use engine_built_in::Home;
use engine_shared::replace::beside;
use parking_lot::{Mutex, MutexGuard};
use quorate_core::mvcc::restore::RestoredStore;

use super::{InstallError, Installer};
use crate::disk::Disk;
use crate::{FileError, above, remove};

const RECEIVING: &str = ".receiving-";
const RECEIVED: &str = ".received-";

/// What a transfer has computed from the bytes of a snapshot.
pub(super) struct Prepared {
    pub(super) store: RestoredStore,
    /// Set for a file that is to become the engine.
    pub(super) sums: Option<PageSums>,
}

/// Shared by all installers of one data directory.
#[derive(Clone, Default)]
pub struct ReceivedEngines(Arc<Mutex<State>>);

/// Its lock is also held while a snapshot's files get or lose their final names, so that they
/// always match `prepared`.
#[derive(Default)]
pub(super) struct State {
    pub(super) prepared: BTreeMap<u64, Prepared>,
    /// The engine has applied the entries below this index, so their snapshots are useless.
    pub(super) useful_from: u64,
}

impl ReceivedEngines {
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

/// Returns the directory in which the engine for the snapshot at `index` is built.
pub(super) fn receiving(home: &Home, index: u64) -> PathBuf {
    beside(&home.dir, &format!("{RECEIVING}{index:016x}"))
}

/// Returns the directory of the complete and durable engine for the snapshot at `index`.
pub fn received(home: &Home, index: u64) -> PathBuf {
    beside(&home.dir, &format!("{RECEIVED}{index:016x}"))
}

/// Returns the indexes in the names of the engine's directories of one `kind`.
fn indexes(disk: &dyn Disk, home: &Home, kind: &str) -> Result<Vec<u64>, FileError> {
    let parent = above(&home.dir);
    if home.file.is_some() || !crate::exists(disk, parent)? {
        return Ok(Vec::new());
    }
    let prefix = beside(Path::new(home.dir.file_name().unwrap_or_default()), kind);
    let names = disk.list(parent).map_err(FileError::at("list", parent))?;
    let index = |name: &String| u64::from_str_radix(name.strip_prefix(prefix.to_str()?)?, 16).ok();
    Ok(names.iter().filter_map(index).collect())
}

impl Installer {
    /// Whether the data of the snapshot at `index` has been received and is still there.
    pub fn has_received(&self, index: u64) -> Result<bool, InstallError> {
        let engine = self.own_home().map(|home| self.exists(&received(home, index)));
        Ok(engine.transpose()? == Some(true) || self.snaps.received_db(index)?.is_some())
    }

    /// The received engines that wait for their install. Earlier releases would not find them.
    pub fn received_engines(&self) -> Result<Vec<PathBuf>, InstallError> {
        let Some(home) = &self.home else { return Ok(Vec::new()) };
        Ok(indexes(&*self.disk, home, RECEIVED)?.into_iter().map(|of| received(home, of)).collect())
    }

    /// Removes the data of the snapshot at `index`, which the WAL must never have recorded.
    pub fn discard(&self, index: u64) -> Result<(), InstallError> {
        self.discard_if(&|of| of == index)
    }

    /// Removes the data of all snapshots, at the end of a start. `start` is the index of the newest
    /// one in the WAL, which an engine in memory needs at each start, and any other contains.
    pub fn discard_all_at(&self, start: u64, applied: u64) -> Result<(), InstallError> {
        self.received.lock().useful_from = applied + 1;
        self.discard_if(&|of| self.is_persistent() || of != start)
    }

    /// Removes the data of the snapshots whose index `is_unneeded` accepts.
    pub fn discard_if(&self, is_unneeded: &dyn Fn(u64) -> bool) -> Result<(), InstallError> {
        self.remove_engines(is_unneeded)?;
        Ok(self.snaps.remove_dbs(is_unneeded).map(drop)?)
    }

    /// Removes all received engines, once a repair has a copy in their place. They may be damaged.
    pub fn forget_received(&self) -> Result<(), InstallError> {
        self.received.lock().useful_from = 0;
        self.remove_engines(&|_| true)
    }

    /// Records that the engine contains the snapshot at `index`.
    pub(super) fn installed(&self, index: u64) -> Result<(), InstallError> {
        self.received.lock().useful_from = index + 1;
        self.remove_engines(&|of| of <= index)
    }

    /// Removes the engines that an earlier process was receiving.
    pub fn remove_unfinished(&self) -> Result<(), InstallError> {
        let Some(home) = &self.home else { return Ok(()) };
        for index in indexes(&*self.disk, home, RECEIVING)? {
            remove(&*self.disk, &receiving(home, index))?;
        }
        Ok(())
    }

    fn remove_engines(&self, is_unneeded: &dyn Fn(u64) -> bool) -> Result<(), InstallError> {
        let mut state = self.received.lock();
        state.prepared.retain(|index, _| !is_unneeded(*index));
        let Some(home) = &self.home else { return Ok(()) };
        for index in indexes(&*self.disk, home, RECEIVED)?.into_iter().filter(|of| is_unneeded(*of))
        {
            // A crash must not leave half an engine under the name of a complete one. No snapshot
            // has the index 0.
            let aside = receiving(home, 0);
            remove(&*self.disk, &aside)?;
            self.rename(&received(home, index), &aside)?;
            self.sync_parent(&aside)?;
            remove(&*self.disk, &aside)?;
        }
        Ok(())
    }
}
