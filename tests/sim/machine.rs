//! A machine: a disk, and at times a member that runs on it, with all of its actors.
//!
//! Each thread of the member is a [`LocalSet`]. The world polls the threads one after the other, in an order from the
//! seed. A thread that is not polled for a while stands for a thread that hangs. If no thread is polled, the whole
//! process hangs.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Wake};
use std::time::Duration;

use engine_api::EngineError;
use futures_util::task::AtomicWaker;
use quorate::access::Access;
use quorate::actors::exit::{Exit, Reason};
use quorate::actors::peer_messages::MAILBOX;
use quorate::actors::shared::{PublishedState, Shared};
use quorate::actors::spawn::{Mailbox, Thread, Threads};
use quorate::assembly::{self, Dependencies, MemberStorage, PeerHandles, StartedMember};
use quorate::auth::token::{Clock, Tokens};
use quorate::bootstrap::join;
use quorate::config::{AuthToken, ClusterState, Config, Gate, Url};
use quorate::core::membership::server_version;
use quorate::core::types::{Index, MemberId, Uptime};
use quorate::core::v2::Timestamp;
use quorate::engines::Home;
use quorate::logging::with_causes;
use quorate::member::Actors;
use quorate::metrics::Metrics;
use quorate::peer::client::Dialer;
use quorate::peer::context::{self, PeerContext, RaftHandle};
use quorate::peer::hashkv::HashClient;
use quorate::peer::snapshot::{FromEngine, Snapshots};
use quorate::storage::disk::MemDisk;
use quorate::storage::initial_log::{InitialLog, founders, initial_log, own};
use quorate::storage::install::{Installer, OpenEngine};
use quorate::storage::snap_dir::SnapDir;
use quorate::storage::wal::{self, WalOptions};
use tokio::sync::mpsc;
use tokio::task::LocalSet;
use tokio::time::Instant;

use crate::engine::{Shelf, shared};
use crate::history::Seen;
use crate::network::{Network, Wire, accept};
use crate::scenario::age;

/// The index is saved after so few changes that a short life has starts with it and without it.
const INDEX_CHANGES: u64 = 20;

/// Whether a thread has work.
#[derive(Default)]
struct Ready {
    now: AtomicBool,
    world: AtomicWaker,
}

impl Wake for Ready {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.now.store(true, Ordering::Relaxed);
        self.world.wake();
    }
}

/// A thread of a member.
pub struct Loop {
    pub name: &'static str,
    pub tasks: LocalSet,
    ready: Arc<Ready>,
    /// The thread does no work before this time.
    pub stopped_until: Cell<Option<Instant>>,
}

impl Loop {
    fn new(name: &'static str) -> Self {
        // The thread starts as ready, because a set that was never polled wakes no task.
        let ready = Arc::new(Ready { now: AtomicBool::new(true), ..Ready::default() });
        Loop { name, tasks: LocalSet::new(), ready, stopped_until: Cell::new(None) }
    }

    /// Polls the ready tasks of this thread. Most threads are idle most of the time.
    pub fn poll(&self, context: &mut Context<'_>, now: Instant) {
        self.ready.world.register(context.waker());
        let stopped = self.stopped_until.get().is_some_and(|until| until > now);
        if stopped || !self.ready.now.swap(false, Ordering::Relaxed) {
            return;
        }
        // The set runs its tasks when something in it is polled, which here never ends.
        let nothing = pin!(self.tasks.run_until(pending::<()>()));
        let _ = nothing.poll(&mut Context::from_waker(&self.ready.clone().into()));
    }
}

#[derive(Clone)]
struct Handle(Rc<Loop>);

impl Thread for Handle {
    fn run(&self, start: Box<dyn FnOnce() + Send>) {
        self.0.tasks.spawn_local(async move { start() });
    }
}

/// The threads of a member.
#[derive(Default)]
struct Loops(Vec<Rc<Loop>>);

impl Loops {
    fn start(&mut self, name: &'static str) -> Rc<Loop> {
        self.0.push(Rc::new(Loop::new(name)));
        self.0.last().expect("one was added").clone()
    }
}

impl Threads for Loops {
    fn thread(&mut self, name: &'static str) -> Box<dyn Thread> {
        Box::new(Handle(self.start(name)))
    }
}

/// The calendar clock of a machine. It may be set to any time.
#[derive(Clone, Default)]
struct Calendar(Arc<AtomicU64>);

impl Calendar {
    /// A clock that is right: what expires before the year 2000 never expires by the v2 API.
    fn today() -> Self {
        Calendar(Arc::new(AtomicU64::new(1_800_000_000_000)))
    }

