//! Keep-alives and TTL queries. Only the leader tracks expiry, so a follower forwards them.
//!
//! A client ends its session when it hears that its lease is gone. A leader that does not find a
//! lease may have been replaced by one that has granted it, so that answer needs a read index.

use std::sync::Arc;

use bytes::Bytes;
use failpoint::failpoint;
use quorate_core::admission::{Cost, Flow, Lane};
use quorate_core::lease::LessorError;
use quorate_core::types::LeaseId;
use quorate_proto::etcdserverpb as pb;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;
use tonic::Status;

use super::{LeaderFuture, Member, RETRY};
use crate::actors::lease::{GetTimeToLive, ListLeases, RenewResult, TryRenew};
use crate::actors::request::RequestError;
use crate::actors::transport::Renew;
use crate::state::shared::PublishedState;
use crate::status;

/// How many keep-alives may wait for a confirmation, beyond those that each stream has in flight.
pub(super) const WAITING_RENEWALS_MAX: usize = 16_384;

/// This member does not track lease expiry: it is not the leader, or has not applied the first
/// entry of its term or the grant of the lease.
#[derive(Clone, Copy, Debug)]
pub struct NotPrimary;

/// Pauses before a retry during a leader change, or fails if `deadline` would pass first.
/// Keep-alives and TTL queries are idempotent, so retrying them is safe.
async fn pause_before_retry(deadline: Instant) -> Result<(), Status> {
    if Instant::now() + RETRY >= deadline {
        return Err(status::no_leader());
    }
    tokio::time::sleep(RETRY).await;
    Ok(())
}

impl Member {
    /// Returns the deadline for a request to the leader that starts now.
    pub(super) fn deadline(&self) -> Instant {
        Instant::now() + self.limits.request_timeout
    }

    /// Generates a lease ID, for a grant that specifies none.
    pub fn new_lease(&self) -> LeaseId {
        loop {
            let id = (self.shared.next_id() & i64::MAX as u64) as i64;
            if id != 0 {
                return LeaseId(id);
            }
        }
    }

    /// Renews a batch of leases that a follower has forwarded, and returns their TTLs. An entry is
    /// `None` if its lease could not be renewed without a proposal. The follower then retries that
    /// keep-alive individually.
    pub async fn try_keep_alive(&self, ids: Vec<LeaseId>) -> Vec<Option<i64>> {
        let count = ids.len();
        let is_ready = self.limits.fast_keep_alive || self.shared.apply_lag() == 0;
        if is_ready
            && self.is_leading()
            && let Ok(ttls) = self.actors.leases.send(TryRenew(ids)).await
        {
            return ttls;
        }
        vec![None; count]
    }

    /// Returns room for one more keep-alive of a stream, if keep-alives have to wait for a
    /// confirmation of this leader. Only a keep-alive that was read keeps its lease from expiring,
    /// and a client sends those of all its leases on one stream.
    pub fn room_to_await_confirmation(&self) -> Option<OwnedSemaphorePermit> {
        if !self.is_leading() || self.is_confirmed() {
            return None;
        }
        self.waiting_renewals.clone().try_acquire_owned().ok()
    }

    /// Renews a lease, locally or through the leader. Returns its TTL, or 0 if it does not exist.
    pub async fn keep_alive(self: &Arc<Self>, id: LeaseId) -> Result<i64, Status> {
        let deadline = self.deadline();
        loop {
            if self.is_leading() {
                match self.renew_here(id).await? {
                    RenewResult::Ttl(ttl) => return Ok(ttl),
                    RenewResult::Gone => return Ok(0),
                    RenewResult::NotPrimary => {}
                }
            } else {
                let forwarded = self.leader.renew(id, deadline);
                if let Some(ttl) = self.unless_isolated(forwarded).await?
                    && (ttl > 0 || self.agrees_that_gone(id).await?)
                {
                    return Ok(ttl);
                }
            }
            pause_before_retry(deadline).await?;
        }
    }

    /// Whether a lease is gone, by a read index that begins now.
    async fn is_gone(self: &Arc<Self>, id: LeaseId) -> Result<bool, RequestError> {
        // Boxed, so that this rare branch does not enlarge the future of every keep-alive.
        Box::pin(self.read_index()).await?;
        Ok(!self.published().leases.contains(id))
    }

    /// Whether a lease is gone, given that the leader has said so. etcd takes no read index first.
    async fn agrees_that_gone(self: &Arc<Self>, id: LeaseId) -> Result<bool, RequestError> {
        Ok(!self.needs_etcd_compat() || self.is_gone(id).await?)
    }

