//! Reads a data directory: the member's identity, its state, and the WAL to continue.
//!
//! The engine and the WAL are written separately, so a crash or a restored backup can leave either
//! one ahead of the other. If the engine is behind, WAL entries are replayed, or the engine is
//! replaced with the database that came with a snapshot. An engine that is ahead of the WAL is
//! refused.
//!
//! The newest `.snap` file is read in parallel with the WAL. The result is used only if the WAL
//! refers to that file and the file's checksum is correct.

pub(super) mod evidence;
mod log;
mod v2_state;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use engine_api::{Durability, Engine, EngineError, Table, View};
use quorate_config::{Config, Url};
use quorate_core::apply::membership_recovery::{self, FromLogError, Votes};
use quorate_core::apply::{RestoredMachine, StateMachine, StoredState};
use quorate_core::cluster::membership::{
    ETCD_VERSION, Membership, REPLACE_MEMBER, Version, server_version,
};
use quorate_core::cluster::storage_version::STORAGE_VERSION;
use quorate_core::lease::min_ttl;
use quorate_core::mvcc::saved_index::SavePoint;
use quorate_core::mvcc::{self, restore};
use quorate_core::raft::{self, Node, RaftError};
use quorate_core::repair::lineage::{Lineage, RestoreId};
use quorate_core::repair::{DamageKind, Finding};
use quorate_core::types::{ClusterId, Index, MemberId, Term};
use quorate_core::v2::{self, ReplayError};
use quorate_proto::raftpb;
use quorate_storage::FileError;
use quorate_storage::disk::SharedDisk;
use quorate_storage::index_file::IndexFile;
use quorate_storage::initial_log::{InitialLog, is_of_restore};
use quorate_storage::install::{InstallError, Installed, Installer, OpenEngine};
use quorate_storage::lineage_file::{LineageFile, SavedLineage};
use quorate_storage::member_engine::MemberEngine;
use quorate_storage::repair::is_read_error;
use quorate_storage::snap_dir::{SnapDir, SnapError};
use quorate_storage::snap_fallback::lost_snapshot_remedy;
use quorate_storage::wal::{RecoveredWal, Wal, WalError, WalOptions};
use quorate_telemetry::logging::with_causes;

use crate::bootstrap::{BootstrapError, lone_founder};
use crate::runtime::spawn::{hand_over, together};

