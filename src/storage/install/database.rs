//! Makes an engine of a received bbolt file: by a rename for `bbolt`, and otherwise row by row.

use std::io::ErrorKind;
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};

use engine_api::{Batch, Durability, Engine, Table, View};
use engine_bbolt::PageSums;
use engine_built_in::{Estimator, Home, Overhead};
use engine_shared::replace::follow_links;
use failpoint::failpoint;
use quorate_core::apply::{StoredState, membership_recovery};
use quorate_core::bbolt::{BboltError, LONG_KEYS, Reader};
use quorate_core::cluster::membership::{Membership, Version};
use quorate_core::cluster::storage_version::STORAGE_VERSION;
use quorate_core::meta::CONSISTENT_INDEX;
use quorate_core::space::copy_size::loaded_row_bytes;
use quorate_core::types::{ClusterId, MemberId};
use quorate_proto::raftpb;
use quorate_telemetry::logging::list;

use super::received_engines::Prepared;
use super::{InstallError, Installed, Installer, index_of};
use crate::bulk_load::{fill, foreign_buckets};
use crate::disk::{DiskFile, OpenMode};
use crate::snap_dir::SnapError;
use crate::{FileError, above};

fn damaged(path: &Path) -> impl Fn(BboltError) -> InstallError {
    |source| InstallError::Database { path: path.to_path_buf(), source }
}

impl Installer {
    pub(super) fn received(&self, index: u64) -> Result<PathBuf, InstallError> {
        let path = self.snaps.dir().join(quorate_core::snap::db_name(index));
        Ok(self.snaps.received_db(index)?.ok_or(SnapError::NoDb { path, index })?)
    }

    /// Renames the file of `snapshot` over the engine's own. Returns `None` if that is on another
    /// file system.
    pub(super) fn adopt(
        &self,
        home: &Home,
        snapshot: &raftpb::Snapshot,
    ) -> Result<Option<Installed>, InstallError> {
        let index = index_of(snapshot);
        let mut state = self.received.lock();
        let path = self.received(index)?;
        let checked = self.read(&path, index).and_then(|reader| {
            Ok((reader.meta(), Installer::membership_repair(&reader, &path, snapshot)?))
        });
        let (meta, repair) = checked.or_else(|error| self.verify(&path, index).and(Err(error)))?;
        let (store, sums) = match state.prepared.remove(&index) {
            Some(Prepared { store, sums: Some(sums) }) => (Some(store), sums),
            _ => (None, self.page_sums(&path, index, meta.page_bytes as usize)?),
        };
        let place = follow_links(&home.path()).map_err(FileError::at("find", &home.path()))?;
        // A crash before the new checksums are saved leaves a database without any, like one of
        // etcd. The engine then computes them.
        PageSums::remove(&place)?;
        // Readers of the old engine keep using the old file after it is unlinked.
        match self.disk.rename(&path, &place) {
            Err(error) if error.kind() == ErrorKind::CrossesDevices => return Ok(None),
            renamed => renamed.map_err(FileError::at("rename", &path))?,
        }
        self.sync_parent(&place)?;
        failpoint!("snapshotBetweenRenames");
        sums.save(&place, meta)?;
        let engine = self.open()?;
        // After a crash before this commit, the start makes the same repair.
        engine.commit(&repair, Durability::Durable)?;
        Ok(Some(Installed { engine, store }))
    }

    /// Returns the checksums of the pages of a file, unless it has changed since it was received.
    fn page_sums(
        &self,
        path: &Path,
        index: u64,
        page_bytes: usize,
    ) -> Result<PageSums, InstallError> {
        let mut sums = PageSums::new(page_bytes);
        let is_intact = self.snaps.read_db(index, false, &mut |at, pages| {
            sums.add(at, pages);
            ControlFlow::Continue(())
        })?;
        if is_intact { Ok(sums) } else { Err(damaged(path)(BboltError::Changed)) }
    }

    /// Fails with `NoRoom` if the file at `path` has to be converted, and the new engine does not
    /// fit into the free space and `freed` bytes.
    pub(super) fn check_room(&self, path: &Path, freed: u64) -> Result<(), InstallError> {
        let space = self.own_home().and_then(|home| self.disk.space(above(&home.dir)));
        let Some(room) = space.map(|space| space.free.saturating_add(freed)) else { return Ok(()) };
        let file = self.disk.open(path, OpenMode::Read).map_err(FileError::at("open", path))?;
        // Counting takes a pass over the file, which is needless if the worst padding fits.
        let size = file.size().map_err(FileError::at("examine", path))?;
        if 4 * size <= room {
            return Ok(());
        }
        let Overhead { paged_bytes_max, slack_bytes_max } = self.overhead;
        let reader = Reader::open(file).map_err(damaged(path))?;
        let count = |mut estimator: Estimator| -> Result<u64, InstallError> {
            let mut needed = slack_bytes_max.min(size);
            for table in Table::ALL {
                reader.scan(table, Bound::Unbounded, Bound::Unbounded, &mut |key, value| {
                    let bytes = estimator.row_bytes(table, key, value);
                    needed += loaded_row_bytes(bytes, paged_bytes_max);
                    ControlFlow::Continue(())
                })?;
            }
            Ok(needed)
        };
        let mut needed = count(Estimator::new(false))?;
        // Compressing all rows for an estimate is slow, so that is only done if it matters.
        if needed > room && (self.compresses)() {
            needed = count(Estimator::new(true))?;
        }
        if needed <= room { Ok(()) } else { Err(InstallError::NoRoom { needed, room }) }
    }