    fn unix_ms(&self) -> u64 {
        self.0.load(Ordering::Relaxed).wrapping_add(age().as_millis() as u64)
    }

    fn set(&self, unix_ms: u64) {
        self.0.store(unix_ms.wrapping_sub(age().as_millis() as u64), Ordering::Relaxed);
    }
}

/// A machine's clocks, for tokens.
struct WorldClock {
    started: Instant,
    calendar: Calendar,
}

impl Clock for WorldClock {
    fn uptime(&self) -> Uptime {
        Uptime(self.started.elapsed().as_millis() as u64)
    }

    fn unix_s(&self) -> u64 {
        self.calendar.unix_ms() / 1000
    }
}

/// A member that runs.
pub struct Process {
    pub threads: Vec<Rc<Loop>>,
    /// The thread that serves the calls of clients.
    pub transport: Rc<Loop>,
    pub access: Arc<Access>,
    /// The state that the member's actors publish.
    pub shared: Arc<Shared>,
    pub actors: Actors,
    exits: RefCell<mpsc::UnboundedReceiver<Reason>>,
    /// The state that was looked at last.
    pub looked_at: RefCell<Option<Arc<PublishedState>>>,
    pub seen: Cell<Seen>,
    /// Whether its start has used a saved index.
    pub has_resumed: bool,
}

impl Process {
    /// Why the member wants to end, if it does.
    pub fn wants_to_end(&self) -> Option<Reason> {
        self.exits.borrow_mut().try_recv().ok()
    }
}

/// Why a member does not start.
#[derive(thiserror::Error, Debug)]
#[error("{0}")]
pub struct StartError(String);

impl StartError {
    fn of(error: &dyn std::error::Error) -> Self {
        StartError(with_causes(error))
    }
}

/// A machine: its disk, its clock, and the member that runs on it.
pub struct Machine {
    pub name: String,
    pub disk: MemDisk,
    engines: Shelf,
    config: Config,
    pub process: Option<Rc<Process>>,
    /// Whether its member has learned of its removal from the cluster. Such a member does not run any more.
    pub removed: bool,
    calendar: Calendar,
    /// Whether the machine has no battery for its clock, which then shows the same date at each start.
    pub forgets_date: bool,
}

/// The URL at which other members reach the machine's member.
fn peer_url(name: &str) -> Url {
    Url::parse(&format!("http://{name}:2380")).expect("a name makes a URL")
}

impl Machine {
    /// A machine with an empty disk, for a member of a cluster that `others` belong to as well.
    pub fn new(name: &str, members: &[String], joins: bool) -> Machine {
        let mut config = Config::default();
        config.member.name = name.to_owned();
        config.member.data_dir = PathBuf::from("/data");
        config.cluster.advertise_peer_urls = vec![peer_url(name)];
        config.cluster.initial =
            members.iter().map(|name| (name.clone(), vec![peer_url(name)])).collect();
        config.cluster.token = "simulated".to_owned();
        if joins {
            config.cluster.state = ClusterState::Existing;
        }
        // Small, so that a short life sees all of it happen.
        config.raft.snapshot_count = 60;
        config.raft.snapshot_catchup_entries = 20;
        config.storage.batch_limit = 40;
        config.compaction.batch_limit = 10;
        config.auth.token = AuthToken::Simple;
        config.auth.bcrypt_cost = 4;
        config.lease_checkpoint_interval = Duration::from_secs(1);
        Machine {
            name: name.to_owned(),
            disk: MemDisk::new(),
            engines: Shelf::default(),
            config,
            process: None,
            removed: false,
            calendar: Calendar::today(),
            forgets_date: false,
        }
    }

    /// A machine with an empty disk in the place of this one. Its member joins the running cluster of `members`.
    pub fn heir(&self, name: &str, members: &[String]) -> Machine {
        let mut heir = Machine::new(name, members, true);
        heir.config.gates = self.config.gates;
        heir
    }

    /// Switches all feature gates on or off.
    pub fn set_gates(&mut self, on: bool) {
        for gate in Gate::ALL {
            self.config.gates.set(*gate, on);
        }
    }

    /// Whether the log gets checkpoints of leases.
    pub fn has_checkpoints(&self) -> bool {
        self.config.gates.enabled(Gate::LeaseCheckpoint)
    }

    /// Sets the clock that tells the date.
    pub fn set_clock(&self, unix_ms: u64) {
        self.calendar.set(unix_ms);
    }

    /// Lets the engine occupy so many bytes beyond its rows.
    pub fn load(&self, bytes: u64) {
        self.engines.load(bytes);
    }

