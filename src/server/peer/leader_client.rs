//! A follower's client for the leader: lease keep-alives, lease TTL lookups and learner promotions.
//! These requests do not go through raft, so the follower POSTs them to the leader's peer URL. Only
//! the check for downgrade support can go to any member.
//!
//! Each thread keeps its connections to the leader open. So a keep-alive through a follower costs a
//! round trip, but no handshake.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderValue, Request, StatusCode, header};
use http_body_util::Full;
use hyper::client::conn::http1::SendRequest;
use prost::Message as _;
use quorate_config::Url;
use quorate_core::cluster::membership::MemberRecord;
use quorate_core::types::{LeaseId, MemberId};
use quorate_proto::{etcdserverpb as pb, leasepb};
use quorate_telemetry::logging::with_causes;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::auto_promote;
use super::client::{self, CallError, Dialer};
use super::renewals::{self, LEASES_MAX, Renewal, Renewals};
use crate::member::{ChangeError, Leader, LeaderFuture, NOT_LEARNER, NoAnswer, RETRY};
use crate::runtime::spawn::task;
use crate::state::shared::Shared;
use crate::status;

/// The maximum number of requests that a thread has in flight to leaders. Further requests wait.
const IN_FLIGHT_MAX: usize = 64;
/// The maximum number of idle connections that a thread keeps per URL, which is as many as it can
/// use at once.
const IDLE_MAX: usize = IN_FLIGHT_MAX;

pub const PROTOBUF: HeaderValue = HeaderValue::from_static("application/protobuf");

type Sender = SendRequest<Full<Bytes>>;

/// A thread's idle connections, and the permits for its requests in flight.
struct Pool {
    idle: HashMap<String, Vec<Sender>>,
    places: Arc<Semaphore>,
}

thread_local! {
    static POOL: RefCell<Pool> = RefCell::new(Pool {
        idle: HashMap::new(),
        places: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
    });
}

fn take_idle(url: &Url) -> Option<Sender> {
    POOL.with_borrow_mut(|pool| {
        let idle = pool.idle.get_mut(url.as_str())?;
        // The most recently used connection is preferred, so that the others idle until the server
        // closes them.
        std::iter::from_fn(|| idle.pop()).find(|sender| !sender.is_closed())
    })
}

fn put_idle(url: &Url, sender: Sender) {
    if sender.is_closed() {
        return;
    }
    POOL.with_borrow_mut(|pool| {
        let idle = pool.idle.entry(url.as_str().to_string()).or_default();
        idle.retain(|sender| !sender.is_closed());
        if idle.len() < IDLE_MAX {
            idle.push(sender);
        }
    });
}

/// Posts `body` to `path` at `url`. The request may arrive twice, so it has to be idempotent.
async fn post(
    dialer: &Dialer,
    url: &Url,
    path: &'static str,
    body: Bytes,
) -> Result<http::Response<Bytes>, CallError> {
    let places = POOL.with_borrow(|pool| pool.places.clone());
    let _place = places.acquire().await.expect("the semaphore is never closed");
    let request = || {
        Request::post(path)
            .header(header::CONTENT_TYPE, PROTOBUF)
            .body(Full::new(body.clone()))
            .expect("a constant path makes a request")
    };
    if let Some(mut sender) = take_idle(url) {
        // The server may have just closed this connection. In that case the request is retried on a
        // new one.
        if sender.ready().await.is_ok()
            && let Ok(answer) = client::send(&mut sender, url, request()).await
        {
            put_idle(url, sender);
            return Ok(answer);
        }
    }
    let (mut sender, _) = client::open(dialer, url).await?;
    let answer = client::send(&mut sender, url, request()).await?;
    put_idle(url, sender);
    Ok(answer)
}

/// Sends requests to the current leader over its peer URLs.
#[derive(Clone)]
pub struct LeaderClient {
    shared: Arc<Shared>,
    dialer: Dialer,
    renewals: Arc<Renewals>,
}

impl LeaderClient {
    /// Creates a client that looks up the leader in `shared`, and connects with `dialer`.
    pub fn new(shared: Arc<Shared>, dialer: Dialer) -> Self {
        LeaderClient { shared, dialer, renewals: Arc::default() }
    }

