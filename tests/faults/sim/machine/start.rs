//! Starts a simulated member with the daemon's sequence: opens the member, and repairs it whenever
//! it is found damaged.

use std::cell::{Cell, RefCell};
use std::hash::BuildHasher;
use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine_api::Table;
use engine_built_in::Home;
use quorate_config::{Config, Url};
use quorate_core::cluster::membership::server_version;
use quorate_core::meta::CONSISTENT_INDEX;
use quorate_core::repair::{DamageKind, Finding};
use quorate_core::v2::Timestamp;
use quorate_server::actors::backup::Destination;
use quorate_server::assembly::{self, DirectoryError, MemberStorage};
use quorate_server::bootstrap::prior_run::InitialMember;
use quorate_server::bootstrap::{BootstrapError, Plan, join, new_cluster};
use quorate_server::peer::client::{self, Dialer};
use quorate_server::repair::{self, Outcome, Repair, RepairError};
use quorate_storage::disk::{Fault, MemDisk, PinnedDisk, SharedDisk};
use quorate_storage::initial_log::FOUNDING_TERM;
use quorate_storage::install::{Installer, OpenEngine};
use quorate_storage::repair::{Marks, history};
use quorate_storage::snap_dir::SnapDir;
use quorate_storage::wal::{self, WalOptions};
use quorate_telemetry::logging::with_causes;
use rustc_hash::FxBuildHasher;
use tokio::task::spawn_local;

use super::{Calendar, DATA_DIR, ENGINE_DIR, Machine, Process, SNAP_DIR, peer_url};
use crate::engine::{Shelf, checked};
use crate::network::Network;

const DIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two dials of a peer's stream.
const REDIAL: Duration = Duration::from_millis(400);

/// A step in the life of a process.
pub enum Event {
    Found(Finding),
    RepairBegun,
    Repaired(DamageKind),
    MarkLifted,
    Started(Rc<Process>),
    /// The member has recorded its finding and handed leadership over. It executes itself again.
    Withdrawn(Finding),
    /// The member executes itself again, to make room for a snapshot.
    Restarts,
    Ended(StartError),
}

/// Why a member does not start, or does not go on.
#[derive(thiserror::Error, Debug)]
pub enum StartError {
    #[error("it was removed")]
    Removed,
    /// The peers do not answer, or do not know of this member yet.
    #[error("it cannot join: {0}")]
    CannotJoin(String),
    #[error(transparent)]
    Refused(Box<RepairError>),
    #[error("{0}")]
    Failed(String),
}

/// What a process knows of its machine.
pub(super) struct Start {
    pub(super) at: usize,
    pub(super) url: Url,
    pub(super) config: Config,
    pub(super) network: Arc<Network>,
    pub(super) dialer: Dialer,
    pub(super) calendar: Calendar,
    pub(super) random: fastrand::Rng,
    pub(super) events: Rc<RefCell<Vec<Event>>>,
    pub(super) marks: Marks,
    pub(super) reports_progress: bool,
    pub(super) backup: Option<Destination>,
    pub(super) has_lineage: bool,
    pub(super) announces: bool,
    pub(super) pinned: Arc<PinnedDisk>,
    /// The disk at the start, for its faults.
    disk: MemDisk,
    engines: Shelf,
    wal: WalOptions,
    is_unchecked: bool,
    power_lost_at: Rc<Cell<Option<u64>>>,
}

impl Start {
    pub(super) fn new(machine: &mut Machine, at: usize, network: &Arc<Network>, seed: u64) -> Self {
        let wal_dir = machine.config.member.wal_dir();
        let pinned = PinnedDisk::new(machine.new_paths(), Path::new(DATA_DIR), &wal_dir);
        Start {
            at,
            url: peer_url(&machine.name),
            config: machine.config.clone(),
            network: network.clone(),
            dialer: Dialer::through(network.pipes(at), DIAL_TIMEOUT),
            calendar: machine.calendar.clone(),
            random: fastrand::Rng::with_seed(seed),
            events: machine.events.clone(),
            marks: Marks::new(pinned.clone(), Path::new(DATA_DIR)),
            pinned,
            has_lineage: machine.has_lineage,
            announces: machine.announces,
            reports_progress: machine.reports_progress,
            backup: machine.backup.as_ref().map(|to| to.connect(at, machine.id.is_some())),
            disk: machine.disk.clone(),
            engines: machine.engines.clone(),
            wal: machine.wal_options(),
            is_unchecked: std::mem::take(&mut machine.begins_unchecked),
            power_lost_at: machine.damage.power_lost_at.clone(),
        }
    }

