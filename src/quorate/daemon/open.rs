//! Reads and validates the data directory, or creates it. No actor runs yet, so after a failure no
//! file is still open when a repair begins.

use std::sync::Arc;

use engine_api::{Engine, EngineError, EngineExt, Reclaim};
use quorate_config::{Config, Gate, Url};
use quorate_core::cluster::membership::server_version;
use quorate_core::raft::Node;
use quorate_core::types::Index;
use quorate_discovery::DiscoveryError;
use quorate_server::actors::hash_check::{self, Peers};
use quorate_server::assembly::{self, MemberStorage, RecoveredMember};
use quorate_server::bootstrap::prior_run::InitialMember;
use quorate_server::bootstrap::{self, BootstrapError, Plan, discover};
use quorate_server::peer::client::Dialer;
use quorate_server::peer::hashkv::HashClient;
use quorate_server::runtime::damage::EngineFailure;
use quorate_server::runtime::exit::{Exit, Reason};
use quorate_server::runtime::read_ahead::read_ahead;
use quorate_server::scheduler::Scheduler;
use quorate_server::state::shared::{self, PublishedState, Shared};
use quorate_storage::disk::SharedDisk;
use quorate_storage::initial_log::FOUNDING_TERM;
use quorate_storage::lock::DataDirLock;
use quorate_storage::snap_dir::SnapDir;
use quorate_storage::wal::{self, WalOptions};
use quorate_telemetry::spans::{self, Tracer};
use tokio::sync::mpsc;

use super::error::StartError;
use super::start::Process;
use super::{available_memory, directory, report};

/// A member that is about to run.
pub(super) struct OpenedMember {
    pub(super) member_storage: MemberStorage,
    pub(super) found: RecoveredMember,
    pub(super) node: Node,
    pub(super) shared: Arc<Shared>,
    pub(super) exits: mpsc::UnboundedReceiver<Reason>,
    pub(super) peers: Arc<dyn Peers>,
    /// Set for a founding member that has yet to confirm with a quorum that it has not run before.
    pub(super) initial_member: Option<InitialMember>,
}

/// Handles a WAL that an operator has mixed up or copied, before it can be mistaken for damage and
/// repaired.
pub(super) fn check_wal(process: &mut Process) -> Result<(), StartError> {
    let (config, disk): (_, SharedDisk) = (&process.config, process.disk.clone());
    let applied = || {
        let engine = config.storage.engine;
        let home = engine.home(&config.member.data_dir).filter(|home| home.path().exists())?;
        process.lock.release_db();
        directory::applied_index(engine, &home.dir).ok()
    };
    assembly::check_wal_dir(config, &disk, applied)?;
    Ok(assembly::accept_live_copy(config, &disk)?)
}

/// Opens the member in the data directory, which must be locked.
///
/// # Errors
/// [`StartError::finding`] tells whether a repair can help.
pub(super) async fn open(process: &mut Process) -> Result<OpenedMember, StartError> {
    let (config, dialer) = (&process.config, &process.dialer);
    let disk = &(process.disk.clone() as SharedDisk);
    let plan = Plan::of(config, wal::has_log(&**disk, &config.member.wal_dir())?);
    let mut initial_member = match plan {
        Plan::Restart => check_restart(config, disk, dialer).await?,
        Plan::NewCluster | Plan::Join => None,
    };
    let initial_log = match bootstrap::initial_log(config, plan, dialer, server_version()).await {
        Ok(initial_log) => initial_log,
        // The directory is not cleaned up, because the repair needs its lock.
        Err(error) if error.finding().is_some() => return Err(error.into()),
        Err(error) => {
            directory::give_back(&config.member.data_dir);
            return Err(match error {
                BootstrapError::Discovery(error) => without_cluster(config, error),
                error => error.into(),
            });
        }
    };

    let mut member_storage = member_storage(config, disk.clone(), &mut process.lock)?;
    member_storage.installer = member_storage.installer.with_received(process.received.clone());
    let mut found = assembly::recover_member(config, &member_storage, initial_log.as_ref())?;
    if found.machine.members.removed().any(|id| id == found.member_id) {
        return Err(StartError::Removed);
    }
    defragment(config, &*found.engine)?;
    if plan == Plan::NewCluster {
        initial_member = InitialMember::of(&found.recovered);
    }
    let revision = found.machine.store.now().revision();
    let initial_member = initial_member.map(|initial_member| {
        initial_member.with_revision(revision).with_restore(found.lineage.restore)
    });
    let founding_revision = initial_member.as_ref().filter(|it| !it.is_alone()).map(|_| revision);
    let mut node = assembly::restore_node(config, &mut found, shared::random())?;
    node.set_quarantined(initial_member.is_some());
    let (exit, exits) = Exit::new();
    // An earlier attempt to open the member may have consumed the first tracer.
    let tracer = process.tracer.take().map_or_else(|| tracer(config), |it| Ok(Some(it)))?;
    let shared = share(config, &found, exit, tracer, founding_revision, initial_log.is_some());
    // Read ahead before raft starts. Otherwise a leader's leases would expire while their clients
    // cannot reach it.
    if found.saved_index.is_some() {
        let (files, keys) = (found.engine.row_files(), found.machine.store.now().live_keys());
        let is_sole_voter = node.conf_state().voters == [shared.member_id.0];
        read_ahead(files, keys, available_memory::bytes(), is_sole_voter).await;
    }
    let peers: Arc<dyn Peers> =
        Arc::new(HashClient { cluster_id: found.cluster_id, dialer: dialer.clone() });
    if plan == Plan::Restart && config.gates.enabled(Gate::InitialCorruptCheck) {
        let timeout = config.raft.request_timeout();
        let checked = hash_check::check_at_start(&shared, &*peers, timeout).await;
        checked.map_err(|text| {
            shared.exit.finding().map_or(StartError::Refused(text), StartError::Damaged)
        })?;
    }
    Ok(OpenedMember { member_storage, found, node, shared, exits, peers, initial_member })
}

