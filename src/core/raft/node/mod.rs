//! [`Node`]: a raft member, around the raft crate's `RawNode`.

mod failover;
mod heartbeat;
mod output;
mod propose;
mod reads;
mod status;

use std::collections::VecDeque;

use fastrand::Rng;
use quorate_proto::raftpb;
use raft::eraftpb::{self, MessageType};
use raft::{RawNode, SnapshotStatus, StateRole};

use self::failover::Failover;
use self::output::PendingOutput;
pub use self::status::{PeerProgress, ProgressState, Status};
use super::apply_window::ApplyWindow;
use super::confchange::{self, ConfChangeError};
use super::disk_stall::{DiskStallDetector, LeaderAction, Tail, Voter};
use super::failover::{Confirmation, MoveCause, Rounds};
use super::interface::{Config, LeaderChange, RaftError, RestoredState, Role};
use super::restart::{self, Origin};
use super::validate::{self, LocalState, StepError, Verdict};
use super::{convert, log::Log};
use crate::repair::progress::Position;
use crate::types::{Index, MemberId, Term};

/// The most read index requests from other members that a new leader queues until it may answer
/// them. Further requests are dropped, and their senders retry after 500 ms.
const FORWARDED_READS_MAX: usize = 4096;
/// The default of [`Node::limit_backlog`].
const BACKLOG_BYTES_MAX: usize = 512 << 20;

/// A raft member. The module's documentation says how to drive it.
pub struct Node {
    raw: RawNode<Log>,
    id: u64,
    election_ticks: usize,
    random: Rng,
    /// The current randomised election timeout, drawn here rather than by the raft crate.
    timeout: usize,
    /// The role and term for which `timeout` was drawn.
    drawn_for: (StateRole, u64),
    /// The leader, term and role that were last reported in an output.
    reported: LeaderChange,
    /// The term and vote that were last reported in an output.
    voted: (u64, u64),
    /// The outputs that are not on disk yet, oldest first.
    pending: VecDeque<PendingOutput>,
    window: ApplyWindow,
    disk: DiskStallDetector,
    failover: Failover,
    backlog_bytes_max: usize,
    /// Messages that were held back for a disk write, and may be sent now.
    released: Vec<raftpb::Message>,
    last_number: u64,
    /// Contexts of local reads not answered yet, oldest first.
    reads: VecDeque<u64>,
    /// The number of read index requests that this member has tagged: see [`Node::question`].
    questions: u64,
    rounds: Rounds,
    /// The confirmation that [`Node::take_confirmation`] will return next.
    confirmation: Option<Confirmation>,
    /// Other members' read index requests that wait for the first commit of this leader's term.
    forwarded_reads: Vec<eraftpb::Message>,
    /// The last term in which a commit was seen.
    committed_term: u64,
    /// The leader to which the reads were last sent.
    reads_leader: u64,
    /// The index of the last received snapshot; 0 if there is none.
    received: u64,
    /// The index of the snapshot that the raft log began with at startup.
    start_index: u64,
    /// For this many more ticks under a leader, a heartbeat with a commit index below `start_index`
    /// is answered with an append response.
    announce_ticks: usize,
    /// A term, and the last index that this member has acknowledged in it, as far as heartbeats
    /// show.
    acknowledged: (u64, u64),
    removed: bool,
    quarantined: bool,
}