    pub(super) async fn run(mut self, finding: Option<Finding>) {
        let started = self.repair_and_open(finding).await;
        self.tell(started.map(Rc::new).map_or_else(Event::Ended, Event::Started));
    }

    fn tell(&self, event: Event) {
        self.events.borrow_mut().push(event);
    }

    async fn repair_and_open(
        &mut self,
        mut finding: Option<Finding>,
    ) -> Result<Process, StartError> {
        self.check_wal().map_err(failed)?;
        loop {
            let marked = self.marks.read().map_err(failed)?;
            if let Some(worst) = marked.into_iter().chain(finding).max_by_key(|it| it.kind) {
                self.repair(worst).await?;
            }
            let error = match self.open().await {
                Ok(process) => return process.ok_or(StartError::Removed),
                Err(error) => error,
            };
            // A disk that fails stands for a loss of power here, after which nothing more happens.
            finding = error.finding().filter(|_| !self.disk.has_failed());
            let text = with_causes(&error);
            match (&finding, error) {
                (Some(finding), _) => self.tell(Event::Found(finding.clone())),
                (
                    None,
                    DirectoryError::Bootstrap(
                        BootstrapError::NoCluster(_)
                        | BootstrapError::Mismatch { .. }
                        | BootstrapError::Incompatible,
                    ),
                ) => return Err(StartError::CannotJoin(text)),
                (None, error) => return Err(failed(error)),
            }
        }
    }

    async fn repair(&mut self, finding: Finding) -> Result<(), StartError> {
        self.tell(Event::RepairBegun);
        if let Some(change) = self.power_lost_at.take() {
            self.disk.fail_from(self.disk.changes() + change, Fault::Io);
        }
        let deps = repair::Dependencies {
            config: self.config.clone(),
            disk: self.pinned.clone(),
            installer: installer(self.pinned.clone(), self.engines.clone(), self.is_unchecked),
            wal: self.wal,
            dialer: self.dialer.clone(),
            token: self.random.u64(..),
            now: self.calendar.now(),
            free_bytes: |_| None,
        };
        let (found, is_rollback) = (finding.kind, finding.is_rollback());
        let recorded = || history(&self.disk, Path::new(DATA_DIR)).0;
        let earlier = recorded().len();
        let repair = Repair::new(deps, finding);
        let port = spawn_local(self.network.listen(self.at, &self.url, repair.router()));
        let dials = spawn_local(dial_streams(self.network.clone(), self.url.clone()));
        let repaired = tokio::select! {
            biased;
            repaired = repair.run() => repaired,
            moved = assembly::watch_paths(self.pinned.clone()) => return Err(failed(moved)),
        };
        port.abort();
        dials.abort();
        self.pinned.check().map_err(failed)?;
        let outcome = repaired.map_err(|error| match error.is_removed() {
            true => StartError::Removed,
            false => StartError::Refused(Box::new(error)),
        })?;
        if outcome == Outcome::MarkLifted {
            self.tell(Event::MarkLifted);
            return Ok(());
        }
        // The repair may have found worse damage than it began with. The copy after an accepted
        // rollback is not recorded.
        let mut repairs = recorded();
        let kind = match is_rollback && repairs.len() == earlier {
            true => found,
            false => repairs.pop().expect("a repair is recorded").1,
        };
        self.tell(Event::Repaired(kind));
        Ok(())
    }

