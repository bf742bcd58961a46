//! Receives the database of a snapshot, and replaces the engine with it.
//!
//! # The order of durable steps
//!
//! | step | after a crash in it, a start |
//! |---|---|
//! | 1. The data is written to `engine-X.receiving-INDEX` or `snap/tmp.INDEX.snap.db`, and verified | removes it, and has the old state |
//! | 2. It is synced, and renamed to `engine-X.received-INDEX` or `snap/INDEX.snap.db` | does the same |
//! | 3. Raft gets the snapshot. If it refuses, the data is removed | does the same |
//! | 4. The `.snap` file is synced, and then the WAL's record with the commit index | has the old state, or else does step 5 |
//! | 5. The data takes the place of the old engine | repeats the step if the engine is behind the WAL's record |
//!
//! So the WAL's record is the point of commitment, and the old engine is not touched before it.
//! Step 5 is one of these:
//!
//! - A received engine is renamed to `engine-X`, after the old one was renamed to
//!   `engine-X.replaced`. A start renames that back if `engine-X` is missing, or else removes it.
//! - For `bbolt`, the received file is renamed over the engine's.
//! - Otherwise the file is converted into `engine-X.installing`, which a start removes, and that is
//!   renamed as above. If the disk cannot hold it too, the member restarts, and the start first
//!   replaces the old engine with an empty one.

mod database;
mod incoming_snapshot;
mod received_engines;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use engine_api::{Batch, Durability, Engine, EngineError};
use engine_bbolt::{CHECKSUMS_SUFFIX, NEXT_CHECKSUMS_SUFFIX};
use engine_built_in::{Home, Overhead};
use engine_shared::replace::{beside, follow_links};
use failpoint::failpoint;
use quorate_core::apply::membership_recovery::FromLogError;
use quorate_core::bbolt::BboltError;
use quorate_core::bbolt::head_last::StreamError;
use quorate_core::cluster::membership::Version;
use quorate_core::mvcc::restore::RestoredStore;
use quorate_core::v2::ReplayError;
use quorate_proto::raftpb;

pub use self::incoming_snapshot::IncomingSnapshot;
pub use self::received_engines::{ReceivedEngines, received as received_engine};
use super::index_file::IndexFile;
use super::snap_dir::{SnapDir, SnapError};
use super::{FileError, is_no_space};
use crate::disk::SharedDisk;

/// Opens the configured engine in a directory, which an engine without files ignores.
pub type OpenEngine = Arc<dyn Fn(&Path) -> Result<Arc<dyn Engine>, EngineError> + Send + Sync>;

/// Why a received database could not be installed. Either the engine is unchanged, or the member
/// has to restart.
#[derive(thiserror::Error, Debug)]
pub enum InstallError {
    #[error(transparent)]
    Io(#[from] FileError),
    #[error(transparent)]
    Snapshots(#[from] SnapError),
    #[error("storage engine: {0}")]
    Engine(#[from] EngineError),
    #[error("database {}: {source}", path.display())]
    Database {
        path: PathBuf,
        #[source]
        source: BboltError,
    },
    #[error("database file ({} index {found}) does not match with snapshot (index {index})", path.display())]
    Behind { path: PathBuf, found: u64, index: u64 },
    #[error(
        "database {} has storage version {found:?}, newer than this server's {}.{}",
        path.display(), server.major, server.minor
    )]
    TooNew { path: PathBuf, found: String, server: Version },
    #[error("database {}: {source}", path.display())]
    Members {
        path: PathBuf,
        #[source]
        source: FromLogError,
    },
    #[error("state of the v2 API: {0}")]
    V2(#[from] ReplayError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error(
        "the snapshot needs {} MiB of disk space, and this member lacks {} MiB of them: remove \
         other files from its disk, enlarge it, or defragment the leader (docs/operations/space.md)",
        needed.div_ceil(1 << 20), needed.saturating_sub(*room).div_ceil(1 << 20)
    )]
    NoRoom { needed: u64, room: u64 },
}