    /// The leader and its peer URLs. Waits until there is a leader.
    async fn find(&self, deadline: Instant) -> Result<(MemberId, Vec<Url>), NoAnswer> {
        loop {
            let leader = tokio::time::timeout_at(deadline, self.shared.leader_that(|_| true)).await;
            let leader = leader.map_err(|_| NoAnswer::NoLeader)?;
            let now = self.shared.published.load();
            let known = now.members.get(leader);
            // The URLs come from the raft log. A URL that does not parse cannot be dialled.
            let urls: Vec<Url> = known
                .into_iter()
                .flat_map(|leader| &leader.peer_urls)
                .filter_map(|url| Url::parse(url).ok())
                .collect();
            drop(now);
            if !urls.is_empty() {
                return Ok((leader, urls));
            }
            // This member has not applied the entry that added the leader.
            if Instant::now() + RETRY >= deadline {
                return Err(NoAnswer::NoLeader);
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Calls `ask` with each of the leader's URLs, and retries until it returns a result. Returns
    /// `None` if this member is the leader.
    async fn ask<T, F>(
        &self,
        deadline: Instant,
        ask: impl Fn(Url) -> F,
    ) -> Result<Option<T>, NoAnswer>
    where
        F: Future<Output = Option<T>>,
    {
        loop {
            let (leader, urls) = self.find(deadline).await?;
            if leader == self.shared.member_id {
                return Ok(None);
            }
            let asking = async {
                for url in urls {
                    if let Some(answer) = ask(url).await {
                        return Some(answer);
                    }
                }
                None
            };
            let answered = tokio::select! {
                biased;
                answered = asking => answered,
                // Once there is a new leader, stop waiting for the old one, which may be hung.
                _ = self.shared.leader_that(|other| other != leader) => continue,
                () = tokio::time::sleep_until(deadline) => return Err(NoAnswer::TimedOut),
            };
            if answered.is_some() {
                return Ok(answered);
            }
            if Instant::now() + RETRY >= deadline {
                return Err(NoAnswer::TimedOut);
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// POSTs `body` to `path` on the leader, and retries until `read` accepts the response.
    async fn post<T>(
        &self,
        deadline: Instant,
        path: &'static str,
        body: Vec<u8>,
        read: impl Fn(Option<Bytes>) -> Option<T>,
    ) -> Result<Option<T>, NoAnswer> {
        let (body, read) = (Bytes::from(body), &read);
        let ask = |url: Url| {
            let body = body.clone();
            async move { answered(&url, post(&self.dialer, &url, path, body).await, read) }
        };
        self.ask(deadline, ask).await
    }

    /// Renews a lease in a batch with the other keep-alives of this event loop iteration. Returns
    /// `None` if the lease has to be renewed individually.
    async fn renew_with_others(&self, id: LeaseId, deadline: Instant) -> Option<i64> {
        if !self.renewals.are_offered(self.shared.term()) {
            return None;
        }
        let (ttl, is_first) = self.renewals.add(id);
        if is_first {
            let this = self.clone();
            // The task runs after the tasks that are already ready, so their keep-alives join the
            // batch.
            task(async move {
                let mut waiting = this.renewals.take();
                while waiting.len() > 1 {
                    let part = waiting.split_off(waiting.len().saturating_sub(LEASES_MAX));
                    this.renew_all(part, deadline).await;
                }
            });
        }
        tokio::time::timeout_at(deadline, ttl).await.ok()?.ok()
    }

    async fn renew_all(&self, waiting: Vec<Renewal>, deadline: Instant) {
        let asked = &waiting;
        let ask = |url: Url| async move {
            let (term, body) = (self.shared.term(), renewals::question(asked).into());
            match post(&self.dialer, &url, renewals::PATH, body).await {
                Err(CallError::Connect { .. }) => None,
                // Any other failure may be specific to the batch endpoint, so the keep-alives are
                // then sent individually.
                answer => Some((term, answer)),
            }
        };
        let Ok(Some((term, Ok(answer)))) = self.ask(deadline, ask).await else { return };
        match answer.status() {
            StatusCode::OK => renewals::tell(waiting, answer.body()),
            StatusCode::NOT_FOUND => self.renewals.were_refused(term),
            _ => {}
        }
    }
}

impl Leader for LeaderClient {
    fn renew(&self, id: LeaseId, deadline: Instant) -> LeaderFuture<'_, i64> {
        let read = move |answer: Option<Bytes>| {
            let Some(answer) = answer else { return Some(0) };
            let reply = pb::LeaseKeepAliveResponse::decode(answer).ok()?;
            (reply.id == id.0).then_some(reply.ttl)
        };
        Box::pin(async move {
            if let Some(ttl) = self.renew_with_others(id, deadline).await {
                return Ok(Some(ttl));
            }
            let body = pb::LeaseKeepAliveRequest { id: id.0 }.encode_to_vec();
            // The future is boxed, because it is large and most keep-alives do not get here.
            Box::pin(self.post(deadline, "/leases", body, read)).await
        })
    }

    fn time_to_live(
        &self,
        request: pb::LeaseTimeToLiveRequest,
        deadline: Instant,
    ) -> LeaderFuture<'_, Option<pb::LeaseTimeToLiveResponse>> {
        let wrapped = leasepb::LeaseInternalRequest { lease_time_to_live_request: Some(request) };
        let body = wrapped.encode_to_vec();
        Box::pin(self.post(deadline, "/leases/internal", body, move |answer| {
            let Some(answer) = answer else { return Some(None) };
            let reply = leasepb::LeaseInternalResponse::decode(answer).ok()?;
            let reply = reply.lease_time_to_live_response?;
            (reply.id == request.id).then_some(Some(reply))
        }))
    }

    fn has_caught_up(
        &self,
        id: MemberId,
        deadline: Instant,
    ) -> LeaderFuture<'_, Result<bool, ChangeError>> {
        let ask = move |url: Url| async move {
            let request = Request::get(auto_promote::PATH.replace("{id}", &id.0.to_string()));
            let request = request.body(Full::default()).expect("a path of digits makes a request");
            let left = deadline.saturating_duration_since(Instant::now());
            let answer = client::call(&self.dialer, &url, request, left).await.ok()?;
            let reason = String::from_utf8_lossy(answer.body());
            match answer.status() {
                StatusCode::NO_CONTENT => Some(Ok(true)),
                StatusCode::NOT_FOUND => Some(Ok(false)),
                _ => [ChangeError::NotReady, ChangeError::NotFound]
                    .into_iter()
                    .find(|it| it.to_string() == reason.trim_end())
                    .map(Err),
            }
        };
        Box::pin(self.ask(deadline, ask))
    }

    fn promote<'a>(
        &'a self,
        id: MemberId,
        token: Option<&'a str>,
        deadline: Instant,
    ) -> LeaderFuture<'a, Result<Vec<MemberRecord>, ChangeError>> {
        let path = format!("/members/promote/{}", id.0);
        // The token came as a header, so it is a valid header.
        let authorization = token.and_then(|token| HeaderValue::from_str(token).ok());
        Box::pin(async move {
            let ask = |url: Url| {
                let (path, authorization) = (path.clone(), authorization.clone());
                async move {
                    let mut request = Request::post(path).body(Full::default());
                    if let (Ok(request), Some(token)) = (&mut request, authorization) {
                        request.headers_mut().insert(header::AUTHORIZATION, token);
                    }
                    let request = request.expect("a path of digits makes a request");
                    let left = deadline.saturating_duration_since(Instant::now());
                    promotion(&url, client::call(&self.dialer, &url, request, left).await)
                }
            };
            self.ask(deadline, ask).await
        })
    }
}

/// Passes the body of a 200 response to `read`, or `None` for a 404. Any other result is logged,
/// and returns `None`.
fn answered<T>(
    url: &Url,
    answer: Result<http::Response<Bytes>, CallError>,
    read: impl FnOnce(Option<Bytes>) -> Option<T>,
) -> Option<T> {
    let read = match answer {
        Ok(answer) if answer.status() == StatusCode::OK => read(Some(answer.into_body())),
        Ok(answer) if answer.status() == StatusCode::NOT_FOUND => read(None),
        Ok(answer) => {
            let text = String::from_utf8_lossy(answer.body());
            let text = text.trim_end();
            tracing::debug!(url = url.as_str(), status = %answer.status(), text, "leader refused");
            return None;
        }
        Err(error) => {
            let error = with_causes(&error);
            tracing::debug!(url = url.as_str(), error, "failed to ask the leader");
            return None;
        }
    };
    if read.is_none() {
        tracing::warn!(url = url.as_str(), "leader's answer does not fit the question");
    }
    read
}

/// Parses the leader's response to a promotion. Returns `None` if the request should be retried.
fn promotion(
    url: &Url,
    answer: Result<http::Response<Bytes>, CallError>,
) -> Option<Result<Vec<MemberRecord>, ChangeError>> {
    if let Ok(answer) = &answer
        && answer.status() == StatusCode::PRECONDITION_FAILED
    {
        let text = String::from_utf8_lossy(answer.body());
        if text.contains(status::learner_not_ready().message()) {
            return Some(Err(ChangeError::NotReady));
        }
        if text.contains(NOT_LEARNER) {
            return Some(Err(ChangeError::NotLearner));
        }
    }
    answered(url, answer, |body| match body {
        None => Some(Err(ChangeError::NotFound)),
        Some(body) => serde_json::from_slice(&body).ok().map(Ok),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_to_promotions_are_understood() {
        let url = Url::parse("http://127.0.0.1:1").unwrap();
        let outcome_of = |status: u16, body: &'static str| {
            let answer =
                http::Response::builder().status(status).body(Bytes::from_static(body.as_bytes()));
            promotion(&url, Ok(answer.unwrap()))
        };
        let members = outcome_of(200, r#"[{"id":5,"peerURLs":["http://h:1"],"name":"m"}]"#);
        assert_eq!(members.unwrap().unwrap()[0].id, 5);
        assert!(matches!(
            outcome_of(404, "membership: ID not found"),
            Some(Err(ChangeError::NotFound))
        ));
        let ready = "etcdserver: can only promote a learner member which is in sync with leader\n";
        assert!(matches!(outcome_of(412, ready), Some(Err(ChangeError::NotReady))));
        let learner = "membership: can only promote a learner member\n";
        assert!(matches!(outcome_of(412, learner), Some(Err(ChangeError::NotLearner))));
        for (status, body) in [(200, "{"), (412, "something else"), (500, "{}"), (408, "")] {
            assert!(outcome_of(status, body).is_none(), "{status}");
        }
    }
}
