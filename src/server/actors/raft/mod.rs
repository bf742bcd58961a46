//! The raft actor: ticks and steps the raft node, and passes on its output.
//!
//! in:  `Requests`, `ChangeConf`, `TransferLeader`, `AwaitApplied` from transport, `LeaderProposals` from actors/lease.rs,
//!      `DropWaiters`, `AdvanceTicks`, `EndQuarantine`, `SaveCommit` from the daemon,
//!      `Step`, `Unreachable`, `SnapshotDone` from the peer network, `HoldLog` from the donor of a repair,
//!      `Persisted` from actors/wal_writer.rs, `Applied` and `ConfChanged` from actors/applier/mod.rs; the requests of clients in
//!      a `ProposalQueue`
//! out: `Append`, `SyncCommit` to actors/wal_writer.rs, `Apply` to actors/applier/mod.rs, `Send` to the peer network,
//!      `LeaderChanged` to actors/lease.rs
//!
//! A message only adds work. When the mailbox is empty, `drive` does the work of all messages together:
//!
//! 1. It proposes the requests (`proposals.rs`), and starts a round for the reads (`read_index.rs`).
//! 2. It takes the node's output: messages go to the peers, and entries go to the log.
//! 3. It hands the committed entries to the applier.
//!
//! The actor never waits for a disk. The node gives out a committed entry only after `Persisted` has confirmed that
//! this member's log holds the entry.
//!
//! A commit index that moved alone is not written at once, but with the next entries, after a whole
//! tick without entries, or at a stop. etcd does not sync it either. So a put by a single client
//! wakes the WAL writer once, not twice. The commit of a membership change is synced at once,
//! because a start follows only committed changes.

mod disk_stall;
mod messages;
mod proposals;
mod read_index;
mod retention;
#[cfg(test)]
mod single_node_tests;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use actix::prelude::*;
use failpoint::failpoint;
use quorate_proto::raftpb;
use tokio::time::Instant;

use crate::actors::applier::{Applier, Apply};
use crate::actors::exit::Exit;
use crate::actors::lease::LeaderChanged;
use crate::actors::peer_messages::Send;
use crate::actors::replication_stats::AppendStats;
use crate::actors::request::{NoReadIndex, Proposal, ReadWaiter};
use crate::actors::shared::{Shared, TICKS_MISSED_MAX};
use crate::actors::transport::Waiter;
use crate::actors::wal_writer::{APPENDS_IN_FLIGHT, Append, Persisted, SyncCommit, WalWriter};
use crate::core::raft::{MSG_PROP, MSG_SNAP, Node, Output};
use crate::core::repair::Finding;
use crate::core::types::{Index, MemberId};
use crate::logging::rate_limit::Seldom;
use crate::metrics::Metrics;

use read_index::ReadIndexRound;

pub use messages::{
    AdvanceTicks, Applied, AwaitApplied, ChangeConf, ConfChangeCheck, ConfChanged, DropWaiters,
    EndQuarantine, GetAppends, GetStatus, HoldLog, LeaderProposals, Requests, SaveCommit,
    SnapshotDone, Step, TransferLeader, Unreachable,
};

/// Comes when the mailbox is empty.
#[derive(Message)]
#[rtype(result = "()")]
struct ProcessReady;

/// The messages that the mailbox holds. A transport thread sends at most one for each turn of its loop, and tries again
/// later if the mailbox is full.
pub const MAILBOX: usize = 1024;
/// The most `Apply` messages on their way. Further committed entries wait here and leave together, so a slow applier
/// gets few large batches.
const APPLIES_IN_FLIGHT: usize = 4;
/// The most bytes of entries in an `Apply`. Only between two messages, the applier publishes the state, answers
/// callers, and stops if too much waits for the engine.
const APPLY_BYTES: usize = 16 << 20;
/// A smaller entry counts as so many bytes.
const ENTRY_BYTES_MIN: usize = 1 << 10;
/// After so many messages and proposals in them, the node is driven even if the mailbox is not empty.
const DRIVE_AFTER: usize = 1024;

/// The settings of the actor.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub tick: Duration,
    /// The applied entries that stay in memory for slow followers.
    pub catch_up_entries: u64,
    /// Whether to count appends, for the statistics of the v2 API.
    pub count_appends: bool,
}

