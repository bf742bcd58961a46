//! Starts the actors of a member: each on its thread, with the addresses of the actors that it
//! sends messages to.

use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use quorate_backup::ship::Tap;
use quorate_config::{Config, Gate, Retention};
use quorate_core::apply::StateMachine;
use quorate_core::backup::backlog::Backlog;
use quorate_core::lease::LessorOptions;
use quorate_core::mvcc::saved_index::SavePoint;
use quorate_core::policy::autocompact::{self, AutoCompaction};
use quorate_core::raft::Node;
use quorate_core::raft::failover::Announcement;
use quorate_core::space::disk_space::Reserve;
use quorate_core::space::space_account;
use quorate_core::types::Index;
use quorate_core::watch::{Hub, HubOptions};
use quorate_storage::anchor_file::AnchorFile;
use quorate_storage::disk::SharedDisk;
use quorate_storage::install::Installer;
use quorate_storage::snap_dir::SnapDir;
use quorate_storage::volumes::{Volume, Volumes};
use quorate_storage::wal::Wal;
use quorate_telemetry::metrics::Metrics;

use super::{MemberStorage, RecoveredMember};
use crate::access::Access;
use crate::actors::applier::{self, Applier};
use crate::actors::backup::{self, BackupShipper};
use crate::actors::committer::BatchCommitter;
use crate::actors::compactor::{self, Compactor};
use crate::actors::disk_monitor::{self, DiskMonitor};
use crate::actors::lease::LeaseManager;
use crate::actors::peer_messages;
use crate::actors::raft::{self, RaftActor};
use crate::actors::scrubber::{self, Scrubber};
use crate::actors::snapshotter::{self, Snapshotter};
use crate::actors::space_manager::{self, SpaceManager};
use crate::actors::timekeeper::Timekeeper;
use crate::actors::transport::{self, Transports};
use crate::actors::wal_writer::{self, WalWriter};
use crate::actors::watch::WatchHub;
use crate::auth::token::Tokens;
use crate::member::{self, Actors, Member, RequestLimits};
use crate::peer::client::Dialer;
use crate::peer::disk_notice;
use crate::peer::leader_client::LeaderClient;
use crate::runtime::exit::Exit;
use crate::runtime::spawn::task;
use crate::runtime::spawn::{Mailbox, Thread, Threads, blocks_here};
use crate::state::shared::{ROOM_POLL, Shared};

/// The handles through which the rest of the member uses the peer network.
pub struct PeerHandles {
    pub send: Recipient<peer_messages::Send>,
    pub members: Recipient<peer_messages::Members>,
    /// The thread that runs raft. In a real process this is the peer network's thread, which saves
    /// a thread wake-up per peer message on both sides.
    pub thread: Box<dyn Thread>,
}

/// The parts that a member needs besides its directory.
pub struct Dependencies {
    pub shared: Arc<Shared>,
    pub exit: Exit,
    pub peers: PeerHandles,
    pub dialer: Dialer,
    pub tokens: Arc<Tokens>,
    /// The key index is saved once a start would otherwise have to read this many changes.
    pub index_changes: u64,
    /// The responses that a watch stream may have in flight.
    pub watch_responses: usize,
    /// `None` without `--backup-to`.
    pub backup: Option<backup::Destination>,
}

pub struct StartedMember {
    /// The handle that services use.
    pub access: Arc<Access>,
    /// The addresses for parts that are wired to the member later.
    pub actors: Actors,
    pub wal: Addr<WalWriter>,
    pub backup: Option<Addr<BackupShipper>>,
}

