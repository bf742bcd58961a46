//! `v3electionpb.Election`: candidates queue under a name, and the first in the queue is the
//! leader. The value of the leader's key is announced to observers.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream;
use prost::Message as _;
use quorate_proto::mvccpb::event::EventType;
use quorate_proto::v3electionpb::election_server;
use quorate_proto::{etcdserverpb as pb, v3electionpb as election};
use quorate_telemetry::metrics::Method;
use tonic::{Code, Request, Response, Status};

use super::call::{RequestContext, open_stream, unary};
use super::concurrency::{Caller, Changes, Queue, WaitOutcome, parse, to_unknown_status};
use super::deadline::Deadline;
use super::response_stream::{AbortableStream, MeteredStream, Responses, stopped_or_leaderless};
use crate::access::Access;
use crate::status::Kind;

#[derive(Clone)]
pub struct Election(pub Arc<Access>);

fn not_leader() -> Status {
    Status::unknown("election: not leader")
}

fn leader_key(leader: Option<election::LeaderKey>) -> Result<election::LeaderKey, Status> {
    leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))
}

async fn campaign(
    caller: Caller,
    request: election::CampaignRequest,
) -> Result<election::CampaignResponse, Status> {
    let election::CampaignRequest { name, lease, value } = request;
    let entry = caller.enter(Queue::of(&name), lease, Some(value)).await?;
    let mut contender = entry.contender;
    // A candidate whose lease ended while it waited has lost. (etcd would report it as the leader.)
    if let WaitOutcome::Lost = contender.turn().await? {
        return Err(not_leader());
    }
    let (rev, lease) = (contender.created, contender.lease());
    let leader = election::LeaderKey { name, key: contender.keep(), rev, lease };
    Ok(election::CampaignResponse { header: entry.header, leader: Some(leader) })
}

async fn proclaim(
    caller: Caller,
    request: election::ProclaimRequest,
) -> Result<election::ProclaimResponse, Status> {
    let leader = leader_key(request.leader)?;
    let lease = caller.lease(leader.lease).await?;
    let put = caller.proclaim(&leader.key, leader.rev, lease.id, request.value).await?;
    let header = put.ok_or_else(not_leader)?;
    lease.keep();
    Ok(election::ProclaimResponse { header })
}

async fn resign(
    caller: Caller,
    request: election::ResignRequest,
) -> Result<election::ResignResponse, Status> {
    let leader = leader_key(request.leader)?;
    Ok(election::ResignResponse { header: caller.resign(&leader.key, leader.rev).await? })
}

async fn leader(
    caller: Caller,
    request: election::LeaderRequest,
) -> Result<election::LeaderResponse, Status> {
    let reply = caller.range(Queue::of(&request.name).head()).await?;
    let kv = reply.kvs.into_iter().next();
    let kv = kv.ok_or_else(|| Status::unknown("election: no leader"))?;
    Ok(election::LeaderResponse { header: reply.header, kv: Some(kv) })
}

enum ObserverState {
    /// The first lookup has to be made, which also checks the login.
    Begin,
    /// The leader has to be looked up, at the given revision or else at the latest.
    Look(Option<i64>),
    /// There is no leader. The queue is watched, and the next key to appear becomes the leader.
    Vacant(Changes),
    /// There is a leader, whose key is watched.
    Led(Changes),
}

/// Serves `Observe`. It follows the revisions from one leader to the next, so it misses no leader
/// and no value. If those revisions have been compacted, it skips to the current leader.
struct Observer {
    caller: Caller,
    queue: Queue,
    at: ObserverState,
    /// Responses that are waiting to be sent.
    pending: VecDeque<election::LeaderResponse>,
    /// The key and revision of the last response, so that a new lookup does not send a duplicate.
    last_sent: (Bytes, i64),
    ended: bool,
}

impl Observer {
    async fn next(&mut self) -> Result<election::LeaderResponse, Status> {
        loop {
            if let Some(response) = self.pending.pop_front() {
                return Ok(response);
            }
            self.at = match &mut self.at {
                ObserverState::Begin => {
                    let verified = self.caller.verified().await?;
                    let first = std::mem::replace(&mut self.caller, verified);
                    self.look(first, None).await?
                }
                ObserverState::Look(at) => {
                    let at = *at;
                    self.look(self.caller.clone(), at).await?
                }
                ObserverState::Vacant(changes) => match changes.next().await? {
                    None => ObserverState::Look(None),
                    Some(response) => self.arrived(response)?,
                },
                ObserverState::Led(changes) => match changes.next().await? {
                    None => ObserverState::Look(None),
                    Some(response) => match self.changed(response)? {
                        None => continue,
                        Some(at) => at,
                    },
                },
            };
        }
    }