    /// Whether the engine would lose commits in a crash.
    pub fn is_buffered(&self) -> bool {
        self.engines.is_buffered()
    }

    /// Lets the clock that its raft counts by go at so many percent of the world's.
    pub fn drift(&mut self, percent: u64) {
        self.config.raft.heartbeat_ms = self.config.raft.heartbeat_ms * 100 / percent;
    }

    /// The member's peer URL as text.
    pub fn peer_url(&self) -> String {
        peer_url(&self.name).as_str().to_owned()
    }

    fn member_storage(&self) -> Result<MemberStorage, StartError> {
        let disk = shared(&self.disk);
        let snapshots = SnapDir::open(disk.clone(), &self.config.member.snap_dir())
            .map_err(|error| StartError::of(&error))?;
        let home = Home::own(self.config.member.data_dir.join("member").join("engine"));
        let (shelf, files) = (self.engines.clone(), disk.clone());
        let open: OpenEngine = Arc::new(move |dir| shelf.open(&files, dir));
        let installer =
            Installer::new(disk.clone(), snapshots.clone(), Some(home), open, server_version());
        let wal = WalOptions {
            segment_bytes: 16 << 10,
            zero_ahead_bytes: 1 << 10,
            prepare_ahead: false,
            cached: false,
        };
        let now = Timestamp(self.calendar.unix_ms() as i64 * 1_000_000);
        Ok(MemberStorage { disk, snapshots, installer, wal, now })
    }

    /// The members that the log would begin with; `None` if there is a log.
    async fn initial_log(
        &self,
        member_storage: &MemberStorage,
        dialer: &Dialer,
    ) -> Result<Option<InitialLog>, StartError> {
        let failed = |error: quorate::bootstrap::BootstrapError| StartError::of(&error);
        let has_log = wal::has_log(&*member_storage.disk, &self.config.member.wal_dir());
        if has_log.map_err(|error| StartError::of(&error))? {
            return Ok(None);
        }
        if self.config.cluster.state == ClusterState::Existing {
            let lookup = |_: &str| Err(std::io::ErrorKind::NotFound.into());
            let joined = join::join(&self.config, dialer, server_version(), &lookup).await;
            return joined.map(Some).map_err(failed);
        }
        let members = founders(&self.config.cluster.initial, &self.config.cluster.token);
        let members = members.map_err(|error| StartError::of(&error))?;
        let own = own(&members, &self.config.member.name);
        Ok(Some(initial_log(&members, own)))
    }

    /// Starts the member on the files of the disk.
    ///
    /// # Errors
    /// The errors of the member's start.
    pub async fn start(&mut self, network: &Arc<Network>, seed: u64) -> Result<(), StartError> {
        assert!(self.process.is_none(), "one member runs on a machine");
        if self.forgets_date {
            self.set_clock(0);
        }
        let member_storage = self.member_storage()?;
        let timeout = Duration::from_secs(1);
        let nobody = Dialer::through(network.pipes(MemberId(0)), timeout);
        let initial_log = self.initial_log(&member_storage, &nobody).await?;
        let mut found =
            assembly::read_directory(&self.config, &member_storage, initial_log.as_ref())
                .map_err(|error| StartError::of(&error))?;
        if found.machine.members.removed().any(|id| id == found.member_id) {
            self.removed = true;
            return Ok(());
        }
        let node = assembly::restore_node(&self.config, &mut found, seed)
            .map_err(|error| StartError::of(&error))?;
        let dialer = Dialer::through(network.pipes(found.member_id), timeout);
        let published = PublishedState::of(&found.machine, found.engine.clone(), None);
        let (cluster_id, member_id) = (found.cluster_id, found.member_id);
        let unix_ms = self.calendar.unix_ms();
        let shared = Shared::started_at(cluster_id, member_id, published, unix_ms, seed);
        let shared = Arc::new(shared);
        let (exit, exits) = Exit::new();
        let calendar = self.calendar.clone();
        let clock = Box::new(WorldClock { started: Instant::now(), calendar });
        let ttl = Duration::from_secs(self.config.auth.token_ttl_s);
        let tokens = Tokens::new(&self.config.auth.token, ttl, clock);
        let tokens = Arc::new(tokens.map_err(|error| StartError::of(&error))?);
        let mut loops = Loops::default();
        let transport = loops.start("transport");
        let wire = Mailbox::<Wire>::new(MAILBOX);
        let peers = PeerHandles {
            send: wire.addr().recipient(),
            members: wire.addr().recipient(),
            thread: loops.thread("raft"),
        };
        let parts = Dependencies {
            shared: shared.clone(),
            exit: exit.clone(),
            peers,
            dialer: dialer.clone(),
            tokens,
            index_changes: INDEX_CHANGES,
        };
        let has_resumed = found.saved_index.is_some();
        let log_end = Index(found.recovered.last_index);
        let snapshots = member_storage.snapshots.clone();
        let StartedMember { access, actors, .. } =
            assembly::start(&self.config, member_storage, found, node, parts, &mut loops);
        let (raft, applier) = (actors.raft.clone(), actors.applier.clone());
        let (wires, state) = (network.clone(), shared.clone());
        let checks = assembly::Checks {
            member: access.member.clone(),
            shared: shared.clone(),
            actors: actors.clone(),
            dialer: dialer.clone(),
            exit: exit.clone(),
            log_end,
        };
        let net = self.net(&shared, &actors, exit, snapshots.clone());
        let peer_handler = net.clone();
        wire.start_in(&*loops.thread("peers"), move || Wire {
            network: wires,
            net: peer_handler,
            shared: state,
            raft,
            applier,
        });
        self.watch_over(checks, &transport);
        let (accepted, connections) = mpsc::unbounded_channel();
        transport.tasks.spawn_local(accept(access.clone(), connections));
        let (raft, host) = (actors.raft.clone(), format!("{}:2380", self.name));
        network.plug(shared.clone(), raft, snapshots, host, accepted, net);
        self.process = Some(Rc::new(Process {
            threads: loops.0,
            transport,
            access,
            shared,
            actors,
            exits: RefCell::new(exits),
            looked_at: RefCell::new(None),
            seen: Cell::default(),
            has_resumed,
        }));
        Ok(())
    }