/// Owns the raft node.
pub struct RaftActor {
    node: Node,
    shared: Arc<Shared>,
    wal: Addr<WalWriter>,
    applier: Addr<Applier>,
    leases: Recipient<LeaderChanged>,
    /// The peer network. `None` for a node that is alone in a test.
    peers: Option<Recipient<Send>>,
    exit: Exit,
    options: Options,
    metrics: &'static Metrics,
    memory_used: metrics::Gauge,
    /// A leader with this backlog delays proposals, up to as many bytes again.
    backlog_bytes_max: usize,
    /// The bytes of log that are kept for slow followers.
    log_bytes_max: usize,

    /// The time of the last tick.
    ticked: Instant,
    /// This member led and was paused, so another member may lead by now. A read-index round with a higher context than
    /// this shows that this member still leads.
    doubted: Option<u64>,
    /// Whether a `ProcessReady` is on its way.
    drive_due: bool,
    /// The messages and proposals since the last drive.
    work: usize,
    /// The outputs of the node that are not on disk yet.
    appends: usize,
    /// The appends for the statistics of the v2 API. `None` unless this API is served.
    counts: Option<AppendStats>,
    /// The `Apply` messages on their way: the last index of each, and whether the applier confirms it.
    applies: VecDeque<Index>,
    /// The committed entries for the next `Apply` messages.
    committed: VecDeque<raftpb::Entry>,
    /// A received snapshot, and the number of its output. When this output is on disk, the snapshot goes to the
    /// applier, before the entries in `committed`.
    install: Option<(u64, raftpb::Snapshot)>,
    /// The number of the last output that is on disk.
    persisted: u64,
    /// The members that need a snapshot or have just received a snapshot, each with the time. `None` while the snapshot
    /// is on its way.
    sending: HashMap<MemberId, Option<Instant>>,
    /// The members that get or install a copy for their repair.
    repairing: HashMap<MemberId, retention::RepairHold>,
    /// Whether the log has lost entries since it is held for these members.
    hold_overflowed: bool,
    /// Whether a follower needs a newer snapshot than the node offers.
    offer_due: bool,
    /// A hard state that no `Append` has carried yet. Only its commit index is new, so it waits for the next entries or
    /// for a tick.
    commit_state: Option<raftpb::HardState>,
    /// Whether entries have left for the log since the last tick. Then more are likely, which can carry the commit index.
    entries_flow: bool,

    /// The requests to propose in this turn, or when the log has taken what it writes. Those of clients wait in
    /// `Shared::raft.proposals` until then.
    proposals: Vec<Proposal>,
    /// The same of other members.
    forwarded: Vec<raftpb::Message>,
    /// The callers whose requests were proposed since the last `Apply`. The next `Apply` takes them along, and they
    /// wait in `Applier::waiters` from then on. A message only for them would wake the applier's thread once more for
    /// each write.
    waiters: Vec<(u64, Waiter)>,
    /// The requests that wait for a leader. Each caller's own deadline ends the wait.
    parked: VecDeque<Proposal>,
    /// The conf changes that wait for a leader, or for the end of another change.
    parked_changes: VecDeque<ChangeConf>,
    /// The reads that wait for the next round.
    reads: Vec<ReadWaiter>,
    round: Option<ReadIndexRound>,
    /// The callers that wait until an index is applied, in the order of the indexes.
    unapplied: VecDeque<(Index, Vec<ReadWaiter>)>,
    /// Whether `DropWaiters` has come. Callers get no answer after it.
    abandoned: bool,
    /// Since when the disk is stalled.
    stalled: Option<Instant>,
}

/// The parts that the actor is connected to.
pub struct Dependencies {
    pub shared: Arc<Shared>,
    pub wal: Addr<WalWriter>,
    pub applier: Addr<Applier>,
    pub leases: Recipient<LeaderChanged>,
    pub peers: Option<Recipient<Send>>,
    pub exit: Exit,
}