impl Node {
    /// Creates a follower in the state of `restored`.
    ///
    /// The commit index is raised to `applied`, and the term to the last entry's term, because
    /// after a crash the disk may hold either without the matching hard state. No vote was cast in
    /// such a term, as a vote is never sent before it is persisted. For the same reason, the commit
    /// index is raised to the [`restart::implied_commit`] of the entries.
    ///
    /// # Errors
    /// [`RaftError`]: the parts of the stored state do not fit together.
    pub fn new(config: &Config, restored: RestoredState) -> Result<Node, RaftError> {
        config.validate().map_err(RaftError::Config)?;
        let RestoredState { mut hard_state, conf_state, snapshot, entries, applied } = restored;
        let (Index(front), Term(front_term)) = snapshot;
        if (front == 0) != (front_term == 0) {
            return Err(RaftError::Snapshot { index: snapshot.0, term: snapshot.1 });
        }
        validate::entries(&entries, front, front_term, u64::MAX >> 1).map_err(RaftError::Log)?;
        validate::conf_state(&conf_state).map_err(RaftError::ConfState)?;
        let last = Index(front + entries.len() as u64);
        let last_term = entries.last().map_or(front_term, |entry| entry.term);
        if applied.0 < front {
            return Err(RaftError::AppliedBelowSnapshot { applied, snapshot: snapshot.0 });
        }
        if applied > last {
            return Err(RaftError::AppliedBeyondLog { applied, last });
        }
        if hard_state.commit > last.0 {
            return Err(RaftError::CommitBeyondLog { commit: Index(hard_state.commit), last });
        }
        let changes = entries.iter().filter_map(|it| Some((Index(it.index), Origin::of(it)?)));
        let implied = restart::implied_commit(changes).unwrap_or_default();
        hard_state.commit = hard_state.commit.max(applied.0).max(implied.0);
        if hard_state.term < last_term {
            hard_state.term = last_term;
            hard_state.vote = 0;
        }
        let voted = (hard_state.term, hard_state.vote);

        let conf_state = convert::conf_state_in(conf_state);
        let mut log = Log::new(
            convert::hard_state_in(&hard_state),
            conf_state.clone(),
            (front, front_term),
            entries.into_iter().map(convert::entry_in).collect(),
        );
        let term = log.term_at(applied.0).expect("applied is in [front, last]");
        let start = Position { term: Term(term), index: applied };
        if applied.0 > 0 {
            log.offer(applied.0, term, conf_state);
        }
        let inner = raft::Config {
            id: config.id.0,
            election_tick: config.election_ticks,
            heartbeat_tick: config.heartbeat_ticks,
            applied: applied.0,
            max_size_per_msg: config.max_message_bytes,
            max_inflight_msgs: config.max_inflight,
            check_quorum: true,
            pre_vote: config.pre_vote,
            ..raft::Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&inner, log, &logger)
            .expect("configuration and conf state are checked, the log in memory does not fail");
        let mut node = Node {
            id: config.id.0,
            election_ticks: config.election_ticks,
            // Mix in the member ID, so that members that share a seed still draw different
            // timeouts.
            random: Rng::with_seed(config.seed ^ config.id.0.wrapping_mul(0x9e37_79b9_7f4a_7c15)),
            timeout: 0,
            drawn_for: (StateRole::Leader, u64::MAX),
            reported: LeaderChange { term: Term(hard_state.term), ..Default::default() },
            voted,
            pending: VecDeque::new(),
            window: ApplyWindow::new(start, config.apply_ahead_bytes),
            disk: DiskStallDetector::new(config.election_ticks),
            // A new cluster's bootstrap entries have term 1, and its first leader has a later term.
            failover: Failover::new(config, last_term <= 1),
            backlog_bytes_max: BACKLOG_BYTES_MAX,
            released: Vec::new(),
            last_number: 0,
            reads: VecDeque::new(),
            questions: 0,
            rounds: Rounds::default(),
            confirmation: None,
            forwarded_reads: Vec::new(),
            committed_term: 0,
            reads_leader: 0,
            received: 0,
            start_index: front,
            announce_ticks: config.election_ticks / 2,
            acknowledged: (0, 0),
            removed: false,
            quarantined: false,
            raw,
        };
        node.settle();
        Ok(node)
    }

    /// Puts a new node into quarantine, or releases it. In quarantine it drops all messages and
    /// starts no election. It still outputs the committed entries of its own log.
    pub fn set_quarantined(&mut self, quarantined: bool) {
        self.quarantined = quarantined;
    }

    pub fn is_quarantined(&self) -> bool {
        self.quarantined
    }