/// Starts the actors of a member.
pub fn start(
    config: &Config,
    member_storage: MemberStorage,
    found: RecoveredMember,
    node: Node,
    parts: Dependencies,
    threads: &mut dyn Threads,
) -> StartedMember {
    let mailboxes = Mailboxes::new();
    let to = mailboxes.addresses();
    parts.shared.space_manager.get_or_init(|| mailboxes.space.addr().recipient());
    let MemberStorage { disk, snapshots, installer, .. } = member_storage;
    let (data_dir, wal_dir) = (&config.member.data_dir, config.member.wal_dir());
    let volumes = Volumes::new(disk.clone(), data_dir, &wal_dir, installer.home());
    let member = member(config, &parts, &to, volumes.clone());
    let access = Access::new(member, parts.tokens.clone(), config.auth.bcrypt_cost);
    let mut started =
        StartedMember { access, actors: to.actors(), wal: to.wal.clone(), backup: None };

    let RecoveredMember { log, recovered, machine, unfinished, saved_index, log_tail, .. } = found;
    let Dependencies { shared, exit, peers, dialer, tokens, index_changes, .. } = parts;
    let revision = machine.store.now().revision();
    let start = Index(recovered.start.index());
    let persistent = installer.is_persistent();
    let timekeeper = Timekeeper::load(config, disk.clone(), &node, shared.clone(), to.raft.clone());
    let build = ActorFactory {
        config,
        shared,
        exit,
        to,
        volumes,
        start,
        log_bytes: node.log_bytes(),
        persistent,
        saved_index,
        index_changes,
    };
    let log_end = node.last_index();

    mailboxes.raft.start_in(&*peers.thread, build.raft(node, peers.send));
    mailboxes.wal.start_in(&*threads.thread("wal"), build.wal(log, snapshots.clone()));
    mailboxes.committer.start_in(&*threads.thread("committer"), build.committer());
    let anchor_file = AnchorFile::new(disk.clone(), data_dir);
    let tap = parts.backup.map(|destination| {
        let start = (recovered.start.index(), recovered.start.term());
        let backlog = build.backlog(&machine).with_log(start, &log_tail, anchor_file.read());
        let (tap, mailbox) = (Arc::new(Tap::new(backlog)), Mailbox::new(1));
        started.backup = Some(mailbox.addr());
        let member = started.access.member.clone();
        let shipper = build.backup(destination, tap.clone(), member, disk.clone());
        mailbox.start_in(&*threads.thread_with_pool("backup", backup::POOL_THREADS), shipper);
        tap
    });
    let anchor = tap.clone().map(|tap| (tap, anchor_file));
    let applier = build.applier(machine, installer, peers.members, tokens, tap);
    mailboxes.applier.start_in(&*threads.thread("applier"), applier);
    mailboxes
        .watch
        .start_in(&*threads.thread("watch"), build.watch(revision, parts.watch_responses));
    // These two call no disk. On the `cold` thread, keep-alives and alarms would wait for the
    // snapshotter's fsync.
    let leases = threads.thread("leases");
    mailboxes.leases.start_in(&*leases, build.leases());
    mailboxes.space.start_in(&*leases, build.space_manager(log_end));
    // The peers must also hear of a disk that keeps this member from ever serving.
    let notices = build.shared.clone();
    leases.run(Box::new(move || drop(task(disk_notice::announce(notices, dialer)))));
    // The disk monitor has its own thread, because a disk can fill up during a single fsync of
    // the snapshotter.
    mailboxes.disk_monitor.start_in(&*threads.thread("disk"), build.disk_monitor(disk.clone()));
    // These actors have little to do, and wait for no other actor.
    let cold = threads.thread("cold");
    mailboxes.compactor.start_in(&*cold, build.compactor(unfinished));
    mailboxes.timekeeper.start_in(&*cold, timekeeper);
    if let Some(interval) = config.scrub_interval() {
        Mailbox::new(1).start_in(&*cold, build.scrubber(interval, disk.clone(), snapshots.clone()));
    }
    mailboxes.snapshotter.start_in(&*cold, build.snapshotter(disk, snapshots, anchor));
    started
}

