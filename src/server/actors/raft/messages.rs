//! The messages to the raft actor.

use actix::prelude::*;
use bytes::Bytes;
use quorate_core::cluster::reconfig::ReconfigError;
use quorate_core::command::{Command, LoggedCommand};
use quorate_core::lease::TableVersion;
use quorate_core::raft::failover::Announcement;
use quorate_core::types::{Index, MemberId, Term};
use quorate_proto::raftpb;
use tokio::sync::oneshot;

use crate::actors::request::{Proposal, ProposalResult, ReadWaiter};
use crate::actors::transport::Waiter;
use crate::state::replication_stats::AppendStats;

/// Proposals and reads, batched by a transport actor or sent by another actor.
#[derive(Message, Default)]
#[rtype(result = "()")]
pub struct Requests {
    pub proposals: Vec<Proposal>,
    pub reads: Vec<ReadWaiter>,
}

impl Requests {
    /// Builds the request for an internal command of this member. Raft drops the proposal if the
    /// returned receiver is dropped.
    pub fn own(id: u64, command: Command) -> (Self, oneshot::Receiver<ProposalResult>) {
        Requests::encoded(id, LoggedCommand::new(id, command).encode())
    }

    /// Like [`Requests::own`], for an entry that is encoded already.
    pub fn encoded(id: u64, data: Bytes) -> (Self, oneshot::Receiver<ProposalResult>) {
        let (reply, result) = oneshot::channel();
        let proposals = vec![Proposal { id, data, reply: reply.into() }];
        (Requests { proposals, reads: Vec::new() }, result)
    }
}

/// Checks whether the current membership allows a conf change.
pub type ConfChangeCheck = Box<dyn Fn() -> Result<(), ReconfigError> + Send>;

/// Proposes a conf change. The reply comes once both the state machine and the raft node have
/// applied the change. The reply is an error if the state machine rejected the change.
///
/// A follower forwards the change to the leader, which silently drops it if another change is
/// pending. The caller then waits until its own deadline.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ChangeConf {
    /// The conf change. Its `id` field is the request ID.
    pub change: raftpb::ConfChange,
    /// Runs right before the change is proposed. A change that was safe when it was queued may
    /// break the quorum after an earlier change has been applied.
    pub allowed: ConfChangeCheck,
    pub reply: oneshot::Sender<ProposalResult>,
}

/// Lease revokes and checkpoints, which only the leader of the term that decided them may propose.
/// They are never held, forwarded or retried, because the leases may be renewed in the next term.
/// The lessor had seen the lease table up to the given version.
#[derive(Message)]
#[rtype(result = "()")]
pub struct LeaderProposals(pub Term, pub TableVersion, pub Vec<Proposal>);

/// Replies once this member has applied up to its current commit index.
#[derive(Message)]
#[rtype(result = "()")]
pub struct AwaitApplied(pub ReadWaiter);

/// Replies once the entry at this index is committed and in this member's WAL. Until then, nothing
/// that depends on the entry may be written to any other file.
#[derive(Message)]
#[rtype(result = "()")]
pub struct AwaitSynced(pub Index, pub oneshot::Sender<()>);

/// Raft messages from peers. Messages of one stream keep their order.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Step(pub Vec<raftpb::Message>);

/// A `MsgSnap` whose data is on disk. The reply says whether that data may be needed.
#[derive(Message)]
#[rtype(result = "bool")]
pub struct StepSnapshot(pub raftpb::Message);

/// The last message to this peer could not be delivered.
#[derive(Message, Clone, Copy, PartialEq, Eq, Debug)]
#[rtype(result = "()")]
pub struct Unreachable(pub MemberId);

/// A change in the connections to a peer.
#[derive(Message, Clone, Copy, PartialEq, Eq, Debug)]
#[rtype(result = "()")]
pub enum Link {
    /// There is a new connection.
    Up(MemberId, Announcement),
    /// Both streams from the peer have ended, and a redial has failed.
    Down(MemberId),
}

/// The transfer of a snapshot to `to` has ended. `ok` says whether the snapshot arrived.
#[derive(Message, Clone, Copy, PartialEq, Eq, Debug)]
#[rtype(result = "()")]
pub struct SnapshotDone {
    pub to: MemberId,
    pub ok: bool,
}

/// Keeps the raft log in memory while `member` is repaired with a copy of this member's data, so
/// that `member` can catch up from that copy without a snapshot. Send this before taking the copy,
/// and again when the transfer has ended.
#[derive(Message, Clone, Copy, PartialEq, Eq, Debug)]
#[rtype(result = "()")]
pub struct HoldLog {
    pub member: MemberId,
    pub transfer_ended: bool,
}

/// An entry at or before this index has lowered the cluster version.
#[derive(Message)]
#[rtype(result = "()")]
pub struct VersionLowered(pub Index);

/// Acknowledges an `Apply`: everything up to this index is applied and published.
#[derive(Message, Clone, Copy, PartialEq, Eq, Debug)]
#[rtype(result = "()")]
pub struct Applied(pub Index);

/// The applier has applied a conf change entry.
#[derive(Message)]
#[rtype(result = "()")]
pub struct ConfChanged {
    /// The index of the entry.
    pub index: Index,
    /// `None` if the change was refused.
    pub change: Option<raftpb::ConfChange>,
    /// The local proposer and its result. Raft replies after the node has applied the change,
    /// because the proposer's next request may depend on the new membership.
    pub answer: Option<(Waiter, ProposalResult)>,
}

/// Returns the status of the raft node.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "quorate_core::raft::Status")]
pub struct GetStatus;

/// Returns the append statistics for `/v2/stats`, or `None` if they are disabled.
#[derive(Message, Clone, Copy, Debug)]
#[rtype(result = "Option<AppendStats>")]
pub struct GetAppends;

/// Transfers the leadership to another member.
#[derive(Message)]
#[rtype(result = "()")]
pub struct TransferLeader(pub MemberId);

/// Fast-forwards the election timer by this many ticks, so that a member that has just connected to
/// its peers need not wait a whole election timeout. Ignored if a leader is known, so as not to
/// disrupt it.
#[derive(Message, Clone, Copy, PartialEq, Eq, Debug)]
#[rtype(result = "()")]
pub struct AdvanceTicks(pub usize);

/// Lets a node that started in quarantine take part in raft: see `Node::set_quarantined`.
#[derive(Message)]
#[rtype(result = "()")]
pub struct EndQuarantine;

/// Saves the latest commit index before the WAL closes. Replies once the write is in the WAL
/// writer's mailbox.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SaveCommit;

/// The member is stopping. Raft and the applier drop all reply channels, which fails the pending
/// requests.
#[derive(Message, Clone, Copy, PartialEq, Eq, Debug)]
#[rtype(result = "()")]
pub struct DropWaiters;
