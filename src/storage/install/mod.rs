//! Replaces the engine with a database received from the leader.
//!
//! A new engine is filled in a directory next to the old engine, and is renamed into place once it
//! is durable:
//!
//! ```text
//! engine-redb.installing   the new engine   removed at startup
//! engine-redb.replaced     the old engine   renamed back at startup if engine-redb is missing,
//!                                           otherwise removed
//! ```
//!
//! If an engine shares its directory with other files, only its own file is replaced, by renaming
//! the new file over the old file.
//!
//! A crash at any point leaves either the old engine or the new engine. With the old engine, the
//! WAL shows that the engine is behind, and the next start installs the received database again.
//!
//! If the disk cannot hold both engines, a start first replaces the old engine with an empty one,
//! by the same steps. The WAL has recorded the snapshot by then, so nothing needs the old engine.

use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use engine_api::{Batch, Durability, Engine, EngineError, Table};
use engine_bbolt::{CHECKSUMS_SUFFIX, NEXT_CHECKSUMS_SUFFIX};
use engine_built_in::Home;
use engine_shared::replace::{beside, follow_links};
use quorate_core::apply::StoredState;
use quorate_core::apply::membership_recovery::{self, FromLogError};
use quorate_core::bbolt::{BboltError, LONG_KEYS, Reader};
use quorate_core::cluster::membership::{Membership, Version};
use quorate_core::cluster::storage_version::STORAGE_VERSION;
use quorate_core::meta::CONSISTENT_INDEX;
use quorate_core::types::{ClusterId, MemberId};
use quorate_core::v2::ReplayError;
use quorate_proto::raftpb;
use quorate_telemetry::logging::{list, with_causes};

use super::bulk_load::{fill, foreign_buckets};
use super::index_file::IndexFile;
use super::snap_dir::{SnapDir, SnapError};
use super::{FileError, is_no_space};
use crate::disk::{DiskFile, OpenMode, SharedDisk};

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
}

impl InstallError {
    /// Whether the disk is full.
    pub fn is_full(&self) -> bool {
        is_no_space(&with_causes(self))
    }
}

