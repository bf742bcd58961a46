//! The request and result types that the transport actors, raft and the applier share.

use bytes::Bytes;
use quorate_core::apply::{ApplyError, Reply};
use quorate_core::cluster::reconfig::ReconfigError;
use quorate_core::raft::ProposeError;
use quorate_core::types::Term;
use tokio::sync::oneshot;

use crate::actors::transport::Waiter;

/// An encoded command for the raft log, with its request ID and reply channel.
pub struct Proposal {
    pub id: u64,
    pub data: Bytes,
    pub reply: Waiter,
}

/// The result of a proposal, after this member has applied it.
pub type ProposalResult = Result<AppliedReply, RequestError>;

/// A reply, with the term of its entry.
#[derive(Debug)]
pub struct AppliedReply {
    pub reply: Reply,
    pub term: Term,
}

/// Why a request failed.
#[derive(thiserror::Error, Debug)]
pub enum RequestError {
    #[error(transparent)]
    Apply(#[from] ApplyError),
    #[error(transparent)]
    Reconfig(#[from] ReconfigError),
    /// Refused before it was proposed.
    #[error("request would exceed the space quota")]
    OverQuota,
    #[error("a leader transfer is in progress")]
    Transferring,
    /// Only for `LeaderProposals`.
    #[error("the lease has changed since the leader decided on this request")]
    Outdated,
    #[error("no leader is known")]
    NoLeader,
    #[error("request took longer than the request timeout")]
    TimedOut,
    #[error("request took longer than the request timeout, in which the leader was lost")]
    LeaderFailed,
    #[error("request took longer than the request timeout, in which the leader was out of reach")]
    ConnectionLost,
    /// Returned only to callers that opt in (`member/refusal.rs`). They retry on another member, so
    /// this must never be the result of a proposal that can still commit.
    #[error("this member is cut off from its peers, or its disk does not answer")]
    NotServing,
    #[error("this member may differ from an etcd")]
    InDoubt,
    #[error("what was committed took too long to apply")]
    NotApplied,
    #[error("too many entries are committed but not applied")]
    TooManyRequests,
    #[error("request is larger than a raft entry may be")]
    TooLarge,
    #[error("member is stopping")]
    Stopped,
}

impl From<&ProposeError> for RequestError {
    fn from(error: &ProposeError) -> Self {
        match error {
            ProposeError::NoLeader => RequestError::NoLeader,
            ProposeError::Transferring => RequestError::Transferring,
            ProposeError::DiskBehind => RequestError::TooManyRequests,
            ProposeError::Stopped
            | ProposeError::ConfChange(_)
            | ProposeError::ConfChangePending => RequestError::Stopped,
        }
    }
}

/// The reply channel of a linearizable read. It is signalled once this member has applied all
/// entries that were committed before the request. A transport actor sends one waiter for all reads
/// of a batch.
pub type ReadWaiter = oneshot::Sender<()>;
