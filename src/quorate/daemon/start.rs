//! The startup sequence: locks the data directory, binds the ports, and opens the member, repairing
//! it whenever it is found damaged.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use engine_api::Options;
use engine_built_in::BuiltIn;
use quorate_config::{Config, ConfigError, Gate, url};
use quorate_core::repair::Finding;
use quorate_server::actors::backup::Destination;
use quorate_server::api::listener::{ListenerServices, Workers};
use quorate_server::audit::AuditLog;
use quorate_server::auth::token::{SystemClock, Tokens};
use quorate_server::bootstrap::{self, Plan, discover};
use quorate_server::peer::client::Dialer;
use quorate_server::repair::{self, Repair};
use quorate_server::state::shared;
use quorate_server::{assembly, tls};
use quorate_storage::disk::SharedDisk;
use quorate_storage::disk::{OsDisk, PinnedDisk};
use quorate_storage::forced_file::ForcedFile;
use quorate_storage::install::ReceivedEngines;
use quorate_storage::lock::DataDirLock;
use quorate_storage::repair::Marks;
use quorate_storage::snap_dir::SnapDir;
use quorate_storage::wal;
use quorate_telemetry::logging::with_causes;
use quorate_telemetry::metrics::Metrics;
use quorate_telemetry::spans::Tracer;
use tokio::sync::mpsc;

use super::error::StartError;
use super::founding_record::FoundingRecord;
use super::listeners::{Failures, Listeners};
use super::ports::{self, Port, Socket};
use super::restart::Restart;
use super::serve::Daemon;
use super::standby::Standby;
use super::{crash, directory, launch, memory, open, reexec, report, space};

/// The timeout for dialling a peer is this plus one election timeout.
const PEER_DIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The resources that the process acquires before any repair, and holds until it exits.
pub(super) struct Process {
    pub(super) config: Config,
    pub(super) disk: Arc<PinnedDisk>,
    pub(super) lock: DataDirLock,
    pub(super) sockets: Arc<[Socket]>,
    pub(super) dialer: Dialer,
    pub(super) tracer: Option<Tracer>,
    pub(super) audit: Option<Arc<AuditLog>>,
    pub(super) restart: Arc<Restart>,
    /// Carries the key index of a repair's copy to the start that follows.
    pub(super) received: ReceivedEngines,
    /// Set from the first repair until the member is ready.
    pub(super) standby: Option<Standby>,
    pub(super) listener_failures: Failures,
    pub(super) failed_listeners: mpsc::UnboundedReceiver<std::io::Error>,
}

/// Starts a member. On return, its actors are running and its sockets are bound, but it does not
/// serve clients yet.
///
/// # Errors
/// Any [`StartError`]. Before [`bootstrap::initial_log`], the only files written to the data
/// directory are a lock file and the certificates that `--auto-tls` and `--peer-auto-tls` generate.
pub(super) async fn start(config: &Config) -> Result<Daemon, StartError> {
    let mut inherited = reexec::take_inherited();
    let mut config = config.clone();
    // After a re-exec, the files from which the engine would be detected may be gone.
    config.storage.engine = inherited.engine.unwrap_or(config.storage.engine);
    let has_force_flag = config.cluster.force_new;
    Metrics::global().started_forced.set(f64::from(has_force_flag));
    let is_reexec = inherited.execs > 0;
    // After a re-exec, `--force-new-cluster` has already been applied, and the cluster may have
    // grown since.
    config.cluster.force_new &= !is_reexec;
    let config = prepare(&config)?;
    let tokens = tokens(&config)?;
    let backup = Destination::of(&config).map_err(StartError::Refused)?;
    let limits = assembly::limits_file(&config).map_err(StartError::Refused)?;
    let mut finding = inherited.finding.take();
    let mut process = Process::new(config, inherited).await?;
    space::make_room(&process.config, &(process.disk.clone() as _));
    space::warn_of_small_disk(&process.config);
    if !is_reexec {
        process.config.cluster.force_new =
            assembly::is_force_due(&process.config, &(process.disk.clone() as _))?;
    }
    let marks = Marks::new(process.disk.clone(), &process.config.member.data_dir);
    repair::report_history(&*process.disk, &process.config.member.data_dir);
    open::check_wal(&mut process)?;
    let mut retry = space::Retry::new();
    loop {
        // The damage marker on disk may record more severe damage than `finding`.
        finding = marks.read()?.into_iter().chain(finding).max_by_key(|finding| finding.kind);
        if let Some(finding) = finding {
            process.repair(finding).await?;
        }
        finding = match open::open(&mut process).await {
            Ok(opened) => {
                if has_force_flag {
                    let data_dir = &process.config.member.data_dir;
                    super::forcing::follow(ForcedFile::new(Arc::new(OsDisk), data_dir));
                }
                return launch::launch(process, opened, tokens, backup, limits);
            }
            Err(error) if error.finding().is_some() => error.finding(),
            Err(error) => {
                let disk = process.disk.clone() as _;
                space::wait_for_room(&process.config, &disk, &mut retry, error).await?;
                // A first start may have written its WAL by now, and must not force it.
                if process.config.cluster.force_new {
                    process.config.cluster.force_new =
                        assembly::is_force_due(&process.config, &(process.disk.clone() as _))?;
                }
                None
            }
        };
    }
}

