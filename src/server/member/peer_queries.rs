//! Questions to other members, most of them to the leader, besides raft's own messages.

use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_proto::etcdserverpb as pb;
use tokio::time::Instant;
use tonic::Status;

use super::ChangeError;
use crate::core::membership::MemberRecord;
use crate::core::types::{LeaseId, MemberId};
use crate::status;

/// The pause before a leader that failed to answer is asked again.
pub const RETRY: Duration = Duration::from_millis(50);

/// The leader's answer. `None`: this member leads by now, and has to answer itself.
pub type LeaderFuture<'a, T> = BoxFuture<'a, Result<Option<T>, NoAnswer>>;

/// The leader's lessor and raft node. They know facts that are in no log entry.
///
/// A question waits until there is a leader. If the leader changes, the question goes to the next leader, until
/// `deadline`.
pub trait Leader: Send + Sync {
    /// Renews a lease; answers its TTL, 0 if there is no such lease.
    fn renew(&self, id: LeaseId, deadline: Instant) -> LeaderFuture<'_, i64>;

    /// The time left of a lease, without a header. `None` if there is no such lease.
    fn time_to_live(
        &self,
        request: pb::LeaseTimeToLiveRequest,
        deadline: Instant,
    ) -> LeaderFuture<'_, Option<pb::LeaseTimeToLiveResponse>>;

    /// Promotes a learner for a client that shows `token`; answers the members after that.
    fn promote<'a>(
        &'a self,
        id: MemberId,
        token: Option<&'a str>,
        deadline: Instant,
    ) -> LeaderFuture<'a, Result<Vec<MemberRecord>, ChangeError>>;

    /// Whether `member`, which need not lead, reads the entries of a downgrade. `None` if it does not answer. It is asked
    /// once.
    fn reads_downgrades<'a>(&'a self, member: &'a MemberRecord) -> BoxFuture<'a, Option<bool>>;
}

/// Why the leader gave no answer in time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NoAnswer {
    /// No leader is known.
    NoLeader,
    /// The leader was asked until the deadline.
    TimedOut,
}

impl From<NoAnswer> for Status {
    fn from(error: NoAnswer) -> Self {
        match error {
            NoAnswer::NoLeader => status::no_leader(),
            NoAnswer::TimedOut => status::timeout(),
        }
    }
}
