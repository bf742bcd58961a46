//! A test fixture: a follower with its actors, on a real directory. The test plays the leader.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::prelude::*;
use bytes::Bytes;
use engine_api::Engine;
pub use launcher::TIMEOUT;
use prost::Message as _;
use quorate_core::apply::{StateMachine, TokenChange};
use quorate_core::cluster::membership::{ChangeContext, MemberRecord, Membership};
use quorate_core::command::{Command, LoggedCommand};
use quorate_core::lease::LessorOptions;
use quorate_core::policy::autocompact::{AutoCompaction, Retention};
use quorate_core::raft::{
    Config, MSG_APP, MSG_HEARTBEAT, MSG_HEARTBEAT_RESP, MSG_SNAP, MSG_TIMEOUT_NOW, Node,
    RestoredState,
};
use quorate_core::space::quota::Quota;
use quorate_core::types::{ClusterId, Index, MemberId, Term};
use quorate_core::watch::{Hub, HubOptions};
use quorate_proto::{etcdserverpb as pb, membershippb, raftpb, walpb};
use quorate_storage::disk::{OsDisk, SharedDisk};
use quorate_storage::snap_dir::SnapDir;
use quorate_storage::test_support::{installer, version};
use quorate_storage::wal::Wal;
use tokio::sync::{mpsc, oneshot};

use crate::actors::applier::{self, Applier, Checkpoint};
use crate::actors::committer::BatchCommitter;
use crate::actors::compactor::{self, Compactor};
use crate::actors::disk_monitor::DiskMonitor;
use crate::actors::lease::LeaseManager;
use crate::actors::peer_messages::{Members, Send};
use crate::actors::raft::{self, RaftActor, Step};
use crate::actors::snapshotter::{self, Snapshotter};
use crate::actors::space_manager::{self, SpaceManager};
use crate::actors::wal_writer::{Close, WalWriter};
use crate::actors::watch::WatchHub;
use crate::runtime::exit::{Exit, Reason};
use crate::runtime::spawn::Mailbox;
use crate::state::shared::{PublishedState, Shared};

/// The member under test, and the leader that the test plays.
pub const LOCAL: u64 = 1;
pub const LEADER: u64 = 2;
pub const CLUSTER: u64 = 7;

/// A running member.
pub struct Rig {
    pub shared: Arc<Shared>,
    pub raft: Addr<RaftActor>,
    pub wal: Addr<WalWriter>,
    pub applier: Addr<Applier>,
    pub committer: Addr<BatchCommitter>,
    pub watch: Addr<WatchHub>,
    pub leases: Addr<LeaseManager>,
    pub snapshots: SnapDir,
    /// The messages that the member sends to others.
    pub sent: mpsc::UnboundedReceiver<raftpb::Message>,
    pub exits: mpsc::UnboundedReceiver<Reason>,
    next: u64,
}

/// Blocks an actor's mailbox until the sender is dropped, as a stalled disk would.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Hang(oneshot::Receiver<()>);

impl Handler<Hang> for WalWriter {
    type Result = ();

    fn handle(&mut self, Hang(until): Hang, ctx: &mut Self::Context) {
        ctx.wait(async { drop(until.await) }.into_actor(self));
    }
}

impl Handler<Hang> for Applier {
    type Result = ();

    fn handle(&mut self, Hang(until): Hang, ctx: &mut Self::Context) {
        ctx.wait(async { drop(until.await) }.into_actor(self));
    }
}

impl Handler<Hang> for BatchCommitter {
    type Result = ();

    fn handle(&mut self, Hang(until): Hang, ctx: &mut Self::Context) {
        ctx.wait(async { drop(until.await) }.into_actor(self));
    }
}

/// Stops `actor` from handling further messages until the returned sender is dropped.
pub fn hang<A: Actor<Context = Context<A>> + Handler<Hang>>(
    actor: &Addr<A>,
) -> oneshot::Sender<()> {
    let (resume, until) = oneshot::channel();
    actor.do_send(Hang(until));
    resume
}

/// A fake peer network that records what is sent.
struct Probe(mpsc::UnboundedSender<raftpb::Message>);

impl Actor for Probe {
    type Context = Context<Self>;
}

impl Handler<Send> for Probe {
    type Result = ();

