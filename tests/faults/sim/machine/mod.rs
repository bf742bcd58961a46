//! A simulated machine: a disk and, while the machine is up, a member with all of its actors.

pub mod connection;
mod launch;
mod mounts;
mod record;
mod start;
mod tear;
mod threads;

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use engine_api::{Engine, EngineError};
use quorate_config::{AuthToken, ClusterState, Config, Gate, Url};
use quorate_core::repair::Finding;
use quorate_core::repair::progress::Position;
use quorate_core::types::{MemberId, Uptime};
use quorate_core::v2::Timestamp;
use quorate_proto::raftpb;
use quorate_server::access::Access;
use quorate_server::assembly::{self, DirectoryError, RecoveredMember};
use quorate_server::auth::token::Clock;
use quorate_server::member::Actors;
use quorate_server::state::shared::{PublishedState, Shared};
use quorate_storage::disk::MemDisk;
use quorate_storage::wal::WalOptions;
use tokio::time::Instant;

use self::connection::Target;
pub use self::mounts::Mounts;
pub use self::record::{Loss, Record, Standing};
use self::start::Start;
pub use self::start::{Event, StartError};
pub use self::tear::{Aim, Tear};
pub use self::threads::Loop;
use crate::engine::{Rows, Shelf, checked, shared};
use crate::history::Seen;
use crate::network::Network;
use crate::scenario::age;