impl RaftActor {
    /// An actor around a restored node.
    pub fn new(mut node: Node, deps: Dependencies, options: Options) -> Self {
        let share = deps.shared.scheduler.plan().raft_log;
        let backlog_bytes_max = share.saturating_mul(2);
        // With room for the proposals that were delayed, which are proposed together.
        node.limit_backlog(backlog_bytes_max.saturating_mul(2));
        RaftActor {
            node,
            shared: deps.shared,
            wal: deps.wal,
            applier: deps.applier,
            leases: deps.leases,
            peers: deps.peers,
            exit: deps.exit,
            options,
            metrics: Metrics::global(),
            memory_used: Metrics::global().memory_used.with(&["raft_log"]),
            log_bytes_max: share.min(retention::LOG_BYTES),
            backlog_bytes_max,
            ticked: Instant::now(),
            doubted: None,
            drive_due: false,
            work: 0,
            appends: 0,
            counts: options.count_appends.then(AppendStats::default),
            applies: VecDeque::new(),
            committed: VecDeque::new(),
            install: None,
            persisted: 0,
            sending: HashMap::new(),
            repairing: HashMap::new(),
            hold_overflowed: false,
            offer_due: false,
            commit_state: None,
            entries_flow: false,
            proposals: Vec::new(),
            forwarded: Vec::new(),
            waiters: Vec::new(),
            parked: VecDeque::new(),
            parked_changes: VecDeque::new(),
            reads: Vec::new(),
            round: None,
            unapplied: VecDeque::new(),
            abandoned: false,
            stalled: None,
        }
    }

    /// Drives the node when the mailbox is empty, so that all work that has arrived is done together.
    fn drive_soon(&mut self, ctx: &mut Context<Self>) {
        self.work += 1;
        if self.work >= DRIVE_AFTER {
            self.drive();
        } else if !self.drive_due {
            self.drive_due = true;
            ctx.notify(ProcessReady);
        }
    }

    /// Does the work that has gathered. The module's head names the steps.
    fn drive(&mut self) {
        self.work = 0;
        if self.exit.halted() {
            return;
        }
        if !self.delay_for_backlog() && !self.defer_proposals() {
            self.propose_all();
        }
        self.propose_changes();
        self.start_read_round();
        while self.appends < APPENDS_IN_FLIGHT && self.node.has_output() {
            let output = self.node.output();
            self.process_output(output);
            self.start_read_round();
        }
        while let Some(output) = self.node.output_beside_disk() {
            self.process_output(output);
            self.start_read_round();
        }
        self.hand_out_committed();
    }

    /// The applier has applied everything up to `index`.
    fn applied(&mut self, index: Index) {
        self.node.applied(index);
        self.campaign_if_alone();
        self.answer_applied(index);
        if self.offer_due {
            self.offer_snapshot();
        }
        self.compact(index);
    }

    /// Takes a message from another member. Answers false if this member cannot go on.
    fn step(&mut self, message: raftpb::Message) -> bool {
        let from = MemberId(message.from);
        match self.node.step(message) {
            Ok(()) => {}
            Err(error) if error.proves_loss() && self.shared.heeds(from) => {
                self.exit.damaged(Finding::rollback(error));
                return false;
            }
            Err(error) if error.proves_loss() => {
                static LOG: Seldom = Seldom::every(Duration::from_secs(60));
                if LOG.is_due() {
                    let hint = "the sender may be a former member; if not, replace this one";
                    tracing::warn!(%from, %error, hint, "ignored a leader that contradicts this member's WAL");
                }
            }
            Err(error) => {
                tracing::debug!(%from, %error, "dropped a message from a peer");
            }
        }
        true
    }

    /// Publishes the node's state, before any of its output leaves. A member that learns of a commit from this output
    /// may answer a client at once, and this client may read from this member next: see `Shared::is_current`.
    fn show(&self) {
        let (view, committed) = (&self.shared.raft, self.node.committed());
        view.term.store(self.node.term().0, Ordering::Release);
        view.committed.store(committed.0, Ordering::Release);
        // After the index. So a thread that finds that this member decides alone also finds the index of every commit
        // until then.
        view.decides_alone.store(self.node.decides_alone(), Ordering::Release);
        self.metrics.proposals_committed.set(committed.0 as f64);
    }

    /// Passes on an output of the node: messages to the peers, entries to the log, and reads whose index is known.
    fn process_output(&mut self, output: Output) {
        self.show();
        if self.node.is_leader() {
            failpoint!("raftBeforeLeaderSend");
        } else {
            failpoint!("raftBeforeFollowerSend");
        }
        if let Some(change) = output.leader {
            self.leader_changed(change.leader);
        }
        if !output.messages.is_empty() {
            self.send(output.messages);
        }
        self.commit_state = output.hard_state.or(self.commit_state.take());
        if let Some(member) = output.snapshot_wanted {
            self.snapshot_wanted(member);
        }
        if let Some((number, snapshot)) = output.number.zip(output.snapshot) {
            // The snapshot contains the waiting entries, which were committed before it.
            self.committed.clear();
            self.install = Some((number, snapshot.clone()));
            self.append(Some(number), Some(snapshot), output.entries);
        } else if let Some(number) = output.number {
            self.append(Some(number), None, output.entries);
        }
        self.committed.extend(output.committed);
        for read in output.reads {
            self.read_index_known(read.context, read.index);
        }
        failpoint!("raftBeforeAdvance");
    }

