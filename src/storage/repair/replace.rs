//! Replaces damaged files with a peer's copy. The result looks like a member that crashed right
//! after receiving a snapshot, so the next start installs the database.

use std::io;
use std::path::{Path, PathBuf};

use engine_shared::replace::{beside, follow_links};
use quorate_core::repair::lineage::Lineage;
use quorate_core::repair::progress::Position;
use quorate_core::repair::{DamageKind, Finding, hard_state};
use quorate_core::snap::SnapName;
use quorate_core::types::{ClusterId, Index, MemberId, Term};
use quorate_proto::{raftpb, walpb};

use super::{DamagedDir, Marks, exists, history, history_path, remove, sync_parent, write_durably};
use crate::index_file::IndexFile;
use crate::install::InstallError;
use crate::lineage_file::SavedLineage;
use crate::snap_dir::SnapError;
use crate::times_file::TimesFile;
use crate::wal::{self, InspectedWal, Wal, WalError, WalOptions};
use crate::{FileError, above, create_dir_durably};

pub use engine_built_in::DAMAGED;

/// The directory that keeps the last damaged WAL. It is inside the WAL directory, which may be on a
/// separate disk. etcd skips names that end in `.tmp`.
const DAMAGED_WAL: &str = "damaged.tmp";

/// A peer's snapshot, whose data has been received.
#[derive(Clone, Debug)]
pub struct ReceivedCopy {
    pub cluster_id: ClusterId,
    pub member_id: MemberId,
    /// The donor's term after it had taken the snapshot.
    pub term: Term,
    pub snapshot: raftpb::Snapshot,
    /// The donor's lineage.
    pub lineage: Lineage,
}

