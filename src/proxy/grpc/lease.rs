//! Lease keep-alives. Clients that renew the same lease concurrently share one upstream call. It
//! begins after all their requests, because an earlier answer may call a lease gone that was
//! granted since.
//!
//! Each renewal is a separate call rather than a message on a shared stream, because a member
//! blocks a stream while one of its leases is expiring.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Response, header};
use hyper::body::{Body as HttpBody, Frame};
use parking_lot::Mutex;
use prost::Message;
use quorate_client::{CallError, Client, ClientError, frame, methods, spawn};
use quorate_proto::etcdserverpb::LeaseKeepAliveRequest;
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;

use super::caller::Caller;
use super::upstream::Upstreams;
use crate::web::RequestBody;
use crate::web::body::{Body, BoxError};
use crate::web::requests::Requests;
use crate::web::status::{self, GRPC, Status, code};

/// The maximum number of renewals in flight per client stream. Further requests wait.
const UNDER_WAY_MAX: usize = 256;
/// The timeout for each member, so that a lease survives a hung member.
pub(super) const ANSWER: Duration = Duration::from_secs(5);

/// The timeout for each member in the first round of attempts. It has to be below the shortest
/// TTLs.
const FIRST_ANSWER: Duration = Duration::from_secs(1);

/// Renews a lease at any member, and returns the framed response.
pub(super) async fn renew(
    client: &Client,
    headers: &HeaderMap,
    id: i64,
) -> Result<Bytes, ClientError> {
    let request = frame::encoded(&LeaseKeepAliveRequest { id });
    let method = methods::LEASE_KEEP_ALIVE.into();
    if client.endpoints().len() > 1 {
        match client.forward_within(FIRST_ANSWER, method, headers, request.clone()).await {
            // Retry with the longer timeout, because all members may be slow, as during an
            // election.
            Err(failed) if failed.error.is_of_endpoint() => {}
            done => return done,
        }
    }
    client.forward_within(ANSWER, method, headers, request).await
}

/// The framed response, or an error status.
type Outcome = Result<Bytes, Status>;

/// The leases with a renewal in flight, each with the clients that wait for the next one.
#[derive(Default)]
pub(crate) struct Renewals(Mutex<FxHashMap<(Caller, i64), Vec<oneshot::Sender<Outcome>>>>);

impl Renewals {
    /// Returns the number of clients that wait for a renewal to begin.
    #[cfg(test)]
    pub(super) fn waiting(&self) -> usize {
        self.0.lock().values().map(Vec::len).sum()
    }

    /// Starts a renewal, or waits for the one that follows the caller's renewal in flight.
    fn renew(
        self: &Arc<Self>,
        caller: &Caller,
        lease: i64,
        upstreams: &Upstreams,
    ) -> oneshot::Receiver<Outcome> {
        let (sender, outcome) = oneshot::channel();
        let lock = (caller.clone(), lease);
        let mut under_way = self.0.lock();
        if let Some(waiting) = under_way.get_mut(&lock) {
            waiting.push(sender);
            return outcome;
        }
        under_way.insert(lock.clone(), vec![sender]);
        drop(under_way);
        let (renewals, upstreams) = (self.clone(), upstreams.clone());
        // The renewal gets its own task, because the client that started it may disconnect while
        // others still wait.
        spawn(async move {
            while let Some(waiting) = renewals.take_waiting(&lock) {
                let done = renew(&upstreams.client(), &lock.0.headers(), lease).await;
                let outcome = done.map_err(|error| match error.error {
                    // Clients retry after `Unavailable`.
                    CallError::Late(_) => Status::new(code::UNAVAILABLE, error.to_string()),
                    _ => Status::from(&error),
                });
                for sender in waiting {
                    // Sending fails for a client that has disconnected meanwhile.
                    let _ = sender.send(outcome.clone());
                }
            }
        });
        outcome
    }

    /// Returns the clients of the next renewal. If there are none, no renewal is in flight any
    /// more.
    fn take_waiting(&self, lock: &(Caller, i64)) -> Option<Vec<oneshot::Sender<Outcome>>> {
        let mut under_way = self.0.lock();
        let waiting = std::mem::take(under_way.get_mut(lock)?);
        if waiting.is_empty() {
            under_way.remove(lock);
            return None;
        }
        Some(waiting)
    }

    /// Handles the call `LeaseKeepAlive`.
    pub(crate) fn keep_alive(
        self: &Arc<Self>,
        headers: &HeaderMap,
        requests: RequestBody,
        upstreams: &Upstreams,
    ) -> Response<Body> {
        let stream = KeepAlives {
            requests: Requests::of(requests),
            has_ended: false,
            caller: Caller::of(headers),
            upstreams: upstreams.clone(),
            renewals: self.clone(),
            under_way: VecDeque::new(),
            is_over: false,
        };
        let mut response = Response::new(Body::Own(Box::pin(stream)));
        response.headers_mut().insert(header::CONTENT_TYPE, GRPC);
        response
    }
}

/// The response stream of a client's call, which has one response per request, in order.
struct KeepAlives {
    requests: Requests,
    /// Whether the client has closed its sending side.
    has_ended: bool,
    caller: Caller,
    upstreams: Upstreams,
    renewals: Arc<Renewals>,
    under_way: VecDeque<oneshot::Receiver<Outcome>>,
    is_over: bool,
}

impl KeepAlives {
    fn poll_requests(&mut self, cx: &mut Context<'_>) -> Result<(), Status> {
        while !self.has_ended && self.under_way.len() < UNDER_WAY_MAX {
            match self.requests.poll_next(cx) {
                Poll::Pending => return Ok(()),
                Poll::Ready(None) => self.has_ended = true,
                Poll::Ready(Some(request)) => {
                    let request = LeaseKeepAliveRequest::decode(request?)
                        .map_err(|error| Status::new(code::INTERNAL, error.to_string()))?;
                    let renewal = self.renewals.renew(&self.caller, request.id, &self.upstreams);
                    self.under_way.push_back(renewal);
                }
            }
        }
        self.requests.fill_buffer(cx);
        Ok(())
    }

    /// Polls for the next response. Returns `None` once the client has closed its sending side and
    /// got all responses.
    fn poll_reply(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        self.poll_requests(cx)?;
        let Some(first) = self.under_way.front_mut() else {
            return if self.has_ended { Poll::Ready(Ok(None)) } else { Poll::Pending };
        };
        let outcome = ready!(Pin::new(first).poll(cx));
        self.under_way.pop_front();
        let lost = |_| Err(Status::new(code::UNAVAILABLE, "the renewal was given up"));
        Poll::Ready(outcome.unwrap_or_else(lost).map(Some))
    }
}

impl HttpBody for KeepAlives {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.get_mut();
        if this.is_over {
            return Poll::Ready(None);
        }
        let trailers = match ready!(this.poll_reply(cx)) {
            Ok(Some(frame)) => return Poll::Ready(Some(Ok(Frame::data(frame)))),
            Ok(None) => status::ok(),
            Err(status) => status.trailers(),
        };
        this.is_over = true;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}