    /// Like [`Installer::copy`], but fails if the database has changed since it was received.
    pub(super) fn fill(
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

    pub(super) fn verify(&self, path: &Path, index: u64) -> Result<(), InstallError> {
        match self.snaps.db_is_intact(index, &mut |_| ControlFlow::Continue(()))? {
            true => Ok(()),
            false => Err(damaged(path)(BboltError::Changed)),
        }
    }

    /// Copies a database into an empty engine, and makes it durable.
    fn copy(
        &self,
        engine: &dyn Engine,
        path: &Path,
        snapshot: &raftpb::Snapshot,
    ) -> Result<(), InstallError> {
        let reader = self.read(path, index_of(snapshot))?;
        let foreign = foreign_buckets(&reader).map_err(damaged(path))?;
        if !foreign.is_empty() {
            tracing::warn!(
                path = %path.display(),
                buckets = list(&foreign).value(),
                "left out buckets of the received database that are not etcd's"
            );
        }
        fill::<InstallError>(
            &mut |table, visit| {
                let bucket = reader.bucket(table.name().as_bytes()).map_err(damaged(path))?;
                let Some(bucket) = bucket else { return Ok(()) };
                let mut unfolded = Ok(ControlFlow::Continue(()));
                let scanned = bucket.scan(Bound::Unbounded, Bound::Unbounded, &mut |key, value| {
                    unfolded = LONG_KEYS.unfold(key, value, visit);
                    *unfolded.as_ref().unwrap_or(&ControlFlow::Break(()))
                });
                scanned.map_err(damaged(path))?;
                unfolded.map(drop)?;
                Ok(())
            },
            &mut |batch, durability| Ok(engine.commit(&batch, durability)?),
        )?;
        let repair = Installer::membership_repair(&*engine.view()?, path, snapshot)?;
        Ok(engine.commit(&repair, Durability::Durable)?)
    }

    /// Returns the changes that repair the membership from the snapshot's metadata. A database from
    /// an older release may lack the applied entry's term, a learner's promotion or a member's
    /// removal.
    pub(super) fn membership_repair(
        view: &dyn View,
        path: &Path,
        snapshot: &raftpb::Snapshot,
    ) -> Result<Batch, InstallError> {
        let stored = StoredState::read(view, Membership::new(ClusterId(0), MemberId(0), 0))?;
        let repair = membership_recovery::repair(&stored, false, snapshot, &[]);
        Ok(repair
            .map_err(|source| InstallError::Members { path: path.to_path_buf(), source })?
            .batch)
    }

    /// Opens a database, if it passes [`Installer::check_content`].
    pub(super) fn read(
        &self,
        path: &Path,
        index: u64,
    ) -> Result<Reader<Box<dyn DiskFile>>, InstallError> {
        let file = self.disk.open(path, OpenMode::Read).map_err(FileError::at("open", path))?;
        let reader = Reader::open(file).map_err(damaged(path))?;
        self.check_content(&reader, path, index)?;
        Ok(reader)
    }

    /// Fails if the database at `path` is behind the snapshot's index, or has an unsupported
    /// storage version.
    pub(super) fn check_content(
        &self,
        view: &dyn View,
        path: &Path,
        index: u64,
    ) -> Result<(), InstallError> {
        let found = (view.get(Table::Meta, CONSISTENT_INDEX)?)
            .and_then(|value| <[u8; 8]>::try_from(&value[..]).ok())
            .map_or(0, u64::from_be_bytes);
        if found < index {
            return Err(InstallError::Behind { path: path.to_path_buf(), found, index });
        }
        if let Some(stored) = view.get(Table::Meta, STORAGE_VERSION)? {
            let found = String::from_utf8_lossy(&stored).into_owned();
            let server = self.server;
            let version = Version::parse(&found);
            if version.is_none_or(|v| (v.major, v.minor) > (server.major, server.minor)) {
                return Err(InstallError::TooNew { path: path.to_path_buf(), found, server });
            }
        }
        Ok(())
    }
}