/// The mailboxes of all actors. They exist before the first actor starts, so that each actor is
/// built with the addresses that it needs.
struct Mailboxes {
    raft: Mailbox<RaftActor>,
    wal: Mailbox<WalWriter>,
    applier: Mailbox<Applier>,
    committer: Mailbox<BatchCommitter>,
    leases: Mailbox<LeaseManager>,
    watch: Mailbox<WatchHub>,
    compactor: Mailbox<Compactor>,
    snapshotter: Mailbox<Snapshotter>,
    disk_monitor: Mailbox<DiskMonitor>,
    space: Mailbox<SpaceManager>,
    timekeeper: Mailbox<Timekeeper>,
}

impl Mailboxes {
    fn new() -> Self {
        Mailboxes {
            raft: Mailbox::new(raft::MAILBOX),
            wal: Mailbox::new(wal_writer::MAILBOX),
            applier: Mailbox::new(64),
            committer: Mailbox::new(4),
            leases: Mailbox::new(1024),
            watch: Mailbox::new(1024),
            compactor: Mailbox::new(64),
            snapshotter: Mailbox::new(16),
            disk_monitor: Mailbox::new(16),
            space: Mailbox::new(16),
            timekeeper: Mailbox::new(16),
        }
    }

    fn addresses(&self) -> Addresses {
        Addresses {
            raft: self.raft.addr(),
            wal: self.wal.addr(),
            applier: self.applier.addr(),
            committer: self.committer.addr(),
            leases: self.leases.addr(),
            watch: self.watch.addr(),
            compactor: self.compactor.addr(),
            snapshotter: self.snapshotter.addr(),
            disk_monitor: self.disk_monitor.addr(),
            timekeeper: self.timekeeper.addr(),
        }
    }
}

/// The addresses of all actors.
struct Addresses {
    raft: Addr<RaftActor>,
    wal: Addr<WalWriter>,
    applier: Addr<Applier>,
    committer: Addr<BatchCommitter>,
    leases: Addr<LeaseManager>,
    watch: Addr<WatchHub>,
    compactor: Addr<Compactor>,
    snapshotter: Addr<Snapshotter>,
    disk_monitor: Addr<DiskMonitor>,
    timekeeper: Addr<Timekeeper>,
}

impl Addresses {
    /// Returns the addresses of the actors that `Member` sends requests to.
    fn actors(&self) -> Actors {
        Actors {
            raft: self.raft.clone(),
            applier: self.applier.clone(),
            leases: self.leases.clone(),
            watch: self.watch.clone(),
            compactor: self.compactor.clone(),
            timekeeper: self.timekeeper.clone(),
        }
    }
}

fn member(config: &Config, parts: &Dependencies, to: &Addresses, volumes: Volumes) -> Arc<Member> {
    let deps = member::Dependencies {
        shared: parts.shared.clone(),
        actors: to.actors(),
        transports: Transports::new(transport::Dependencies {
            raft: to.raft.clone().recipient(),
            leases: to.leases.clone().recipient(),
            read_timeout: config.raft.request_timeout(),
            metrics: Metrics::global(),
        }),
        leader: Box::new(LeaderClient::new(parts.shared.clone(), parts.dialer.clone())),
        exit: parts.exit.clone(),
        volumes: Some(volumes),
        metrics: Metrics::global(),
    };
    let limits = RequestLimits {
        request_bytes_max: config.limits.max_request_bytes as usize,
        txn_ops_max: config.limits.max_txn_ops as usize,
        quota: config.storage.quota(),
        quota_reported: config.storage.quota_bytes.map_or(-1, |bytes| bytes as i64),
        request_timeout: config.raft.request_timeout(),
        election: Duration::from_millis(config.raft.election_ms),
        heartbeat: Duration::from_millis(config.raft.heartbeat_ms),
        strict_reconfig: config.cluster.strict_reconfig_check,
        fast_failover: config.fast_failover,
        fast_keep_alive: config.gates.enabled(Gate::FastLeaseKeepAlive),
        priority_revoke: config.gates.enabled(Gate::PriorityRequest),
        recheck_watches: config.recheck_watches,
        member_list_without_login: config.member_list_without_login,
        status_without_login: config.status_without_login,
        warning_unary: config.observe.warning_unary_request_duration,
        warning_apply: config.observe.warning_apply_duration,
    };
    Member::new(deps, limits)
}

