//! The state of the v2 API in a data directory. Only the snapshot and the WAL behind it hold this
//! state.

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

/// The state in a file that nobody has checked yet.
pub(super) struct UncheckedState {
    name: SnapName,
    store: Store,
}

/// Reads the newest file, before the WAL has said which file counts. It is nearly always this one.
/// A failure is told by [`read`], if it matters.
pub(super) fn read_ahead(member_storage: &MemberStorage) -> Option<UncheckedState> {
    let data = member_storage.snapshots.open_newest_unchecked().ok()??;
    Some(UncheckedState { name: data.name, store: Store::recover_from(&data).ok()? })
}

/// Whether etcd was the last to write the directory. It deletes Quorate's sync mark when it starts.
/// This has to be asked before the WAL is opened.
pub(super) fn was_run_by_etcd(config: &Config, member_storage: &MemberStorage) -> bool {
    let has = |path: PathBuf| member_storage.disk.exists(&path).ok();
    has(config.member.wal_dir().join(SYNC_MARK)) == Some(false)
        && has(member_storage.snapshots.dir().join("db")) == Some(true)
}

/// Writes the snapshot file that etcd leaves out from 3.8 on, with the `members` of its database.
/// Nothing can be lost by that, because etcd refuses keys of the v2 API from 3.6 on.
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

/// The state in a snapshot, whose data may still be in its file. This file is sound.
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

/// The state at the entry that the engine has applied. `store` is the state at the beginning of the
/// WAL.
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
    // An engine that has applied nothing may still know all members of an etcd.
    if machine.applied().0 > 0 {
        store.correct_members(&machine.members);
    }
    Ok(store)
}
