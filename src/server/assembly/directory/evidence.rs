//! Uses the other files in the data directory to check that an intact WAL is also the right one to
//! start from.

use std::path::Path;

use quorate_config::Config;
use quorate_core::repair::Finding;
use quorate_core::repair::bump::{ADVISED_AMOUNT, PendingBump};
use quorate_core::repair::progress::Position;
use quorate_storage::FileError;
use quorate_storage::disk::SharedDisk;
use quorate_storage::initial_log::{FOUNDING_TERM, is_of_restore};
use quorate_storage::repair::DamagedDir;
use quorate_storage::wal::{self, RecoveredWal, SYNC_MARK};

use super::DirectoryError;

/// Returns a handle to the member's files, excluding its engine.
fn member_files(config: &Config, disk: &SharedDisk) -> DamagedDir {
    DamagedDir::new(disk.clone(), &config.member.data_dir, &config.member.wal_dir(), None)
}

/// Refuses a WAL that ends before the last applied entry in the member's own progress ledger, or
/// that is older than its lineage.
pub fn check_ledger(config: &Config, disk: &SharedDisk, log_end: Position) -> Result<(), Finding> {
    let files = member_files(config, disk);
    // A forced start gives up that acceptance.
    if !config.cluster.force_new {
        check_lineage(&files, log_end)?;
    }
    let file = files.ledger_file();
    let Some(own) = file.read().map(|ledger| ledger.own).filter(|own| !log_end.reaches(*own))
    else {
        return Ok(());
    };
    let is_explained = log_end.term.0 <= FOUNDING_TERM
        || config.cluster.force_new
        || config.storage.unsafe_no_fsync
        || files.lineage_file().read().is_ok_and(|saved| saved.lineage.has_given_up(own))
        // A live copy of the only member may have read the progress ledger after the WAL, and no
        // peer could repair such a member.
        || files.survey().is_only_member();
    if is_explained {
        return Ok(());
    }
    Err(Finding::rollback(format_args!(
        "{} records that this member applied {own}, but the WAL ends at {log_end}",
        file.path().display()
    )))
}

/// Refuses a WAL from before the accepted rollback in the lineage file, as when an old copy was
/// unpacked over the directory. The peers would take its abandoned entries for their own.
fn check_lineage(files: &DamagedDir, log_end: Position) -> Result<(), Finding> {
    let lineage = files.lineage_file().read().unwrap_or_default().lineage;
    // The first condition spares nearly all starts a second read of the WAL.
    if !lineage.has_given_up(log_end) || !lineage.is_newer_than_wal(files.survey().vote_term) {
        return Ok(());
    }
    Err(Finding::rollback(format_args!(
        "the WAL in {} ends at {log_end}, and is older than the accepted rollback in the lineage file",
        files.wal_dir.display()
    )))
}

/// Lets the only member start from a live copy in which the sync mark was copied after the WAL
/// segments, as `tar` does. Such a copy is a backup of an earlier moment. Even a learner may have
/// the later writes, so a member with peers needs a repair or `accept-rollback`.
pub fn accept_live_copy(config: &Config, disk: &SharedDisk) -> Result<(), FileError> {
    let wal_dir = config.member.wal_dir();
    if wal::is_live_copy(&**disk, &wal_dir) && member_files(config, disk).survey().is_only_member()
    {
        tracing::warn!(
            "wal-dir" = %wal_dir.display(),
            "the WAL is a copy that ends before its original did; later writes are missing"
        );
        note_lost_end(config, disk)?;
        wal::remove_mark(&**disk, &wal_dir)?;
    }
    Ok(())
}

/// Records that the only member of a cluster has to raise the revision, if it ever goes on from its
/// WAL, which ends before the sync mark. Once that mark is deleted, nothing else shows the loss.
pub fn note_lost_end(config: &Config, disk: &SharedDisk) -> Result<(), FileError> {
    let files = member_files(config, disk);
    // A restore that was copied over old files finds their mark, and has lost nothing.
    let log = wal::read_unmarked(&**disk, &files.wal_dir).ok();
    let Some(log) = log.filter(|log| !is_of_restore(&log.hard_state)) else { return Ok(()) };
    if files.survey().is_only_member() {
        let bump = PendingBump::new(config.bump_amount().unwrap_or(ADVISED_AMOUNT), log.end());
        files.lineage_file().update(|saved| saved.bump = bump)?;
    }
    Ok(())
}

/// Refuses a `--wal-dir` that does not continue the WAL that a restore wrote to `member/wal`. The
/// old WAL would replay everything that the restore has undone. `applied` returns the engine's
/// applied index.
pub fn check_wal_dir(
    config: &Config,
    disk: &SharedDisk,
    applied: impl FnOnce() -> Option<u64>,
) -> Result<(), DirectoryError> {
    let (data_dir, wal_dir) = (&config.member.data_dir, config.member.wal_dir());
    let inner = DamagedDir::new(disk.clone(), data_dir, &data_dir.join("member").join("wal"), None);
    if wal_dir == inner.wal_dir {
        return Ok(());
    }
    let Ok(restored) = inner.read_wal() else { return Ok(()) };
    let has_started = inner.lineage_file().read()?.lineage.restore.is_some();
    let is_fine = inner.snapshots.newest_name()?.is_some_and(|name| name.index > restored.last_index)
        || continues(disk, &wal_dir, &restored, has_started)
        || !(has_started || inner.survey().is_restored)
        // The member has already run on `--wal-dir`, perhaps as etcd. If the engine is unreadable,
        // the start reports that later.
        || applied().is_none_or(|applied| applied > restored.last_index);
    if is_fine {
        return Ok(());
    }
    let (inner, wal_dir) = (inner.wal_dir.display(), wal_dir.display());
    Err(DirectoryError::Refused(format!(
        "{inner} holds the WAL of a restore, and --wal-dir {wal_dir} does not continue it: a start would undo the \
         restore. Move the old *.wal files and {SYNC_MARK} out of {wal_dir}, and move the files of {inner} there. \
         Or start without --wal-dir"
    )))
}

/// Whether the WAL in `dir` is a copy of `restored`, or has grown from one.
fn continues(disk: &SharedDisk, dir: &Path, restored: &RecoveredWal, has_started: bool) -> bool {
    let start = &restored.start;
    let Ok(log) = wal::read_near(&**disk, dir, start.index(), |_| start.clone()) else {
        return false;
    };
    let committed =
        restored.entries.partition_point(|entry| entry.index <= restored.hard_state.commit);
    // The WALs of all restores begin with the same entries. If this restore has never run, a longer
    // WAL must belong to an earlier restore.
    let has_run = has_started || !is_of_restore(&restored.hard_state);
    log.metadata == restored.metadata
        && log.entries.starts_with(&restored.entries[..committed])
        && (has_run || log.entries.is_empty())
}
