//! Opens or creates the WAL of a data directory, picks the snapshot to start from, and checks the
//! WAL against the engine.

use quorate_config::Config;
use quorate_core::repair::trust::Founding;
use quorate_core::repair::{DamageKind, Finding};
use quorate_core::types::Index;
use quorate_proto::{raftpb, walpb};
use quorate_storage::forced_file::ForcedFile;
use quorate_storage::initial_log::InitialLog;
use quorate_storage::lineage_file::{LineageFile, SavedLineage};
use quorate_storage::snap_dir::SavedData;
use quorate_storage::snap_fallback::{self, Fallback};
use quorate_storage::wal::{self, InspectedWal, RecoveredWal, Wal, newest};

use super::{DirectoryError, MemberStorage, evidence};

/// Fails if the engine's files are missing and the WAL starts from a snapshot. A new engine can
/// only be filled from a complete WAL, or from the database of a snapshot that a leader has sent.
pub(super) fn check_engine_is_there(
    config: &Config,
    member_storage: &MemberStorage,
) -> Result<(), DirectoryError> {
    let Some(missing) = member_storage.installer.missing()? else { return Ok(()) };
    let wal_dir = config.member.wal_dir();
    let near = member_storage.snapshots.newest_name()?.map_or(0, |name| name.index);
    let newest = wal::read_near(&*member_storage.disk, &wal_dir, near, newest)?;
    let index = newest.start.index();
    if index > 0 && !member_storage.installer.has_received(index)? {
        let cause = format!(
            "database file ({}) of the backend is missing, but the WAL in {} goes on \
             from a snapshot at index {index}",
            missing.display(),
            wal_dir.display()
        );
        return Err(Finding::new(DamageKind::Engine, cause).into());
    }
    Ok(())
}

/// Writes the WAL of a new member.
pub(super) fn create(
    config: &Config,
    member_storage: &MemberStorage,
    initial_log: &InitialLog,
    applied: Index,
) -> Result<(), DirectoryError> {
    let wal_dir = config.member.wal_dir();
    if applied.0 > 0 {
        let cause = format!(
            "the engine in {} has applied entry {applied}, but there is no WAL in {}: it is lost, \
             or --wal-dir is wrong",
            config.member.data_dir.display(),
            wal_dir.display()
        );
        return Err(Finding::new(DamageKind::Wal, cause).into());
    }
    // The initial log has one entry per founding member, and is empty for a joining member.
    let is_alone = initial_log.entries.len() == 1;
    let founding = (is_alone && !config.cluster.force_new).then_some(Founding::Alone);
    // The lineage is written first, so that a crash cannot leave the new log with another log's
    // lineage.
    LineageFile::new(member_storage.disk.clone(), &config.member.data_dir)
        .write(&SavedLineage { founding, ..initial_log.lineage.into() })?;
    // A first start has nothing to force, and the second must not remove the peers.
    if config.cluster.force_new {
        ForcedFile::new(member_storage.disk.clone(), &config.member.data_dir).create()?;
    }
    initial_log.write_log(&member_storage.disk, &wal_dir, member_storage.wal)?;
    Ok(())
}

/// An open WAL, and the snapshot that it starts from.
pub(super) struct OpenedWal {
    pub(super) log: Wal,
    pub(super) recovered: RecoveredWal,
    pub(super) snapshot: raftpb::Snapshot,
    /// The snapshot's data in its file, if `snapshot` does not hold the data itself. If both are
    /// missing, the file is lost.
    pub(super) data: Option<SavedData>,
}

/// Reads the WAL from the newest snapshot on, or from its [`Fallback`].
pub(super) fn open(
    config: &Config,
    member_storage: &MemberStorage,
    applied: Index,
) -> Result<OpenedWal, DirectoryError> {
    let MemberStorage { disk, snapshots, wal, .. } = member_storage;
    let wal_dir = config.member.wal_dir();
    let mut log = inspect_newest(config, member_storage, applied)?;
    // These checks run before a torn tail is truncated, because a tail that the engine has applied
    // is not a torn write.
    check_length(config, applied, log.recovered())?;
    evidence::check_ledger(config, disk, log.recovered().end())?;
    let newest = log.recovered().start.clone();
    let (mut snapshot, data) = match snapshots.open_record(&newest)? {
        Some((snapshot, data)) => {
            snapshots.ensure_copy(&newest, &data);
            (snapshot, Some(data))
        }
        None => (snapshots.of_record(&newest, &log.recovered().snapshots)?, None),
    };
    if newest.index() > 0 && data.is_none() && snapshot.data.is_empty() {
        match snap_fallback::find(&**disk, snapshots, &wal_dir, &newest, applied.0)? {
            Some(Fallback::Copy(copy)) => {
                let path = snapshots.save(&copy)?.path;
                tracing::warn!(path = %path.display(), "restored a missing or damaged snapshot file from its copy");
                snapshot = copy;
            }
            Some(Fallback::Older(record, older)) => {
                tracing::warn!(
                    "lost-snapshot-index" = newest.index(),
                    "snapshot-index" = record.index(),
                    "the newest snapshot file is missing or damaged; an older one and the WAL give the same state"
                );
                // Dropping the log releases its file locks.
                drop(log);
                log = InspectedWal::read(disk.clone(), &wal_dir, 0, |_| record)?;
                snapshot = older;
            }
            None => {}
        }
    }
    let (log, recovered) = log.open(*wal)?;
    if let Some(torn) = &recovered.torn {
        tracing::warn!(
            path = %torn.segment.display(),
            offset = torn.at,
            "is-copied" = torn.copy.is_some(),
            "repaired a WAL that a crash had cut short"
        );
    }
    Ok(OpenedWal { log, recovered, snapshot, data })
}

/// Reads the WAL from the newest snapshot on, provided that the snapshot's database is available.
/// Older segments and their records may be skipped.
fn inspect_newest(
    config: &Config,
    member_storage: &MemberStorage,
    applied: Index,
) -> Result<InspectedWal, DirectoryError> {
    let MemberStorage { disk, installer, snapshots, .. } = member_storage;
    let near = snapshots.newest_name()?.map_or(0, |name| name.index);
    Ok(InspectedWal::read(disk.clone(), &config.member.wal_dir(), near, |valid| {
        let newest = newest(valid);
        // An in-memory engine starts empty, so without the snapshot's database it must replay the
        // WAL from the beginning.
        let received = installer.is_persistent()
            || newest.index() <= applied.0
            || !matches!(installer.has_received(newest.index()), Ok(false));
        if received { newest } else { walpb::Snapshot::default() }
    })?)
}

/// Refuses a log that ends before the engine's last applied entry. Every applied entry was durable
/// in the WAL first, so such a log is damaged, outdated or another member's. New entries would get
/// indexes that the engine skips as already applied.
pub(super) fn check_length(
    config: &Config,
    applied: Index,
    recovered: &RecoveredWal,
) -> Result<(), DirectoryError> {
    if applied.0 <= recovered.last_index {
        return Ok(());
    }
    let cause = format!(
        "the engine in {} has applied entry {applied}, but the WAL in {} ends at entry {}: it is \
         damaged, older, or another member's",
        config.member.data_dir.display(),
        config.member.wal_dir().display(),
        recovered.last_index
    );
    Err(Finding::new(DamageKind::Wal, cause).into())
}