impl Process {
    /// Locks the data directory and binds the ports. This comes before any check for damage,
    /// because the files of a running member would look damaged.
    async fn new(mut config: Config, inherited: reexec::Inherited) -> Result<Self, StartError> {
        let tracer = open::tracer(&config)?;
        let data_dir = config.member.data_dir.clone();
        let disk = PinnedDisk::new(Arc::new(OsDisk), &data_dir, &config.member.wal_dir());
        let marks = Marks::new(disk.clone(), &data_dir);
        // An error is ignored here, because the check is repeated under the lock.
        let plan =
            Plan::of(&config, wal::has_log(&*disk, &config.member.wal_dir()).unwrap_or(true));
        if plan != Plan::Restart && inherited.execs == 0 && !matches!(marks.read(), Ok(Some(_))) {
            discover::locate(&mut config).await?;
            bootstrap::check_first_start(
                &config,
                plan,
                &bootstrap::resolve,
                bootstrap::RESOLVE_TIMEOUT,
                bootstrap::RESOLVE_PAUSE,
            )?;
        }
        directory::create(&data_dir)?;
        let lock = directory::lock(&*disk, &config).await?;
        // If a port is taken, the WAL and the engine stay untouched.
        let acquire = || -> Result<_, StartError> {
            let sockets: Arc<[Socket]> = ports::bind(&config, inherited.sockets)?.into();
            Ok((sockets, dialer(&config, plan)?, audit_log(&config)?))
        };
        // Talos takes a directory with any file for that of a member that has joined.
        let (sockets, dialer, audit) =
            acquire().inspect_err(|_| directory::give_back(&data_dir))?;
        if let Some(record) = FoundingRecord::of(&config) {
            // A member that has a WAL must not found a cluster either, should it lose the WAL now.
            config.allow_new_cluster =
                plan == Plan::NewCluster && record.allows_founding(&config, &dialer).await;
        }
        let restart =
            Restart::new(disk.clone(), marks, config.storage.engine, &sockets, inherited.execs);
        if let Some(home) = config.storage.engine.home(&data_dir)
            && let Err(error) = crash::watch_engine(home.path(), restart.clone())
        {
            tracing::warn!(%error, "a crash of the storage engine will not lead to a repair");
        }
        let (listener_failures, failed_listeners) = mpsc::unbounded_channel();
        Ok(Process {
            config,
            disk,
            lock,
            sockets,
            dialer,
            tracer,
            audit,
            restart,
            standby: None,
            received: ReceivedEngines::default(),
            listener_failures,
            failed_listeners,
        })
    }

    /// Repairs the member by copying a peer's data. Waits for as long as a peer might still provide
    /// a copy.
    async fn repair(&mut self, finding: Finding) -> Result<(), StartError> {
        if self.standby.is_none() {
            self.standby =
                Some(Standby::start(&self.config, &self.sockets, self.listener_failures.clone())?);
        }
        // Look the peers up again, because the damaged files may no longer list them.
        if let Err(error) = discover::locate(&mut self.config).await {
            tracing::warn!(%error, "cannot look up the peers for a repair");
        }
        // Release the lock on the database file, because the repair opens and moves that file.
        self.lock.release_db();
        let repair = Repair::new(self.repair_deps()?, finding);
        let workers = Workers::new(vec![Arbiter::current()], ports::peer_connections_max()?);
        let peers = Listeners::new(Arbiter::current(), workers, self.listener_failures.clone());
        for socket in self.sockets.iter().filter(|socket| socket.port == Port::Peer) {
            peers.accept(socket, ListenerServices { grpc: None, http: Some(repair.router()) });
        }
        let repaired = tokio::select! {
            repaired = repair.run() => repaired,
            moved = assembly::watch_paths(self.disk.clone()) => return Err(moved.into()),
            Some(error) = self.failed_listeners.recv() => return Err(StartError::Listener(error)),
        };
        peers.retire().await;
        self.disk.check()?;
        repaired.map(drop).map_err(|error| {
            directory::give_back(&self.config.member.data_dir);
            match error.is_removed() {
                true => StartError::Removed,
                false if self.config.cluster.force_new => StartError::Refused(with_causes(&error)),
                false => StartError::Unrepaired(with_causes(&error)),
            }
        })
    }

