//! The steps of a start: from a configuration to a member that is ready to serve.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use engine_api::{Engine, EngineError, Options, Reclaim};
use quorate_discovery::DiscoveryError;

use super::error::StartError;
use super::ports::{self, PortServices};
use super::serve::{Daemon, Listener};
use super::{available_memory, directory, memory, report};
use crate::access::Access;
use crate::actors::exit::Exit;
use crate::actors::integrity::{self, Peers};
use crate::actors::peer_messages;
use crate::actors::raft::{EndQuarantine, RaftActor};
use crate::actors::read_ahead::read_ahead;
use crate::actors::shared::{self, PublishedState, Shared};
use crate::actors::spawn::{Arbiters, Mailbox, task};
use crate::api::grpc;
use crate::api::grpc::maintenance::Maintenance;
use crate::api::listener::{Services, Workers};
use crate::assembly::{
    self, Dependencies, MemberStorage, PeerHandles, RecoveredMember, StartedMember,
};
use crate::auth::token::{SystemClock, Tokens};
use crate::bootstrap::prior_run::InitialMember;
use crate::bootstrap::{self, BootstrapError, Plan, discover};
use crate::config::{Config, ConfigError, Gate, Url, url};
use crate::core::membership::server_version;
use crate::core::mvcc::save_schedule::CHANGES_MIN;
use crate::core::types::{Index, MemberId};
use crate::engines;
use crate::logging::with_causes;
use crate::member::Actors;
use crate::metrics::Metrics;
use crate::peer::client::Dialer;
use crate::peer::context::{self, PeerContext, RaftHandle};
use crate::peer::hashkv::HashClient;
use crate::peer::network::Network;
use crate::peer::raft_routes::PeerHandler;
use crate::peer::snapshot::{FromEngine, Snapshots};
use crate::peer::v2_api_support::Agreement;
use crate::peer::witness::Witness;
use crate::spans::{self, Tracer};
use crate::storage::disk::{OsDisk, SharedDisk};
use crate::storage::initial_log::{FOUNDING_TERM, InitialLog};
use crate::storage::lock::DataDirLock;
use crate::storage::snap_dir::SnapDir;
use crate::storage::wal::{self, WalOptions};
use crate::tls;

/// File descriptors that are kept for everything but client connections.
const RESERVED_FILES: u64 = 150;
/// The most connections to the peer port. A member needs only a few.
const PEER_CONNECTIONS_MAX: usize = 4096;
/// Dialling a peer fails after this and an election timeout together.
const PEER_DIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The most transport threads that a member chooses by itself: more do not help while one thread applies.
const CHOSEN_THREADS_MAX: usize = 8;

