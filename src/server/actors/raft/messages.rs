//! The messages to the raft actor.

use actix::prelude::*;
use quorate_proto::raftpb;
use tokio::sync::oneshot;

use crate::actors::replication_stats::AppendStats;
use crate::actors::request::{Proposal, ProposalResult, ReadWaiter};
use crate::actors::transport::Waiter;
use crate::core::reconfig::ReconfigError;
use crate::core::types::{Index, MemberId};

/// One batch of a transport actor, or the requests of another actor.
#[derive(Message, Default)]
#[rtype(result = "()")]
pub struct Requests {
    pub proposals: Vec<Proposal>,
    pub reads: Vec<ReadWaiter>,
}

/// Tells whether the members of the moment allow a conf change.
pub type ConfChangeCheck = Box<dyn Fn() -> Result<(), ReconfigError> + Send>;

/// Proposes a conf change. The answer comes when this member has applied the change and its raft node follows it. It is
/// an error if the change was refused when it was applied.
///
/// A follower passes the change to the leader. The leader drops the change if another change is under way. Then there
/// is no answer, and the caller's own deadline ends the wait.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ChangeConf {
    /// `id` names the request.
    pub change: raftpb::ConfChange,
    /// Asked right before the change is proposed. If the change has waited for another change, it may now cost the
    /// cluster its quorum.
    pub allowed: ConfChangeCheck,
    pub reply: oneshot::Sender<ProposalResult>,
}

/// Proposals that only a leader may make. A member that no longer leads drops them. If it passed them on, they would
/// reach a leader that has given the leases more time.
#[derive(Message)]
#[rtype(result = "()")]
pub struct LeaderProposals(pub Vec<Proposal>);

/// Answered when this member has applied all entries that it knew as committed when this message arrived.
#[derive(Message)]
#[rtype(result = "()")]
pub struct AwaitApplied(pub ReadWaiter);

/// Messages from other members. Those of a stream are in the order of their arrival.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Step(pub Vec<raftpb::Message>);

/// The last message to this member could not be delivered.
#[derive(Message, Clone, Copy, PartialEq, Eq, Debug)]
#[rtype(result = "()")]
pub struct Unreachable(pub MemberId);

/// The transfer of a snapshot to `to` has ended. `ok` says whether the snapshot arrived.
#[derive(Message, Clone, Copy, PartialEq, Eq, Debug)]
#[rtype(result = "()")]
pub struct SnapshotDone {
    pub to: MemberId,
    pub ok: bool,
}

/// `member` gets a copy for its repair. The log stays in memory from here on, so that the member can go on from the copy
/// without a snapshot. Send it before the copy is taken, and again when its transfer has ended.
#[derive(Message, Clone, Copy, PartialEq, Eq, Debug)]
#[rtype(result = "()")]
pub struct HoldLog {
    pub member: MemberId,
    pub transfer_ended: bool,
}

/// The entries up to this index have lowered the cluster version.
#[derive(Message)]
#[rtype(result = "()")]
pub struct VersionLowered(pub Index);

/// Acknowledges an `Apply`: everything up to this index is applied and published.
#[derive(Message, Clone, Copy, PartialEq, Eq, Debug)]
#[rtype(result = "()")]
pub struct Applied(pub Index);

/// The entry of a conf change was applied.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ConfChanged {
    /// The index of the entry.
    pub index: Index,
    /// `None` if the change was refused.
    pub change: Option<raftpb::ConfChange>,
    /// The proposer on this member, and its answer. The answer leaves after raft has taken over the change, because the
    /// proposer's next step may depend on the new members.
    pub answer: Option<(Waiter, ProposalResult)>,
}

/// Asks for the status of the raft node.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "crate::core::raft::Status")]
pub struct GetStatus;

/// Asks for the counted appends of this member. The answer is `None` if appends are not counted.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "Option<AppendStats>")]
pub struct GetAppends;

/// Hands the leadership to another member.
#[derive(Message)]
#[rtype(result = "()")]
pub struct TransferLeader(pub MemberId);

/// Lets so many ticks pass at once, unless a leader is known. A member that has just found its peers then need not wait
/// for a whole election timeout. A member that hears of a leader must not disturb it.
#[derive(Message, Clone, Copy, PartialEq, Eq, Debug)]
#[rtype(result = "()")]
pub struct AdvanceTicks(pub usize);

/// Lets a node that has started in quarantine take part in its cluster.
#[derive(Message)]
#[rtype(result = "()")]
pub struct EndQuarantine;

/// Brings the newest commit index to the log before this closes. The answer comes when it is in the log's mailbox.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SaveCommit;

/// This member stops, and no longer waits for the cluster. Raft and the applier drop all callers, which notice the end
/// of their channels.
#[derive(Message, Clone, Copy, PartialEq, Eq, Debug)]
#[rtype(result = "()")]
pub struct DropWaiters;