    /// Sends messages to the peers.
    fn send(&mut self, messages: Vec<raftpb::Message>) {
        let Some(peers) = &self.peers else { return };
        if let Some(counts) = &mut self.counts {
            counts.sent(&messages);
        }
        for message in messages.iter().filter(|message| message.r#type == MSG_SNAP) {
            self.sending.insert(MemberId(message.to), None);
        }
        match peers.try_send(Send(messages)) {
            Ok(()) => {}
            Err(SendError::Full(Send(messages))) => {
                for message in messages {
                    self.undelivered(&message);
                }
            }
            // The network has ended, because the member is stopping.
            Err(SendError::Closed(_)) => {}
        }
    }

    /// Reports to the node that a message found no room in the network's mailbox.
    fn undelivered(&mut self, message: &raftpb::Message) {
        let to = MemberId(message.to);
        if message.r#type == MSG_SNAP {
            self.sending.remove(&to);
            self.node.report_snapshot(to, false);
        }
        self.node.report_unreachable(to);
    }

    /// Sends an output to the log, with the hard state that waits.
    fn append(
        &mut self,
        number: Option<u64>,
        snapshot: Option<raftpb::Snapshot>,
        entries: Vec<raftpb::Entry>,
    ) {
        let hard_state = self.commit_state.take();
        if let Some(number) = number {
            self.shared.raft.appended.store(number, Ordering::Release);
        }
        if let (Some(tracer), Some(last)) = (&self.shared.tracer, entries.last()) {
            tracer.entry_timings.appended(number.unwrap_or_default(), Index(last.index));
        }
        if !entries.is_empty() {
            self.entries_flow = true;
        }
        self.wal.do_send(Append { number, snapshot, entries, hard_state });
        self.appends = self.node.in_flight();
    }

    /// The node follows another leader, or none if `leader` is 0.
    fn leader_changed(&mut self, leader: MemberId) {
        let leading = leader == self.shared.member_id;
        let (changed, led) = self.shared.set_leader(leader);
        self.metrics.has_leader.set(f64::from(u8::from(leader.0 != 0)));
        self.metrics.is_leader.set(f64::from(u8::from(leading)));
        if leader.0 != 0 && changed {
            self.metrics.leader_changes.increment(1);
            let term = self.node.status().term;
            tracing::info!(
                logger = "raft",
                "elected leader {leader} at term {term}, seen by {}",
                self.shared.member_id
            );
        }
        if !leading {
            self.sending.clear();
            self.doubted = None;
        }
        if leading
            && !led
            && let Some(counts) = &mut self.counts
        {
            counts.lead();
        }
        if led && !leading {
            self.leases.do_send(LeaderChanged { leading: false, term: self.node.status().term });
        }
        if leader.0 == 0 {
            // The round under way may still get its answer. Otherwise it ends with the next leader.
            return;
        }
        self.end_round(NoReadIndex::LeaderChanged);
        self.proposals.extend(std::mem::take(&mut self.parked));
        self.propose_all();
        self.propose_changes();
    }

    /// Sends a received snapshot and the committed entries to the applier, until it has enough to do.
    fn hand_out_committed(&mut self) {
        while self.applies.len() < APPLIES_IN_FLIGHT && self.hand_out_part() {}
    }

    /// Sends the next `Apply`. Answers false if there is nothing to send.
    fn hand_out_part(&mut self) -> bool {
        let persisted = self.persisted;
        let snapshot = self.install.take_if(|(number, _)| *number <= persisted).map(|(_, it)| it);
        debug_assert!(self.install.is_none() || self.committed.is_empty());
        if snapshot.is_none() && self.committed.is_empty() {
            return false;
        }
        let entries = take_part(&mut self.committed);
        let installed = snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
        let last = entries.last().map(|entry| entry.index);
        let last = last.or(installed.map(|metadata| metadata.index));
        let changes = |entry: &raftpb::Entry| entry.r#type != raftpb::EntryType::EntryNormal as i32;
        let changes = entries.iter().any(changes);
        if changes {
            // A start follows a change of the members only if the log says that it is committed. Otherwise the last
            // member of a cluster would wait for the vote of a member that was removed and has ended.
            self.wal.do_send(SyncCommit(self.commit_state.take()));
        }
        self.applies.push_back(Index(last.unwrap_or_default()));
        if let (Some(tracer), Some(last)) = (&self.shared.tracer, last) {
            tracer.entry_timings.committed(Index(last));
        }
        let waiters = std::mem::take(&mut self.waiters);
        let installs = snapshot.is_some();
        if installs {
            failpoint!("raftBeforeApplySnap");
        }
        self.applier.do_send(Apply { snapshot, entries, waiters });
        if installs {
            failpoint!("raftAfterApplySnap");
        }
        true
    }

    /// Campaigns if this member is the only voter, which need not wait for an election timeout. All conf changes of its
    /// log have to be applied before.
    fn campaign_if_alone(&mut self) {
        let alone = self.node.conf_state().voters == [self.shared.member_id.0];
        if alone
            && self.shared.leader().is_none()
            && self.node.last_applied() == self.node.committed()
        {
            self.node.campaign();
        }
    }

    fn tick(&mut self, ctx: &mut Context<Self>) {
        let now = Instant::now();
        let since = now - std::mem::replace(&mut self.ticked, now);
        if since > 2 * self.options.tick && self.node.is_leader() {
            self.metrics.heartbeat_send_failures.increment(1);
            tracing::warn!(
                took = ?since,
                "heartbeat-interval" = ?self.options.tick,
                "leader failed to send out heartbeat on time; took too long, leader is overloaded likely from slow disk"
            );
        }
        self.node.tick();
        self.look_at_disk();
        // This tick alone must not make a leader that was paused count as the leader again. If the tick has ended the
        // leadership, other threads see that only after the next drive.
        if self.node.decides_alone() {
            self.doubted = None;
        } else if since > TICKS_MISSED_MAX * self.options.tick && self.shared.is_leading() {
            self.doubted = Some(self.shared.next_id());
        }
        if self.doubted.is_none() {
            self.shared.raft.ticked.store(self.shared.now().0, Ordering::Release);
        }
        let entries_flow = std::mem::take(&mut self.entries_flow);
        if self.commit_state.is_some() && self.appends == 0 && !entries_flow && !self.exit.halted()
        {
            self.append(None, None, Vec::new());
        }
        // A leader of etcd passes this failpoint with each heartbeat. This leader passes it only with something to
        // save, so it writes a probe.
        if failpoint::is_set!("raftBeforeSave")
            && self.node.is_leader()
            && let Some(number) = self.node.probe_disk()
        {
            self.append(Some(number), None, Vec::new());
        }
        self.forget_proposers();
        self.tend_reads();
        // The reasons to keep entries also end while nothing is applied.
        self.compact(self.node.last_applied());
        self.memory_used.set(self.node.log_bytes() as f64);
        self.drive_soon(ctx);
    }
}