    fn handle(&mut self, Send(messages): Send, _: &mut Self::Context) {
        for message in messages {
            // The test may have ended.
            self.0.send(message).ok();
        }
    }
}

impl Handler<Members> for Probe {
    type Result = ();

    fn handle(&mut self, _: Members, _: &mut Self::Context) {}
}

struct NoTokens;

impl applier::TokenSink for NoTokens {
    fn changed(&self, _: &TokenChange) {}

    fn replaced(&self, _: &dyn Fn(&str) -> bool) {}
}

impl Rig {
    /// Starts a member that has just joined, with an empty WAL and engine.
    pub fn start(dir: &Path, persistent: bool) -> Rig {
        Rig::start_saving(dir, persistent, u64::MAX)
    }

    /// Like [`Rig::start`], but the member saves its key index after `index_changes` changes.
    pub fn start_saving(dir: &Path, persistent: bool, index_changes: u64) -> Rig {
        let disk: SharedDisk = Arc::new(OsDisk);
        let installer = installer(disk.clone(), dir, persistent);
        let snapshots = SnapDir::open(disk.clone(), &dir.join("snap")).expect("a directory");
        let engine: Arc<dyn Engine> = installer.open().expect("an engine opens");
        let metadata = walpb::Metadata { node_id: Some(LOCAL), cluster_id: Some(CLUSTER) };
        let log = Wal::create(disk.clone(), &dir.join("wal"), &metadata).expect("a new log");

        let blank = Membership::new(ClusterId(CLUSTER), MemberId(LOCAL), 1);
        let view = engine.view().expect("a view");
        let machine = StateMachine::restore(&*view, blank, 1, version()).expect("a state").machine;
        drop(view);
        let node = Node::new(&Config::new(MemberId(LOCAL), 1), RestoredState::default());
        let node = node.expect("an empty log is one");
        let published = PublishedState::of(&machine, engine, None);
        let shared = Arc::new(Shared::new(ClusterId(CLUSTER), MemberId(LOCAL), published));
        let (exit, exits) = Exit::new();

        let raft_mailbox = Mailbox::<RaftActor>::new(raft::MAILBOX);
        let applier_mailbox = Mailbox::<Applier>::new(64);
        let (raft, applier) = (raft_mailbox.addr(), applier_mailbox.addr());
        let (sender, sent) = mpsc::unbounded_channel();
        let probe = Probe(sender).start();
        let wal =
            WalWriter::new(log, snapshots.clone(), raft.clone().recipient(), exit.clone(), true)
                .start();
        let revision = machine.store.now().revision();
        let hub = Hub::new(HubOptions::default(), revision, 1);
        let watch = WatchHub::new(hub, shared.clone(), exit.clone()).start();
        let election = Duration::from_secs(1);
        let leases = LeaseManager::new(
            shared.clone(),
            raft.clone(),
            LessorOptions::default(),
            election,
            true,
        )
        .start();
        let compaction = compactor::Options {
            hashed_bytes_max: 1 << 20,
            batch_limit: 1000,
            sleep: Duration::from_millis(1),
            request_timeout: TIMEOUT,
        };
        let auto = AutoCompaction::new(Retention::Off);
        let compactor =
            Compactor::new(shared.clone(), applier.clone(), raft.clone(), compaction, auto, None)
                .start();
        let options = snapshotter::Options {
            wal_dir: dir.join("wal"),
            max_snapshots: 5,
            max_wals: 5,
            persistent,
            waits_for_room: false,
            start: Index(0),
        };
        let (received, state) = (snapshots.clone(), shared.clone());
        let snapshotter = Snapshotter::new(
            disk,
            received,
            state,
            wal.clone(),
            applier.clone().recipient(),
            exit.clone(),
            options,
        )
        .start();
        let settings = quorate_core::space::space_account::Settings {
            reserve: quorate_core::space::disk_space::Reserve(0),
            quota: Quota::OFF,
            auto_disarm: false,
            has_engine_files: persistent,
        };
        let options =
            space_manager::Options { settings, log_end: Index(0), request_timeout: TIMEOUT };
        let disks = Mailbox::<DiskMonitor>::new(1).addr().recipient();
        let space = SpaceManager::new(shared.clone(), raft.clone(), disks, options).start();
        shared.space_manager.get_or_init(|| space.recipient());
        let committer =
            BatchCommitter::new(applier.clone().recipient(), shared.clone(), exit.clone()).start();
        let deps = applier::Dependencies {
            shared: shared.clone(),
            raft: raft.clone(),
            committer: committer.clone(),
            watch: watch.clone().recipient(),
            leases: leases.clone().recipient(),
            promoted: leases.clone().recipient(),
            leases_replaced: leases.clone().recipient(),
            compactor: compactor.clone().recipient(),
            store_replaced: compactor.recipient(),
            snapshotter: snapshotter.clone().recipient(),
            installed: snapshotter.recipient(),
            installer,
            peers: probe.clone().recipient(),
            tokens: Arc::new(NoTokens),
            backup: None,
            exit: exit.clone(),
        };
        let options = applier::Options {
            batch_interval: Duration::from_millis(5),
            batch_limit: 100,
            quota: Quota::OFF,
            snapshot_count: 10_000,
            snapshot_bytes: usize::MAX,
            snapshot_index: Index(0),
            log_bytes: 0,
            warning_apply: TIMEOUT,
            index_changes,
            saved_index: None,
        };
        let here = Arbiter::current();
        applier_mailbox.start_in(&here, move || Applier::new(machine, deps, options));
        let deps = raft::Dependencies {
            shared: shared.clone(),
            wal: wal.clone(),
            applier: applier.clone(),
            leases: leases.clone().recipient(),
            peers: Some(probe.recipient()),
            exit,
        };
        // Ticks are so rare that no election timeout fires.
        let options =
            raft::Options { tick: 10 * TIMEOUT, catch_up_entries: 5000, count_appends: false };
        raft_mailbox.start_in(&here, move || RaftActor::new(node, deps, options));
        let next = 1;
        Rig { shared, raft, wal, applier, committer, watch, leases, snapshots, sent, exits, next }
    }