impl InstallError {
    /// Whether the disk is full.
    pub fn is_full(&self) -> bool {
        matches!(self, InstallError::NoRoom { .. }) || is_no_space(self)
    }

    /// Whether this member's disk has failed, and not the data that was received.
    pub fn is_of_the_disk(&self) -> bool {
        use InstallError::{Engine, Io, Snapshots};
        self.is_full() || matches!(self, Io(_) | Snapshots(_) | Engine(EngineError::Io { .. }))
    }
}

/// The engine of an installed snapshot.
pub struct Installed {
    pub engine: Arc<dyn Engine>,
    /// Its keys, if they were indexed as they arrived.
    pub store: Option<RestoredStore>,
}

/// Receives and installs the snapshots of one data directory.
#[derive(Clone)]
pub struct Installer {
    disk: SharedDisk,
    snaps: SnapDir,
    /// The location of the engine's files, or `None` if the engine has no files.
    home: Option<Home>,
    open: OpenEngine,
    /// Opens an engine for a bulk load during which no WAL is written.
    open_alone: OpenEngine,
    server: Version,
    received: ReceivedEngines,
    overhead: Overhead,
    /// Tells whether the engine for a snapshot will compress its values.
    compresses: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl Installer {
    /// Creates an installer for the engine at `home`, which is opened with `open`.
    pub fn new(
        disk: SharedDisk,
        snaps: SnapDir,
        home: Option<Home>,
        open: OpenEngine,
        server: Version,
    ) -> Self {
        let (open_alone, received) = (open.clone(), ReceivedEngines::default());
        Installer {
            disk,
            snaps,
            home,
            open_alone,
            open,
            server,
            received,
            overhead: Overhead::DEFAULT,
            compresses: Arc::new(|| false),
        }
    }

    /// Shares what is known about received snapshots with another installer.
    #[must_use]
    pub fn with_received(self, received: ReceivedEngines) -> Self {
        Installer { received, ..self }
    }

    /// Sets the engine's overhead, for estimates of its size.
    #[must_use]
    pub fn with_overhead(self, overhead: Overhead) -> Self {
        Installer { overhead, ..self }
    }

    /// Sets how to tell whether the engine for a snapshot will compress its values.
    #[must_use]
    pub fn with_compression(self, compresses: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Installer { compresses: Arc::new(compresses), ..self }
    }

    /// Estimates the disk space for a stream of `live` bytes, which take `stored` bytes in the
    /// sender's engine if that compresses.
    pub fn stream_bytes(&self, live: u64, stored: Option<u64>) -> u64 {
        quorate_core::space::copy_size::stream_bytes(live, stored.filter(|_| (self.compresses)()))
    }

    /// The snapshot directory.
    pub fn snaps(&self) -> &SnapDir {
        &self.snaps
    }

    /// The location of the engine's files, if it has a directory to itself.
    fn own_home(&self) -> Option<&Home> {
        self.home.as_ref().filter(|home| home.file.is_none())
    }

    /// Sets how a transfer and [`Installer::install_alone`] open the engine that they fill.
    #[must_use]
    pub fn with_open_alone(self, open_alone: OpenEngine) -> Self {
        Installer { open_alone, ..self }
    }

    /// The location of the engine's files, if it has any.
    pub fn home(&self) -> Option<&Home> {
        self.home.as_ref()
    }

    /// Whether an installed engine outlives the process.
    pub fn is_persistent(&self) -> bool {
        self.home.is_some()
    }

    /// Returns the file in which the key index is saved, or `None` if the engine shares its
    /// directory with other programs. A saved index needs a row in the database that identifies it,
    /// and those programs would neither update nor remove that row.
    pub fn index_file(&self) -> Option<IndexFile> {
        Some(IndexFile::beside(self.disk.clone(), &self.own_home()?.dir))
    }

    /// Opens the existing engine. Call [`Installer::clean`] first, to remove the leftovers of an
    /// interrupted install.
    pub fn open(&self) -> Result<Arc<dyn Engine>, InstallError> {
        let dir = self.home.as_ref().map_or(Path::new(""), |home| &home.dir);
        Ok((self.open)(dir)?)
    }

    /// Returns the expected path of the engine's files if they are missing. `None` if they exist,
    /// or if the engine has no files.
    pub fn missing(&self) -> Result<Option<PathBuf>, InstallError> {
        let Some(path) = self.home.as_ref().map(Home::path) else { return Ok(None) };
        Ok((!self.exists(&path)?).then_some(path))
    }

    /// Undoes an installation that a crash has interrupted. The engine must not be open.
    pub fn clean(&self) -> Result<(), InstallError> {
        let Some(home) = &self.home else { return Ok(()) };
        let old = home.replaced();
        if home.file.is_none() && self.exists(&old)? && !self.exists(&home.dir)? {
            self.rename(&old, &home.dir)?;
            self.sync_parent(&home.dir)?;
        }
        self.remove_unfinished()?;
        self.clear(home)
    }

    /// Removes the `.replaced` and `.installing` directories.
    fn clear(&self, home: &Home) -> Result<(), InstallError> {
        let mut removed = false;
        for path in [home.replaced(), home.installing()] {
            if self.exists(&path)? {
                self.disk.remove_dir_all(&path).map_err(FileError::at("remove", &path))?;
                removed = true;
            }
        }
        if removed {
            // The rename of the database file must be durable before the removals are.
            if home.file.is_some() {
                self.sync(&home.dir)?;
            }
            self.sync_parent(&home.dir)?;
        }
        Ok(())
    }

    /// Replaces the old engine with the data received for `snapshot`. Readers keep using the old
    /// engine until they are done. The call blocks on disk I/O.
    ///
    /// Once this is called, the old engine must not be written to or reclaimed.
    pub fn install(&self, snapshot: &raftpb::Snapshot) -> Result<Installed, InstallError> {
        let installed = match self.take_place(snapshot)? {
            Some(installed) => installed,
            None => self.convert_beside(&self.open, snapshot)?,
        };
        self.installed(index_of(snapshot)).map(|()| installed)
    }

    /// Like [`Installer::install`], but unthrottled. For use at startup, when there are no WAL
    /// syncs to delay. The old engine has to be closed, since it gives way if the disk is full.
    pub fn install_alone(&self, snapshot: &raftpb::Snapshot) -> Result<Installed, InstallError> {
        if let Some(installed) = self.take_place(snapshot)? {
            return Ok(installed);
        }
        match (self.convert_beside(&self.open_alone, snapshot), &self.home) {
            (Err(error), Some(home)) if error.is_full() => {
                self.discard_old(home, index_of(snapshot))?;
                self.convert(&self.open_alone, snapshot)
            }
            (installed, _) => installed,
        }
    }

    /// Installs the data of `snapshot` by renames. Returns `None` if it has to be converted.
    fn take_place(&self, snapshot: &raftpb::Snapshot) -> Result<Option<Installed>, InstallError> {
        let Some(home) = &self.home else { return Ok(None) };
        if home.file.is_some() {
            return self.adopt(home, snapshot);
        }
        let (index, mut state) = (index_of(snapshot), self.received.lock());
        let received = received_engine(home, index);
        if !self.exists(&received)? {
            return Ok(None);
        }
        let store = state.prepared.remove(&index).map(|prepared| prepared.store);
        self.clear(home)?;
        let engine = self.swap(home, &received)?;
        // A directory that has lost its files would open as an empty engine.
        self.check_content(&*engine.view()?, &home.dir, index)?;
        Ok(Some(Installed { engine, store }))
    }

    /// Empties the old engine, after checking the database for the snapshot at `index`. An empty
    /// engine stays, because a start may tell the kind of engine by its files.
    fn discard_old(&self, home: &Home, index: u64) -> Result<(), InstallError> {
        let path = self.received(index)?;
        self.verify(&path, index)?;
        self.read(&path, index)?;
        tracing::warn!(
            "snapshot-index" = index,
            "the disk has no room for two engines; deleting the one that the snapshot replaces"
        );
        let empty =
            |engine: &dyn Engine| Ok(engine.commit(&Batch::default(), Durability::Durable)?);
        self.replace(home, &self.open_alone, empty).map(drop)
    }

    /// Like [`Installer::convert`], but does not fill the disk in vain.
    fn convert_beside(
        &self,
        open_new: &OpenEngine,
        snapshot: &raftpb::Snapshot,
    ) -> Result<Installed, InstallError> {
        // The conversion reports a damaged file more precisely.
        match self.check_room(&self.received(index_of(snapshot))?, 0) {
            Err(error) if error.is_full() => Err(error),
            _ => self.convert(open_new, snapshot),
        }
    }

    fn convert(
        &self,
        open_new: &OpenEngine,
        snapshot: &raftpb::Snapshot,
    ) -> Result<Installed, InstallError> {
        let path = self.received(index_of(snapshot))?;
        let fill = |engine: &dyn Engine| self.fill(engine, &path, snapshot);
        let engine = match &self.home {
            Some(home) => self.replace(home, open_new, fill)?,
            None => self.open().and_then(|engine| fill(&*engine).map(|()| engine))?,
        };
        Ok(Installed { engine, store: None })
    }

    /// Puts a new engine in the place of the old one. `fill` has to make its content durable.
    fn replace(
        &self,
        home: &Home,
        open_new: &OpenEngine,
        fill: impl FnOnce(&dyn Engine) -> Result<(), InstallError>,
    ) -> Result<Arc<dyn Engine>, InstallError> {
        let aside = home.installing();
        self.clear(home)?;
        let engine = open_new(&aside)?;
        fill(&*engine)?;
        // Close the engine before the rename, because it refers to its files by path.
        drop(engine);
        self.swap(home, &aside)
    }

    /// Puts the closed engine in `aside` in the place of the old one, and opens it.
    fn swap(&self, home: &Home, aside: &Path) -> Result<Arc<dyn Engine>, InstallError> {
        if let Some(file) = home.file {
            // Readers of the old engine keep using the old file after it is unlinked.
            let place = follow_links(&home.path()).map_err(FileError::at("find", &home.path()))?;
            // Move the new checksum file in first, under a second name. After a crash at any step,
            // the database in place, old or new, still has its checksum file. Opening the engine
            // keeps whichever checksum file matches.
            let checksums = beside(&aside.join(file), CHECKSUMS_SUFFIX);
            if self.exists(&checksums)? {
                self.rename(&checksums, &beside(&place, NEXT_CHECKSUMS_SUFFIX))?;
                self.sync_parent(&place)?;
            }
            self.rename(&aside.join(file), &place)?;
            self.sync_parent(&place)?;
        } else {
            if self.exists(&home.dir)? {
                self.rename(&home.dir, &home.replaced())?;
            }
            failpoint!("snapshotBetweenRenames");
            self.rename(aside, &home.dir)?;
            self.sync_parent(&home.dir)?;
        }
        let engine = self.open()?;
        self.clear(home)?;
        Ok(engine)
    }

    fn exists(&self, path: &Path) -> Result<bool, InstallError> {
        Ok(self.disk.exists(path).map_err(FileError::at("examine", path))?)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), InstallError> {
        Ok(self.disk.rename(from, to).map_err(FileError::at("rename", from))?)
    }

    fn sync_parent(&self, dir: &Path) -> Result<(), InstallError> {
        Ok(super::sync_parent(&*self.disk, dir)?)
    }

    fn sync(&self, dir: &Path) -> Result<(), InstallError> {
        Ok(self.disk.sync_dir(dir).map_err(FileError::at("sync", dir))?)
    }
}

fn index_of(snapshot: &raftpb::Snapshot) -> u64 {
    snapshot.metadata.as_ref().map_or(0, |metadata| metadata.index)
}

#[cfg(test)]
mod incoming_snapshot_tests;
#[cfg(test)]
mod tests;