/// Starts a member: its actors run, its sockets are bound, and it accepts no connection yet.
///
/// # Errors
/// [`StartError`]. Up to [`bootstrap::initial_log`] the data directory gets only a lock file, and the certificates that
/// `--auto-tls` and `--peer-auto-tls` make.
pub(super) async fn start(config: &Config) -> Result<Daemon, StartError> {
    let mut config = prepare(config)?;
    let tokens = tokens(&config)?;
    let tracer = tracer(&config)?;
    let disk: SharedDisk = Arc::new(OsDisk);
    let plan = plan(&mut config, &disk).await?;
    let mut initial_member = match plan {
        Plan::Restart => check_restart(&config, &disk).await?,
        Plan::NewCluster | Plan::Join => None,
    };
    directory::create(&config.member.data_dir)?;
    let mut lock = directory::lock(&*disk, &config).await?;
    // Binds the ports first: if a port is taken, the log and the engine stay untouched.
    let options = ports::options(&config);
    let sockets = ports::bind(&config, &options)?;
    let dialer = dialer(&config, plan)?;
    let initial_log = match bootstrap::initial_log(&config, plan, &dialer, server_version()).await {
        Ok(initial_log) => initial_log,
        Err(error) => {
            directory::give_back(&config.member.data_dir);
            return Err(match error {
                BootstrapError::Discovery(error) => without_cluster(&config, error),
                error => error.into(),
            });
        }
    };

    let member_storage = member_storage(&config, disk, &mut lock)?;
    let mut found = read_directory(&config, &member_storage, plan, initial_log.as_ref())?;
    defragment(&config, &*found.engine)?;
    if plan == Plan::NewCluster {
        initial_member = InitialMember::of(&found.recovered);
    }
    let revision = found.machine.store.now().revision();
    let initial_member =
        initial_member.map(|initial_member| initial_member.with_revision(revision));
    let founding_revision = initial_member.as_ref().filter(|it| !it.is_alone()).map(|_| revision);
    let mut node = assembly::restore_node(&config, &mut found, shared::random())?;
    node.set_quarantined(initial_member.is_some());
    let shared = share(&config, &found, tracer, founding_revision, initial_log.is_some());
    // Before raft runs: the leases of a leader would run out while their clients cannot reach it.
    if found.saved_index.is_some() {
        let (files, keys) = (found.engine.row_files(), found.machine.store.now().live_keys());
        let is_sole_voter = node.conf_state().voters == [shared.member_id.0];
        read_ahead(files, keys, available_memory::bytes(), is_sole_voter).await;
    }
    let peers: Arc<dyn Peers> =
        Arc::new(HashClient { cluster_id: found.cluster_id, dialer: dialer.clone() });
    if plan == Plan::Restart && config.gates.enabled(Gate::InitialCorruptCheck) {
        let timeout = config.raft.request_timeout();
        let checked = integrity::check_at_start(&shared, &*peers, timeout).await;
        checked.map_err(StartError::Refused)?;
    }

    let log_end = Index(found.recovered.last_index);
    let remotes = std::mem::take(&mut found.remotes);
    let snapshots = member_storage.snapshots.clone();
    let mut arbiters = Arbiters::default();
    let raft_thread = arbiters.start("raft");
    let network = Mailbox::<Network>::new(peer_messages::MAILBOX);
    let (exit, exits) = Exit::new();
    let witness =
        Witness::open(&config, member_storage.disk.clone(), shared.clone(), exit.clone(), &node);
    let parts = Dependencies {
        shared: shared.clone(),
        exit: exit.clone(),
        peers: PeerHandles {
            send: network.addr().recipient(),
            members: network.addr().recipient(),
            thread: Box::new(raft_thread.clone()),
        },
        dialer: dialer.clone(),
        tokens,
        index_changes: CHANGES_MIN,
    };
    let StartedMember { access, actors, wal } =
        assembly::start(&config, member_storage, found, node, parts, &mut arbiters);
    let checks = assembly::Checks {
        member: access.member.clone(),
        shared: shared.clone(),
        actors: actors.clone(),
        dialer: dialer.clone(),
        exit: exit.clone(),
        log_end,
    };
    let agreement = Agreement::new(access.member.clone(), dialer.clone());
    let deps = peer_deps(&config, &shared, &actors, exit, dialer, snapshots, witness.clone());
    let peer_handler = connect_peers(&config, deps, network, remotes, &raft_thread);
    if let Some(initial_member) = initial_member {
        let heartbeat = Duration::from_millis(config.raft.heartbeat_ms);
        task(end_quarantine(
            initial_member,
            peer_handler.net.clone(),
            heartbeat,
            actors.raft.clone(),
        ));
    }

    let offer = PortServices {
        config: &config,
        access: &access,
        services: services(&config, &access, options.receive_max),
        peer_handler,
        agreement: config.listen.v2.then(|| Arc::new(agreement)),
    };
    let listeners = sockets
        .into_iter()
        .map(|socket| Listener { served: offer.on(socket.port), socket })
        .collect();
    let workers = Workers::new(transport_threads(&config, &mut arbiters), connections_max()?);
    // The peer port is served where raft and the peers are, so that a message between members changes no thread.
    let peer_workers = Workers::new(vec![raft_thread], PEER_CONNECTIONS_MAX);
    Ok(Daemon {
        config,
        member: access.member.clone(),
        shared,
        actors,
        peers,
        checks,
        witness,
        wal,
        exits,
        listeners,
        workers,
        peer_workers,
        options,
        arbiters,
        _lock: lock,
    })
}

/// Settles the engine, which may be that of the data directory, and judges the settings that depend on it.
fn prepare(config: &Config) -> Result<Config, StartError> {
    let engine = directory::engine(config);
    let mut config = config.clone();
    if let Ok(engine) = &engine {
        config.storage.engine = engine;
    }
    // The log begins with the settings, also if the next line says why they do not suit.
    report::settings(&config);
    let engine = engine?;
    if engine != engines::DEFAULT && config.given.engine.is_empty() {
        tracing::info!(
            engine = engine.name(),
            "no engine is named: the member goes on with the one whose data lies in its directory"
        );
    }
    Options::new(engine.about, &config.storage.engine_options).map_err(ConfigError::from)?;
    if config.storage.memory_mlock {
        memory::lock()?;
    }
    Ok(config)
}