    async fn look(&mut self, reader: Caller, at: Option<i64>) -> Result<ObserverState, Status> {
        let mut request = self.queue.head();
        if let Some(at) = at {
            // A serializable read is enough: a local watch reported this revision, so this member
            // has applied it.
            request.revision = at;
            request.serializable = true;
        }
        let reply = reader.retry(|| reader.range(request.clone())).await;
        let reply = match reply {
            Err(status) if at.is_some() && Kind::of(&status) == Some(Kind::Compacted) => {
                return Ok(ObserverState::Look(None));
            }
            reply => reply?,
        };
        reader.check_login()?;
        let seen = at.unwrap_or(reply.header.map_or(0, |header| header.revision));
        let Some(raw) = reply.kvs.into_iter().next() else {
            return self.caller.watch_arrivals(&self.queue, seen + 1).map(ObserverState::Vacant);
        };
        let kv = parse(&raw)?;
        let this = (kv.key, kv.mod_revision);
        let key = this.0.clone();
        if this != self.last_sent {
            self.last_sent = this;
            let response = election::LeaderResponse { header: reply.header, kv: Some(raw) };
            self.pending.push_back(response);
        }
        self.caller.watch_key(key, seen + 1).map(ObserverState::Led)
    }

    fn arrived(&mut self, response: pb::WatchResponse) -> Result<ObserverState, Status> {
        let raw = response.events.into_iter().next().and_then(|event| event.kv);
        let raw = raw.unwrap_or_default();
        let kv = parse(&raw)?;
        // Use the event's revision, because the watch response's header may have a later one.
        let header = self.caller.header(kv.mod_revision);
        self.pending.push_back(election::LeaderResponse { header, kv: Some(raw) });
        self.last_sent = (kv.key.clone(), kv.mod_revision);
        self.caller.watch_key(kv.key, kv.mod_revision + 1).map(ObserverState::Led)
    }

    fn changed(&mut self, response: pb::WatchResponse) -> Result<Option<ObserverState>, Status> {
        for event in response.events {
            let gone = event.r#type() == EventType::Delete;
            let raw = event.kv.unwrap_or_default();
            let kv = parse(&raw)?;
            if gone {
                return Ok(Some(ObserverState::Look(Some(kv.mod_revision))));
            }
            self.last_sent = (kv.key, kv.mod_revision);
            let response = election::LeaderResponse { header: response.header, kv: Some(raw) };
            self.pending.push_back(response);
        }
        Ok(None)
    }
}

#[async_trait::async_trait]
impl election_server::Election for Election {
    async fn campaign(
        &self,
        request: Request<election::CampaignRequest>,
    ) -> Result<Response<election::CampaignResponse>, Status> {
        let caller = Caller::of(&self.0, RequestContext::of(&request));
        let run = |request, _| async { campaign(caller, request).await.map_err(to_unknown_status) };
        unary(&self.0, Method::Campaign, |_| false, request, run).await
    }

    async fn proclaim(
        &self,
        request: Request<election::ProclaimRequest>,
    ) -> Result<Response<election::ProclaimResponse>, Status> {
        let caller = Caller::of(&self.0, RequestContext::of(&request));
        let run = |request, _| async { proclaim(caller, request).await.map_err(to_unknown_status) };
        unary(&self.0, Method::Proclaim, |_| false, request, run).await
    }

    async fn leader(
        &self,
        request: Request<election::LeaderRequest>,
    ) -> Result<Response<election::LeaderResponse>, Status> {
        let caller = Caller::of(&self.0, RequestContext::of(&request));
        let run = |request, _| async { leader(caller, request).await.map_err(to_unknown_status) };
        unary(&self.0, Method::Leader, |_| false, request, run).await
    }

    type ObserveStream = Responses<election::LeaderResponse>;

    async fn observe(
        &self,
        request: Request<election::LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let (call, ..) = open_stream(&self.0, Method::Observe, &request, false).await?;
        let end = stopped_or_leaderless(&self.0.member, request.metadata());
        let deadline = Deadline::of(request.metadata());
        let caller = Caller::of(&self.0, RequestContext::of(&request));
        let request = request.into_inner();
        call.received(request.encoded_len());
        let observer = Observer {
            caller,
            queue: Queue::of(&request.name),
            at: ObserverState::Begin,
            pending: VecDeque::new(),
            last_sent: (Bytes::new(), 0),
            ended: false,
        };
        let leaders = stream::unfold(observer, |mut observer| async move {
            if observer.ended {
                return None;
            }
            let next = observer.next().await;
            if let Err(status) = &next {
                observer.ended = true;
                // As in etcd, most errors end the stream with `OK`. But the client has to learn of
                // a shutdown, and that it needs a new login.
                if Kind::of(status) != Some(Kind::Stopped) && status.code() != Code::Unauthenticated
                {
                    tracing::debug!(
                        error = status.message(),
                        "an election can no longer be observed"
                    );
                    return None;
                }
            }
            Some((next, observer))
        });
        let leaders = AbortableStream::new(Box::pin(leaders), end);
        Ok(Response::new(Box::pin(MeteredStream::new(leaders, deadline, call))))
    }

    async fn resign(
        &self,
        request: Request<election::ResignRequest>,
    ) -> Result<Response<election::ResignResponse>, Status> {
        let caller = Caller::of(&self.0, RequestContext::of(&request));
        let run = |request, _| async { resign(caller, request).await.map_err(to_unknown_status) };
        unary(&self.0, Method::Resign, |_| false, request, run).await
    }
}