/// Takes the first of the committed entries, as many as an `Apply` may have.
fn take_part(committed: &mut VecDeque<raftpb::Entry>) -> Vec<raftpb::Entry> {
    let mut bytes = 0;
    let fits = |entry: &&raftpb::Entry| {
        bytes += entry.data.len().max(ENTRY_BYTES_MIN);
        bytes <= APPLY_BYTES
    };
    let count = committed.iter().take_while(fits).count().max(1);
    if count < committed.len() {
        return committed.drain(..count).collect();
    }
    // This copies no entry.
    std::mem::take(committed).into()
}

impl Actor for RaftActor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.run_interval(self.options.tick, Self::tick);
        self.campaign_if_alone();
        self.drive_soon(ctx);
    }
}

impl Handler<ProcessReady> for RaftActor {
    type Result = ();

    fn handle(&mut self, _: ProcessReady, _: &mut Self::Context) {
        self.drive_due = false;
        self.drive();
    }
}

impl Handler<Step> for RaftActor {
    type Result = ();

    fn handle(&mut self, Step(messages): Step, ctx: &mut Self::Context) {
        self.work += messages.len();
        if let Some(counts) = &mut self.counts {
            counts.received(&messages);
        }
        for message in messages {
            if message.r#type == MSG_PROP {
                self.forwarded.push(message);
            } else if !self.step(message) {
                return;
            }
        }
        self.drive_soon(ctx);
    }
}