/// Returns what a member with this configuration announces to its peers.
pub fn announcement(config: &Config) -> Announcement {
    Announcement {
        stamped_proposals: true,
        // Without pre-votes, one broken link would depose the leader.
        fast_elections: config.fast_failover && config.raft.pre_vote,
        leader_priority: config.leader_priority,
        holds_version: config.hold_cluster_version,
    }
}

/// Builds the actors. Each method returns a closure that constructs an actor on its own thread, so
/// actors need not be `Send`.
struct ActorFactory<'a> {
    config: &'a Config,
    shared: Arc<Shared>,
    exit: Exit,
    to: Addresses,
    volumes: Volumes,
    /// The index of the snapshot that the WAL begins with.
    start: Index,
    /// The bytes of the entries after that snapshot.
    log_bytes: usize,
    /// Whether the engine outlives the process.
    persistent: bool,
    saved_index: Option<SavePoint>,
    index_changes: u64,
}

impl ActorFactory<'_> {
    fn reserve(&self) -> Reserve {
        Reserve(self.config.disk_reserve_bytes)
    }

    fn raft(
        &self,
        node: Node,
        peers: Recipient<peer_messages::Send>,
    ) -> impl FnOnce() -> RaftActor + Send + use<> {
        let deps = raft::Dependencies {
            shared: self.shared.clone(),
            wal: self.to.wal.clone(),
            applier: self.to.applier.clone(),
            leases: self.to.leases.clone().recipient(),
            peers: Some(peers),
            exit: self.exit.clone(),
        };
        let options = raft::Options {
            tick: Duration::from_millis(self.config.raft.heartbeat_ms),
            catch_up_entries: self.config.raft.snapshot_catchup_entries,
            count_appends: self.config.listen.v2,
        };
        move || RaftActor::new(node, deps, options)
    }

    fn wal(&self, mut log: Wal, received: SnapDir) -> impl FnOnce() -> WalWriter + Send + use<> {
        let (raft, exit) = (self.to.raft.clone().recipient(), self.exit.clone());
        let sync = !self.config.storage.unsafe_no_fsync;
        // The simulator cannot block, and its disks only report that they are full.
        if self.reserve().0 > 0 && !blocks_here() {
            self.volumes.protect_commits_from(&mut log);
            let shared = self.shared.clone();
            log.wait_when_full(move |failures| {
                shared.found_disk_full(Volume::Wal, failures);
                std::thread::sleep(ROOM_POLL);
                !shared.exit.halted() && !shared.disk.is_closing()
            });
        }
        move || WalWriter::new(log, received, raft, exit, sync)
    }

    fn committer(&self) -> impl FnOnce() -> BatchCommitter + Send + use<> {
        let applier = self.to.applier.clone().recipient();
        let (shared, exit) = (self.shared.clone(), self.exit.clone());
        let (volumes, reserve) = (self.volumes.clone(), self.reserve());
        let waits = self.persistent && reserve.0 > 0;
        move || {
            let committer = BatchCommitter::new(applier, shared, exit);
            if waits { committer.waiting_for_room(volumes, reserve) } else { committer }
        }
    }

    fn applier(
        &self,
        machine: StateMachine,
        installer: Installer,
        peers: Recipient<peer_messages::Members>,
        tokens: Arc<Tokens>,
        backup: Option<Arc<Tap>>,
    ) -> impl FnOnce() -> Applier + Send + use<> {
        let Addresses { raft, committer, leases, watch, compactor, snapshotter, .. } = &self.to;
        let deps = applier::Dependencies {
            shared: self.shared.clone(),
            raft: raft.clone(),
            committer: committer.clone(),
            watch: watch.clone().recipient(),
            leases: leases.clone().recipient(),
            promoted: leases.clone().recipient(),
            leases_replaced: leases.clone().recipient(),
            compactor: compactor.clone().recipient(),
            store_replaced: compactor.clone().recipient(),
            snapshotter: snapshotter.clone().recipient(),
            installed: snapshotter.clone().recipient(),
            installer,
            peers,
            tokens,
            backup,
            exit: self.exit.clone(),
        };
        let Config { storage, raft, observe, .. } = self.config;
        let snapshot_bytes = self.config.memory_plan().snapshot_bytes();
        let options = applier::Options {
            batch_interval: storage.batch_interval,
            batch_limit: storage.batch_limit as usize,
            quota: storage.quota(),
            // An in-memory engine is rebuilt from the entire log, so no snapshots are taken.
            snapshot_count: if self.persistent { raft.snapshot_count } else { u64::MAX },
            snapshot_bytes: if self.persistent { snapshot_bytes } else { usize::MAX },
            snapshot_index: self.start,
            log_bytes: self.log_bytes,
            warning_apply: observe.warning_apply_duration,
            index_changes: self.index_changes,
            saved_index: self.saved_index,
        };
        move || Applier::new(machine, deps, options)
    }

    fn backlog(&self, machine: &StateMachine) -> Backlog {
        let bytes = match self.config.backup.backlog_bytes {
            0 => self.config.memory_plan().total / 4,
            bytes => usize::try_from(bytes).unwrap_or(usize::MAX),
        };
        Backlog::new(machine, bytes, self.shared.unix_ms())
    }

    fn backup(
        &self,
        destination: backup::Destination,
        tap: Arc<Tap>,
        member: Arc<Member>,
        disk: SharedDisk,
    ) -> impl FnOnce() -> BackupShipper + Send + use<> {
        let deps = backup::Dependencies {
            shared: self.shared.clone(),
            applier: self.to.applier.clone(),
            read_index: Box::new(move || {
                let member = member.clone();
                Box::pin(async move { member.read_index().await.is_ok() })
            }),
            disk,
        };
        let config = self.config.clone();
        move || BackupShipper::new(&config, destination, tap, deps)
    }

    fn watch(
        &self,
        revision: i64,
        stream_capacity: usize,
    ) -> impl FnOnce() -> WatchHub + Send + use<> {
        let options = HubOptions {
            progress_interval_ms: self.config.watch.progress_notify_interval.as_millis() as u64,
            max_request_bytes: self.config.limits.max_request_bytes as usize,
            stream_capacity,
            ..HubOptions::default()
        };
        let seed = self.shared.next_id();
        let (shared, exit) = (self.shared.clone(), self.exit.clone());
        move || WatchHub::new(Hub::new(options, revision, seed), shared, exit)
    }

    fn leases(&self) -> impl FnOnce() -> LeaseManager + Send + use<> {
        let checkpoints = self.config.gates.enabled(Gate::LeaseCheckpoint);
        let interval_ms = self.config.lease_checkpoint_interval.as_millis() as u64;
        let options = LessorOptions {
            retry_ms: self.config.raft.request_timeout().as_millis() as u64,
            checkpoint_interval_ms: checkpoints.then_some(interval_ms),
        };
        let election = Duration::from_millis(self.config.raft.election_ms);
        let (shared, raft) = (self.shared.clone(), self.to.raft.clone());
        let fast_elections = announcement(self.config).fast_elections;
        move || LeaseManager::new(shared, raft, options, election, fast_elections)
    }

    fn compactor(&self, unfinished: Option<i64>) -> impl FnOnce() -> Compactor + Send + use<> {
        let auto = AutoCompaction::new(match self.config.compaction.auto {
            Retention::Off => autocompact::Retention::Off,
            Retention::Period(period) => {
                autocompact::Retention::Periodic(period.as_millis().max(1) as u64)
            }
            Retention::Revisions(keep) => autocompact::Retention::Revisions(keep),
        });
        let options = compactor::Options {
            batch_limit: self.config.compaction.batch_limit as usize,
            sleep: self.config.compaction.sleep_interval,
            hashed_bytes_max: match self.config.gates.enabled(Gate::CompactHashCheck) {
                true => u64::MAX,
                false => compactor::HASHED_BYTES_MAX,
            },
            request_timeout: self.config.raft.request_timeout(),
        };
        let shared = self.shared.clone();
        let (applier, raft) = (self.to.applier.clone(), self.to.raft.clone());
        move || Compactor::new(shared, applier, raft, options, auto, unfinished)
    }

    fn space_manager(&self, log_end: Index) -> impl FnOnce() -> SpaceManager + Send + use<> {
        let settings = space_account::Settings {
            reserve: self.reserve(),
            quota: self.config.storage.quota(),
            auto_disarm: self.config.storage.auto_disarm_nospace,
            has_engine_files: self.persistent,
        };
        let request_timeout = self.config.raft.request_timeout();
        let options = space_manager::Options { settings, log_end, request_timeout };
        let (shared, raft) = (self.shared.clone(), self.to.raft.clone());
        let disks = self.to.disk_monitor.clone().recipient();
        move || SpaceManager::new(shared, raft, disks, options)
    }

    fn disk_monitor(&self, disk: SharedDisk) -> impl FnOnce() -> DiskMonitor + Send + use<> {
        let deps = disk_monitor::Dependencies {
            shared: self.shared.clone(),
            disk,
            volumes: self.volumes.clone(),
            raft: self.to.raft.clone(),
            wal: self.to.wal.clone(),
            applier: self.to.applier.clone(),
            snapshotter: self.to.snapshotter.clone(),
        };
        let options = disk_monitor::Options {
            reserve: self.reserve(),
            has_engine_files: self.persistent,
            wal_dir: self.config.member.wal_dir(),
            may_release_wal: self.persistent && self.config.raft.max_wals > 0,
            request_timeout: self.config.raft.request_timeout(),
        };
        move || DiskMonitor::new(deps, options)
    }

    fn scrubber(
        &self,
        interval: Duration,
        disk: SharedDisk,
        snapshots: SnapDir,
    ) -> impl FnOnce() -> Scrubber + Send + use<> {
        let scrubber = Scrubber {
            shared: self.shared.clone(),
            disk,
            snapshots,
            raft: self.to.raft.clone(),
            wal: self.to.wal.clone(),
            applier: self.to.applier.clone(),
            snapshotter: self.to.snapshotter.clone(),
            exit: self.exit.clone(),
            options: scrubber::Options {
                interval,
                data_dir: self.config.member.data_dir.clone(),
                wal_dir: self.config.member.wal_dir(),
                persistent: self.persistent,
                auto_repair: self.config.auto_repair,
                request_timeout: self.config.raft.request_timeout(),
            },
        };
        move || scrubber
    }

    fn snapshotter(
        &self,
        disk: SharedDisk,
        snapshots: SnapDir,
        anchor: Option<(Arc<Tap>, AnchorFile)>,
    ) -> impl FnOnce() -> Snapshotter + Send + use<> {
        let options = snapshotter::Options {
            wal_dir: self.config.member.wal_dir(),
            max_snapshots: self.config.raft.max_snapshots as usize,
            max_wals: self.config.raft.max_wals as usize,
            persistent: self.persistent,
            waits_for_room: self.reserve().0 > 0,
            start: self.start,
        };
        let (shared, wal) = (self.shared.clone(), self.to.wal.clone());
        let exit = self.exit.clone();
        let applier = self.to.applier.clone().recipient();
        move || {
            Snapshotter::new(disk, snapshots, shared, wal, applier, exit, options)
                .with_anchor(anchor)
        }
    }
}