/// Why the damaged files could not be replaced. The next start retries.
#[derive(thiserror::Error, Debug)]
pub enum ReplaceError {
    #[error(transparent)]
    Io(#[from] FileError),
    #[error(transparent)]
    Snapshots(#[from] SnapError),
    #[error(transparent)]
    Wal(#[from] WalError),
    #[error(transparent)]
    Install(#[from] InstallError),
}

impl DamagedDir {
    pub fn marks(&self) -> Marks {
        Marks::new(self.disk.clone(), &self.data_dir)
    }

    /// Replaces the data that `finding` reports as damaged with `copy`. For a damaged WAL, the copy
    /// must include a barrier entry or be the copy that an operator has accepted. For other damage,
    /// the copy must not be older than the WAL's newest snapshot.
    ///
    /// # Panics
    /// If the snapshot has no metadata or no configuration.
    pub fn replace(
        &self,
        finding: &Finding,
        copy: &ReceivedCopy,
        options: WalOptions,
        now_s: u64,
    ) -> Result<(), ReplaceError> {
        let raftpb::SnapshotMetadata { conf_state, index, term } =
            copy.snapshot.metadata.clone().expect("the receiver has checked the snapshot");
        let record = walpb::Snapshot { index: Some(index), term: Some(term), conf_state };
        let options = WalOptions { prepare_ahead: false, ..options };
        let near = self.newest_snapshot().index();
        let is_accepted = finding.is_rollback() && self.follows_acceptance(copy)?;

        // Record the finding first, because the intermediate states below would look like a healthy
        // member with a short WAL.
        self.marks().record(finding)?;
        // Databases from failed attempts would otherwise fill the disk.
        self.snapshots.release_dbs(index)?;
        self.snapshots.save(&copy.snapshot)?;
        self.keep_engine()?;
        // The revision times become invalid, because the copy may have different changes at the
        // same revisions.
        TimesFile::new(self.disk.clone(), &self.data_dir).remove()?;
        match finding.kind {
            DamageKind::Wal => {
                self.begin_wal(copy, &record, options)?;
                self.adopt(copy.lineage, Position { term: Term(term), index: Index(index) })?;
            }
            _ => self.continue_wal(copy.term, &record, near, options)?,
        }

        // The history is evidence against the hardware, which an accepted rollback is not.
        if !is_accepted {
            let mut history = history(&*self.disk, &self.data_dir);
            history.0.push((now_s, finding.kind));
            write_durably(&*self.disk, &history_path(&self.data_dir), history.to_string())?;
        }
        Ok(self.marks().clear(finding.kind)?)
    }

    /// Whether `copy` is taken because an operator has accepted a rollback: on this member, or only
    /// on others.
    fn follows_acceptance(&self, copy: &ReceivedCopy) -> Result<bool, FileError> {
        let saved = self.lineage_file().read()?;
        let is_new = |accepted| saved.lineage.rollback != Some(accepted);
        Ok(saved.awaits.is_some() || copy.lineage.rollback.is_some_and(is_new))
    }

    /// Replaces the WAL by one that begins with `record`.
    fn begin_wal(
        &self,
        copy: &ReceivedCopy,
        record: &walpb::Snapshot,
        options: WalOptions,
    ) -> Result<(), WalError> {
        self.keep_wal()?;
        let metadata = walpb::Metadata {
            node_id: Some(copy.member_id.0),
            cluster_id: Some(copy.cluster_id.0),
        };
        let state = hard_state::for_new_wal(copy.member_id, copy.term);
        let mut log =
            Wal::create_holding(self.disk.clone(), &self.wal_dir, &metadata, &[], &state, options)?;
        log.replace(record)?;
        log.close()
    }

    /// Gives the member the lineage of its new WAL, which ends at `log_end`.
    fn adopt(&self, lineage: Lineage, log_end: Position) -> Result<(), FileError> {
        let file = self.lineage_file();
        if file.read()?.lineage.restore != lineage.restore {
            self.ledger_file().set_aside()?;
        }
        self.keep_later_snapshots(SnapName { term: log_end.term.0, index: log_end.index.0 })?;
        // Loading sets aside a ledger that does not match the new WAL. Otherwise the next start
        // could mistake the new WAL for a rollback.
        self.ledger_file().load(log_end)?;
        // After a crash before the mark is cleared, the member has to take the accepted copy again.
        // Its next start ends the wait.
        file.write(&SavedLineage { awaits: file.read()?.awaits, ..lineage.into() })
    }

    /// Moves aside the snapshots of an abandoned log that sort after `newest`. Otherwise a purge
    /// would keep them instead of `newest`.
    fn keep_later_snapshots(&self, newest: SnapName) -> Result<(), FileError> {
        let (dir, kept) =
            (self.snapshots.dir(), self.data_dir.join("member").join(DAMAGED).join("snap"));
        let names = self.disk.list(dir).map_err(FileError::at("list", dir))?;
        let mut later = names.iter().filter(|name| SnapName::parse(name) > Some(newest));
        later.try_for_each(|name| self.move_over(&dir.join(name), &kept.join(name)))
    }

    /// Appends `record` to the intact WAL, following raft's rules for a snapshot from the leader of
    /// `term`.
    fn continue_wal(
        &self,
        term: Term,
        record: &walpb::Snapshot,
        near: u64,
        options: WalOptions,
    ) -> Result<(), WalError> {
        let inspected = InspectedWal::read(self.disk.clone(), &self.wal_dir, near, wal::newest)?;
        let (mut log, old) = inspected.open(options)?;
        let mut state = hard_state::for_intact_wal(old.hard_state, term);
        let is_last =
            |entry: &raftpb::Entry| (entry.index, entry.term) == (record.index(), record.term());
        if old.entries.iter().any(is_last) {
            // The later entries stay, because the member may have acknowledged them.
            state.commit = state.commit.max(record.index());
            log.append(&[], Some(&state))?;
            log.save_snapshot(record)?;
        } else if record.index() > old.start.index() {
            log.append(&[], Some(&state))?;
            log.replace(record)?;
        }
        log.close()
    }

    /// Moves the engine's files aside, replacing those kept by an earlier repair.
    fn keep_engine(&self) -> Result<(), FileError> {
        let Some(home) = &self.home else { return Ok(()) };
        self.remove_saved_index()?;
        // A start would otherwise restore the `.replaced` directory as the engine.
        remove(&*self.disk, &home.replaced())?;
        let member = self.data_dir.join("member");
        for mut path in home.paths() {
            let kept = match path.strip_prefix(&member) {
                Ok(inside) => member.join(DAMAGED).join(inside),
                Err(_) => beside(&path, ".damaged"),
            };
            if home.file.is_some() {
                // A symlink is left in place, so that the new file goes where the operator had put
                // the old file.
                path = follow_links(&path).map_err(FileError::at("find", &path))?;
            }
            match self.move_over(&path, &kept) {
                Err(error) if error.source.kind() == io::ErrorKind::CrossesDevices => {
                    self.move_over(&path, &beside(&path, ".damaged"))?;
                }
                moved => moved?,
            }
        }
        Ok(())
    }

    fn keep_wal(&self) -> Result<(), WalError> {
        if !wal::has_log(&*self.disk, &self.wal_dir)? {
            return Ok(());
        }
        let kept = self.wal_dir.join(DAMAGED_WAL);
        remove(&*self.disk, &kept)?;
        let names = self.disk.list(&self.wal_dir).map_err(FileError::at("list", &self.wal_dir))?;
        for name in names.iter().filter(|name| wal::is_part(name)) {
            self.move_over(&self.wal_dir.join(name), &kept.join(name))?;
        }
        Ok(())
    }

    fn move_over(&self, from: &Path, to: &Path) -> Result<(), FileError> {
        let disk = &*self.disk;
        if !exists(disk, from)? {
            return Ok(());
        }
        create_dir_durably(disk, above(to))?;
        remove(disk, to)?;
        disk.rename(from, to).map_err(FileError::at("rename", from))?;
        sync_parent(disk, to)?;
        sync_parent(disk, from)
    }

    /// Records `finding` if the directory has neither a WAL nor an engine. Otherwise wiped members
    /// could bootstrap an empty cluster while the peer that knows their history is down.
    pub fn mark_if_wiped(&self, finding: &Finding) -> Result<(), ReplaceError> {
        if !self.has_engine()?
            && !wal::has_log(&*self.disk, &self.wal_dir)?
            && self.marks().read()?.is_none()
        {
            self.marks().record(finding)?;
        }
        Ok(())
    }

    pub fn has_engine(&self) -> Result<bool, FileError> {
        self.home.as_ref().map_or(Ok(false), |home| exists(&*self.disk, &home.path()))
    }

    pub(super) fn has_kept_wal(&self) -> bool {
        self.disk.exists(&self.wal_dir.join(DAMAGED_WAL)).unwrap_or(true)
    }

    /// Makes the next start of an empty directory a first start. The files of a refused start are
    /// moved aside.
    pub fn begin_anew(&self) -> Result<(), ReplaceError> {
        self.keep_engine()?;
        self.keep_wal()?;
        Ok(self.marks().clear(DamageKind::Wal)?)
    }

    /// The directories that hold damaged files.
    pub fn kept(&self) -> Vec<PathBuf> {
        let dirs = [self.data_dir.join("member").join(DAMAGED), self.wal_dir.join(DAMAGED_WAL)];
        dirs.into_iter().filter(|dir| self.disk.exists(dir).unwrap_or(false)).collect()
    }

    /// Clears the marker of a damaged engine and removes the saved index, which makes each start
    /// read and check all rows. The member can thus start again once the disk recovers, or the
    /// operator has put intact files back.
    pub fn recheck_engine(&self) -> Result<(), FileError> {
        if !exists(&*self.disk, &self.marks().path(DamageKind::Engine))? {
            return Ok(());
        }
        self.remove_saved_index()?;
        self.marks().clear(DamageKind::Engine)
    }

    fn remove_saved_index(&self) -> Result<(), FileError> {
        let Some(home) = &self.home else { return Ok(()) };
        remove(&*self.disk, IndexFile::beside(self.disk.clone(), &home.dir).path())
    }
}