    /// Waits for the leader's response. A refusable call fails early if this member is cut off from
    /// a quorum, but not if its disk is stalled.
    async fn unless_isolated<T>(&self, answer: LeaderFuture<'_, T>) -> Result<Option<T>, Status> {
        Ok(self.unless(|| self.shared.is_isolated(), answer).await??)
    }

    /// Renews a lease locally. The lease manager checks that this member is still the leader.
    pub async fn renew_here(self: &Arc<Self>, id: LeaseId) -> Result<RenewResult, RequestError> {
        let known =
            self.limits.fast_keep_alive && self.shared.published.load().leases.get(id).is_some();
        if !known {
            self.wait_applied().await?;
        }
        let (reply, renewed) = oneshot::channel();
        self.transports.send(Renew(id, reply));
        match renewed.await.map_err(|_| RequestError::Stopped)? {
            RenewResult::Gone if !self.is_gone(id).await? => Ok(RenewResult::NotPrimary),
            renewed => Ok(renewed),
        }
    }

    /// Returns a lease's remaining TTL, locally or from the leader, without a response header.
    /// Returns `None` if the lease does not exist.
    pub async fn time_to_live(
        self: &Arc<Self>,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<Option<pb::LeaseTimeToLiveResponse>, Status> {
        let deadline = self.deadline();
        loop {
            if self.leads().await {
                self.wait_applied().await?;
                if let Ok(left) = self.time_to_live_here(request).await? {
                    return Ok(left);
                }
            } else {
                let forwarded = self.leader.time_to_live(request, deadline);
                match self.unless_isolated(forwarded).await? {
                    // etcd counts on below 0 until the revoke, but clients take -1 for gone.
                    Some(Some(left)) => {
                        return Ok(Some(pb::LeaseTimeToLiveResponse {
                            ttl: left.ttl.max(0),
                            ..left
                        }));
                    }
                    Some(None) if self.agrees_that_gone(LeaseId(request.id)).await? => {
                        return Ok(None);
                    }
                    _ => {}
                }
            }
            pause_before_retry(deadline).await?;
        }
    }

    /// Returns a lease's remaining TTL from the local lessor, and its keys if requested.
    pub async fn time_to_live_here(
        self: &Arc<Self>,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<Result<Option<pb::LeaseTimeToLiveResponse>, NotPrimary>, RequestError> {
        let id = LeaseId(request.id);
        failpoint!("beforeLookupWhenLeaseTimeToLive");
        let left = self.actors.leases.send(GetTimeToLive(id)).await;
        let (left, now) = (left.map_err(|_| RequestError::Stopped)?, self.now());
        // The lease may have been revoked in the meantime.
        let (ttl, granted_ttl) = match (left, now.leases.get(id).map(|lease| lease.ttl)) {
            (Ok(ttl), Some(granted_ttl)) => (ttl, granted_ttl),
            (Err(LessorError::NotPrimary), _) => return Ok(Err(NotPrimary)),
            (Err(LessorError::Unknown(_)), _) | (_, None) => {
                drop(now);
                return Ok(if self.is_gone(id).await? { Ok(None) } else { Err(NotPrimary) });
            }
        };
        let mut keys = Vec::new();
        if request.keys {
            // A forwarded request does not identify its client, so all TTL queries share one flow
            // in admission control.
            let flow = Flow { user: 0, connection: 0 };
            keys = self.read_attached(now, id, flow, |keys| keys.cloned().collect()).await;
        }
        Ok(Ok(Some(pb::LeaseTimeToLiveResponse { header: None, id: id.0, ttl, granted_ttl, keys })))
    }

    /// Calls `read` with the keys attached to a lease. If there are many keys, `read` runs on a
    /// bulk reader thread.
    pub async fn read_attached<T: Send + 'static>(
        &self,
        now: Arc<PublishedState>,
        id: LeaseId,
        flow: Flow,
        read: fn(&mut dyn Iterator<Item = &Bytes>) -> T,
    ) -> T {
        let keys = now.leases.get(id).map_or(0, |lease| lease.key_count() as u64);
        let read = move || read(&mut now.leases.keys(id));
        match (Cost { keys, bytes: 0 }).lane() {
            Lane::Small => read(),
            Lane::Bulk => self.scheduler().read(Lane::Bulk, flow, read).await,
        }
    }

    /// Returns all leases, sorted by expiry. A lease that the list lacks is taken for gone, so it
    /// needs a read index.
    pub async fn leases(self: &Arc<Self>) -> Result<Vec<LeaseId>, RequestError> {
        self.read_index().await?;
        self.actors.leases.send(ListLeases).await.map_err(|_| RequestError::Stopped)
    }
}
