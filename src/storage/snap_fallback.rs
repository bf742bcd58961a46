//! Finds a snapshot to start from if the newest snapshot file is missing or damaged. Both startup
//! and `quorate utl check` use this module, so they agree. It modifies no files.

use std::path::Path;

use quorate_config::flags::DROP_V2;
use quorate_core::cluster::membership::REPLACE_MEMBER;
use quorate_proto::{raftpb, walpb};

use super::disk::Disk;
use super::snap_dir::{SnapDir, SnapError};
use super::wal;

/// A snapshot that leads to the same state as the lost one.
#[derive(Debug)]
pub enum Fallback {
    /// The copy of the lost file.
    Copy(raftpb::Snapshot),
    /// An older snapshot with its record, or the beginning of the WAL.
    Older(walpb::Snapshot, raftpb::Snapshot),
}

/// Looks for a fallback for the snapshot of the record `lost`. `applied` is the engine's applied
/// index.
pub fn find(
    disk: &dyn Disk,
    snapshots: &SnapDir,
    wal_dir: &Path,
    lost: &walpb::Snapshot,
    applied: u64,
) -> Result<Option<Fallback>, SnapError> {
    if let Some(copy) = snapshots.load_copy(lost)? {
        return Ok(Some(Fallback::Copy(copy)));
    }
    let read_from = |record: &walpb::Snapshot| match wal::read(disk, wal_dir, |_| record.clone()) {
        Err(wal::WalError::Io(error)) => Err(error),
        read => Ok(read.ok()),
    };
    // An older snapshot file is usable only if its record is in the WAL, where it may be in any
    // segment.
    let mut records = read_from(lost)?.map_or_else(Vec::new, |log| log.snapshots);
    // The engine is not replaced, so it must already have applied the older snapshot's index.
    records.retain(|record| record.index() < lost.index() && record.index() <= applied);
    records.sort_by_key(walpb::Snapshot::index);
    let (record, snapshot) = loop {
        let Some(record) = records.pop() else { break Default::default() };
        if let Some(snapshot) = snapshots.load(&record)? {
            break (record, snapshot);
        }
    };
    // The WAL must have an entry with the lost snapshot's index and term, which proves that all
    // earlier entries match the cluster's log. Without it, a snapshot from the leader may have
    // superseded them.
    let is_proof = |entry: &raftpb::Entry| (entry.index, entry.term) == (lost.index(), lost.term());
    let leads_there = read_from(&record)?.is_some_and(|log| log.entries.iter().any(is_proof));
    Ok(leads_there.then_some(Fallback::Older(record, snapshot)))
}

/// Returns the advice for an operator whose newest snapshot file is lost and has no fallback.
pub fn lost_snapshot_remedy() -> String {
    format!(
        "It has no sound copy, and the WAL does not reach back to an older one. Keys of the v2 API were only \
         there. If the cluster has no such keys, start this member once with --v2-deprecation={DROP_V2}. Otherwise copy \
         the file from a backup, or {REPLACE_MEMBER}"
    )
}
