//! Carries the v2 API's state from a data directory into the restored member. No engine has that
//! state: it is only in the raft snapshot, and in the WAL entries after it.

use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use quorate_core::apply::StoredState;
use quorate_core::cluster::membership::Membership;
use quorate_core::types::{ClusterId, MemberId};
use quorate_core::v2::{Store, Timestamp};
use quorate_proto::{raftpb, walpb};
use quorate_telemetry::logging::with_causes;

use super::Plan;
use crate::disk::OsDisk;
use crate::offline::backend::Backend;
use crate::offline::error::OfflineError;
use crate::offline::job::Job;
use crate::snap_dir::SnapDir;
use crate::snap_fallback::{self, Fallback};
use crate::wal::{self, RecoveredWal};

/// Returns the v2 state of the new cluster as JSON, or `None` if the source has none.
///
/// A restore is also the remedy for a damaged WAL. So what cannot be read is left out, with a
/// warning.
pub(super) fn carry_over(
    plan: &Plan,
    source: &Backend,
    job: &Job<'_>,
) -> Result<Option<Vec<u8>>, OfflineError> {
    if !plan.from.is_dir() {
        return Ok(None);
    }
    let blank = || Membership::new(ClusterId(0), MemberId(0), 0);
    let stored = StoredState::read(&*source.view()?, blank())
        .map_err(|error| source.unreadable(error.into()))?;
    let snapshots = SnapDir::at(Arc::new(OsDisk), &plan.from.join("member/snap"));
    let replayed = replay(&snapshots, &plan.from.join("member/wal"), &stored);
    let store = replayed.map(Some).unwrap_or_else(|why| {
        let newest = newest_snapshot(&snapshots);
        let kept = match &newest {
            Some((index, _)) => format!("are restored as they were at entry {index}"),
            None => "are lost".to_owned(),
        };
        job.progress.warn(format!("any keys of the v2 API {kept}, because {why}"));
        newest.map(|(_, store)| store)
    });
    Ok(store.filter(|store| store.shown().has_begun()).map(|mut store| {
        if store.shown().is_astray() {
            let why = "this member had missed writes of the v2 API, so some of its keys may be old";
            job.progress.warn(why.to_owned());
        }
        let mut members = blank();
        members.restore(plan.members.values().cloned(), []);
        store.refound(&members, plan.bump_revision);
        store.freeze().to_json()
    }))
}

/// Rebuilds the store up to the end of the WAL. The commit index in the WAL is no bound, because it
/// can be behind the last write that was acknowledged.
fn replay(snapshots: &SnapDir, wal_dir: &Path, stored: &StoredState) -> Result<Store, String> {
    if !wal::has_log(&OsDisk, wal_dir).map_err(|error| with_causes(&error))? {
        return Err(format!(
            "{} has no WAL. If the member ran with --wal-dir, make this path a symbolic link to \
             that directory, and restore again",
            wal_dir.display()
        ));
    }
    let (snapshot, log) = snapshot_and_log(snapshots, wal_dir, stored.applied.0)
        .map_err(|error| with_causes(&error))?;
    let mut store = Store::of_snapshot(&snapshot).map_err(|error| with_causes(&error))?;
    store.replay(&log.entries, &stored.members, now()).map_err(|error| with_causes(&error))?;
    Ok(store)
}

/// Returns the newest snapshot that can be read, and the WAL after it. The snapshot has no data if
/// there is none.
fn snapshot_and_log(
    snapshots: &SnapDir,
    wal_dir: &Path,
    applied: u64,
) -> Result<(raftpb::Snapshot, RecoveredWal), OfflineError> {
    let log = wal::read_unmarked(&OsDisk, wal_dir)?;
    if log.start.index() == 0 {
        return Ok((raftpb::Snapshot::default(), log));
    }
    if let Some(snapshot) = snapshots.load(&log.start)? {
        return Ok((snapshot, log));
    }
    Ok(match snap_fallback::find(&OsDisk, snapshots, wal_dir, &log.start, applied)? {
        Some(Fallback::Copy(snapshot)) => (snapshot, log),
        Some(Fallback::Older(record, snapshot)) => {
            (snapshot, wal::read(&OsDisk, wal_dir, |_| record)?)
        }
        None => {
            let metadata =
                raftpb::SnapshotMetadata { index: log.start.index(), ..Default::default() };
            (raftpb::Snapshot { metadata: Some(metadata), ..Default::default() }, log)
        }
    })
}

/// Returns the index and the store of the newest snapshot file, if its checksum is right.
fn newest_snapshot(snapshots: &SnapDir) -> Option<(u64, Store)> {
    let name = snapshots.newest_name().ok()??;
    let record =
        walpb::Snapshot { index: Some(name.index), term: Some(name.term), conf_state: None };
    Some((name.index, Store::of_snapshot(&snapshots.load(&record).ok()??).ok()?))
}

/// The time only sets the remaining TTLs that the history of events shows.
fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(i64::try_from(since.as_nanos()).unwrap_or(i64::MAX))
}