/// The reasons why a member cannot start from a data directory.
#[derive(thiserror::Error, Debug)]
pub enum DirectoryError {
    #[error("{0}")]
    Refused(String),
    /// The engine and the WAL are inconsistent.
    #[error(transparent)]
    Damaged(#[from] Finding),
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    #[error("data directory {}: {source}; {}", dir.display(), REPLACE_MEMBER)]
    Members {
        dir: PathBuf,
        #[source]
        source: FromLogError,
    },
    #[error("data directory {}: state of the v2 API: {source}", dir.display())]
    V2 {
        dir: PathBuf,
        #[source]
        source: ReplayError,
    },
    #[error("snapshot file {} is missing or damaged. {}", path.display(), lost_snapshot_remedy())]
    SnapshotLost { path: PathBuf },
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Wal(#[from] WalError),
    #[error(transparent)]
    Snapshots(#[from] SnapError),
    #[error(transparent)]
    Install(#[from] InstallError),
    #[error("storage engine: {0}")]
    Engine(#[from] engine_api::EngineError),
    #[error("raft log: {0}")]
    Raft(#[from] RaftError),
}

impl DirectoryError {
    /// The damage that this error shows, if a peer's copy can repair it.
    pub fn finding(&self) -> Option<Finding> {
        let kind = match self {
            Self::Damaged(finding) => return Some(finding.clone()),
            Self::Wal(error) => return error.finding(),
            Self::Bootstrap(error) => return error.finding(),
            Self::Raft(RaftError::Log(_) | RaftError::CommitBeyondLog { .. }) => DamageKind::Wal,
            Self::Engine(error) | Self::Install(InstallError::Engine(error))
                if is_damage(error) =>
            {
                DamageKind::Engine
            }
            Self::Snapshots(SnapError::Io(error))
            | Self::Install(
                InstallError::Io(error) | InstallError::Snapshots(SnapError::Io(error)),
            ) if error.is_unreadable() => DamageKind::Engine,
            Self::Install(InstallError::Database { .. } | InstallError::Behind { .. })
            | Self::V2 { source: ReplayError::Snapshot { .. }, .. }
            | Self::SnapshotLost { .. } => DamageKind::Engine,
            _ => return None,
        };
        Some(Finding::new(kind, with_causes(self)))
    }

    /// Whether the member's files may be unusable, although the error is not a kind of damage that
    /// a repair handles.
    pub fn needs_remedy(&self) -> bool {
        matches!(
            self,
            Self::Engine(EngineError::Unusable(_))
                | Self::Install(InstallError::Engine(EngineError::Unusable(_)))
                | Self::V2 { .. }
                | Self::Raft(_)
        )
    }
}

fn is_damage(error: &EngineError) -> bool {
    use std::io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};
    match error {
        EngineError::Corrupt { .. } => true,
        EngineError::Io { source, .. } => {
            is_read_error(source) || matches!(source.kind(), InvalidData | NotFound | UnexpectedEof)
        }
        _ => false,
    }
}

/// The parts of a data directory that a member starts from.
#[derive(Clone)]
pub struct MemberStorage {
    pub disk: SharedDisk,
    pub snapshots: SnapDir,
    /// Opens the engine, and replaces it when a snapshot is installed.
    pub installer: Installer,
    pub wal: WalOptions,
    /// The local wall-clock time at startup.
    pub now: v2::Timestamp,
}

/// A member's state, as recovered from its data directory.
pub struct RecoveredMember {
    pub member_id: MemberId,
    pub cluster_id: ClusterId,
    pub lineage: Lineage,
    pub engine: Arc<dyn Engine>,
    pub log: Wal,
    pub recovered: RecoveredWal,
    pub machine: StateMachine,
    /// The revision of a compaction that was not finished.
    pub unfinished: Option<i64>,
    /// The save point of the saved key index, if loading that index avoided a full scan of the
    /// engine.
    pub saved_index: Option<SavePoint>,
    /// Members that joined before this one, and that the local raft log does not contain yet.
    pub remotes: Vec<(MemberId, Vec<Url>)>,
    /// A copy of the entries of `recovered`, which raft takes away. The continuous backup may not
    /// have the latest of them yet.
    pub log_tail: Vec<raftpb::Entry>,
}

/// Returns the installer for the configured engine.
///
/// # Errors
/// Fails with `Refused` if the engine does not support a configured option.
pub fn installer(
    config: &Config,
    disk: &SharedDisk,
    snapshots: &SnapDir,
) -> Result<Installer, DirectoryError> {
    let engine = config.storage.engine;
    let dirs = (&*config.member.data_dir, &*config.member.wal_dir());
    let (given, cache_bytes) = (&config.storage.engine_options, config.memory_plan().engine_cache);
    let own = MemberEngine::new(disk, dirs, engine, given, cache_bytes as u64)
        .map(Arc::new)
        .map_err(|error| DirectoryError::Refused(format!("engine-options: {error}")))?;
    // Engines do not report their cache usage, so the metric shows the configured size.
    let used = quorate_telemetry::metrics::Metrics::global().memory_used.with(&["engine_cache"]);
    used.set(engine.memory_bytes(own.options(false)) as f64);
    let home = engine.home(&config.member.data_dir);
    let open = |is_alone| -> OpenEngine {
        let own = own.clone();
        Arc::new(move |dir| own.open(dir, is_alone))
    };
    Ok(Installer::new(disk.clone(), snapshots.clone(), home, open(false), server_version())
        .with_overhead(engine.overhead())
        .with_open_alone(open(true))
        .with_compression(move || own.compresses_new()))
}

/// Reads the data directory. For a member without a WAL, the WAL is created from `initial_log`.
///
/// # Errors
/// A [`DirectoryError`]. The steps before it may have finished an interrupted installation or cut
/// off a torn tail, which the next start would do too.
pub fn read_directory(
    config: &Config,
    member_storage: &MemberStorage,
    initial_log: Option<&InitialLog>,
) -> Result<RecoveredMember, DirectoryError> {
    let file = LineageFile::new(member_storage.disk.clone(), &config.member.data_dir);
    if initial_log.is_none() {
        lone_founder::check_start(config, &file)?;
    }
    let was_run_by_etcd = v2_state::was_run_by_etcd(config, member_storage);
    member_storage.installer.clean()?;
    if initial_log.is_none() {
        log::check_engine_is_there(config, member_storage)?;
    }
    let judged = CheckedEngine::open(config, &member_storage.installer)?;
    let applied = judged.applied;
    if let Some(initial_log) = initial_log {
        log::create(config, member_storage, initial_log, applied)?;
    }
    // These three reads can be slow and are independent, so they run in parallel.
    let index_file = member_storage.installer.index_file();
    let (blank, ttl_min) = (blank(config), min_ttl(config.raft.election_ms));
    let engine = &*judged.engine;
    let (read, (opened, ahead)) = together(
        || read_engine(engine, index_file.as_ref(), blank, ttl_min),
        || {
            together(
                || log::open(config, member_storage, applied),
                || v2_state::read_ahead(member_storage),
            )
        },
    );
    let mut state = State::new(judged, read?);
    let log::OpenedWal { log, recovered, mut snapshot, data } = opened?;
    if was_run_by_etcd && data.is_none() {
        v2_state::save_if_absent(config, member_storage, &mut snapshot, &state.machine.members)?;
    }
    // The snapshot file may be damaged, so it is read before the engine is replaced.
    let v2 = v2_state::read(
        config,
        member_storage,
        &snapshot,
        data.as_ref(),
        ahead,
        &state.machine.members,
    )?;
    if data.is_some() || !snapshot.data.is_empty() {
        // From here on, only the members in the snapshot are needed.
        snapshot.data = v2.members_to_json().into();
    }
    if recovered.start.index() > state.applied().0 {
        state = state.replaced(
            config,
            &member_storage.installer,
            &snapshot,
            recovered.start.index(),
        )?;
    }
    log::check_length(config, state.applied(), &recovered)?;
    member_storage.installer.discard_all_at(recovered.start.index(), state.applied().0)?;
    if state.applied().0 > 0 {
        state.repair_members(config, &snapshot, &recovered.entries)?;
    }

    let member_id = MemberId(recovered.metadata.node_id());
    let cluster_id = ClusterId(recovered.metadata.cluster_id());
    let State { engine, mut machine, unfinished, saved_index, .. } = state;
    machine.members.local = member_id;
    machine.members.cluster_id = cluster_id;
    machine.v2 = v2_state::replay(config, &machine, v2, &recovered.entries, member_storage.now)?;
    let remotes = initial_log.map_or_else(Vec::new, |initial_log| initial_log.remotes.clone());
    if is_of_restore(&recovered.hard_state) {
        identify_restore(&file, &machine, &*engine)?;
    }
    Ok(RecoveredMember {
        // A member that gets here without the awaited donor copy was instructed to continue with
        // its own data.
        lineage: file.update(|saved| saved.awaits = None)?.lineage,
        member_id,
        cluster_id,
        engine,
        log,
        recovered,
        machine,
        unfinished,
        saved_index,
        remotes,
        log_tail: Vec::new(),
    })
}

/// Saves the restore ID of a restored member that has not voted yet. The ID is derived at startup
/// rather than by the restore tool, so that a restore by etcdutl gets the same ID.
fn identify_restore(
    file: &LineageFile,
    machine: &StateMachine,
    engine: &dyn Engine,
) -> Result<(), DirectoryError> {
    let restore = RestoreId::of(machine, &*engine.view()?).map_err(|error| match error {
        mvcc::ReadError::Storage(error) => DirectoryError::Engine(error),
        error => Finding::new(DamageKind::Engine, error).into(),
    })?;
    tracing::info!("restore-id" = restore.0, "this member begins with a restore");
    let lineage = Lineage { restore: Some(restore), rollback: None };
    Ok(file.write(&SavedLineage { bump: file.read()?.bump, ..lineage.into() })?)
}

/// An engine whose storage and cluster versions this server supports.
struct CheckedEngine {
    engine: Arc<dyn Engine>,
    applied: Index,
    /// Whether the data was written by release 3.6 or later, which records a storage version.
    has_storage_version: bool,
}

impl CheckedEngine {
    /// Opens the engine, checks its versions and reads its applied index, without loading the keys.
    fn open(config: &Config, installer: &Installer) -> Result<Self, DirectoryError> {
        let engine = installer.open()?;
        let view = engine.view()?;
        let storage_version = view.get(Table::Meta, STORAGE_VERSION)?;
        if let Some(stored) = &storage_version {
            check_storage_version(config, &String::from_utf8_lossy(stored))?;
        }
        let StoredState { applied, members, .. } = StoredState::read(&*view, blank(config))?;
        drop(view);
        check_cluster_version(config, &members)?;
        Ok(CheckedEngine { engine, applied, has_storage_version: storage_version.is_some() })
    }
}

/// A cluster without members.
fn blank(config: &Config) -> Membership {
    Membership::new(ClusterId(0), MemberId(0), config.cluster.max_learners as usize)
}

/// The engine, and the state machine restored from it.
struct State {
    engine: Arc<dyn Engine>,
    machine: StateMachine,
    unfinished: Option<i64>,
    /// Whether the data was written by release 3.6 or later, which records a storage version.
    has_storage_version: bool,
    saved_index: Option<SavePoint>,
}

/// Loads an engine's keys, starting from the saved key index if that is usable.
fn read_store(
    view: &dyn View,
    file: Option<&IndexFile>,
) -> Result<(restore::RestoredStore, Option<SavePoint>), EngineError> {
    let unfit = |path: &Path, reason: &dyn std::error::Error| {
        tracing::info!(path = %path.display(), %reason, "read the whole engine instead of the saved index");
    };
    let Some(file) = file else { return Ok((mvcc::Store::restore_by(view, hand_over)?, None)) };
    match file.read() {
        Ok(None) => {}
        Ok(Some(saved)) => {
            let basis = saved.basis();
            match mvcc::Store::resume_by(view, saved, hand_over) {
                Ok(restored) => return Ok((restored, Some(basis))),
                Err(resume_error) => unfit(file.path(), &resume_error),
            }
        }
        Err(error) => unfit(file.path(), &error),
    }
    Ok((mvcc::Store::restore_by(view, hand_over)?, None))
}

/// Restores the state machine from an engine.
fn read_engine(
    engine: &dyn Engine,
    file: Option<&IndexFile>,
    blank: Membership,
    ttl_min: i64,
) -> Result<(RestoredMachine, Option<SavePoint>), EngineError> {
    let view = engine.view()?;
    let (store, saved_index) = read_store(&*view, file)?;
    let restored = StateMachine::with_store(&*view, store, blank, ttl_min, server_version())?;
    Ok((restored, saved_index))
}

impl State {
    /// The state that was read from the engine.
    fn new(
        judged: CheckedEngine,
        (restored, saved_index): (RestoredMachine, Option<SavePoint>),
    ) -> Self {
        if restored.orphans > 0 {
            tracing::warn!(
                keys = restored.orphans,
                "keys name a lease that does not exist; they are kept and never expire"
            );
        }
        let CheckedEngine { engine, has_storage_version, .. } = judged;
        let RestoredMachine { machine, unfinished, .. } = restored;
        State { engine, machine, unfinished, has_storage_version, saved_index }
    }

    /// The last entry that the engine has applied.
    fn applied(&self) -> Index {
        self.machine.applied()
    }

    /// Reloads the state machine after the engine's content has changed.
    fn reread(&mut self, store: Option<restore::RestoredStore>) -> Result<(), DirectoryError> {
        let restored = self.machine.replaced_with(&*self.engine.view()?, store)?;
        (self.machine, self.unfinished) = (restored.machine, restored.unfinished);
        Ok(())
    }

    /// Replaces an engine that is behind `snapshot`, at `index`, with the database that came with
    /// that snapshot.
    fn replaced(
        self,
        config: &Config,
        installer: &Installer,
        snapshot: &raftpb::Snapshot,
        index: u64,
    ) -> Result<Self, DirectoryError> {
        let applied = self.applied();
        tracing::info!(
            "consistent-index" = applied.0,
            "snapshot-index" = index,
            "Recovering from snapshot backend"
        );
        if !installer.has_received(index)? {
            let cause = format!(
                "failed to find database snapshot file (snap: snapshot file doesn't exist): database \
                 file ({} index {applied}) does not match with snapshot (index {index})",
                config.member.data_dir.join("member").display()
            );
            return Err(Finding::new(DamageKind::Engine, cause).into());
        }
        // The install may need the space of other snapshots.
        installer.discard_if(&|of| of != index)?;
        let State { engine, machine, unfinished, has_storage_version, .. } = self;
        // The old engine is closed so that its files can be removed.
        drop(engine);
        let Installed { engine, store } = installer.install_alone(snapshot)?;
        let mut state =
            State { engine, machine, unfinished, has_storage_version, saved_index: None };
        state.reread(store)?;
        tracing::info!(
            "snapshot-index" = index,
            "applied-index" = state.applied().0,
            revision = state.machine.store.now().revision(),
            "installed the database that came with the newest snapshot"
        );
        Ok(state)
    }

    /// Corrects the engine's membership if it differs from the membership that the snapshot and the
    /// WAL yield, because this member's voting must follow the raft log.
    fn repair_members(
        &mut self,
        config: &Config,
        snapshot: &raftpb::Snapshot,
        entries: &[raftpb::Entry],
    ) -> Result<(), DirectoryError> {
        let applied = self.applied();
        let members = self.machine.members.clone();
        let stored = StoredState { applied, term: self.machine.term(), members };
        let membership_repair =
            membership_recovery::repair(&stored, self.has_storage_version, snapshot, entries)
                .map_err(|source| DirectoryError::Members {
                    dir: config.member.data_dir.clone(),
                    source,
                })?;
        if !membership_repair.batch.is_empty() {
            self.engine.commit(&membership_repair.batch, Durability::Durable)?;
            self.reread(None)?;
        }
        if let Some(members) = &membership_repair.members {
            tracing::warn!(
                "applied-index" = applied.0,
                engine = %Votes::of(&stored.members),
                log = %Votes::of(members),
                "the engine had other members than snapshot and WAL give; those of the WAL count"
            );
        }
        Ok(())
    }
}

/// Refuses data written by a newer release, whose format may differ.
fn check_storage_version(config: &Config, stored: &str) -> Result<(), DirectoryError> {
    let ours = server_version();
    match Version::parse(stored) {
        Some(version) if (version.major, version.minor) <= (ours.major, ours.minor) => Ok(()),
        _ => Err(DirectoryError::Refused(format!(
            "data directory {} has storage version {stored:?}, newer than this server's \
             {ETCD_VERSION}: start a newer server",
            config.member.data_dir.display()
        ))),
    }
}

/// Refuses to start if the cluster version is newer than this server's version.
fn check_cluster_version(config: &Config, members: &Membership) -> Result<(), DirectoryError> {
    let ours = server_version();
    match members.cluster_version {
        Some(version) if (version.major, version.minor) > (ours.major, ours.minor) => {
            Err(DirectoryError::Refused(format!(
                "data directory {} is of a cluster of version {version}, newer than this server's {ETCD_VERSION} (invalid \
                 downgrade; server version is lower than determined cluster version): start a newer server, or downgrade \
                 the cluster with it first",
                config.member.data_dir.display()
            )))
        }
        _ => Ok(()),
    }
}

/// Builds the raft node from the recovered state. The entries are moved out of `found`, because
/// there may be many. `seed` randomises the election timeouts.
///
/// # Errors
/// Fails with `Raft` if the parts of the directory are inconsistent.
pub fn restore_node(
    config: &Config,
    found: &mut RecoveredMember,
    seed: u64,
) -> Result<Node, DirectoryError> {
    let recovered = &mut found.recovered;
    if config.backup().is_some() {
        // Include the snapshot's last entry. The backup may end at that entry, which is then needed
        // to match the backup with this log.
        found.log_tail = recovered.start_entry.iter().chain(&recovered.entries).cloned().collect();
    }
    let raft = raft::Config {
        election_ticks: config.raft.election_ticks() as usize,
        pre_vote: config.raft.pre_vote,
        max_inflight: config.memory_plan().appends_in_flight(),
        fast_failover: config.fast_failover,
        leader_priority: config.leader_priority,
        ticks_per_minute: 60_000_u64.div_ceil(config.raft.heartbeat_ms) as usize,
        apply_ahead_bytes: config.apply_ahead_bytes(),
        ..raft::Config::new(found.member_id, seed)
    };
    let restored = raft::RestoredState {
        hard_state: recovered.hard_state,
        conf_state: found.machine.members.conf_state(),
        snapshot: (Index(recovered.start.index()), Term(recovered.start.term())),
        entries: std::mem::take(&mut recovered.entries),
        applied: found.machine.applied(),
    };
    Ok(Node::new(&raft, restored)?)
}

#[cfg(test)]
mod tests {
    use engine_built_in::BuiltIn;
    use engine_memory::Memory;
    use prost::Message;
    use quorate_config::flags::DROP_V2;
    use quorate_core::cluster::membership::MemberRecord;
    use quorate_core::mvcc::encoding::revision_key;
    use quorate_core::snap::SnapName;
    use quorate_core::types::Revision;
    use quorate_proto::mvccpb::KeyValue;
    use quorate_proto::walpb;
    use quorate_storage::disk::OsDisk;

    use super::*;
    use crate::actors::test_support::{CLUSTER, LEADER, LOCAL, Rig, put, transfer};

    /// Creates a data directory whose log holds a received snapshot followed by one entry. Also
    /// returns the snapshot's index.
    fn received(engine: &'static BuiltIn) -> (tempfile::TempDir, Config, SnapDir, u64) {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        config.member.data_dir = dir.path().join("data");
        config.storage.engine = engine;
        let disk: SharedDisk = Arc::new(OsDisk);
        let snapshots = SnapDir::open(disk.clone(), &config.member.snap_dir()).unwrap();
        let snapshot = actix::System::new().block_on(async {
            let mut rig = Rig::start(&dir.path().join("sender"), false);
            rig.found();
            rig.requests(vec![put("a", "1"), put("b", "2")]);
            rig.applied().await;
            transfer(&rig, &snapshots, dir.path()).await
        });
        snapshots.save(&snapshot).unwrap();
        let raftpb::SnapshotMetadata { conf_state, index, term } = snapshot.metadata.unwrap();
        let metadata = walpb::Metadata { node_id: Some(LOCAL), cluster_id: Some(CLUSTER) };
        let mut log = Wal::create(disk, &config.member.wal_dir(), &metadata).unwrap();
        log.replace(&walpb::Snapshot { index: Some(index), term: Some(term), conf_state }).unwrap();
        let entry = raftpb::Entry { term, index: index + 1, ..Default::default() };
        let state = raftpb::HardState { term, vote: 0, commit: index };
        log.append(&[entry], Some(&state)).unwrap();
        log.close().unwrap();
        (dir, config, snapshots, index)
    }

    fn member_storage(config: &Config, snapshots: &SnapDir) -> MemberStorage {
        let disk: SharedDisk = Arc::new(OsDisk);
        let installer = installer(config, &disk, snapshots).unwrap();
        MemberStorage {
            disk,
            snapshots: snapshots.clone(),
            installer,
            wal: WalOptions::default(),
            now: v2::Timestamp(0),
        }
    }

    fn read(config: &Config, snapshots: &SnapDir) -> Result<RecoveredMember, DirectoryError> {
        read_directory(config, &member_storage(config, snapshots), None)
    }

    fn check(found: &mut RecoveredMember, index: u64) {
        assert_eq!(found.machine.applied(), Index(index));
        assert_eq!(found.machine.store.now().live_keys(), 2);
        assert_eq!(found.machine.members.local, MemberId(LOCAL));
        assert_eq!(found.machine.members.cluster_id, ClusterId(CLUSTER));
        assert_eq!((found.recovered.start.index(), found.recovered.entries.len()), (index, 1));
        assert!(restore_node(&Config::default(), found, 1).is_ok());
    }

    #[test]
    fn a_start_installs_the_database_that_came_with_the_newest_snapshot() {
        let (_dir, config, snapshots, index) = received(engine_built_in::DEFAULT);
        // Create the empty engine that the member had before it received the snapshot.
        let disk: SharedDisk = Arc::new(OsDisk);
        drop(installer(&config, &disk, &snapshots).unwrap().open().unwrap());
        check(&mut read(&config, &snapshots).unwrap(), index);
        assert_eq!(snapshots.received_db(index).unwrap(), None, "the engine holds it");
        check(&mut read(&config, &snapshots).unwrap(), index);
    }

    #[test]
    fn a_start_that_finds_the_old_engine_out_of_the_way_installs_again() {
        let (_dir, config, snapshots, index) = received(engine_built_in::DEFAULT);
        let disk: SharedDisk = Arc::new(OsDisk);
        drop(installer(&config, &disk, &snapshots).unwrap().open().unwrap());
        let engine = config.storage.engine.dir(&config.member.data_dir).unwrap();
        std::fs::rename(&engine, engine.with_file_name("engine-redb.replaced")).unwrap();
        check(&mut read(&config, &snapshots).unwrap(), index);
        assert!(!engine.with_file_name("engine-redb.replaced").exists());
    }

    #[test]
    fn whoever_votes_by_snapshot_and_log_votes_whatever_the_engine_says() {
        let (_dir, config, snapshots, index) = received(engine_built_in::DEFAULT);
        let right = read(&config, &snapshots).unwrap().machine.members;
        assert_eq!(right.conf_state().voters, [LOCAL, LEADER]);
        let leader = right.get(MemberId(LEADER)).unwrap().clone();
        let stale = serde_json::to_vec(&MemberRecord { is_learner: true, ..leader }).unwrap();
        let mut batch = engine_api::Batch::default();
        batch.put(Table::Members, MemberId(LEADER).to_string(), stale);
        let disk: SharedDisk = Arc::new(OsDisk);
        let engine = installer(&config, &disk, &snapshots).unwrap().open().unwrap();
        engine.commit(&batch, Durability::Durable).unwrap();
        drop(engine);
        let mut found = read(&config, &snapshots).unwrap();
        check(&mut found, index);
        assert_eq!(found.machine.members, right);
        // The corrected membership was written to the engine.
        let blank = Membership::new(ClusterId(0), MemberId(0), 1);
        let stored = StoredState::read(&*found.engine.view().unwrap(), blank).unwrap();
        assert_eq!(stored.members.conf_state(), right.conf_state());
    }

    #[test]
    fn old_segments_are_read_only_if_the_newest_snapshot_file_is_damaged() {
        let (_dir, config, snapshots, older) = received(engine_built_in::DEFAULT);
        let wal = WalOptions { segment_bytes: 4096, prepare_ahead: false, ..WalOptions::default() };
        let member_storage = MemberStorage { wal, ..member_storage(&config, &snapshots) };
        let newest = older + 30;
        let open = |applied| log::open(&config, &member_storage, Index(applied)).unwrap();
        let log::OpenedWal { mut log, recovered, mut snapshot, .. } = open(older);
        let term = recovered.start.term();
        for index in older + 2..=newest {
            let entry = raftpb::Entry { term, index, data: vec![1; 500].into(), r#type: 0 };
            log.append(&[entry], Some(&raftpb::HardState { term, vote: 0, commit: index }))
                .unwrap();
        }
        snapshot.metadata.as_mut().unwrap().index = newest;
        snapshot.data = "{}".into();
        snapshots.save(&snapshot).unwrap();
        log.save_snapshot(&walpb::Snapshot { index: Some(newest), ..recovered.start }).unwrap();
        log.close().unwrap();

        let RecoveredWal { start, snapshots: records, .. } = open(newest).recovered;
        assert_eq!((start.index(), records.len()), (newest, 1));
        let file = snapshots.dir().join(SnapName { term, index: newest }.to_string());
        std::fs::write(file, "damaged").unwrap();
        std::fs::remove_file(snapshots.dir().with_extension("copy")).unwrap();
        let RecoveredWal { start, entries, .. } = open(newest).recovered;
        assert_eq!((start.index(), entries.len()), (older, 30));
    }

    #[test]
    fn a_directory_of_etcd_needs_no_snapshot_file_while_the_v2_api_is_off() {
        let (_dir, mut config, snapshots, index) = received(engine_built_in::etcds().unwrap());
        let right = read(&config, &snapshots).unwrap().machine;
        let name = SnapName { term: right.term().0, index };
        std::fs::remove_file(snapshots.dir().join(name.to_string())).unwrap();
        std::fs::remove_file(snapshots.dir().with_extension("copy")).unwrap();
        let is_refused = |config: &Config| {
            matches!(read(config, &snapshots), Err(DirectoryError::SnapshotLost { .. }))
        };
        let run_etcd = |config: &Config| {
            quorate_storage::wal::remove_mark(&OsDisk, &config.member.wal_dir()).unwrap()
        };
        assert!(is_refused(&config), "Quorate may have kept keys in that file");
        run_etcd(&config);
        config.listen.v2 = true;
        assert!(is_refused(&config));
        run_etcd(&config);
        config.listen.v2 = false;
        for _ in 0..2 {
            let mut found = read(&config, &snapshots).unwrap();
            check(&mut found, index);
            assert_eq!(found.machine.members, right.members);
        }
    }

    #[test]
    fn without_the_snapshot_file_and_its_copy_nobody_knows_the_keys_of_the_v2_api() {
        let (_dir, mut config, snapshots, index) = received(engine_built_in::DEFAULT);
        let right = read(&config, &snapshots).unwrap().machine;
        snapshots.purge(1, 0).unwrap();
        let file = snapshots.dir().join(SnapName { term: right.term().0, index }.to_string());
        let sound = std::fs::read(&file).unwrap();
        std::fs::write(&file, "damaged").unwrap();
        check(&mut read(&config, &snapshots).unwrap(), index);
        assert!(std::fs::read(&file).unwrap() == sound, "the copy takes its place");

        std::fs::write(&file, "damaged").unwrap();
        std::fs::write(snapshots.dir().with_extension("copy"), "damaged").unwrap();
        let error = read(&config, &snapshots).err().expect("refused").to_string();
        let named = format!("snapshot file {} is missing or damaged", file.display());
        assert!(error.starts_with(&named) && error.contains(DROP_V2), "{error}");
        config.given.v2_deprecation = DROP_V2.to_owned();
        let mut found = read(&config, &snapshots).unwrap();
        check(&mut found, index);
        assert_eq!(found.machine.members, right.members);
        assert!(!found.machine.v2.shown().is_counted());
    }

    /// An engine with a single key, and its saved index in `dir`.
    fn with_index(dir: &Path, key: &'static str, id: u64) -> (Memory, IndexFile) {
        let engine = Memory::new();
        let revision = revision_key(Revision::main(2), false);
        let stored = KeyValue {
            key: key.into(),
            create_revision: 2,
            mod_revision: 2,
            version: 1,
            ..Default::default()
        };
        let mut batch = engine_api::Batch::default();
        batch.put(Table::Key, revision, stored.encode_to_vec());
        engine.commit(&batch, Durability::Buffered).unwrap();
        let blank = Membership::new(ClusterId(0), MemberId(0), 1);
        let restored = StateMachine::restore(&*engine.view().unwrap(), blank, 1, server_version());
        let mut batch = engine_api::Batch::default();
        let index = restored.unwrap().machine.save_index(id, None, &mut batch).unwrap();
        engine.commit(&batch, Durability::Buffered).unwrap();
        let file = IndexFile::beside(Arc::new(OsDisk), &dir.join(key));
        let mut new = file.create().unwrap();
        index.for_each(|piece| new.append(&piece).unwrap());
        new.finish().unwrap();
        (engine, file)
    }

    #[test]
    fn a_start_uses_only_a_whole_index_of_its_own_engine() {
        let dir = tempfile::tempdir().unwrap();
        let (a, of_a) = with_index(dir.path(), "a", 1);
        let (b, of_b) = with_index(dir.path(), "b", 2);
        let check = |engine: &Memory, file: &IndexFile, key: &str, used: bool| {
            let view = engine.view().unwrap();
            let (restored, basis) = read_store(&*view, Some(file)).unwrap();
            assert_eq!(basis.map(|basis| basis.revision), used.then_some(2));
            let now = restored.store.now();
            assert_eq!((now.live_keys(), now.find(key.as_bytes(), 2).is_some()), (1, true));
        };
        check(&a, &of_a, "a", true);
        check(&b, &of_b, "b", true);
        check(&a, &of_b, "a", false);
        check(&b, &of_a, "b", false);
        let whole = std::fs::read(of_a.path()).unwrap();
        std::fs::write(of_a.path(), &whole[..whole.len() - 1]).unwrap();
        check(&a, &of_a, "a", false);
        drop(of_a.create().unwrap());
        std::fs::remove_file(of_a.path()).unwrap();
        check(&a, &of_a, "a", false);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "an unfinished file stays");
    }

    #[test]
    fn an_engine_in_memory_begins_with_the_received_database_each_time() {
        let (_dir, config, snapshots, index) = received(engine_built_in::find("memory").unwrap());
        for _ in 0..2 {
            check(&mut read(&config, &snapshots).unwrap(), index);
            assert!(snapshots.received_db(index).unwrap().is_some());
            snapshots.purge(1, index).unwrap();
        }
    }

    #[test]
    fn without_the_database_the_start_is_refused() {
        let (_dir, config, snapshots, index) = received(engine_built_in::DEFAULT);
        snapshots.release_dbs(index + 1).unwrap();
        let refused = |what: &str| {
            let error = read(&config, &snapshots).err().expect("refused").to_string();
            assert!(error.contains(what), "{error}");
        };
        refused("of the backend is missing");
        let disk: SharedDisk = Arc::new(OsDisk);
        drop(installer(&config, &disk, &snapshots).unwrap().open().unwrap());
        refused("failed to find database snapshot file (snap: snapshot file doesn't exist)");
        refused(&format!("index 0) does not match with snapshot (index {index})"));
    }
}
