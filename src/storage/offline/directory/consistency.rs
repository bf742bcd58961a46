//! Checks that the engine, WAL and snapshots of a data directory are consistent, as a member does
//! at startup.

use std::path::Path;

use engine_api::{Batch, Table, View};
use quorate_core::apply::StoredState;
use quorate_core::apply::membership_recovery::{self, Votes};
use quorate_core::cluster::membership::Membership;
use quorate_core::cluster::storage_version::STORAGE_VERSION;
use quorate_core::snap::db_name;
use quorate_core::types::{ClusterId, MemberId};
use quorate_proto::{raftpb, walpb};

use crate::disk::OsDisk;
use crate::offline::error::OfflineError;
use crate::wal;

/// The paths of a data directory, and its engine's name for messages.
pub struct DataDir<'a> {
    pub dir: &'a Path,
    pub wal: &'a Path,
    pub engine: &'static str,
}

/// The state that a start on the directory leads to.
pub struct Consistency {
    /// The last entry that the engine has applied.
    pub applied: u64,
    /// Entries of the WAL that the engine has not applied yet.
    pub waiting: u64,
    /// The changes that add what the engine lacks from the snapshot and the WAL.
    pub changes: Batch,
    /// The voters and learners according to the engine, and according to the snapshot and the WAL,
    /// if the two differ.
    pub mended: Option<(Votes, Votes)>,
    /// Whether a received engine takes the place of this one.
    pub is_superseded: bool,
}

/// Finds the snapshot for a WAL snapshot record. The second argument lists all valid snapshot
/// records.
pub type FindSnapshot<'f> =
    dyn Fn(&walpb::Snapshot, &[walpb::Snapshot]) -> Result<raftpb::Snapshot, OfflineError> + 'f;

/// Whether `dir` has an engine that was built for the snapshot at `index`, and waits for a start.
pub fn has_received_engine(dir: &Path, index: u64) -> bool {
    let mut homes = engine_built_in::all().into_iter().filter_map(|engine| engine.home(dir));
    homes.any(|home| crate::install::received_engine(&home, index).exists())
}

/// Compares the tables in `view` with the WAL and the snapshots of `place`.
///
/// # Errors
/// If no member would start on the directory: `Refused`, `Wal`, `Members`, `Engine`.
pub fn check_consistency(
    place: &DataDir<'_>,
    view: &dyn View,
    snapshot_of: &FindSnapshot<'_>,
) -> Result<Consistency, OfflineError> {
    let DataDir { dir, wal, engine } = *place;
    let failed = |source| OfflineError::Engine { engine, dir: dir.to_path_buf(), source };
    let blank = Membership::new(ClusterId(0), MemberId(0), 0);
    let stored = StoredState::read(view, blank).map_err(failed)?;
    let version = view.get(Table::Meta, STORAGE_VERSION).map_err(failed)?;
    let applied = stored.applied.0;
    let refused = |what: String| {
        let (dir, wal) = (dir.display(), wal.display());
        OfflineError::Refused(format!(
            "engine {engine} in {dir} has applied entry {applied}, but the WAL in {wal} {what}: no member \
             starts on this"
        ))
    };
    let log = wal::read(&OsDisk, wal, wal::newest)?;
    let begin = log.start.index();
    let received = dir.join("member").join("snap").join(db_name(begin));
    let is_superseded = begin > applied && has_received_engine(dir, begin);
    if begin > applied && !received.exists() && !is_superseded {
        return Err(refused(format!("begins behind the snapshot at {begin}")));
    }
    if applied > log.last_index {
        return Err(refused(format!("ends at entry {}", log.last_index)));
    }
    let snapshot = snapshot_of(&log.start, &log.snapshots)?;
    let mut agreement = Consistency {
        applied,
        waiting: log.last_index - applied,
        changes: Batch::default(),
        mended: None,
        is_superseded,
    };
    if applied > 0 && begin <= applied {
        let membership_repair =
            membership_recovery::repair(&stored, version.is_some(), &snapshot, &log.entries)
                .map_err(|source| OfflineError::Members { dir: dir.to_path_buf(), source })?;
        agreement.changes = membership_repair.batch;
        agreement.mended = membership_repair
            .members
            .map(|members| (Votes::of(&stored.members), Votes::of(&members)));
    }
    Ok(agreement)
}