    /// Waits until raft has processed all its input. Returns the messages sent since the last call.
    pub async fn acted(&mut self) -> Vec<raftpb::Message> {
        let mut sent = Vec::new();
        // Send two heartbeats. The first response may overtake other output of the same `drive`,
        // but the second cannot.
        for _ in 0..2 {
            // A heartbeat response does not wait for the disk.
            self.step(raftpb::Message { r#type: MSG_HEARTBEAT, ..Default::default() });
            loop {
                let message = tokio::time::timeout(TIMEOUT, self.sent.recv()).await;
                let message = message.expect("an answer in time").expect("a network");
                if message.r#type == MSG_HEARTBEAT_RESP {
                    break;
                }
                sent.push(message);
            }
        }
        sent
    }

    /// Appends and commits `entries`, as the leader.
    pub fn append(&mut self, entries: Vec<raftpb::Entry>) {
        let index = self.next - 1;
        let term = u64::from(index > 0);
        self.next += entries.len() as u64;
        let commit = self.next - 1;
        self.step(raftpb::Message {
            r#type: MSG_APP,
            index,
            log_term: term,
            entries,
            commit,
            ..Default::default()
        });
    }

    /// Sends `snapshot` as the leader. Its database must have been transferred already.
    pub fn send_snapshot(&mut self, snapshot: raftpb::Snapshot) {
        self.next = snapshot.metadata.as_ref().map_or(0, |metadata| metadata.index) + 1;
        let snapshot = Some(snapshot);
        self.step(raftpb::Message { r#type: MSG_SNAP, snapshot, ..Default::default() });
    }

    /// Sends `message` as the leader.
    pub fn step(&self, message: raftpb::Message) {
        let message = raftpb::Message { from: LEADER, to: LOCAL, term: 1, ..message };
        self.raft.do_send(Step(vec![message]));
    }

    /// Appends the bootstrap entries: two members and the cluster version.
    pub fn found(&mut self) {
        let add = |id: u64| {
            let member = MemberRecord {
                id,
                peer_urls: vec![format!("http://127.0.0.1:{id}")],
                name: format!("m{id}"),
                ..MemberRecord::default()
            };
            let context = ChangeContext { member, is_promote: false };
            let change = raftpb::ConfChange {
                r#type: raftpb::ConfChangeType::AddNode as i32,
                node_id: id,
                context: serde_json::to_vec(&context).expect("JSON").into(),
                ..Default::default()
            };
            (raftpb::EntryType::EntryConfChange as i32, change.encode_to_vec().into())
        };
        let set = membershippb::ClusterVersionSetRequest { ver: "3.7.0".into() };
        let version = (0, LoggedCommand::new(1, Command::ClusterVersionSet(set)).encode());
        self.append_data(vec![add(LOCAL), add(LEADER), version]);
    }

    /// Removes the leader, which leaves this member as the sole voter.
    pub fn remove_leader(&mut self) {
        let leave = raftpb::ConfChange {
            r#type: raftpb::ConfChangeType::RemoveNode as i32,
            node_id: LEADER,
            ..Default::default()
        };
        let kind = raftpb::EntryType::EntryConfChange as i32;
        self.append_data(vec![(kind, leave.encode_to_vec().into())]);
    }

    /// Makes the member campaign.
    pub fn stand(&self) {
        self.step(raftpb::Message { r#type: MSG_TIMEOUT_NOW, ..Default::default() });
    }

    /// Appends and commits an entry for each command.
    pub fn requests(&mut self, commands: Vec<Command>) {
        let entry = |command| (0, LoggedCommand::new(1, command).encode());
        let data = commands.into_iter().map(entry).collect();
        self.append_data(data);
    }

    fn append_data(&mut self, data: Vec<(i32, Bytes)>) {
        let entry = |(at, (kind, data)): (usize, (i32, Bytes))| raftpb::Entry {
            r#type: kind,
            term: 1,
            index: self.next + at as u64,
            data,
        };
        let entries = data.into_iter().enumerate().map(entry).collect();
        self.append(entries);
    }

    /// Returns the index of the last entry that the leader has sent.
    pub fn last(&self) -> Index {
        Index(self.next - 1)
    }

    /// Waits until everything sent is applied and published.
    pub async fn applied(&mut self) {
        let last = self.last();
        let started = Instant::now();
        while self.shared.published.load().applied < last {
            if let Ok(reason) = self.exits.try_recv() {
                panic!("the member has stopped: {reason:?}");
            }
            assert!(started.elapsed() < TIMEOUT, "entry {last} is not applied");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(self.shared.published.load().applied, last);
    }

    /// Syncs the engine and closes the WAL.
    pub async fn stop(self) {
        let (reply, durable) = oneshot::channel();
        self.applier.do_send(Checkpoint(reply));
        durable.await.expect("the applier runs");
        self.wal.send(Close).await.expect("the log closes");
    }
}

pub fn put(key: &str, value: &str) -> Command {
    Command::Put(pb::PutRequest {
        key: key.to_string().into(),
        value: value.to_string().into(),
        ..Default::default()
    })
}

pub fn compact(revision: i64) -> Command {
    Command::Compaction(pb::CompactionRequest { revision, physical: false })
}

pub fn grant(id: i64) -> Command {
    Command::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 100 })
}

pub fn checkpoint(id: i64, remaining_ttl: i64) -> Command {
    let checkpoints = vec![pb::LeaseCheckpoint { id, remaining_ttl }];
    Command::LeaseCheckpoint(pb::LeaseCheckpointRequest { checkpoints })
}

/// Exports a snapshot of `from`, and stores its database in `to` as if received from a peer.
pub async fn transfer(from: &Rig, to: &SnapDir, dir: &Path) -> raftpb::Snapshot {
    let exported = crate::actors::applier::snapshot_export::export(
        &from.shared,
        &from.applier,
        dir,
        quorate_storage::outgoing::Form::File,
    )
    .await;
    let mut exported = exported.expect("an export");
    let index = exported.snapshot.metadata.as_ref().expect("metadata").index;
    let mut receiver = to.receive_db(index).expect("a file");
    let copied = std::io::copy(&mut exported.db, &mut receiver).expect("a copy");
    assert_eq!(copied, exported.db.size);
    receiver.finish().expect("a database is kept");
    exported.snapshot
}

/// The term of all messages and entries of the leader.
pub const TERM: Term = Term(1);

/// The path in `dir` of the database received for `index`.
pub fn db_path(dir: &Path, index: u64) -> PathBuf {
    dir.join("snap").join(quorate_core::snap::db_name(index))
}