fn tokens(config: &Config) -> Result<Arc<Tokens>, ConfigError> {
    let ttl = Duration::from_secs(config.auth.token_ttl_s);
    Tokens::new(&config.auth.token, ttl, Box::new(SystemClock::default()))
        .map(Arc::new)
        .map_err(|error| ConfigError::AuthToken(with_causes(&error)))
}

/// Whether the member goes on with its log, founds a cluster or joins one.
async fn plan(config: &mut Config, disk: &SharedDisk) -> Result<Plan, StartError> {
    let plan = Plan::of(config, wal::has_log(&**disk, &config.member.wal_dir())?);
    if plan != Plan::Restart {
        discover::locate(config).await?;
    }
    bootstrap::check_first_start(
        config,
        plan,
        &bootstrap::resolve,
        bootstrap::RESOLVE_TIMEOUT,
        bootstrap::RESOLVE_PAUSE,
    )?;
    Ok(plan)
}

/// Refuses a member that has lost acknowledged writes, before any of its files is opened for writing. Answers a founder
/// that still has to hear from a quorum.
async fn check_restart(
    config: &Config,
    disk: &SharedDisk,
) -> Result<Option<InitialMember>, StartError> {
    let wal_dir = config.member.wal_dir();
    let state = wal::verify_tail(&**disk, &wal_dir)?;
    if state.term != FOUNDING_TERM || config.cluster.force_new {
        return Ok(None);
    }
    let mut initial_member =
        InitialMember::of(&wal::read(&**disk, &wal_dir, |_| Default::default())?);
    if let Some(initial_member) = &mut initial_member {
        initial_member.check(&dialer(config, Plan::Restart)?).await?;
    }
    Ok(initial_member)
}

/// Lets a founder vote if no peer knows an earlier run of it, or stops it.
async fn end_quarantine(
    initial_member: InitialMember,
    net: Arc<PeerContext>,
    heartbeat: Duration,
    raft: Addr<RaftActor>,
) {
    let checked = match initial_member.is_alone() {
        true => initial_member.wait_for_dials(&net, heartbeat).await,
        false => initial_member.wait_for_quorum(&net.dialer).await,
    };
    match checked {
        Ok(()) => raft.do_send(EndQuarantine),
        Err(error) => net.exit.fail("bootstrap", &error),
    }
}

/// The next step of a member that discovery has not brought into a cluster.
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

fn dialer(config: &Config, plan: Plan) -> Result<Dialer, StartError> {
    let patience = PEER_DIAL_TIMEOUT + Duration::from_millis(config.raft.election_ms);
    let mut dialer = Dialer::new(patience, tls::client_for_peers(config, Metrics::global())?);
    if config.gates.enabled(Gate::SetMemberLocalAddr) {
        dialer.from = local_address(config);
    }
    if plan != Plan::Restart {
        dialer.server_name = discover::expected_name(config);
    }
    Ok(dialer)
}

/// The address that other members are dialled from.
fn local_address(config: &Config) -> Option<IpAddr> {
    let address = config.cluster.local_address();
    match address {
        Some(address) => tracing::info!("LocalAddr" = %address, "setting member local address"),
        None => tracing::warn!(
            "advertise-peer-urls" = url::join(&config.cluster.advertise_peer_urls),
            "unable to set a member local address due to lack of suitable local addresses"
        ),
    }
    address
}

fn member_storage(
    config: &Config,
    disk: SharedDisk,
    lock: &mut DataDirLock,
) -> Result<MemberStorage, StartError> {
    let snapshots = SnapDir::open(disk.clone(), &config.member.snap_dir())?;
    if engines::etcds() == Some(config.storage.engine) {
        // It locks its file itself, and would find it locked.
        lock.release_db();
    }
    let installer = assembly::installer(config, &disk, &snapshots)?;
    Ok(MemberStorage {
        disk,
        snapshots,
        installer,
        wal: WalOptions { cached: !config.wal_direct_io(), ..WalOptions::default() },
        now: shared::system_time(),
    })
}