/// Installs the databases that were received in `snaps`.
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
        Installer { disk, snaps, home, open_alone: open.clone(), open, server }
    }

    /// Sets how [`Installer::install_alone`] opens the engine that it fills.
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
        let home = self.home.as_ref().filter(|home| home.file.is_none())?;
        Some(IndexFile::beside(self.disk.clone(), &home.dir))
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

    /// Whether the database for the snapshot at `index` has been received and is still there.
    pub fn has_received(&self, index: u64) -> Result<bool, InstallError> {
        Ok(self.snaps.received_db(index)?.is_some())
    }

    /// Builds an engine from the database received for `snapshot`, and replaces the old engine with
    /// it. Readers keep using the old engine until they are done. The call blocks on disk I/O.
    ///
    /// Once this is called, the old engine must not be written to or reclaimed.
    pub fn install(&self, snapshot: &raftpb::Snapshot) -> Result<Arc<dyn Engine>, InstallError> {
        self.install_with(&self.open, snapshot)
    }

    /// Like [`Installer::install`], but unthrottled. For use at startup, when there are no WAL
    /// syncs to delay. The old engine has to be closed, since it gives way if the disk is full.
    pub fn install_alone(
        &self,
        snapshot: &raftpb::Snapshot,
    ) -> Result<Arc<dyn Engine>, InstallError> {
        match (self.install_with(&self.open_alone, snapshot), &self.home) {
            (Err(error), Some(home)) if error.is_full() => {
                self.discard_old(home, index_of(snapshot))?;
                self.install_with(&self.open_alone, snapshot)
            }
            (installed, _) => installed,
        }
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

    fn received(&self, index: u64) -> Result<PathBuf, InstallError> {
        let path = self.snaps.dir().join(quorate_core::snap::db_name(index));
        Ok(self.snaps.received_db(index)?.ok_or(SnapError::NoDb { path, index })?)
    }

    fn install_with(
        &self,
        open_new: &OpenEngine,
        snapshot: &raftpb::Snapshot,
    ) -> Result<Arc<dyn Engine>, InstallError> {
        let path = self.received(index_of(snapshot))?;
        let Some(home) = &self.home else {
            let engine = self.open()?;
            self.fill(&*engine, &path, snapshot)?;
            return Ok(engine);
        };
        self.replace(home, open_new, |engine| self.fill(engine, &path, snapshot))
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
            self.rename(&aside, &home.dir)?;
            self.sync_parent(&home.dir)?;
        }
        let engine = self.open()?;
        self.clear(home)?;
        Ok(engine)
    }

    /// Like [`Installer::copy`], but fails if the database has changed since it was received.
    fn fill(
        &self,
        engine: &dyn Engine,
        path: &Path,
        snapshot: &raftpb::Snapshot,
    ) -> Result<(), InstallError> {
        let copied = self.copy(engine, path, snapshot);
        // The database is verified after the copy, to catch corruption during the copy too.
        // Corruption takes precedence over any other error, since it may be the cause.
        self.verify(path, index_of(snapshot)).and(copied)
    }

    fn verify(&self, path: &Path, index: u64) -> Result<(), InstallError> {
        match self.snaps.db_is_intact(index, &mut |_| ControlFlow::Continue(()))? {
            true => Ok(()),
            false => Err(InstallError::Database { path: path.into(), source: BboltError::Changed }),
        }
    }

    /// Copies a database into an empty engine, and makes it durable.
    fn copy(
        &self,
        engine: &dyn Engine,
        path: &Path,
        snapshot: &raftpb::Snapshot,
    ) -> Result<(), InstallError> {
        let damaged =
            |source: BboltError| InstallError::Database { path: path.to_path_buf(), source };
        let reader = self.read(path, index_of(snapshot))?;
        let foreign = foreign_buckets(&reader).map_err(damaged)?;
        if !foreign.is_empty() {
            tracing::warn!(
                path = %path.display(),
                buckets = list(&foreign).value(),
                "left out buckets of the received database that are not etcd's"
            );
        }
        fill::<InstallError>(
            &mut |table, visit| {
                let bucket = reader.bucket(table.name().as_bytes()).map_err(damaged)?;
                let Some(bucket) = bucket else { return Ok(()) };
                let mut unfolded = Ok(ControlFlow::Continue(()));
                let scanned = bucket.scan(Bound::Unbounded, Bound::Unbounded, &mut |key, value| {
                    unfolded = LONG_KEYS.unfold(key, value, visit);
                    *unfolded.as_ref().unwrap_or(&ControlFlow::Break(()))
                });
                scanned.map_err(damaged)?;
                unfolded.map(drop)?;
                Ok(())
            },
            &mut |batch, durability| Ok(engine.commit(&batch, durability)?),
        )?;
        // Repair the membership from the snapshot's metadata. A database from an older release may
        // lack the applied entry's term, a learner's promotion or a member's removal.
        let stored =
            StoredState::read(&*engine.view()?, Membership::new(ClusterId(0), MemberId(0), 0))?;
        let membership_repair = membership_recovery::repair(&stored, false, snapshot, &[])
            .map_err(|source| InstallError::Members { path: path.to_path_buf(), source })?;
        engine.commit(&membership_repair.batch, Durability::Durable)?;
        Ok(())
    }

    /// Opens a database, unless it is behind the snapshot's index or has an unsupported storage
    /// version.
    fn read(&self, path: &Path, index: u64) -> Result<Reader<Box<dyn DiskFile>>, InstallError> {
        let damaged =
            |source: BboltError| InstallError::Database { path: path.to_path_buf(), source };
        let file = self.disk.open(path, OpenMode::Read).map_err(FileError::at("open", path))?;
        let reader = Reader::open(file).map_err(damaged)?;
        let meta = reader.bucket(Table::Meta.name().as_bytes()).map_err(damaged)?;
        let get = |key: &[u8]| match &meta {
            Some(meta) => meta.get(key).map_err(damaged),
            None => Ok(None),
        };
        let found = get(CONSISTENT_INDEX)?
            .and_then(|value| <[u8; 8]>::try_from(&value[..]).ok())
            .map_or(0, u64::from_be_bytes);
        if found < index {
            return Err(InstallError::Behind { path: path.to_path_buf(), found, index });
        }
        if let Some(stored) = get(STORAGE_VERSION)? {
            let found = String::from_utf8_lossy(&stored).into_owned();
            let server = self.server;
            let version = Version::parse(&found);
            if version.is_none_or(|v| (v.major, v.minor) > (server.major, server.minor)) {
                return Err(InstallError::TooNew { path: path.to_path_buf(), found, server });
            }
        }
        Ok(reader)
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
mod tests;
