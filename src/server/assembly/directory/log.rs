//! The log of a data directory: where it begins, and whether it fits the engine.

use quorate_proto::{raftpb, walpb};

use super::{AGAIN, DirectoryError, Ground};
use crate::bootstrap::Birth;
use crate::config::Config;
use crate::core::types::Index;
use crate::storage::snap_dir::SavedData;
use crate::storage::wal_log::{self, Recovered, WalLog, newest};

/// Refuses a log that begins behind a snapshot if the engine's files are gone. Without a snapshot, the log fills a new
/// engine. With a snapshot that a leader has sent, its database does.
pub(super) fn check_engine_is_there(
    config: &Config,
    ground: &Ground,
) -> Result<(), DirectoryError> {
    let Some(missing) = ground.installer.missing()? else { return Ok(()) };
    let wal_dir = config.member.wal_dir();
    let newest = wal_log::read(&*ground.disk, &wal_dir, newest)?;
    let index = newest.start.index();
    if index > 0 && !ground.installer.has_received(index)? {
        return Err(DirectoryError::Refused(format!(
            "database file ({}) of the backend is missing, but the write-ahead log in {} goes on \
             from a snapshot at index {index}",
            missing.display(),
            wal_dir.display()
        )));
    }
    Ok(())
}

/// Writes the log of a new member.
pub(super) fn create(
    config: &Config,
    ground: &Ground,
    birth: &Birth,
    applied: Index,
) -> Result<(), DirectoryError> {
    let wal_dir = config.member.wal_dir();
    if applied.0 > 0 {
        return Err(DirectoryError::Refused(format!(
            "the engine in {} has applied entry {applied}, but there is no write-ahead log in {}; put the log \
             back or correct --wal-dir. If the log is lost: {AGAIN}",
            config.member.data_dir.display(),
            wal_dir.display()
        )));
    }
    birth.write_log(&ground.disk, &wal_dir, ground.wal)?;
    Ok(())
}

/// The log from a snapshot on.
pub(super) struct Opened {
    pub(super) log: WalLog,
    pub(super) recovered: Recovered,
    pub(super) snapshot: raftpb::Snapshot,
    /// The data of `snapshot`, if that has none itself. If there is none either, the file is lost.
    pub(super) data: Option<SavedData>,
}

/// Reads the log from the newest snapshot on. If the file of this snapshot is lost, an older one serves as well, or the
/// beginning of the log, as long as the log leads from there to the same state.
pub(super) fn open(
    config: &Config,
    ground: &Ground,
    applied: Index,
) -> Result<Opened, DirectoryError> {
    let Ground { disk, snapshots, wal, .. } = ground;
    let (log, mut recovered) = open_newest(config, ground, applied)?;
    if let Some((snapshot, data)) = snapshots.open_record(&recovered.start)? {
        return Ok(Opened { log, recovered, snapshot, data: Some(data) });
    }
    let wal_dir = config.member.wal_dir();
    if recovered.start.index() > 0 {
        // An older file counts only with its record, which may be in a segment that was not read.
        let start = recovered.start.clone();
        recovered.snapshots = wal_log::read(&**disk, &wal_dir, |_| start)?.snapshots;
    }
    let newest = &recovered.start;
    let snapshot = snapshots.of_record(newest, &recovered.snapshots)?;
    if newest.index() == 0 || !snapshot.data.is_empty() {
        return Ok(Opened { log, recovered, snapshot, data: None });
    }
    let loaded = snapshots.load_newest(&recovered.snapshots)?.snapshot.unwrap_or_default();
    let index = loaded.metadata.as_ref().map_or(0, |metadata| metadata.index);
    let known = recovered.snapshots.iter().find(|record| record.index() == index);
    let older = known.cloned().unwrap_or_default();
    // An entry with the index and the term of the newest snapshot proves that all entries before it are the cluster's:
    // a snapshot that a leader has sent may have replaced others.
    let leads_there = |read: Recovered| {
        let proof = (newest.index(), newest.term());
        read.entries.iter().any(|entry| (entry.index, entry.term) == proof)
    };
    // The engine need not be replaced then.
    let is_whole = older.index() <= applied.0
        && wal_log::read(&**disk, &wal_dir, |_| older.clone()).is_ok_and(leads_there);
    if !is_whole {
        return Ok(Opened { log, recovered, snapshot, data: None });
    }
    tracing::warn!(
        "lost-snapshot-index" = newest.index(),
        "snapshot-index" = older.index(),
        "the newest snapshot file is missing or damaged; an older one and the log make the same state"
    );
    log.close()?;
    let (log, recovered) = WalLog::open_with(disk.clone(), &wal_dir, *wal, |_| older)?;
    Ok(Opened { log, recovered, snapshot: loaded, data: None })
}

/// Reads the log behind the newest snapshot, if its database is there. Older segments and their records may be left out.
fn open_newest(
    config: &Config,
    ground: &Ground,
    applied: Index,
) -> Result<(WalLog, Recovered), DirectoryError> {
    let Ground { disk, installer, snapshots, wal, .. } = ground;
    let near = snapshots.newest_name()?.map_or(0, |name| name.index);
    let (log, recovered) =
        WalLog::open_near(disk.clone(), &config.member.wal_dir(), *wal, near, |valid| {
            let newest = newest(valid);
            // An engine in memory always begins where the log begins.
            let received = installer.is_persistent()
                || newest.index() <= applied.0
                || !matches!(installer.has_received(newest.index()), Ok(false));
            if received { newest } else { walpb::Snapshot::default() }
        })?;
    if let Some(torn) = &recovered.torn {
        tracing::warn!(
            path = %torn.segment.display(),
            offset = torn.at,
            "repaired a write-ahead log that a crash had cut short"
        );
    }
    Ok((log, recovered))
}

/// Refuses a log that ends before the last entry that the engine has applied. Each such entry was on disk in the
/// log before, so this log is older, or another member's. New entries would get numbers that the engine skips.
pub(super) fn check_length(
    config: &Config,
    applied: Index,
    recovered: &Recovered,
) -> Result<(), DirectoryError> {
    if applied.0 <= recovered.last_index {
        return Ok(());
    }
    Err(DirectoryError::Refused(format!(
        "the engine in {} has applied entry {applied}, but the write-ahead log in {} ends at entry {}: it is \
         older, or another member's. If the right log is lost: {AGAIN}",
        config.member.data_dir.display(),
        config.member.wal_dir().display(),
        recovered.last_index
    )))
}