/// Rejects a member that has lost acknowledged writes, before any of its files is opened for
/// writing. Returns `Some` for a founding member that has yet to check with a quorum.
async fn check_restart(
    config: &Config,
    disk: &SharedDisk,
    dialer: &Dialer,
) -> Result<Option<InitialMember>, StartError> {
    let wal_dir = config.member.wal_dir();
    let state = wal::verify_tail(&**disk, &wal_dir);
    if matches!(state, Err(wal::WalError::Truncated { .. })) {
        assembly::note_lost_end(config, disk)?;
    }
    let state = state?;
    if state.term != FOUNDING_TERM || config.cluster.force_new {
        return Ok(None);
    }
    let mut initial_member =
        InitialMember::of(&wal::read(&**disk, &wal_dir, |_| Default::default())?);
    if let Some(initial_member) = &mut initial_member {
        initial_member.check(dialer).await?;
    }
    Ok(initial_member)
}

/// Handles a failed discovery: falls back to proxy mode if the cluster is full and the
/// configuration allows it, and otherwise fails.
fn without_cluster(config: &Config, error: DiscoveryError) -> StartError {
    if let DiscoveryError::Full { cluster } = &error
        && config.discovery.becomes_proxy
        && let Ok(peers) = discover::full(cluster)
    {
        tracing::warn!(%error, "discovery cluster is full, falling back to proxy");
        return StartError::BecomeProxy(peers.iter().map(Url::to_string).collect());
    }
    report::discovery_failed(config, &error);
    BootstrapError::Discovery(error).into()
}

pub(super) fn wal_options(config: &Config) -> WalOptions {
    let mut options = WalOptions {
        cached: !config.wal_direct_io(),
        saves_space: super::space::is_wal_low(config),
        ..WalOptions::default()
    };
    if !quorate_storage::disk::gains_from_zeros(&config.member.wal_dir()) {
        options.zero_ahead_bytes = 0;
    }
    // Tests start thousands of members, and two segments of 64 MB would be most of each start.
    if cfg!(debug_assertions)
        && let Ok(bytes) = std::env::var("TEST_WAL_SEGMENT_BYTES")
    {
        options.segment_bytes = bytes.parse().expect("TEST_WAL_SEGMENT_BYTES is a number");
    }
    options
}

fn member_storage(
    config: &Config,
    disk: SharedDisk,
    lock: &mut DataDirLock,
) -> Result<MemberStorage, StartError> {
    let snapshots = SnapDir::open(disk.clone(), &config.member.snap_dir())?;
    if engine_built_in::etcds() == Some(config.storage.engine) {
        // This engine locks its file itself, and would fail while we hold the lock.
        lock.release_db();
    }
    let installer = assembly::installer(config, &disk, &snapshots)?;
    Ok(MemberStorage {
        disk,
        snapshots,
        installer,
        wal: wal_options(config),
        now: shared::system_time(),
    })
}

