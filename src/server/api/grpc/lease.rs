//! `etcdserverpb.Lease`. The section "Leases" of docs/internals/etcd/api.md specifies each call.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesOrdered, Stream, StreamExt};
use prost::Message as _;
use quorate_core::admission::top::{Labels, Usage};
use quorate_core::admission::{Cost, Lane};
use quorate_core::auth::AuthError;
use quorate_core::command::Command;
use quorate_core::etcd_changes::Call;
use quorate_core::types::LeaseId;
use quorate_proto::etcdserverpb as pb;
use quorate_telemetry::metrics::{Method, ReceivedCounter};
use quorate_telemetry::spans::{KeyValue, Trace};
use tonic::{Request, Response, Status, Streaming};

use super::applied_response::propose;
use super::audit::{self, Auditor};
use super::call::{
    ChargedResponse, RequestContext, open_session, response, run_unary, whole_response,
};
use super::deadline::Deadline;
use super::failover;
use super::read::{Answer, reserve_whole};
use super::request_buffer::RequestBuffer;
use super::request_stream::RequestStream;
use super::response_body::StreamingBody;
use super::response_stream::{MeteredStream, Responses, stopped_or_leaderless};
use super::unary::GrpcBody;
use super::watch_login;
use crate::access::{self, Access, Caller};
use crate::admission::memory_budget::Account;
use crate::admission::{labels_of, limited_client};
use crate::auth::identity::{Credentials, Principal};
use crate::status;

#[derive(Clone)]
pub struct Lease(pub Arc<Access>);

/// The number of concurrent renewals that every stream may have. Renewals run concurrently because
/// a client renews all its leases over one stream, and each may need a round trip to the leader.
const RENEWALS_IN_FLIGHT: usize = 64;

/// The estimated memory in bytes of one list item in a response: a lease, or an attached key (not
/// counting the key's own length).
const LISTED_BYTES: usize = 32;

impl Lease {
    async fn grant(
        &self,
        mut request: pb::LeaseGrantRequest,
        principal: Principal,
        origin: RequestContext<'_>,
    ) -> Result<pb::LeaseGrantResponse, Status> {
        let member = &self.0.member;
        if request.id == 0 {
            request.id = member.new_lease().0;
        }
        let (id, command) = (LeaseId(request.id), Command::LeaseGrant(request));
        member.check_write(&command, || Ok::<_, Status>(())).await?;
        let _admitted = member.admit_write(origin.flow(&principal), Cost::default()).await?;
        let granted = propose(&self.0, &principal, command).await?;
        member.note_lease(id, limited_client(origin.account(), principal.user()));
        Ok(granted)
    }

    async fn revoke(
        &self,
        request: pb::LeaseRevokeRequest,
        principal: Principal,
        origin: RequestContext<'_>,
    ) -> Result<audit::Revoked, Status> {
        let member = &self.0.member;
        let keys = member.now().leases.get(LeaseId(request.id)).map_or(0, |it| it.key_count());
        let cost = Cost { keys: keys as u64, bytes: 0 };
        let _admitted = if member.limits().priority_revoke {
            None
        } else {
            Some(member.admit_write(origin.flow(&principal), cost).await?)
        };
        propose(&self.0, &principal, Command::LeaseRevoke(request)).await
    }

    /// Renews a lease, either on this member or by forwarding the request to the leader.
    async fn keep_alive(
        self,
        request: pb::LeaseKeepAliveRequest,
        sender: Arc<Sender>,
        labels: Labels,
    ) -> Result<pb::LeaseKeepAliveResponse, Status> {
        let id = request.id;
        let (credentials, auditor) = (sender.credentials.borrowed(), sender.auditor.as_ref());
        let principal =
            audit::let_in(&self.0, auditor, Method::LeaseKeepAlive, credentials, &request);
        let principal = failover::in_stream(&self.0.member, sender.moves_on, principal).await;
        let user = principal.as_ref().ok().and_then(Principal::user);
        self.0.member.record_usage(&labels.with_user(user), Usage::request(request.encoded_len()));
        let principal = principal.inspect_err(|status| {
            let lease = || format!("id:{id:x}");
            self.0.log_if_denied(status, credentials, Method::LeaseKeepAlive, lease, None);
            let remote = sender.account.as_ref().and_then(|account| account.remote());
            let caller = Caller { credentials, remote, agent: sender.agent.as_deref() };
            self.0.note_failure(Some(Call::KeepAlive), Method::LeaseKeepAlive, status, caller);
        })?;
        watch_login::show(&self.0, sender.account.as_deref(), credentials);
        // As in etcd, the reply has the revision from before the renewal.
        let header = self.0.member.current_header();
        let renewal = self.0.member.keep_alive(LeaseId(id));
        let ttl = failover::in_stream(&self.0.member, sender.moves_on, renewal).await?;
        if ttl > 0 {
            let client = limited_client(sender.account.as_ref(), principal.user());
            self.0.member.note_lease(LeaseId(id), client);
        }
        Ok(pb::LeaseKeepAliveResponse { header, id, ttl })
    }