impl Handler<Unreachable> for RaftActor {
    type Result = ();

    fn handle(&mut self, Unreachable(id): Unreachable, ctx: &mut Self::Context) {
        if let Some(counts) = &mut self.counts {
            counts.lost(id);
        }
        self.node.report_unreachable(id);
        self.drive_soon(ctx);
    }
}

impl Handler<GetAppends> for RaftActor {
    type Result = Option<AppendStats>;

    fn handle(&mut self, _: GetAppends, _: &mut Self::Context) -> Self::Result {
        self.counts.as_mut().map(AppendStats::read)
    }
}

impl Handler<GetStatus> for RaftActor {
    type Result = MessageResult<GetStatus>;

    fn handle(&mut self, _: GetStatus, _: &mut Self::Context) -> Self::Result {
        MessageResult(self.node.status())
    }
}

impl Handler<Persisted> for RaftActor {
    type Result = ();

    fn handle(&mut self, Persisted(number): Persisted, ctx: &mut Self::Context) {
        self.persisted = number;
        self.shared.raft.persisted.store(number, Ordering::Release);
        if let Some(tracer) = &self.shared.tracer {
            tracer.entry_timings.persisted(number);
        }
        self.node.persisted(number);
        self.appends = self.node.in_flight();
        self.drive_soon(ctx);
    }
}

impl Handler<Applied> for RaftActor {
    type Result = ();

    fn handle(&mut self, Applied(index): Applied, ctx: &mut Self::Context) {
        let before = self.applies.len();
        self.applies.retain(|last| *last > index);
        if self.applies.len() < before {
            self.applied(index);
        }
        self.drive_soon(ctx);
    }
}

impl Handler<ConfChanged> for RaftActor {
    type Result = ();

    fn handle(&mut self, changed: ConfChanged, ctx: &mut Self::Context) {
        let ConfChanged { index, change, answer: waiting } = changed;
        if let Err(error) = self.node.apply_conf_change(index, change.as_ref()) {
            return self.exit.fail("raft", &error);
        }
        self.show();
        match waiting {
            // No peer is left to tell this member of the commit again, so the answer waits until that is on disk.
            Some((proposer, result))
                if self.node.conf_state().voters == [self.shared.member_id.0] =>
            {
                let synced = self.wal.send(SyncCommit(None)).into_actor(self);
                ctx.spawn(synced.map(move |_, _, _| proposer.answer(result)));
            }
            Some((proposer, result)) => proposer.answer(result),
            None => {}
        }
        self.drive_soon(ctx);
    }
}

impl Handler<EndQuarantine> for RaftActor {
    type Result = ();

    fn handle(&mut self, _: EndQuarantine, ctx: &mut Self::Context) {
        self.node.set_quarantined(false);
        self.shared.raft.quarantined.store(false, Ordering::Release);
        self.campaign_if_alone();
        self.drive_soon(ctx);
    }
}

impl Handler<AdvanceTicks> for RaftActor {
    type Result = ();

    fn handle(&mut self, AdvanceTicks(ticks): AdvanceTicks, ctx: &mut Self::Context) {
        if self.shared.leader().is_none() {
            self.node.advance_ticks(ticks);
            self.drive_soon(ctx);
        }
    }
}

impl Handler<TransferLeader> for RaftActor {
    type Result = ();

    fn handle(&mut self, TransferLeader(to): TransferLeader, ctx: &mut Self::Context) {
        // The node refuses proposals until the transfer has ended.
        self.propose_all();
        self.node.transfer_leader(to);
        self.drive_soon(ctx);
    }
}

impl Handler<SaveCommit> for RaftActor {
    type Result = ();

    fn handle(&mut self, _: SaveCommit, _: &mut Self::Context) {
        self.drive();
        if self.commit_state.is_some() {
            self.wal.do_send(SyncCommit(self.commit_state.take()));
        }
    }
}

impl Handler<DropWaiters> for RaftActor {
    type Result = ();

    fn handle(&mut self, _: DropWaiters, _: &mut Self::Context) {
        self.abandoned = true;
        // Callers notice the end of their channels.
        self.proposals.clear();
        self.parked.clear();
        self.parked_changes.clear();
        self.waiters.clear();
        self.drop_reads();
        self.applier.do_send(DropWaiters);
    }
}