/// Defragments before the member serves, if that is configured and the reclaimable space reaches
/// the threshold.
fn defragment(config: &Config, engine: &dyn Engine) -> Result<(), StartError> {
    let threshold = config.storage.bootstrap_defrag_threshold_mib << 20;
    if threshold == 0 {
        return Ok(());
    }
    if engine.about().reclaim == Reclaim::Never {
        tracing::warn!(
            engine = engine.about().name,
            "not defragmented before serving: the engine cannot give space back"
        );
        return Ok(());
    }
    let engine_api::Space { size, after_reclaim: in_use, .. } = engine.space()?;
    if size.saturating_sub(in_use) < threshold {
        tracing::info!(
            "current-db-size-bytes" = size,
            "current-db-size-in-use-bytes" = in_use,
            "bootstrap-defrag-threshold-bytes" = threshold,
            "Skipping defragmentation"
        );
        return Ok(());
    }
    match engine.reclaim_alone() {
        Ok(reclaimed) => tracing::info!(
            before = reclaimed.before,
            after = reclaimed.after,
            "defragmented before serving"
        ),
        // This happens on a full disk, for example. The engine keeps its old file, so the member
        // can still start.
        Err(error @ (EngineError::Io { .. } | EngineError::Unusable(_)))
            if !error.is_damage() && engine.view().is_ok() =>
        {
            tracing::warn!(%error, "not defragmented before serving");
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// Starts the request tracer, if tracing is enabled.
pub(super) fn tracer(config: &Config) -> Result<Option<Tracer>, StartError> {
    let tracing = &config.tracing;
    if !tracing.enabled {
        return Ok(None);
    }
    let options = spans::Options {
        address: tracing.address.clone(),
        service_name: tracing.service_name.clone(),
        instance_id: tracing.instance_id.clone(),
        // The rate has already been validated with the rest of the configuration.
        per_million: tracing.sampling_rate.unsigned_abs(),
    };
    let tracer = Tracer::start(&options).map_err(|error| StartError::Refused(error.to_string()))?;
    tracing::debug!(
        address = tracing.address,
        "service-name" = tracing.service_name,
        "service-instance-id" = tracing.instance_id,
        "sampling-rate" = tracing.sampling_rate,
        "distributed tracing enabled"
    );
    Ok(Some(tracer))
}

/// Publishes the recovered state to the actors and the metrics.
fn share(
    config: &Config,
    found: &RecoveredMember,
    exit: Exit,
    tracer: Option<Tracer>,
    founding_revision: Option<i64>,
    is_new: bool,
) -> Arc<Shared> {
    let published = PublishedState::of(&found.machine, found.engine.clone(), None);
    let mut shared = Shared::new(found.cluster_id, found.member_id, published);
    shared.exit = exit;
    shared.lineage = found.lineage;
    shared.scheduler = Scheduler::new(config.memory_plan(), true);
    shared.tracer = tracer;
    shared.hold = config.hold();
    shared.founding_revision = founding_revision;
    shared.committed_at_start = Index(found.recovered.hard_state.commit);
    let shared = Arc::new(shared);
    tracing::info!(
        "cluster-id" = %found.cluster_id,
        "local-member-id" = %found.member_id,
        "commit-index" = found.recovered.hard_state.commit,
        "applied-index" = found.machine.applied().0,
        revision = found.machine.store.now().revision(),
        "memory-budget-bytes" = shared.scheduler.plan().total,
        "{}",
        if is_new { "starting local member" } else { "restarting local member" }
    );
    report::identity(&shared, config);
    shared
}

#[cfg(test)]
mod tests {
    use engine_api::{Batch, Durability, Options, Table};

    use super::*;

    #[test]
    fn a_member_starts_even_if_it_cannot_be_defragmented() {
        let dir = tempfile::tempdir().expect("a directory for the test");
        let bbolt = engine_built_in::find("bbolt").expect("it is built in");
        let engine = bbolt.open(dir.path(), &Options::defaults(bbolt.about)).expect("it is new");
        for bytes in [4 << 20, 1] {
            let mut batch = Batch::default();
            batch.put(Table::Key, "k", vec![0_u8; bytes]);
            engine.commit(&batch, Durability::Durable).expect("there is space");
        }
        let mut config = Config::default();
        config.storage.bootstrap_defrag_threshold_mib = 1;
        // A directory blocks the path of the defragmented copy.
        let taken = dir.path().join("db.tmp.reclaim");
        std::fs::create_dir(&taken).expect("made");
        defragment(&config, &*engine).expect("the member starts");
        assert!(engine.space().expect("known").size > 4 << 20);
        std::fs::remove_dir(&taken).expect("removed");
        defragment(&config, &*engine).expect("the member starts");
        assert!(engine.space().expect("known").size < 1 << 20);
    }
}
