//! Recovers the v2 API's state from a data directory. This state is stored only in the raft
//! snapshot and the WAL entries after it.

use std::path::PathBuf;

use quorate_config::Config;
use quorate_config::flags::DROP_V2;
use quorate_core::apply::StateMachine;
use quorate_core::cluster::membership::Membership;
use quorate_core::snap::{SnapName, V2Membership};
use quorate_core::v2::{ReplayError, Store, Timestamp};
use quorate_proto::raftpb;
use quorate_storage::snap_dir::SavedData;
use quorate_storage::wal::SYNC_MARK;

use super::{DirectoryError, MemberStorage};

/// The v2 state read from a snapshot file that has not been verified yet.
pub(super) struct UncheckedState {
    name: SnapName,
    store: Store,
}

/// Speculatively reads the newest snapshot file, before the WAL has determined which file to use.
/// The newest is nearly always the right one. If a failure matters, [`read`] reports it.
pub(super) fn read_ahead(member_storage: &MemberStorage) -> Option<UncheckedState> {
    let data = member_storage.snapshots.open_newest_unchecked().ok()??;
    Some(UncheckedState { name: data.name, store: Store::recover_from(&data).ok()? })
}

/// Returns whether etcd was the last to write to the directory. etcd deletes Quorate's sync mark
/// when it starts. This must be called before the WAL is opened.
pub(super) fn was_run_by_etcd(config: &Config, member_storage: &MemberStorage) -> bool {
    let has = |path: PathBuf| member_storage.disk.exists(&path).ok();
    has(config.member.wal_dir().join(SYNC_MARK)) == Some(false)
        && has(member_storage.snapshots.dir().join("db")) == Some(true)
}

/// Writes the snapshot file that etcd omits from 3.8 on, using the `members` in its database. This
/// loses no data, because etcd refuses v2 keys from 3.6 on.
pub(super) fn save_if_absent(
    config: &Config,
    member_storage: &MemberStorage,
    snapshot: &mut raftpb::Snapshot,
    members: &Membership,
) -> Result<(), DirectoryError> {
    let index = snapshot.metadata.as_ref().map_or(0, |metadata| metadata.index);
    let has_no_v2 = members.cluster_version.is_some_and(|it| (it.major, it.minor) >= (3, 6));
    if index > 0 && snapshot.data.is_empty() && has_no_v2 && !config.listen.v2 {
        snapshot.data = V2Membership::from(members).to_v2_store().into();
        let path = member_storage.snapshots.save(snapshot)?.path;
        tracing::info!(path = %path.display(), "wrote the snapshot file that etcd has left out");
    }
    Ok(())
}

/// Returns the v2 state in `snapshot`. The snapshot's data may still be in its file, `data`, which
/// has been verified.
pub(super) fn read(
    config: &Config,
    member_storage: &MemberStorage,
    snapshot: &raftpb::Snapshot,
    data: Option<&SavedData>,
    ahead: Option<UncheckedState>,
    members: &Membership,
) -> Result<Store, DirectoryError> {
    if let Some(ahead) = ahead.filter(|ahead| data.is_some_and(|data| data.name == ahead.name)) {
        return Ok(ahead.store);
    }
    let failed = |source| DirectoryError::V2 { dir: config.member.data_dir.clone(), source };
    let found = match data {
        Some(data) => Store::of_data(snapshot, data),
        None => Store::of_snapshot(snapshot),
    };
    match found {
        Err(ReplayError::Empty { index }) => {
            let term = snapshot.metadata.as_ref().map_or(0, |metadata| metadata.term);
            let path =
                member_storage.snapshots.dir().join(SnapName { term, index: index.0 }.to_string());
            if config.given.v2_deprecation != DROP_V2 {
                return Err(DirectoryError::SnapshotLost { path });
            }
            tracing::warn!(path = %path.display(), "gave up the state of the v2 API in a lost snapshot file");
            let members = V2Membership::from(members).to_v2_store();
            Store::recover(&members)
                .map_err(|source| failed(ReplayError::Snapshot { index, source }))
        }
        found => found.map_err(failed),
    }
}

/// Replays the WAL onto `store`, the v2 state at the start of the WAL, up to the engine's applied
/// index.
pub(super) fn replay(
    config: &Config,
    machine: &StateMachine,
    mut store: Store,
    entries: &[raftpb::Entry],
    now: Timestamp,
) -> Result<Store, DirectoryError> {
    let done = &entries[..entries.partition_point(|entry| entry.index <= machine.applied().0)];
    store
        .replay(done, &machine.members, now)
        .map_err(|source| DirectoryError::V2 { dir: config.member.data_dir.clone(), source })?;
    // An engine that has applied nothing may still list all members of an etcd cluster.
    if machine.applied().0 > 0 {
        store.correct_members(&machine.members);
    }
    Ok(store)
}