    /// Advances by one tick. A leader whose disk is stalled transfers leadership, if another member
    /// can lead.
    pub fn tick(&mut self) {
        if self.raw.raft.leader_id != 0 {
            self.announce_ticks = self.announce_ticks.saturating_sub(1);
        }
        self.disk.tick(!self.pending.is_empty());
        self.window.tick(self.raw.raft.raft_log.committed);
        if self.is_leader() && self.disk.is_stalled() {
            self.lead_without_disk();
        } else if self.disk.is_stalled() && !self.is_fenced() {
            // After a lost append, the leader sends no more until this member's disk has responded.
            // Only a read index can then show that the cluster is committing without this member.
            self.ask_read(self.id);
        }
        self.pass_tick();
        self.tick_failover();
    }

    fn lead_without_disk(&mut self) {
        let raft = &self.raw.raft;
        let tail = Tail { last: raft.raft_log.last_index(), persisted: raft.raft_log.persisted };
        let voter = |MemberId(id)| {
            let progress = raft.prs().get(id)?;
            Some(Voter { id, matched: progress.matched, active: progress.recent_active })
        };
        let others: Vec<Voter> = self.successors().into_iter().filter_map(voter).collect();
        match self.disk.decide(tail, &others) {
            LeaderAction::GoOn => {}
            LeaderAction::HandOver(to) => self.move_leader(MemberId(to), MoveCause::StalledDisk),
            LeaderAction::StepDown => {
                let term = self.raw.raft.term;
                self.raw.raft.become_follower(term, 0);
                self.settle();
            }
        }
    }

    fn pass_tick(&mut self) {
        if self.hold_election() {
            return;
        }
        self.raw.tick();
        self.settle();
    }

    /// Advances by `n` ticks at once, so that a member that starts alone need not wait for its
    /// first election.
    pub fn advance_ticks(&mut self, n: usize) {
        for _ in 0..n {
            self.pass_tick();
        }
    }

    /// Starts an election now, if this member may campaign.
    pub fn campaign(&mut self) {
        if self.may_campaign() {
            // The crate returns an error for proposals only.
            let _ = self.raw.campaign();
            self.settle();
        }
    }

    /// Processes a message from another member.
    ///
    /// # Errors
    /// [`StepError`]: nothing changed, the message is dropped. See [`StepError::proves_loss`].
    pub fn step(&mut self, mut message: raftpb::Message) -> Result<(), StepError> {
        let mut kind = validate::well_formed(&message, self.id)?;
        if self.quarantined {
            return Ok(());
        }
        match validate::admit(&message, kind, &self.facts(message.from))? {
            Verdict::Step => {}
            Verdict::Drop => return Ok(()),
        }
        self.observe(&message, kind);
        if kind == MessageType::MsgRequestPreVote && !self.backs_rival(&message) {
            return Ok(());
        }
        if message.term >= self.raw.raft.term {
            kind = self.adjust_to_log(&mut message, kind)?;
        }
        let grows = matches!(kind, MessageType::MsgAppend | MessageType::MsgPropose);
        if grows && !message.entries.is_empty() && self.is_overfull() {
            // Drop the message as if it were lost. A leader resends its entries.
            return Ok(());
        }
        let from = message.from;
        let mut message = convert::message_in(message, kind);
        if kind == MessageType::MsgReadIndex && self.is_leader() {
            // etcd members up to 3.6 retry with the same context, so make it unique.
            let asked = std::mem::take(&mut message.mut_entries()[0].data);
            message.mut_entries()[0].data = self.question(&asked);
            if !self.committed_in_term() {
                // The raft crate would drop the request. This member's own request, relayed back to
                // it, is already in `reads`.
                if from != self.id && self.forwarded_reads.len() < FORWARDED_READS_MAX {
                    self.forwarded_reads.push(message);
                }
                return Ok(());
            }
            if self.is_quorum_with(from) {
                self.send_read_index(message);
                return Ok(());
            }
        }
        let raft = &self.raw.raft;
        let quiet = kind == MessageType::MsgAppend
            && message.entries.is_empty()
            && message.term == raft.term
            && from == raft.leader_id;
        let (committed, sent) = (raft.raft_log.committed, raft.msgs.len());
        let stepped = self.raw.step(message);
        if quiet {
            self.keep_quiet(committed, sent);
        }
        self.settle();
        match stepped {
            Ok(()) => Ok(()),
            Err(raft::Error::StepPeerNotFound) => Err(StepError::UnknownPeer { from }),
            // This is the only other error that the raft crate returns here.
            Err(_) => Err(StepError::ProposalDropped),
        }
    }