    /// `None` if the member was removed.
    async fn open(&mut self) -> Result<Option<Process>, DirectoryError> {
        let (config, dialer) = (&self.config, &self.dialer);
        let (disk, wal_dir) = (&*self.pinned, &config.member.wal_dir());
        let plan = Plan::of(config, wal::has_log(disk, wal_dir)?);
        let mut founder = None;
        if plan == Plan::Restart && wal::verify_tail(disk, wal_dir)?.term == FOUNDING_TERM {
            founder = InitialMember::of(&wal::read(disk, wal_dir, |_| Default::default())?);
        }
        if let Some(founder) = &mut founder {
            founder.check(dialer).await?;
        }
        let initial_log = match plan {
            Plan::Restart => None,
            Plan::NewCluster => Some(new_cluster::found(config, dialer).await?),
            Plan::Join => {
                let joined = join::join(config, dialer, server_version(), &address_of).await;
                Some(joined.map_err(|error| error.of_joining(config))?)
            }
        };
        let (engines, now) = (self.engines.clone(), self.calendar.now());
        let storage = storage(self.pinned.clone(), engines, self.is_unchecked, self.wal, now)?;
        let mut found = assembly::recover_member(config, &storage, initial_log.as_ref())?;
        if found.machine.members.removed().any(|id| id == found.member_id) {
            return Ok(None);
        }
        if plan == Plan::NewCluster {
            founder = InitialMember::of(&found.recovered);
        }
        let revision = found.machine.store.now().revision();
        let founder =
            founder.map(|it| it.with_revision(revision).with_restore(found.lineage.restore));
        let mut node = assembly::restore_node(config, &mut found, self.random.u64(..))?;
        node.set_quarantined(founder.is_some());
        Ok(Some(self.launch(storage, found, node, founder)))
    }

    fn check_wal(&self) -> Result<(), DirectoryError> {
        let disk: SharedDisk = self.pinned.clone();
        let applied = || {
            let engine = checked(self.engines.open(&disk, Path::new(ENGINE_DIR)).ok()?).ok()?;
            let index = engine.view().ok()?.get(Table::Meta, CONSISTENT_INDEX).ok()??;
            Some(u64::from_be_bytes(*index.first_chunk()?))
        };
        assembly::check_wal_dir(&self.config, &disk, applied)?;
        Ok(assembly::accept_live_copy(&self.config, &disk)?)
    }
}

pub(super) fn storage(
    disk: SharedDisk,
    shelf: Shelf,
    is_unchecked: bool,
    wal: WalOptions,
    now: Timestamp,
) -> Result<MemberStorage, DirectoryError> {
    let snapshots = SnapDir::open(disk.clone(), Path::new(SNAP_DIR))?;
    let installer = installer(disk.clone(), shelf, is_unchecked);
    Ok(MemberStorage { disk, snapshots, installer, wal, now })
}

fn installer(disk: SharedDisk, shelf: Shelf, is_unchecked: bool) -> Installer {
    let (snapshots, files) = (SnapDir::at(disk.clone(), Path::new(SNAP_DIR)), disk.clone());
    let open: OpenEngine = Arc::new(move |dir| {
        let engine = shelf.open(&files, dir)?;
        if is_unchecked { Ok(engine) } else { checked(engine) }
    });
    let home = Some(Home::own(PathBuf::from(ENGINE_DIR)));
    Installer::new(disk, snapshots, home, open, server_version())
}

fn failed(error: impl std::error::Error + 'static) -> StartError {
    StartError::Failed(format!("it does not start: {}", with_causes(&error)))
}

/// A made-up address for each host. It is only compared with others.
fn address_of(host: &str) -> std::io::Result<IpAddr> {
    Ok(Ipv6Addr::from(u128::from(FxBuildHasher.hash_one(host))).into())
}

/// The simulator has no streams, but a damaged member learns of its peers from their attempts to
/// open one.
async fn dial_streams(network: Arc<Network>, url: Url) {
    loop {
        tokio::time::sleep(REDIAL).await;
        for peer in network.peers_of(&url) {
            let request =
                hyper::Request::get(format!("/raft/stream/message/{}", peer.shared.member_id))
                    .header("X-Etcd-Cluster-ID", peer.shared.cluster_id.to_string())
                    .header("X-Server-From", peer.shared.member_id.to_string())
                    .header("X-PeerURLs", peer.url.as_str())
                    .body(Default::default())
                    .expect("IDs and URLs make a request");
            let dialer = Dialer::through(network.pipes(peer.at), DIAL_TIMEOUT);
            client::call(&dialer, &url, request, DIAL_TIMEOUT).await.ok();
        }
    }
}