/// Reads the data directory, and makes this member the only one if `--force-new-cluster` asks for it.
fn read_directory(
    config: &Config,
    member_storage: &MemberStorage,
    plan: Plan,
    initial_log: Option<&InitialLog>,
) -> Result<RecoveredMember, StartError> {
    let mut found = assembly::read_directory(config, member_storage, initial_log)?;
    if config.cluster.force_new && plan == Plan::Restart {
        let applied = found.machine.applied();
        bootstrap::force_new_cluster::force(
            &mut found.log,
            &mut found.recovered,
            &found.machine.members,
            applied,
        )?;
    }
    if found.machine.members.removed().any(|id| id == found.member_id) {
        return Err(StartError::Removed);
    }
    Ok(found)
}

/// Gives space back before the member serves, if the configuration asks for it and there is enough to give.
fn defragment(config: &Config, engine: &dyn Engine) -> Result<(), StartError> {
    let threshold = config.storage.bootstrap_defrag_threshold_mib << 20;
    if threshold == 0 {
        return Ok(());
    }
    if engine.about().reclaim == Reclaim::Never {
        tracing::warn!(
            engine = engine.name(),
            "not defragmented before serving: the engine cannot give space back"
        );
        return Ok(());
    }
    let (size, in_use) = (engine.size()?, engine.size_after_reclaim()?);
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
        // On a full disk, for example. The engine goes on with its old file, and so does the member.
        Err(error @ (EngineError::Io { .. } | EngineError::Unusable(_)))
            if engine.view().is_ok() =>
        {
            tracing::warn!(%error, "not defragmented before serving");
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// The tracer of calls, if the configuration asks for tracing.
fn tracer(config: &Config) -> Result<Option<Tracer>, StartError> {
    let tracing = &config.tracing;
    if !tracing.enabled {
        return Ok(None);
    }
    let options = spans::Options {
        address: tracing.address.clone(),
        service_name: tracing.service_name.clone(),
        instance_id: tracing.instance_id.clone(),
        // Checked with the rest of the configuration.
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

/// Publishes the state that was found, for the actors and for metrics.
fn share(
    config: &Config,
    found: &RecoveredMember,
    tracer: Option<Tracer>,
    founding_revision: Option<i64>,
    is_new: bool,
) -> Arc<Shared> {
    let published = PublishedState::of(&found.machine, found.engine.clone(), None);
    let mut shared = Shared::new(found.cluster_id, found.member_id, published);
    shared.tracer = tracer;
    shared.founding_revision = founding_revision;
    shared.committed_at_start = Index(found.recovered.hard_state.commit);
    let shared = Arc::new(shared);
    tracing::info!(
        "cluster-id" = %found.cluster_id,
        "local-member-id" = %found.member_id,
        "commit-index" = found.recovered.hard_state.commit,
        "applied-index" = found.machine.applied().0,
        revision = found.machine.store.now().revision(),
        "{}",
        if is_new { "starting local member" } else { "restarting local member" }
    );
    report::identity(&shared, config);
    shared
}

/// The parts that the network of members is connected to.
fn peer_deps(
    config: &Config,
    shared: &Arc<Shared>,
    actors: &Actors,
    exit: Exit,
    dialer: Dialer,
    snapshots: SnapDir,
    witness: Arc<Witness>,
) -> context::Dependencies {
    let from_engine = FromEngine {
        shared: shared.clone(),
        applier: actors.applier.clone(),
        snapshots: snapshots.clone(),
    };
    context::Dependencies {
        cluster_id: shared.cluster_id,
        local: shared.member_id,
        own_urls: config.cluster.advertise_peer_urls.clone(),
        dialer,
        raft: RaftHandle {
            step: actors.raft.clone().recipient(),
            unreachable: actors.raft.clone().recipient(),
            snapshot_done: actors.raft.clone().recipient(),
        },
        liveness: shared.reachable.clone(),
        exit,
        metrics: Metrics::global(),
        members: shared.published.load().members.clone(),
        witness: Some(witness),
        snapshots: Snapshots::new(Box::new(from_engine), snapshots),
    }
}

/// Starts the members' network on its mailbox. The answer serves the other members' requests.
fn connect_peers(
    config: &Config,
    deps: context::Dependencies,
    mailbox: Mailbox<Network>,
    remotes: Vec<(MemberId, Vec<Url>)>,
    thread: &ArbiterHandle,
) -> Arc<PeerHandler> {
    let net = PeerContext::new(deps, context::Options { read_timeout: config.raft.read_timeout });
    let peer_handler = Arc::new(PeerHandler { net: net.clone(), network: mailbox.addr() });
    mailbox.start_in(thread, move || Network::new(net, remotes));
    peer_handler
}

fn services(config: &Config, access: &Arc<Access>, receive_max: usize) -> Arc<Services> {
    let maintenance = Maintenance::new(access.clone(), config.member.snap_dir());
    let stops_on_defrag = config.gates.enabled(Gate::StopGRPCServiceOnDefrag);
    Arc::new(Services::new(grpc::TonicRoutes::new(
        access,
        maintenance,
        stops_on_defrag,
        receive_max,
    )))
}

fn transport_threads(config: &Config, arbiters: &mut Arbiters) -> Vec<ArbiterHandle> {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let threads = match config.listen.transport_threads {
        // A CPU is left to the actors. They would interrupt a further thread, and wake it for each group.
        0 => (cpus - 1).clamp(1, CHOSEN_THREADS_MAX),
        set => set as usize,
    };
    (0..threads).map(|_| arbiters.start("transport")).collect()
}

/// Connections that the file limit leaves room for. The soft limit is raised to the hard one first: it
/// is low for the sake of programs that use select(2), and etcd's runtime raises it likewise.
fn connections_max() -> Result<usize, StartError> {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    let (mut soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)
        .map_err(|error| StartError::Refused(format!("cannot read the file limit: {error}")))?;
    if soft < hard {
        match setrlimit(Resource::RLIMIT_NOFILE, hard, hard) {
            Ok(()) => soft = hard,
            Err(error) => tracing::warn!(%error, soft, hard, "cannot raise the file limit"),
        }
    }
    if soft <= RESERVED_FILES {
        return Err(StartError::Refused(format!(
            "file descriptor limit of etcd process is too low; please set higher: {soft} is not \
             above {RESERVED_FILES}"
        )));
    }
    Ok(usize::try_from(soft - RESERVED_FILES).unwrap_or(usize::MAX))
}

#[cfg(test)]
mod tests {
    use engine_api::{Batch, Durability, Table};

    use super::*;

    #[test]
    fn options_are_judged_by_the_engine_that_lies_in_the_directory() {
        let dir = tempfile::tempdir().expect("a directory for the test");
        let mut config = Config::default();
        config.member.data_dir = dir.path().to_owned();
        let lmdb = engines::find("lmdb").expect("it is built in");
        let option = lmdb.about.options[0];
        config.storage.engine_options.insert(option.name.into(), option.default.into());

        let refused = prepare(&config).expect_err("a new member has the default engine");
        let text = with_causes(&refused);
        assert!(text.contains(&format!("of engine {}", engines::DEFAULT.name())), "{text}");

        std::fs::create_dir_all(lmdb.dir(dir.path()).expect("it has files")).expect("made");
        let prepared = prepare(&config).expect("the option is one of lmdb");
        assert_eq!(prepared.storage.engine, lmdb);
    }

    #[test]
    fn a_member_starts_even_if_it_cannot_be_defragmented() {
        let dir = tempfile::tempdir().expect("a directory for the test");
        let bbolt = engines::find("bbolt").expect("it is built in");
        let engine = bbolt.open(dir.path(), &Options::defaults(bbolt.about)).expect("it is new");
        for bytes in [4 << 20, 1] {
            let mut batch = Batch::default();
            batch.put(Table::Key, "k", vec![0_u8; bytes]);
            engine.commit(&batch, Durability::Durable).expect("there is space");
        }
        let mut config = Config::default();
        config.storage.bootstrap_defrag_threshold_mib = 1;
        // A directory stands where the copy would be.
        let taken = dir.path().join("db.tmp.reclaim");
        std::fs::create_dir(&taken).expect("made");
        defragment(&config, &*engine).expect("the member starts");
        assert!(engine.size().expect("known") > 4 << 20);
        std::fs::remove_dir(&taken).expect("removed");
        defragment(&config, &*engine).expect("the member starts");
        assert!(engine.size().expect("known") < 1 << 20);
    }
}