    /// What the member's peer port knows, which refuses the messages of removed members.
    fn net(
        &self,
        shared: &Arc<Shared>,
        actors: &Actors,
        exit: Exit,
        snapshots: SnapDir,
    ) -> Arc<PeerContext> {
        let from_engine = FromEngine {
            shared: shared.clone(),
            applier: actors.applier.clone(),
            snapshots: snapshots.clone(),
        };
        let links = context::Dependencies {
            cluster_id: shared.cluster_id,
            local: shared.member_id,
            own_urls: self.config.cluster.advertise_peer_urls.clone(),
            // It never dials: the simulated network carries all messages.
            dialer: Dialer::clear(Duration::from_secs(1)),
            raft: RaftHandle {
                step: actors.raft.clone().recipient(),
                unreachable: actors.raft.clone().recipient(),
                snapshot_done: actors.raft.clone().recipient(),
            },
            liveness: shared.reachable.clone(),
            exit,
            metrics: Metrics::global(),
            witness: None,
            snapshots: Snapshots::new(Box::new(from_engine), snapshots),
            members: shared.published.load().members.clone(),
        };
        PeerContext::new(links, context::Options { read_timeout: Duration::from_secs(5) })
    }

    /// Starts the tasks that the daemon starts when it serves.
    fn watch_over(&self, checks: assembly::Checks, on: &Loop) {
        let mut config = self.config.clone();
        config.checks.corrupt_check_time = Duration::from_secs(5);
        config.checks.compact_hash_check_time = Duration::from_secs(3);
        config.gates.set(Gate::CompactHashCheck, true);
        let peers =
            HashClient { cluster_id: checks.shared.cluster_id, dialer: checks.dialer.clone() };
        on.tasks.spawn_local(async move {
            if assembly::publish(&checks.member, &peers, &config).await {
                assembly::start_checks(&config, &checks);
            }
        });
    }

    /// Ends the member abruptly. `random` decides which unsynced writes survive. After a mere kill of the process, all
    /// writes survive.
    ///
    /// # Errors
    /// Never expected.
    pub fn crash(
        &mut self,
        network: &Network,
        random: &mut fastrand::Rng,
        power: bool,
    ) -> Result<(), EngineError> {
        let Some(process) = self.process.take() else { return Ok(()) };
        // Before anything ends in order, as closing a file may write.
        self.forget(random, power)?;
        network.unplug(process.access.member.id());
        Ok(())
    }

    /// Drops the data that a crash loses. Afterwards the disk works.
    ///
    /// # Errors
    /// Never expected.
    pub fn forget(&mut self, random: &mut fastrand::Rng, power: bool) -> Result<(), EngineError> {
        self.disk = self.disk.crash(if power { random.u64(..) } else { 1 });
        self.engines = self.engines.crash(|buffered| random.usize(0..=buffered))?;
        Ok(())
    }

    /// Clears the disk: the next member here begins anew.
    pub fn wipe(&mut self) {
        self.disk = MemDisk::new();
        self.engines = Shelf::default();
    }
}