    async fn time_to_live(
        self,
        request: pb::LeaseTimeToLiveRequest,
        principal: Principal,
        origin: RequestContext<'_>,
    ) -> Result<Answer<pb::LeaseTimeToLiveResponse>, Status> {
        let (member, id, flow) = (self.0.member.clone(), request.id, origin.flow(&principal));
        let before = member.now().auth.revision();
        let mut reserved = None;
        if request.keys {
            let size = |keys: &mut dyn Iterator<Item = &Bytes>| {
                keys.map(|key| LISTED_BYTES + key.len()).sum::<usize>()
            };
            let bytes = member.read_attached(member.now(), LeaseId(id), flow, size).await;
            reserved = reserve_whole(&self.0, origin, flow, bytes).await;
        }
        let left = member.time_to_live(request).await?;
        let cost = Cost { keys: left.as_ref().map_or(0, |left| left.keys.len() as u64), bytes: 0 };
        let answer = move || {
            if let Some(left) = left.as_ref().filter(|_| request.keys) {
                self.check_returned_keys(&principal, before, &left.keys)?;
            }
            // An unknown lease is not an error. It is reported with a TTL of -1.
            let unknown = || pb::LeaseTimeToLiveResponse { id, ttl: -1, ..Default::default() };
            let (left, header) = (left.unwrap_or_else(unknown), self.0.member.current_header());
            Ok(Answer::new(pb::LeaseTimeToLiveResponse { header, ..left }, cost, reserved))
        };
        match cost.lane() {
            Lane::Small => answer(),
            Lane::Bulk => member.scheduler().read(Lane::Bulk, flow, answer).await,
        }
    }

    /// Checks that the caller may read the keys in a response. The check at the start of the call
    /// is not enough: the leader may know more attached keys than this member did, and users and
    /// roles may have changed since the auth revision `before`.
    fn check_returned_keys(
        &self,
        principal: &Principal,
        before: u64,
        keys: &[Bytes],
    ) -> Result<(), Status> {
        let now = self.0.member.published();
        if now.is_in_doubt() && !keys.is_empty() {
            return Err(status::may_differ());
        }
        if !now.auth.enabled() {
            return Ok(());
        }
        if now.auth.revision() != before {
            return Err(status::of(AuthError::OldRevision));
        }
        access::check_attached(&now, principal, keys).map_err(status::of)
    }

    async fn leases(
        &self,
        principal: Principal,
        origin: RequestContext<'_>,
    ) -> Result<Answer<pb::LeaseLeasesResponse>, Status> {
        let member = &self.0.member;
        let (count, flow) = (member.now().leases.len(), origin.flow(&principal));
        let reserved = reserve_whole(&self.0, origin, flow, count * LISTED_BYTES).await;
        let ids = member.leases().await?;
        let reply = pb::LeaseLeasesResponse {
            header: member.current_header(),
            leases: ids.into_iter().map(|id| pb::LeaseStatus { id: id.0 }).collect(),
        };
        Ok(Answer::new(reply, Cost { keys: count as u64, bytes: 0 }, reserved))
    }
}

type Renewal = BoxFuture<'static, Result<pb::LeaseKeepAliveResponse, Status>>;

/// The identity of a keep-alive stream's client, for authorizing and auditing each renewal.
struct Sender {
    credentials: Credentials<String>,
    account: Option<Arc<Account>>,
    auditor: Option<Auditor>,
    agent: Option<Box<[u8]>>,
    /// See [`failover::moves_on`].
    moves_on: bool,
}

/// Turns a stream of keep-alive requests into a stream of responses.
pub struct KeepAlives<S> {
    lease: Lease,
    sender: Arc<Sender>,
    labels: Labels,
    trace: Option<Arc<Trace>>,
    requests: S,
    /// The renewals in progress. Their responses are sent in request order.
    renewals: FuturesOrdered<Renewal>,
    received: ReceivedCounter,
    end: BoxFuture<'static, Status>,
    /// Whether the client has closed its sending side.
    closed: bool,
    ended: bool,
}