    /// Drops the response to an append that only carries a new commit index. Every write ends with
    /// such an append to each follower, and the response would only repeat an acknowledgement.
    ///
    /// Raft tolerates lost messages: a leader that still lacks the acknowledgement retries after
    /// the next heartbeat, with an empty append that does not move the commit index.
    fn keep_quiet(&mut self, committed_before: u64, sent_before: usize) {
        let raft = &mut self.raw.raft;
        let agrees = |answer: &eraftpb::Message| {
            answer.get_msg_type() == MessageType::MsgAppendResponse && !answer.reject
        };
        if raft.raft_log.committed > committed_before
            && raft.msgs.len() == sent_before + 1
            && raft.msgs.last().is_some_and(agrees)
        {
            raft.msgs.pop();
        }
    }

    fn facts(&self, from: u64) -> LocalState {
        let raft = &self.raw.raft;
        let log = &raft.raft_log;
        let last = log.last_index();
        let role = raft.state;
        LocalState {
            term: raft.term,
            leading: role == StateRole::Leader,
            campaigning: matches!(role, StateRole::PreCandidate | StateRole::Candidate),
            last,
            committed: log.committed,
            committed_term: log.term(log.committed).unwrap_or(0),
            all_persisted: log.persisted == last,
            may_campaign: self.may_campaign(),
            matched: raft.prs().get(from).map(|progress| progress.matched),
        }
    }

    /// Reports that the state machine holds everything up to `index`, received snapshots included.
    /// A lower index than before is ignored.
    ///
    /// # Panics
    /// If `index` has not been output for applying.
    pub fn applied(&mut self, index: Index) {
        self.window.apply(index.0);
        self.advance_settled();
    }

    /// Advances the raft crate's applied index to the last entry that is both applied and synced.
    /// The crate does not allow it to go further.
    fn advance_settled(&mut self) {
        if self.window.settled() > self.raw.raft.raft_log.applied {
            self.raw.advance_apply_to(self.window.settled());
            self.settle();
        }
    }

    /// Applies the conf change committed at `index`, and returns the members after it. Call it for
    /// each conf change, in order, before [`Node::applied`]. `None` stands for a change that the
    /// membership refused, which changes nothing. A change that a received snapshot covers changes
    /// nothing either: the members are already the snapshot's.
    ///
    /// A leader that is no longer a voter steps down.
    ///
    /// # Errors
    /// If the raft log holds a change that no etcd member would apply either. The members are
    /// unchanged, and this member must stop.
    pub fn apply_conf_change(
        &mut self,
        index: Index,
        change: Option<&raftpb::ConfChange>,
    ) -> Result<raftpb::ConfState, ConfChangeError> {
        let Some(change) = change.filter(|_| index.0 > self.received) else {
            return Ok(self.conf_state());
        };
        let Some(inner) = confchange::to_apply(change)? else { return Ok(self.conf_state()) };
        let member = self.raw.raft.prs().get(self.id).is_some();
        // For a single change, the raft crate fails only if no voter would be left.
        let left = self.raw.apply_conf_change(&inner);
        left.map_err(|_| ConfChangeError::NoVoterLeft(change.node_id))?;
        let raft = &mut self.raw.raft;
        match raft.prs().get(self.id) {
            Some(_) => self.removed = false,
            None => self.removed |= member,
        }
        if !raft.promotable() && raft.state != StateRole::Follower {
            // Step down, because this member is no longer a voter. The raft crate would keep the
            // old role, and abort at the next commit when it looks up its own progress.
            raft.become_follower(raft.term, 0);
        }
        self.settle();
        Ok(self.conf_state())
    }

