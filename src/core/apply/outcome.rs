//! The results of an entry: its reply or refusal, and its effects on the other parts of the member.

use bytes::Bytes;
use engine_api::EngineError;
use quorate_proto::{etcdserverpb as pb, raftpb};

use crate::auth::AuthError;
use crate::cluster::membership::MembershipError;
use crate::command::CommandError;
use crate::event::Event;
use crate::lease::LeaseError;
use crate::mvcc::ReadError;
use crate::mvcc::compact::ScheduledCompaction;
use crate::space::quota::Limit;
use crate::types::{Index, LeaseId};
use crate::v2;

/// Why a request is refused. Every member refuses it for the same reason, and its entry counts as
/// applied.
#[derive(thiserror::Error, Debug)]
pub enum ApplyError {
    #[error("revision {asked} is compacted, the oldest readable one is {compacted}")]
    Compacted { asked: i64, compacted: i64 },
    #[error("revision {asked} is not reached yet, the current one is {current}")]
    FutureRevision { asked: i64, current: i64 },
    #[error("key does not exist")]
    KeyNotFound,
    #[error("lease {0} is not known")]
    LeaseNotFound(LeaseId),
    #[error(transparent)]
    Lease(#[from] LeaseError),
    /// A NOSPACE alarm is active, or this request exceeded the quota.
    #[error("space quota is exceeded")]
    NoSpace,
    #[error("a CORRUPT alarm is in force")]
    Corrupt,
    #[error(transparent)]
    Auth(#[from] AuthError),
    #[error(transparent)]
    Membership(#[from] MembershipError),
    #[error("alarm action {0} is not known")]
    UnknownAlarmAction(i32),
    #[error(transparent)]
    V2(#[from] v2::Error),
    /// This member cannot tell what the etcds in the cluster have made of the request.
    #[error("the outcome is not known")]
    Unknown,
}

/// An error that forces this member to stop.
#[derive(thiserror::Error, Debug)]
pub enum Fatal {
    #[error(transparent)]
    Storage(#[from] EngineError),
    #[error("log entry {index}: {source}")]
    Entry {
        index: Index,
        #[source]
        source: CommandError,
    },
    /// No etcd release writes such an entry, and every release stops when it encounters one.
    #[error(
        "log entry {0} is a joint configuration change, which no server of this cluster can apply"
    )]
    JointChange(Index),
    #[error("log entry {index} follows entry {applied}")]
    Gap { index: Index, applied: Index },
    #[error(
        "log entry {index} raises the cluster version to {version}, which this server is too old for"
    )]
    TooOld { index: Index, version: String },
    #[error("log entry {index} enables a downgrade to {version:?}, which is not a version")]
    BadDowngrade { index: Index, version: String },
    #[error("value of an applied revision cannot be read: {0}")]
    Read(ReadError),
}

/// The reply to a request. Its header has only the revision.
#[derive(Clone, PartialEq, Debug)]
pub enum Reply {
    Range(pb::RangeResponse),
    Put(pb::PutResponse),
    DeleteRange(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Compact(pb::CompactionResponse),
    LeaseGrant(pb::LeaseGrantResponse),
    /// The response and the keys that were deleted.
    LeaseRevoke(pb::LeaseRevokeResponse, Vec<Bytes>),
    LeaseCheckpoint(pb::LeaseCheckpointResponse),
    Alarm(pb::AlarmResponse),
    AuthStatus(pb::AuthStatusResponse),
    /// The simple token, which is empty if the entry has no token, and the auth revision at the
    /// login.
    Authenticate {
        token: String,
        auth_revision: u64,
    },
    UserGet(pb::AuthUserGetResponse),
    UserList(pb::AuthUserListResponse),
    RoleGet(pb::AuthRoleGetResponse),
    RoleList(pb::AuthRoleListResponse),
    V2(v2::Reply),
    /// A reply that has only a header.
    Done,
}

/// A lease change, for the component that tracks lease deadlines.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaseChange {
    /// `remaining` is 0 without a checkpoint.
    Granted {
        id: LeaseId,
        ttl: i64,
        remaining: i64,
    },
    Revoked(LeaseId),
    Checkpointed {
        id: LeaseId,
        remaining: i64,
    },
}

/// A change to simple tokens, for the components that authenticate requests by token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TokenChange {
    /// A user has logged in with its password.
    Assigned { username: String, token: String },
    /// All tokens of this user have become invalid.
    Ended { username: String },
    /// All tokens have become invalid.
    AllEnded,
}

/// The effects of an entry besides its reply.
#[derive(Default, Debug)]
pub struct Effects {
    pub events: Vec<Event>,
    pub leases: Vec<LeaseChange>,
    /// Compactions that took effect, in the order of their revisions.
    pub compactions: Vec<ScheduledCompaction>,
    /// Whether alarms have changed.
    pub alarms: bool,
    /// Whether users or roles have changed, or authentication was switched on or off.
    pub auth: bool,
    /// Token changes, in log order.
    pub tokens: Vec<TokenChange>,
    /// Whether members have changed.
    pub members: bool,
    pub cluster_version: bool,
    /// Whether the state of the v2 API has changed.
    pub v2: bool,
    /// The cluster's version was lowered, so members of the previous release may join.
    pub cluster_version_lowered: bool,
    /// A downgrade was enabled or has ended.
    pub downgrade: bool,
    /// Whether [`EtcdMembers`](super::EtcdMembers) has changed.
    pub etcds: bool,
    /// An entry had another effect than it has without an older etcd.
    pub followed_etcd: bool,
}

/// The result of an entry.
#[derive(Debug)]
pub struct Outcome {
    /// The request's ID; 0 if the entry has no ID.
    pub id: u64,
    pub result: Result<Reply, ApplyError>,
    /// The quota limit that the executed request exceeded, if any. The caller should raise an
    /// alarm.
    pub over_quota: Option<Limit>,
    pub kind: Kind,
}

/// The kind of an entry.
#[derive(Clone, PartialEq, Debug)]
pub enum Kind {
    /// A new leader's first entry.
    Empty,
    /// A request, by its metric name.
    Command(&'static str),
    /// A conf change; `None` if it was refused.
    ConfChange(Option<raftpb::ConfChange>),
}