pub const DATA_DIR: &str = "/data";
pub const ENGINE_DIR: &str = "/data/member/engine";
pub const SNAP_DIR: &str = "/data/member/snap";
pub const WAL_DIR: &str = "/data/member/wal";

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

    fn now(&self) -> Timestamp {
        Timestamp(self.unix_ms() as i64 * 1_000_000)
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

    fn unix_ms(&self) -> u64 {
        self.calendar.unix_ms()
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
    /// Whether it has published itself through the raft log.
    pub is_ready: Rc<Cell<bool>>,
    /// The end of its raft log, and its term and vote, at the start.
    pub log_end: Position,
    pub hard_state: raftpb::HardState,
    /// The state that was looked at last.
    pub looked_at: RefCell<Option<Arc<PublishedState>>>,
    pub seen: Cell<Seen>,
    /// Whether its start has used a saved index.
    pub has_resumed: bool,
}

/// All that a machine has stored.
#[derive(Default)]
pub struct Volume {
    pub disk: MemDisk,
    engines: Shelf,
}

impl Volume {
    /// A copy with all writes, synced or not.
    #[must_use]
    pub fn duplicate(&self) -> Volume {
        let engines = self.engines.crash(|buffered| buffered).expect("memory does not fail");
        Volume { disk: self.disk.crash(1), engines }
    }
}

/// A machine: its disk, its clock, and the member that runs on it.
pub struct Machine {
    pub name: String,
    pub disk: MemDisk,
    engines: Shelf,
    pub config: Config,
    /// The thread of a start that is under way. It may be a repair.
    pub starting: Option<Rc<Loop>>,
    pub process: Option<Rc<Process>>,
    /// What its process has done since the world has looked.
    pub events: Rc<RefCell<Vec<Event>>>,
    /// The ID of its member, once it has run.
    pub id: Option<MemberId>,
    /// The newest state that its member has ever shown.
    pub newest: Option<Arc<PublishedState>>,
    /// The newest entry that its member has ever shown to be both applied and in its WAL.
    pub settled: Position,
    pub damage: Record,
    pub tear: Tear,
    pub standing: Standing,
    pub mounts: Mounts,
    /// Whether its member names its restore and heeds it. etcd and earlier releases do not.
    pub has_lineage: bool,
    /// Whether its member announces what it supports. etcd and earlier releases do not.
    pub announces: bool,
    pub segment_bytes: u64,
    /// Its first process writes an engine without checksums, as an earlier release does.
    pub begins_unchecked: bool,
    /// Whether its member tells its progress to its peers. Peers of etcd or of an earlier release
    /// do not keep it.
    pub reports_progress: bool,
    /// Whether its member has learned of its removal from the cluster. Such a member does not run
    /// any more.
    pub removed: bool,
    calendar: Calendar,
    /// Whether the machine has no battery for its clock, which then shows the same date at each
    /// start.
    pub forgets_date: bool,
    /// Where its member ships a backup.
    pub backup: Option<Target>,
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
        config.member.data_dir = PathBuf::from(DATA_DIR);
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
        config.checks.corrupt_check_time = Duration::from_secs(5);
        config.checks.compact_hash_check_time = Duration::from_secs(3);
        config.compare_interval = Duration::from_secs(4);
        config.scrub_interval = Duration::from_secs(5);
        config.disk_reserve_bytes = crate::disks::RESERVE;
        Machine {
            name: name.to_owned(),
            disk: MemDisk::new(),
            engines: Shelf::default(),
            config,
            starting: None,
            process: None,
            events: Rc::default(),
            id: None,
            newest: None,
            settled: Position::default(),
            damage: Record::default(),
            tear: Tear::default(),
            standing: Standing::Current,
            mounts: Mounts::default(),
            has_lineage: true,
            announces: true,
            segment_bytes: 16 << 10,
            begins_unchecked: false,
            reports_progress: true,
            removed: false,
            calendar: Calendar::today(),
            forgets_date: false,
            backup: None,
        }
    }

    /// A machine with an empty disk in the place of this one. Its member joins the running cluster
    /// of `members`.
    pub fn heir(&self, name: &str, members: &[String]) -> Machine {
        let mut heir = Machine::new(name, members, true);
        heir.config.gates = self.config.gates;
        heir.config.scrub_interval = self.config.scrub_interval;
        heir.config.backup = self.config.backup.clone();
        heir.backup = self.backup.clone();
        heir
    }

    /// Switches all feature gates on or off.
    pub fn set_gates(&mut self, on: bool) {
        for gate in Gate::ALL {
            self.config.gates.set(*gate, on);
        }
    }

    /// Switches off the scrub and the comparisons, whose rounds would be most of the work of a long
    /// life.
    pub fn skip_checks(&mut self) {
        self.config.scrub_interval = Duration::ZERO;
        self.config.compare_interval = Duration::ZERO;
        self.config.checks.corrupt_check_time = Duration::ZERO;
        self.config.checks.compact_hash_check_time = Duration::ZERO;
    }

    /// Whether the raft log gets checkpoints of leases.
    pub fn has_checkpoints(&self) -> bool {
        self.config.gates.enabled(Gate::LeaseCheckpoint)
    }

    /// Sets the clock that tells the date.
    pub fn set_clock(&self, unix_ms: u64) {
        self.calendar.set(unix_ms);
    }

    pub fn unix_ms(&self) -> u64 {
        self.calendar.unix_ms()
    }

    /// Also forgets what is known about its earlier directory.
    pub fn set_standing(&mut self, standing: Standing) {
        (self.standing, self.newest, self.removed) = (standing, None, false);
        (self.settled, self.damage) = (Position::default(), Record::default());
    }

    pub fn wal_options(&self) -> WalOptions {
        WalOptions {
            segment_bytes: self.segment_bytes,
            zero_ahead_bytes: 1 << 10,
            prepare_ahead: false,
            cached: false,
            saves_space: false,
        }
    }

    /// Opens or creates the engine of a stopped member.
    pub(crate) fn open_engine(&self) -> Result<Arc<dyn Engine>, EngineError> {
        checked(self.engines.open(&shared(&self.disk), Path::new(ENGINE_DIR))?)
    }

    /// Reads a copy of its directory as a start does.
    pub(crate) fn inspect(&self) -> Result<RecoveredMember, DirectoryError> {
        let copy = Volume { disk: self.disk.clone(), engines: self.engines.clone() }.duplicate();
        let (wal, now) = (self.wal_options(), self.calendar.now());
        let storage = start::storage(shared(&copy.disk), copy.engines, false, wal, now)?;
        assembly::read_directory(&self.config, &storage, None)
    }

    /// Lets the engine occupy this many bytes beyond its rows.
    pub fn load(&self, bytes: u64) {
        self.engines.load(bytes);
    }

    /// Lets the engine's file have this many free bytes.
    pub fn fragment(&self, bytes: u64) {
        self.engines.fragment(bytes);
    }

    /// See [`Shelf::buffered_since`].
    pub fn buffered_since(&self) -> Option<u64> {
        self.engines.buffered_since()
    }

    /// Lets the clock that its raft counts by go at this many percent of the world's.
    pub fn drift(&mut self, percent: u64) {
        self.config.raft.heartbeat_ms = self.config.raft.heartbeat_ms * 100 / percent;
    }

    /// The member's peer URL as text.
    pub fn peer_url(&self) -> String {
        peer_url(&self.name).as_str().to_owned()
    }

    /// The rows of its engine, if it has one.
    pub fn rows(&self) -> Option<Arc<Rows>> {
        self.engines.rows_in(&self.disk, Path::new(ENGINE_DIR))
    }

    /// Whether it has no process at all.
    pub fn is_idle(&self) -> bool {
        self.process.is_none() && self.starting.is_none()
    }

    /// The threads of its process.
    pub fn threads(&self) -> impl Iterator<Item = &Rc<Loop>> {
        self.process.iter().flat_map(|process| &process.threads).chain(&self.starting)
    }

    /// Begins a start on the files of the disk. `finding` comes from a process that has executed
    /// itself again.
    pub fn start(
        &mut self,
        at: usize,
        network: &Arc<Network>,
        seed: u64,
        finding: Option<Finding>,
    ) {
        assert!(self.is_idle(), "one member runs on a machine");
        if self.forgets_date {
            self.set_clock(0);
        }
        let thread = Rc::new(Loop::new("start"));
        thread.tasks.spawn_local(Start::new(self, at, network, seed).run(finding));
        self.starting = Some(thread);
    }

    /// Ends the process abruptly. `random` decides which unsynced writes survive. After a mere kill
    /// of the process, all writes survive. Afterwards the disk can be written.
    ///
    /// # Errors
    /// Never expected.
    pub fn crash(
        &mut self,
        network: &Network,
        random: &mut fastrand::Rng,
        power: bool,
    ) -> Result<(), EngineError> {
        if self.is_idle() {
            return Ok(());
        }
        // Before anything ends in order, as closing a file may write.
        self.mount(self.copy(random, power)?);
        if std::mem::take(&mut self.mounts.has_moved) {
            self.mounts.hidden = self.mounts.hidden.duplicate();
        }
        (self.starting, self.events) = (None, Rc::default());
        if let Some(process) = self.process.take() {
            network.unplug(process.access.member.id());
            // The kernel closes the connections of a process, unless the power has failed.
            if !power {
                network.close_links(process.access.member.id());
            }
        }
        Ok(())
    }

    /// What a crash would leave now.
    ///
    /// # Errors
    /// Never expected.
    pub fn copy(&self, random: &mut fastrand::Rng, power: bool) -> Result<Volume, EngineError> {
        let disk = self.disk.crash(if power { random.u64(..) } else { 1 });
        Ok(Volume { disk, engines: self.engines.crash(|buffered| random.usize(0..=buffered))? })
    }

    /// Replaces all that it has stored.
    pub fn mount(&mut self, volume: Volume) {
        (self.disk, self.engines) = (volume.disk, volume.engines);
    }
}