impl<S> KeepAlives<S>
where
    S: Stream<Item = Result<pb::LeaseKeepAliveRequest, Status>> + Unpin,
{
    fn poll_renewed(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<pb::LeaseKeepAliveResponse, Status>>> {
        loop {
            if self.closed && self.renewals.is_empty() {
                // The client has finished sending and has all its responses, so end with `OK`.
                return Poll::Ready(None);
            }
            // Check for shutdown or loss of the leader first. Otherwise a client that always has
            // another request ready would keep the stream open for ever.
            if let Poll::Ready(status) = Pin::new(&mut self.end).poll(cx) {
                return Poll::Ready(Some(Err(status)));
            }
            if !self.renewals.is_empty()
                && let Poll::Ready(renewed) = self.renewals.poll_next_unpin(cx)
            {
                return Poll::Ready(renewed);
            }
            let needs_room = self.renewals.len() >= RENEWALS_IN_FLIGHT;
            let room = needs_room.then(|| self.lease.0.member.room_to_await_confirmation());
            if self.closed || matches!(room, Some(None)) {
                return Poll::Pending;
            }
            let Some(request) = ready!(self.requests.poll_next_unpin(cx)?) else {
                self.closed = true;
                continue;
            };
            self.received.count(request.encoded_len());
            let id = || vec![KeyValue::new("id", request.id)];
            let step = self.trace.as_ref().map(|trace| trace.step("lease_renew", id()));
            let renewal = self.lease.clone().keep_alive(request, self.sender.clone(), self.labels);
            self.renewals.push_back(Box::pin(renewal.inspect(move |_| drop((step, room)))));
        }
    }
}

impl<S> Stream for KeepAlives<S>
where
    S: Stream<Item = Result<pb::LeaseKeepAliveRequest, Status>> + Unpin,
{
    type Item = Result<pb::LeaseKeepAliveResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let next = ready!(self.poll_renewed(cx));
        self.ended = !matches!(next, Some(Ok(_)));
        Poll::Ready(next)
    }
}

impl Lease {
    /// Opens a `LeaseKeepAlive` stream on any source of requests.
    pub fn keep_alives<S>(
        &self,
        request: Request<S>,
    ) -> Result<MeteredStream<KeepAlives<S>>, Status> {
        let (metadata, extensions, requests) = request.into_parts();
        let origin = RequestContext { metadata: &metadata, extensions: &extensions };
        let (call, credentials, trace) =
            open_session(&self.0, Method::LeaseKeepAlive, origin, false)?;
        let end = stopped_or_leaderless(&self.0.member, &metadata).boxed();
        let deadline = Deadline::of(&metadata);
        let replies = KeepAlives {
            lease: self.clone(),
            sender: Arc::new(Sender {
                credentials,
                account: origin.account().cloned(),
                auditor: Auditor::of(&self.0, origin),
                agent: origin.kept_agent(),
                moves_on: failover::moves_on(&self.0.member, origin),
            }),
            labels: labels_of(origin.account(), b""),
            trace,
            received: call.receiver(),
            end,
            requests,
            renewals: FuturesOrdered::new(),
            closed: false,
            ended: false,
        };
        Ok(MeteredStream::new(replies, deadline, call))
    }

    /// Serves an uncompressed `LeaseKeepAlive` stream without tonic.
    pub fn serve_keep_alive(
        &self,
        request: http::Request<RequestBuffer>,
        length_max: usize,
    ) -> Result<http::Response<GrpcBody>, Status> {
        let requests = |body| RequestStream::<_, pb::LeaseKeepAliveRequest>::new(body, length_max);
        let request = request.map(requests);
        let responses = self.keep_alives(Request::from_http(request))?;
        Ok(StreamingBody::response(responses).map(GrpcBody::stream))
    }
}

/// The entry points for `unary.rs`, which encodes a large response in slices.
impl Lease {
    /// Serves `LeaseTimeToLive`.
    pub async fn serve_time_to_live(
        &self,
        origin: RequestContext<'_>,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<ChargedResponse<Answer<pb::LeaseTimeToLiveResponse>>, Status> {
        let run = |r, principal| self.clone().time_to_live(r, principal, origin);
        run_unary(&self.0, Method::LeaseTimeToLive, |_| false, origin, request, run).await
    }

    /// Serves `LeaseLeases`.
    pub async fn serve_leases(
        &self,
        origin: RequestContext<'_>,
        request: pb::LeaseLeasesRequest,
    ) -> Result<ChargedResponse<Answer<pb::LeaseLeasesResponse>>, Status> {
        let run = |_, principal| self.leases(principal, origin);
        run_unary(&self.0, Method::LeaseLeases, |_| false, origin, request, run).await
    }
}

#[async_trait::async_trait]
impl pb::lease_server::Lease for Lease {
    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let origin = RequestContext { metadata: &metadata, extensions: &extensions };
        let run = |r, principal| self.grant(r, principal, origin);
        run_unary(&self.0, Method::LeaseGrant, |_| false, origin, request, run).await.map(response)
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let origin = RequestContext { metadata: &metadata, extensions: &extensions };
        let run = |r, principal| self.revoke(r, principal, origin);
        let done = run_unary(&self.0, Method::LeaseRevoke, |_| false, origin, request, run).await;
        done.map(|(revoked, charge)| response((revoked.response, charge)))
    }

    type LeaseKeepAliveStream = Responses<pb::LeaseKeepAliveResponse>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        Ok(Response::new(Box::pin(self.keep_alives(request)?)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        let origin = RequestContext::of(&request);
        whole_response(self.serve_time_to_live(origin, *request.get_ref()).await?).await
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        let origin = RequestContext::of(&request);
        whole_response(self.serve_leases(origin, *request.get_ref()).await?).await
    }
}
