//! Consensus: a raft member as a state machine without I/O. Messages, ticks and acknowledgements go
//! in, an [`Output`] comes out.
//!
//! The algorithm comes from the `raft` crate, which this module hides. The module adds everything
//! needed to run alongside etcd members: etcd's conf-change numbering ([`confchange`]), validation
//! of everything that a peer sends (`validate`), reproducible election timeouts, reads that survive
//! a leader change, and the order *persist, then send* (`node`).
//!
//! The loop of a driver:
//! 1. Feed inputs ([`Node::step`], [`Node::tick`], [`Node::propose`], ...), as many as are waiting.
//! 2. While [`Node::has_output`], take an [`Node::output`]. Send `messages` at once. Hand
//!    `entries`, `hard_state` and `snapshot` to the disk, and `committed` to the applier.
//! 3. When output `number` is fully on disk, call [`Node::persisted`]. When the applier is done
//!    with an entry, call [`Node::applied`]. For a conf change, call [`Node::apply_conf_change`]
//!    first.
//!
//! While its disk is behind, a driver calls [`Node::output_beside_disk`] instead of taking a full
//! output. If a leader's disk stalls, another member becomes the leader (`disk_stall`).
//!
//! Committed entries may be applied before this member has persisted them (`apply_window`). This is
//! hidden from the raft crate, which always sees `first - 1 <= applied <= min(committed, persisted)
//! <= last`.

mod apply_stall;
mod apply_window;
mod coalesce;
pub mod confchange;
mod convert;
mod disk_stall;
pub mod failover;
mod interface;
mod log;
mod node;
pub mod restart;
mod validate;
mod wal_lag;

pub use apply_stall::ApplyStall;
pub use apply_window::ApplyWindow;
pub use confchange::ConfChangeError;
pub use interface::{
    Config, LeaderChange, Output, ProposeError, RaftError, ReadState, RestoredState, Role,
};
pub use node::{Node, PeerProgress, ProgressState, Status};
pub use validate::StepError;
pub use wal_lag::WalLag;

/// Type of a message with proposals, which a follower passes to the leader.
pub const MSG_PROP: u32 = 2;
/// Type of a message with entries; it has a stream of its own.
pub const MSG_APP: u32 = 3;
/// A follower's answer to [`MSG_APP`].
pub const MSG_APP_RESP: u32 = 4;
/// Type of a candidate's request for a vote.
pub const MSG_VOTE: u32 = 5;
/// The answer to a [`MSG_VOTE`].
pub const MSG_VOTE_RESP: u32 = 6;
/// Type of a message with a snapshot; it is sent separately, together with the database.
pub const MSG_SNAP: u32 = 7;
/// Type of a heartbeat. A heartbeat without sender and receiver is a keep-alive for a stream.
pub const MSG_HEARTBEAT: u32 = 8;
/// The answer to a [`MSG_HEARTBEAT`].
pub const MSG_HEARTBEAT_RESP: u32 = 9;
/// Type of the message that tells its receiver to campaign at once.
pub const MSG_TIMEOUT_NOW: u32 = 14;

/// Whether `message` is a proposal that is bound to a term. etcd can crash on one, so it may only
/// go to a peer that has announced support: see [`failover::PendingProposals`].
pub fn is_stamped_proposal(message: &quorate_proto::raftpb::Message) -> bool {
    message.r#type == MSG_PROP && message.term != 0
}
