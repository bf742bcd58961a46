//! Leases: only the leader keeps their time, so a follower passes each question on.

use std::sync::Arc;

use bytes::Bytes;
use failpoint::failpoint;
use quorate_proto::etcdserverpb as pb;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::Status;

use super::{Member, RETRY};
use crate::actors::lease::{GetTimeToLive, ListLeases, RenewResult, TryRenew};
use crate::actors::request::RequestError;
use crate::actors::shared::PublishedState;
use crate::actors::transport::Renew;
use crate::core::admission::{Cost, Flow, Lane};
use crate::core::lease::LessorError;
use crate::core::types::LeaseId;
use crate::status;

/// This member's lessor does not keep the time of leases: another member leads, or this one has not applied the first
/// entry of its term.
#[derive(Clone, Copy, Debug)]
pub struct NotPrimary;

impl Member {
    /// The time at which a question to the leader is given up.
    pub(super) fn deadline(&self) -> Instant {
        Instant::now() + self.limits.request_timeout
    }

    /// An ID for the lease of a client that has chosen none.
    pub fn new_lease(&self) -> LeaseId {
        loop {
            let id = (self.shared.next_id() & i64::MAX as u64) as i64;
            if id != 0 {
                return LeaseId(id);
            }
        }
    }

    /// Renews a follower's batch of leases, and returns their TTLs. `None` stands for a lease that
    /// would have to wait for something: the follower sends that keep-alive again by itself.
    pub async fn try_keep_alive(&self, ids: Vec<LeaseId>) -> Vec<Option<i64>> {
        let count = ids.len();
        let is_ready = self.limits.fast_keep_alive || self.shared.apply_lag() == 0;
        if is_ready
            && self.is_leading()
            && let Ok(ttls) = self.actors.leases.send(TryRenew(ids)).await
            && self.still_leads()
        {
            return ttls;
        }
        vec![None; count]
    }

    /// Checked after a renewal: the process may have been paused, and another leader elected,
    /// while the keep-alive was in the lease manager's mailbox.
    fn still_leads(&self) -> bool {
        self.is_leading() && self.shared.ticks(self.limits.heartbeat)
    }

    /// Renews a lease here or at the leader; answers its TTL, 0 if there is no such lease.
    ///
    /// # Errors
    /// As the client gets them.
    pub async fn keep_alive(self: &Arc<Self>, id: LeaseId) -> Result<i64, Status> {
        let deadline = self.deadline();
        loop {
            if self.is_leading() {
                if !self.leads().await {
                    return Err(status::not_primary());
                }
                match self.renew_here(id).await? {
                    RenewResult::Ttl(ttl) => return Ok(ttl),
                    RenewResult::Gone => return Ok(0),
                    RenewResult::NotPrimary if Instant::now() + RETRY >= deadline => {
                        return Err(status::no_leader());
                    }
                    RenewResult::NotPrimary => {
                        tokio::time::sleep(RETRY).await;
                        continue;
                    }
                }
            }
            if let Some(ttl) = self.leader.renew(id, deadline).await? {
                return Ok(ttl);
            }
        }
    }

    /// Renews a lease if this member leads. The caller has made sure of that with [`Member::leads`].
    ///
    /// # Errors
    /// `NotApplied`, `Stopped`.
    pub async fn renew_here(self: &Arc<Self>, id: LeaseId) -> Result<RenewResult, RequestError> {
        let known =
            self.limits.fast_keep_alive && self.shared.published.load().leases.get(id).is_some();
        if !known {
            self.wait_applied().await?;
        }
        let (reply, renewed) = oneshot::channel();
        self.transports.send(Renew(id, reply));
        match renewed.await.map_err(|_| RequestError::Stopped)? {
            // For the reason at `still_leads`, but a quorum may confirm a leader that was paused.
            RenewResult::Ttl(_) if !self.leads().await => Ok(RenewResult::NotPrimary),
            renewed => Ok(renewed),
        }
    }

    /// The time left of a lease, here or at the leader. `None` if there is no such lease. The answer has no header.
    ///
    /// # Errors
    /// The error that the client gets.
    pub async fn time_to_live(
        self: &Arc<Self>,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<Option<pb::LeaseTimeToLiveResponse>, Status> {
        let deadline = self.deadline();
        loop {
            if self.is_leading() {
                if !self.leads().await {
                    return Err(status::not_primary());
                }
                self.wait_applied().await?;
                match self.time_to_live_here(request).await? {
                    Ok(left) => return Ok(left),
                    Err(NotPrimary) if !self.is_leading() => return Err(status::leader_changed()),
                    Err(NotPrimary) if Instant::now() + RETRY >= deadline => {
                        return Err(status::no_leader());
                    }
                    Err(NotPrimary) => {
                        tokio::time::sleep(RETRY).await;
                        continue;
                    }
                }
            }
            if let Some(left) = self.leader.time_to_live(request, deadline).await? {
                return Ok(left);
            }
        }
    }

    /// The time left of a lease as this member's lessor knows it, with the keys that are attached to the lease.
    ///
    /// # Errors
    /// `Stopped`.
    pub async fn time_to_live_here(
        &self,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<Result<Option<pb::LeaseTimeToLiveResponse>, NotPrimary>, RequestError> {
        let id = LeaseId(request.id);
        failpoint!("beforeLookupWhenLeaseTimeToLive");
        let left = self.actors.leases.send(GetTimeToLive(id)).await;
        let ttl = match left.map_err(|_| RequestError::Stopped)? {
            Ok(left) => left,
            Err(LessorError::Unknown(_)) => return Ok(Ok(None)),
            Err(LessorError::NotPrimary) => return Ok(Err(NotPrimary)),
        };
        let now = self.now();
        // A lease that was revoked since then is unknown.
        let Some(granted_ttl) = now.leases.get(id).map(|lease| lease.ttl) else {
            return Ok(Ok(None));
        };
        let mut keys = Vec::new();
        if request.keys {
            // The client may be another member's. So all such requests share a flow.
            let flow = Flow { user: 0, connection: 0 };
            keys = self.read_attached(now, id, flow, |keys| keys.cloned().collect()).await;
        }
        Ok(Ok(Some(pb::LeaseTimeToLiveResponse { header: None, id: id.0, ttl, granted_ttl, keys })))
    }

    /// Passes the keys of a lease to `read`, on the bulk lane if they are many.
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

    /// All leases, in the order in which they end.
    ///
    /// # Errors
    /// `Stopped`.
    pub async fn leases(&self) -> Result<Vec<LeaseId>, RequestError> {
        self.actors.leases.send(ListLeases).await.map_err(|_| RequestError::Stopped)
    }
}
