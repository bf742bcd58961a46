//! The types that are passed between a [`Node`](super::Node) and its driver.

use quorate_proto::raftpb;

use super::confchange::ConfChangeError;
use super::validate::StepError;
use crate::types::{Index, MemberId, Term};

/// The settings of a member. They are the same on all members, except `id`, `seed` and
/// `leader_priority`.
#[derive(Clone, Debug)]
pub struct Config {
    /// This member's ID; not 0.
    pub id: MemberId,
    /// The base election timeout in ticks. Each actual timeout is drawn from
    /// `[election_ticks, 2 * election_ticks)`. Must exceed `heartbeat_ticks`; etcd's default is 10
    /// ticks of 100 ms.
    pub election_ticks: usize,
    /// Ticks between a leader's heartbeats, at least 1; etcd's default is 1.
    pub heartbeat_ticks: usize,
    /// Whether to run a pre-vote before raising the term; etcd's default since 3.5.
    pub pre_vote: bool,
    /// The most bytes of entries in one append message; a larger entry is sent alone. etcd uses 1
    /// MiB.
    pub max_message_bytes: u64,
    /// The most append messages in flight to one follower, at least 1. etcd uses 512.
    pub max_inflight: usize,
    /// The seed for the randomised election timeouts; members may share it.
    pub seed: u64,
    /// Enables fast elections, the detection of isolation, and moves away from a slow disk.
    pub fast_failover: bool,
    /// A leader transfers leadership to a voter with a higher priority.
    pub leader_priority: i64,
    pub ticks_per_minute: usize,
    /// The size of the committed entries that may be applied before this member has persisted them.
    pub apply_ahead_bytes: usize,
}

impl Config {
    /// The defaults for member `id`.
    pub fn new(id: MemberId, seed: u64) -> Config {
        Config {
            id,
            election_ticks: 10,
            heartbeat_ticks: 1,
            pre_vote: true,
            max_message_bytes: 1024 * 1024,
            max_inflight: 512,
            seed,
            fast_failover: true,
            leader_priority: 0,
            ticks_per_minute: 600,
            apply_ahead_bytes: 64 << 20,
        }
    }

    pub(super) fn validate(&self) -> Result<(), &'static str> {
        if self.id.0 == 0 {
            return Err("member id is 0");
        }
        if self.heartbeat_ticks == 0 {
            return Err("heartbeat ticks are 0");
        }
        if self.election_ticks <= self.heartbeat_ticks {
            return Err("election ticks are not above heartbeat ticks");
        }
        if self.max_inflight == 0 {
            return Err("messages in flight are limited to 0");
        }
        Ok(())
    }
}

/// The state that a member finds on its disk. The default is a member that has never run.
#[derive(Clone, Default, Debug)]
pub struct RestoredState {
    pub hard_state: raftpb::HardState,
    /// The members as of `applied`, not as of the snapshot.
    pub conf_state: raftpb::ConfState,
    /// The position before the first of `entries`; `(0, 0)` if the raft log starts at its first
    /// entry.
    pub snapshot: (Index, Term),
    pub entries: Vec<raftpb::Entry>,
    /// The last entry that the state machine holds, in `[snapshot index, last index]`.
    pub applied: Index,
}

/// The reason why a member cannot start from its stored state.
#[derive(thiserror::Error, Debug)]
pub enum RaftError {
    #[error("raft configuration: {0}")]
    Config(&'static str),
    #[error("the log is broken")]
    Log(#[source] StepError),
    #[error(
        "applied index {applied} is below the snapshot at {snapshot}: entries between are gone"
    )]
    AppliedBelowSnapshot { applied: Index, snapshot: Index },
    #[error(
        "applied index {applied} is beyond the last log entry {last}: entries are missing from the log"
    )]
    AppliedBeyondLog { applied: Index, last: Index },
    #[error(
        "commit index {commit} is beyond the last log entry {last}: entries are missing from the log"
    )]
    CommitBeyondLog { commit: Index, last: Index },
    #[error("conf state: {0}")]
    ConfState(&'static str),
    #[error("snapshot position: index {index} with term {term}")]
    Snapshot { index: Index, term: Term },
}

/// Why a proposal was not accepted. An accepted proposal may still be lost until it is committed.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum ProposeError {
    /// Try again when a leader is known.
    #[error("no leader")]
    NoLeader,
    /// This member is the leader, and is transferring leadership. Try again in a moment.
    #[error("leadership is being transferred")]
    Transferring,
    /// The leader has not applied an earlier conf change yet. The caller may try again later.
    #[error("another conf change is not applied yet")]
    ConfChangePending,
    /// This member is the leader, and too many bytes are waiting for its disk, its applier or a
    /// quorum.
    #[error("too much waits for this member's disk")]
    DiskBehind,
    /// This member was removed from the cluster.
    #[error("this member was removed from the cluster")]
    Stopped,
    #[error(transparent)]
    ConfChange(#[from] ConfChangeError),
}

/// The role of a member in its term.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub enum Role {
    #[default]
    Follower,
    PreCandidate,
    Candidate,
    Leader,
}

/// The result of a read index request. The read may be served once the state machine has applied
/// `index`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadState {
    pub index: Index,
    /// The context that `Node::read_index` was called with.
    pub context: u64,
}

/// The current leader, term and role, reported whenever one of them changes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct LeaderChange {
    /// The leader; 0 if there is no known leader.
    pub leader: MemberId,
    pub term: Term,
    /// This member's role.
    pub role: Role,
}

/// The work for the driver, in the order of the fields where it matters.
#[derive(Clone, Default, Debug)]
pub struct Output {
    /// The number to pass to `Node::persisted` once `snapshot`, `entries` and `hard_state` are on
    /// disk, or `None` if nothing has to be synced. A `hard_state` without a number has only a new
    /// commit index. That index may reach the disk late, because raft recovers it after a crash.
    pub number: Option<u64>,
    /// The entries to persist. They replace the raft log from the first of them on.
    pub entries: Vec<raftpb::Entry>,
    pub hard_state: Option<raftpb::HardState>,
    /// A snapshot received from the leader. It replaces the log and the state machine, and the
    /// entries of this output follow it.
    pub snapshot: Option<raftpb::Snapshot>,
    /// The messages that may be sent now. The node holds back messages that depend on unpersisted
    /// state until it is persisted. A `MsgSnap` must be answered by `Node::report_snapshot`.
    pub messages: Vec<raftpb::Message>,
    /// The entries to apply, in order, each once. Those after `Node::synced` are not on this
    /// member's disk yet.
    pub committed: Vec<raftpb::Entry>,
    /// The reads whose read index has arrived. Each context appears once.
    pub reads: Vec<ReadState>,
    pub leader: Option<LeaderChange>,
    /// A follower that needs a snapshot newer than the last one passed to `Node::set_snapshot`. The
    /// driver should offer a new one.
    pub snapshot_wanted: Option<MemberId>,
}