    fn repair_deps(&self) -> Result<repair::Dependencies, StartError> {
        let (config, disk) = (&self.config, self.disk.clone() as SharedDisk);
        let snapshots = SnapDir::at(disk.clone(), &config.member.snap_dir());
        let installer = assembly::installer(config, &disk, &snapshots)?;
        Ok(repair::Dependencies {
            config: config.clone(),
            disk,
            installer: installer.with_received(self.received.clone()),
            wal: open::wal_options(config),
            dialer: self.dialer.clone(),
            token: shared::random(),
            now: shared::system_time(),
            free_bytes: engine_shared::files::free_bytes,
        })
    }
}

/// Determines the engine, possibly from the data directory, and validates the settings that depend
/// on it.
fn prepare(config: &Config) -> Result<Config, StartError> {
    let engine = directory::engine(config);
    let mut config = config.clone();
    if let Ok(engine) = &engine {
        config.storage.engine = engine;
    }
    // The settings are always logged first, even if the next log line rejects them.
    report::settings(&config);
    let engine = engine?;
    if is_adopted(&config, engine) {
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

/// Whether only the files in the data directory explain why the member uses `engine`.
fn is_adopted(config: &Config, engine: &BuiltIn) -> bool {
    config.given.engine.is_empty()
        && directory::has_engine(&config.member.data_dir)
        && (engine != engine_built_in::DEFAULT || config.wants_etcd_files())
}

pub(super) fn tokens(config: &Config) -> Result<Arc<Tokens>, ConfigError> {
    let ttl = Duration::from_secs(config.auth.token_ttl_s);
    Tokens::new(&config.auth.token, ttl, Box::new(SystemClock::default()))
        .map(Arc::new)
        .map_err(|error| ConfigError::AuthToken(with_causes(&error)))
}

fn audit_log(config: &Config) -> Result<Option<Arc<AuditLog>>, StartError> {
    let Some(settings) = config.audit() else { return Ok(None) };
    let path = settings.path.display();
    let log = AuditLog::open(settings, &config.member.name, Metrics::global()).map_err(|error| {
        StartError::Refused(format!(
            "cannot open audit log {path}: {error}; --audit-log has to name a file that this user may write"
        ))
    })?;
    tracing::info!(%path, reads = settings.reads, strict = settings.strict, "opened audit log");
    Ok(Some(log))
}

pub(super) fn dialer(config: &Config, plan: Plan) -> Result<Dialer, StartError> {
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

/// Returns the local address from which to dial peers.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_repair_keeps_its_engine() {
        for (name, kept) in [("lmdb", "engine-lmdb"), ("bbolt", "snap/db")] {
            let dir = tempfile::tempdir().expect("a directory for the test");
            let mut config = Config::default();
            config.member.data_dir = dir.path().to_owned();
            std::fs::create_dir_all(dir.path().join("member/damaged").join(kept)).expect("made");
            assert_eq!(prepare(&config).expect("it is valid").storage.engine.name(), name);
        }
    }

    #[test]
    fn under_the_name_etcd_only_an_existing_directory_has_an_engine_to_adopt() {
        for engine in [engine_built_in::DEFAULT, engine_built_in::etcds().expect("it is built in")]
        {
            let dir = tempfile::tempdir().expect("a directory for the test");
            let mut config = Config::default();
            config.member.data_dir = dir.path().to_owned();
            config.is_called_etcd = true;
            assert!(!is_adopted(&config, engine));
            let home = engine.home(dir.path()).expect("it has files");
            std::fs::create_dir_all(&home.dir).expect("made");
            if home.file.is_some() {
                std::fs::write(home.path(), "data").expect("written");
            }
            assert!(is_adopted(&config, engine), "{}", engine.name());
        }
    }

    #[test]
    fn options_are_judged_by_the_engine_that_lies_in_the_directory() {
        let dir = tempfile::tempdir().expect("a directory for the test");
        let mut config = Config::default();
        config.member.data_dir = dir.path().to_owned();
        let lmdb = engine_built_in::find("lmdb").expect("it is built in");
        let option = lmdb.about.options[0];
        config.storage.engine_options.insert(option.name.into(), option.default.into());

        let refused = prepare(&config).expect_err("a new member has the default engine");
        let text = with_causes(&refused);
        assert!(text.contains(&format!("of engine {}", engine_built_in::DEFAULT.name())), "{text}");

        std::fs::create_dir_all(lmdb.dir(dir.path()).expect("it has files")).expect("made");
        let prepared = prepare(&config).expect("the option is one of lmdb");
        assert_eq!(prepared.storage.engine, lmdb);
    }
}