    /// Reports that the last message to `id` could not be delivered.
    pub fn report_unreachable(&mut self, id: MemberId) {
        self.raw.report_unreachable(id.0);
        self.settle();
    }

    /// Whether the WAL may have recorded a received snapshot at `index`, or is about to. The data
    /// of any other snapshot that was stepped is not needed.
    pub fn may_need_snapshot(&self, index: Index) -> bool {
        index.0 <= self.received.max(self.start_index)
    }

    /// Reports whether the snapshot sent to `id` arrived.
    pub fn report_snapshot(&mut self, id: MemberId, ok: bool) {
        let status = if ok { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raw.report_snapshot(id.0, status);
        self.settle();
    }

    /// Hands leadership to the voter `to`. Has no effect if this member does not lead. The transfer
    /// ends with the next [`LeaderChange`], or after an election timeout without success.
    pub fn transfer_leader(&mut self, to: MemberId) {
        if self.is_leader() {
            self.raw.transfer_leader(to.0);
            self.settle();
        }
    }

    /// Sets the snapshot that is offered to a follower whose next entry is no longer held: position
    /// and members, without data. Until the first call, the offer is the applied state at startup.
    /// An offer that is older than the current one is ignored.
    ///
    /// # Panics
    /// If `index` is 0 or beyond [`Node::last_settled`].
    pub fn set_snapshot(&mut self, index: Index, term: Term, conf_state: raftpb::ConfState) {
        let applied = self.raw.raft.raft_log.applied;
        assert!(index.0 > 0 && index.0 <= applied, "snapshot at {index}, applied is {applied}");
        if index.0 >= self.raw.store().offered() {
            self.raw.mut_store().offer(index.0, term.0, convert::conf_state_in(conf_state));
        }
    }

    /// Drops settled entries up to `to` from memory. A follower that needs them gets a snapshot.
    pub fn compact(&mut self, to: Index) {
        let to = to.0.min(self.raw.raft.raft_log.applied);
        self.raw.mut_store().compact(to);
    }

    /// Calls [`Node::compact`] so that the entries in memory occupy at most `bytes`.
    pub fn compact_to_bytes(&mut self, bytes: usize) {
        self.compact(self.last_beyond(bytes));
    }

    /// The last entry that [`Node::compact_to_bytes`] would drop.
    pub fn last_beyond(&self, bytes: usize) -> Index {
        Index(self.raw.store().within(bytes)).min(self.last_settled())
    }

    /// As [`Node::compact_to_bytes`], but a leader keeps every entry that a member has not
    /// acknowledged.
    pub fn compact_replicated(&mut self, bytes: usize) {
        let members = self.raw.raft.prs().iter().filter(|_| self.is_leader());
        let matched = members.map(|(_, progress)| progress.matched);
        let to = matched.fold(self.raw.store().within(bytes), u64::min);
        self.compact(Index(to));
    }

    /// Whether a write has waited for this member's disk longer than an election timeout, and no
    /// write has finished meanwhile. Such a member neither campaigns nor votes.
    pub fn is_disk_stalled(&self) -> bool {
        self.disk.is_stalled()
    }

    /// Whether a write has waited for this member's disk since before the last tick.
    pub fn disk_lags(&self) -> bool {
        self.disk.lags()
    }

    /// Whether a stalled disk keeps this follower from serving: it cannot apply what is committed,
    /// may send nothing until its term is on disk, or hears no leader and cannot help to elect one.
    pub fn is_fenced(&self) -> bool {
        self.disk.is_stalled()
            && !self.is_leader()
            && (self.window.is_blocked() || self.is_vote_pending() || self.misses_leader())
    }

    /// Whether a snapshot has been received and is not applied yet.
    fn snapshot_pending(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        log.unstable_snapshot().is_some() || log.applied + 1 < self.raw.store().first()
    }

    /// Whether the member may campaign. It has to be a voter whose disk is not stalled, with its
    /// entire log persisted and no half-installed snapshot. (The raft crate itself refuses while
    /// committed conf changes are not applied.)
    fn may_campaign(&self) -> bool {
        let raft = &self.raw.raft;
        raft.promotable()
            && !self.quarantined
            && !self.disk.is_stalled()
            && raft.raft_log.last_index() == raft.raft_log.persisted
            && !self.snapshot_pending()
    }

    /// Whether the election timer has to pause, because this member may not start an election now.
    /// The timer pauses beyond the minimum election timeout, so that the member still votes for
    /// others.
    fn hold_election(&mut self) -> bool {
        if self.is_leader() || !self.raw.raft.promotable() || self.may_campaign() {
            return false;
        }
        if self.raw.raft.election_elapsed + 1 < self.timeout {
            return false;
        }
        self.timeout = 2 * self.election_ticks - 1;
        self.raw.raft.set_randomized_election_timeout(self.timeout);
        self.raw.raft.election_elapsed + 1 >= self.timeout
    }

    /// Updates this wrapper's state to match the raft crate's. Runs after every input.
    fn settle(&mut self) {
        let raft = &mut self.raw.raft;
        if self.drawn_for != (raft.state, raft.term) {
            self.drawn_for = (raft.state, raft.term);
            self.timeout = self.election_ticks + self.random.usize(..self.election_ticks);
            self.forwarded_reads.clear();
            if raft.state == StateRole::Leader {
                self.failover.elected(self.id, raft.term);
            }
        }
        if raft.randomized_election_timeout() != self.timeout {
            raft.set_randomized_election_timeout(self.timeout);
        }
        if let Some(snapshot) = raft.raft_log.unstable_snapshot() {
            self.received = snapshot.get_metadata().index;
        }
        let (term, leader) = (raft.term, raft.leader_id);
        let first_commit = self.committed_term != term && self.committed_in_term();
        if first_commit {
            self.committed_term = term;
            for message in std::mem::take(&mut self.forwarded_reads) {
                // The crate returns an error for proposals only.
                let _ = self.raw.raft.step(message);
            }
        }
        let new_leader = leader != 0 && leader != self.reads_leader;
        self.reads_leader = leader;
        if first_commit || new_leader {
            self.ask_reads();
        }
    }

    fn committed_in_term(&self) -> bool {
        self.committed_term == self.raw.raft.term || self.raw.raft.commit_to_current_term()
    }

    fn leader_now(&self) -> LeaderChange {
        LeaderChange { leader: self.leader(), term: self.term(), role: self.role() }
    }

    pub fn id(&self) -> MemberId {
        MemberId(self.id)
    }

    pub fn election_ticks(&self) -> usize {
        self.election_ticks
    }

    pub fn term(&self) -> Term {
        Term(self.raw.raft.term)
    }

    /// The leader; 0 if there is no known leader.
    pub fn leader(&self) -> MemberId {
        MemberId(self.raw.raft.leader_id)
    }

    pub fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// Whether this member is the leader, is the only voter, and has committed an entry of its
    /// term. Such a member knows of every commit, because another leader would need its vote first.
    pub fn decides_alone(&self) -> bool {
        self.is_leader() && self.raw.raft.prs().is_singleton() && self.committed_in_term()
    }

    /// Whether the cluster has other voters or learners.
    pub fn has_others(&self) -> bool {
        let raft = &self.raw.raft;
        raft.prs().iter().any(|(id, _)| *id != raft.id)
    }

    pub fn role(&self) -> Role {
        match self.raw.raft.state {
            StateRole::Follower => Role::Follower,
            StateRole::PreCandidate => Role::PreCandidate,
            StateRole::Candidate => Role::Candidate,
            StateRole::Leader => Role::Leader,
        }
    }
}

/// Builds a local message from member `id` to itself, for the raft crate.
#[expect(clippy::useless_conversion, reason = "the real raft-proto has a list type of its own")]
fn asked(id: u64, kind: MessageType, entries: Vec<eraftpb::Entry>) -> eraftpb::Message {
    let mut message = eraftpb::Message { from: id, ..Default::default() };
    message.set_msg_type(kind);
    message.set_entries(entries.into());
    message
}
