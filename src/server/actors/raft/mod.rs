//! The raft actor: feeds the raft node, and routes its output.
//!
//! - in: see `messages.rs`; also `Persisted` from the WAL writer
//! - out: `Append` and `SyncCommit` to the WAL writer, `Apply` to the applier, `Send` to the peer
//!   network, `LeaderChanged` to the lease manager
//!
//! Handlers only queue work. After each run of messages, `drive` processes the queued work as one
//! batch:
//!
//! 1. It proposes the queued writes (`proposals.rs`), and requests a read index for the queued
//!    reads (`read_index.rs`).
//! 2. It sends the node's messages to the peers (`peers.rs`), and its new entries to the WAL writer
//!    (`persist.rs`).
//! 3. It sends committed entries to the applier (`apply_queue.rs`).
//!
//! The actor never waits for a disk. A committed entry may reach the applier before this member's
//! WAL has it. So an actor that writes the entry's effects to disk must first wait for the WAL,
//! with `AwaitSynced`.

mod apply_queue;
mod disk_stall;
mod failover;
mod leadership;
mod messages;
mod peers;
mod persist;
mod proposals;
mod read_index;
mod retention;
#[cfg(test)]
mod single_node_tests;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use actix::prelude::*;
use failpoint::failpoint;
use quorate_core::raft::{Node, Output};
use quorate_telemetry::metrics::Metrics;
use tokio::time::Instant;

use crate::actors::applier::Applier;
use crate::actors::lease::LeaderChanged;
use crate::actors::peer_messages::Send;
use crate::actors::wal_writer::{APPENDS_IN_FLIGHT, WalWriter};
use crate::runtime::exit::Exit;
use crate::state::replication_stats::AppendStats;
use crate::state::shared::Shared;
use apply_queue::ApplyQueue;
use disk_stall::Stalls;
use persist::WalProgress;
use proposals::Proposals;
use read_index::Reads;
use retention::Retention;

pub use messages::{
    AdvanceTicks, Applied, AwaitApplied, AwaitSynced, ChangeConf, ConfChangeCheck, ConfChanged,
    DropWaiters, EndQuarantine, GetAppends, GetStatus, HoldLog, LeaderProposals, Link, Requests,
    SaveCommit, SnapshotDone, Step, StepSnapshot, TransferLeader, Unreachable, VersionLowered,
};

/// Triggers `drive`. Actix delivers it once the mailbox is empty, and at the latest after 256
/// messages.
#[derive(Message)]
#[rtype(result = "()")]
struct Drive;

/// The mailbox's capacity. When it is full, the peer network stops reading from its streams.
pub const MAILBOX: usize = 1024;
/// After this many messages and proposals, the node is driven without waiting for [`Drive`]. One
/// message can carry many proposals.
const DRIVE_AFTER: usize = 1024;

#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub tick: Duration,
    /// How many applied entries stay in memory for slow followers.
    pub catch_up_entries: u64,
    /// Whether to count appends, for the statistics of the v2 API.
    pub count_appends: bool,
}

/// Owns the raft node.
pub struct RaftActor {
    node: Node,
    deps: Dependencies,
    options: Options,
    metrics: &'static Metrics,

    proposals: Proposals,
    reads: Reads,
    wal: WalProgress,
    applies: ApplyQueue,
    retention: Retention,
    last_tick: Instant,
    stalls: Stalls,
    /// Append statistics for `/v2/stats`. `None` unless the v2 API is served.
    append_stats: Option<AppendStats>,

    is_drive_scheduled: bool,
    /// The number of messages and proposals since the last `drive`.
    work: usize,
    /// Set by `DropWaiters`. Later requests are dropped.
    is_stopping: bool,
}

pub struct Dependencies {
    pub shared: Arc<Shared>,
    pub wal: Addr<WalWriter>,
    pub applier: Addr<Applier>,
    pub leases: Recipient<LeaderChanged>,
    /// `None` only in tests.
    pub peers: Option<Recipient<Send>>,
    pub exit: Exit,
}

impl RaftActor {
    pub fn new(mut node: Node, deps: Dependencies, options: Options) -> Self {
        let share = deps.shared.scheduler.plan().raft_log;
        let backlog_bytes_max = share.saturating_mul(2);
        // Give the node a higher hard limit, because delayed proposals reach the node all at once.
        node.limit_backlog(backlog_bytes_max.saturating_mul(2));
        RaftActor {
            wal: WalProgress::new(&node),
            stalls: Stalls::new(&node),
            retention: Retention::new(share),
            node,
            deps,
            options,
            metrics: Metrics::global(),
            proposals: Proposals::new(backlog_bytes_max),
            reads: Reads::default(),
            applies: ApplyQueue::default(),
            last_tick: Instant::now(),
            append_stats: options.count_appends.then(AppendStats::default),
            is_drive_scheduled: false,
            work: 0,
            is_stopping: false,
        }
    }

