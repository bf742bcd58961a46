//! The interface for requests to peers outside of raft. Most of them go to the leader.

use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_core::cluster::membership::MemberRecord;
use quorate_core::types::{LeaseId, MemberId};
use quorate_proto::etcdserverpb as pb;
use tokio::time::Instant;
use tonic::Status;

use super::ChangeError;
use crate::status;

/// The delay before a request to the leader is retried.
pub const RETRY: Duration = Duration::from_millis(50);

/// The leader's response. `None` means that this member has become the leader, and has to handle
/// the request itself.
pub type LeaderFuture<'a, T> = BoxFuture<'a, Result<Option<T>, NoAnswer>>;

/// Requests that need state which only the leader has: lease deadlines and follower progress.
///
/// A request waits until there is a leader, and follows leader changes until `deadline`.
pub trait Leader: Send + Sync {
    /// Renews a lease. Returns its TTL, or 0 if it does not exist.
    fn renew(&self, id: LeaseId, deadline: Instant) -> LeaderFuture<'_, i64>;

    /// Returns a lease's remaining TTL, without a response header, or `None` if the lease does not
    /// exist.
    fn time_to_live(
        &self,
        request: pb::LeaseTimeToLiveRequest,
        deadline: Instant,
    ) -> LeaderFuture<'_, Option<pb::LeaseTimeToLiveResponse>>;

    /// Asks whether a learner has caught up. Returns false if the leader is etcd.
    fn has_caught_up(
        &self,
        id: MemberId,
        deadline: Instant,
    ) -> LeaderFuture<'_, Result<bool, ChangeError>>;

    /// Promotes a learner with the client's auth `token`, and returns the new member list.
    fn promote<'a>(
        &'a self,
        id: MemberId,
        token: Option<&'a str>,
        deadline: Instant,
    ) -> LeaderFuture<'a, Result<Vec<MemberRecord>, ChangeError>>;
}

/// Why a request to the leader failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NoAnswer {
    /// No leader is known.
    NoLeader,
    /// The leader did not respond before the deadline.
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