    /// Schedules `drive` behind the queued messages, so that work is batched. After `DRIVE_AFTER`
    /// units of work it drives immediately.
    fn drive_soon(&mut self, ctx: &mut Context<Self>) {
        self.work += 1;
        if self.work >= DRIVE_AFTER {
            self.drive();
        } else if !self.is_drive_scheduled {
            self.is_drive_scheduled = true;
            ctx.notify(Drive);
        }
    }

    /// Does the queued work, in the steps that the module comment lists.
    fn drive(&mut self) {
        self.work = 0;
        if self.deps.exit.halted() {
            return;
        }
        self.observe_applier();
        if !self.delay_for_backlog() && !self.is_waiting_for_wal() {
            self.propose_all();
        }
        self.propose_changes();
        if self.node.lacks_round() {
            self.node.begin_round(self.deps.shared.now());
        }
        self.start_read_round();
        while self.wal.in_flight < APPENDS_IN_FLIGHT && self.node.has_output() {
            let output = self.node.output();
            self.process_output(output);
            self.start_read_round();
        }
        while self.wal.in_flight >= APPENDS_IN_FLIGHT
            && let Some(output) = self.node.output_beside_disk()
        {
            self.process_output(output);
            self.start_read_round();
        }
        if let Some(confirmation) = self.node.take_confirmation() {
            self.deps.shared.set_confirmation(confirmation);
        }
        self.publish_synced();
        self.send_applies();
        self.report_move();
    }

    /// Publishes the term and the commit index. This must precede sending the node's output: a peer
    /// that learns of a commit may acknowledge the write at once, and that client may read from
    /// this member next. See `Shared::is_current`.
    fn publish_status(&self) {
        let (view, committed) = (&self.deps.shared.raft, self.node.committed());
        view.term.store(self.node.term().0, Ordering::Release);
        view.committed.store(committed.0, Ordering::Release);
        // Store this flag last, so that a thread that sees it also sees every earlier commit index.
        view.decides_alone.store(self.node.decides_alone(), Ordering::Release);
        self.metrics.proposals_committed.set(committed.0 as f64);
    }

    /// Routes one output of the node (etcd's `Ready`): messages to the peers, new entries to the
    /// WAL, committed entries to the apply queue, and read indexes to the waiting reads.
    fn process_output(&mut self, output: Output) {
        self.publish_status();
        if self.node.is_leader() {
            failpoint!("raftBeforeLeaderSend");
        } else {
            failpoint!("raftBeforeFollowerSend");
        }
        if let Some(change) = output.leader {
            self.leader_changed(change.leader);
        }
        if !output.messages.is_empty() {
            self.send_to_peers(output.messages);
        }
        self.wal.unsaved_state = output.hard_state.or(self.wal.unsaved_state.take());
        if let Some(member) = output.snapshot_wanted {
            self.snapshot_wanted(member);
        }
        if let Some((number, snapshot)) = output.number.zip(output.snapshot) {
            self.applies.push_snapshot(number, snapshot.clone());
            self.append(Some(number), Some(snapshot), output.entries);
        } else if let Some(number) = output.number {
            self.append(Some(number), None, output.entries);
        }
        self.applies.push_entries(output.committed);
        for read in output.reads {
            self.read_index_known(read.context, read.index);
        }
        failpoint!("raftBeforeAdvance");
    }

    fn tick(&mut self, ctx: &mut Context<Self>) {
        let elapsed = self.measure_tick();
        self.observe_applier();
        self.node.begin_round(self.deps.shared.now());
        self.node.tick();
        self.check_disk();
        self.tick_failover(elapsed);
        self.tick_wal();
        self.report_wal_lag();
        self.tick_proposals();
        self.tick_reads();
        // Trim on every tick, so that holds on the raft log expire even while nothing is applied.
        self.trim_log();
        self.retention.memory_used.set(self.node.log_bytes() as f64);
        self.drive_soon(ctx);
    }
}

impl Actor for RaftActor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.run_interval(self.options.tick, Self::tick);
        self.register_moves();
        self.campaign_if_alone();
        self.drive_soon(ctx);
    }
}

impl Handler<Drive> for RaftActor {
    type Result = ();

    fn handle(&mut self, _: Drive, _: &mut Self::Context) {
        self.is_drive_scheduled = false;
        self.drive();
    }
}

impl Handler<GetStatus> for RaftActor {
    type Result = MessageResult<GetStatus>;

    fn handle(&mut self, _: GetStatus, ctx: &mut Self::Context) -> Self::Result {
        self.observe_applier();
        self.drive_soon(ctx);
        MessageResult(self.node.status())
    }
}

impl Handler<DropWaiters> for RaftActor {
    type Result = ();

    fn handle(&mut self, _: DropWaiters, _: &mut Self::Context) {
        self.is_stopping = true;
        // Callers see their reply channels close.
        self.proposals.clear();
        self.drop_reads();
        self.deps.applier.do_send(DropWaiters);
    }
}
