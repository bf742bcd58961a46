//! The watch stream of a client.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderMap, Response, header};
use hyper::body::{Body as HttpBody, Frame};
use prost::Message;
use quorate_proto::etcdserverpb::{
    WatchCreateRequest, WatchRequest, watch_create_request::FilterType, watch_request::RequestUnion,
};
use tokio::sync::mpsc;

use super::group::{Input, Watches};
use super::share::{Scope, StreamId, WatchSpec};
use super::wire::Reply;
use crate::grpc::caller::Caller;
use crate::grpc::upstream::Upstreams;
use crate::web::RequestBody;
use crate::web::body::{Body, BoxError};
use crate::web::requests::Requests;
use crate::web::status::{GRPC, Status, code};

/// The backlog, in bytes, above which a client's watchers are detached from their feeds.
const HELD_MAX: usize = 4 << 20;
/// The maximum fragment size for a watcher that requests fragmentation. etcd's limit is
/// `max-request-bytes` plus 512 KiB.
const PART_MAX: usize = 2 << 20;

/// A message from a group to a client.
pub(super) enum OutboxMessage {
    Reply(Reply),
    End(Status),
}

/// The group's end of a client's stream.
pub(super) struct Outbox {
    sent: mpsc::UnboundedSender<OutboxMessage>,
    load: Arc<Backlog>,
}

/// The amount of data that is queued for a client.
#[derive(Default)]
struct Backlog {
    bytes: AtomicUsize,
    /// Whether the group has been notified that the backlog is over the limit.
    is_full: AtomicBool,
}

impl Backlog {
    /// Clears `is_full` if the backlog is below half the limit. Returns whether this call cleared
    /// it.
    fn is_drained(&self) -> bool {
        self.bytes.load(Ordering::SeqCst) < HELD_MAX / 2
            && self.is_full.swap(false, Ordering::SeqCst)
    }
}

impl Outbox {
    /// Queues a message. Returns true if the outbox has just become full.
    pub(super) fn send(&self, sent: OutboxMessage) -> bool {
        let cost = match &sent {
            OutboxMessage::Reply(reply) => reply.cost(),
            OutboxMessage::End(_) => 0,
        };
        let held = self.load.bytes.fetch_add(cost, Ordering::SeqCst) + cost;
        // If the client has disconnected, the group gets a `Close` for it.
        let _ = self.sent.send(sent);
        // The client may drain the queue before `is_full` is set, and would then never send
        // `Drained`. So check again after setting the flag.
        held > HELD_MAX
            && !self.load.is_full.swap(true, Ordering::SeqCst)
            && !self.load.is_drained()
    }

    pub(super) fn is_full(&self) -> bool {
        self.load.is_full.load(Ordering::SeqCst)
    }
}

/// The response body of a client's watch call. Polling it also reads the client's requests.
pub(crate) struct WatchStream {
    requests: Requests,
    replies: mpsc::UnboundedReceiver<OutboxMessage>,
    /// Frames of the reply that is being sent.
    frames: VecDeque<Bytes>,
    load: Arc<Backlog>,
    stream: StreamId,
    inputs: mpsc::UnboundedSender<Input>,
    is_over: bool,
}

impl Watches {
    /// Handles the call `Watch`.
    pub(crate) fn watch(
        self: &Arc<Self>,
        headers: &HeaderMap,
        requests: RequestBody,
        upstreams: &Upstreams,
    ) -> Response<Body> {
        let (sent, replies) = mpsc::unbounded_channel();
        let load = Arc::new(Backlog::default());
        let outbox = Outbox { sent, load: load.clone() };
        let (stream, inputs) = self.join(Caller::of(headers), upstreams, outbox);
        let stream = WatchStream {
            requests: Requests::of(requests),
            replies,
            frames: VecDeque::new(),
            load,
            stream,
            inputs,
            is_over: false,
        };
        let mut response = Response::new(Body::Own(Box::pin(stream)));
        response.headers_mut().insert(header::CONTENT_TYPE, GRPC);
        response
    }
}

impl WatchStream {
    /// Passes the client's requests on to the group.
    fn poll_requests(&mut self, cx: &mut Context<'_>) -> Result<(), Status> {
        // A client's watchers keep running after it has closed its sending side.
        while let Poll::Ready(Some(request)) = self.requests.poll_next(cx) {
            let request = WatchRequest::decode(request?);
            let request =
                request.map_err(|error| Status::new(code::INTERNAL, error.to_string()))?;
            let input = match request.request_union {
                Some(RequestUnion::CreateRequest(create)) => {
                    Input::Create(self.stream, asked(create))
                }
                Some(RequestUnion::CancelRequest(cancel)) => {
                    Input::Cancel(self.stream, cancel.watch_id)
                }
                Some(RequestUnion::ProgressRequest(_)) => Input::AskProgress(self.stream),
                None => continue,
            };
            // This cannot fail, because the group outlives its streams.
            let _ = self.inputs.send(input);
        }
        Ok(())
    }

    /// Subtracts a sent response from the backlog, and notifies the group once a full outbox has
    /// drained.
    fn taken(&self, cost: usize) {
        self.load.bytes.fetch_sub(cost, Ordering::SeqCst);
        if self.load.is_drained() {
            let _ = self.inputs.send(Input::Drained(self.stream));
        }
    }
}

fn asked(request: WatchCreateRequest) -> WatchSpec {
    let has = |filter: FilterType| request.filters.contains(&i32::from(filter));
    let (no_put, no_delete) = (has(FilterType::Noput), has(FilterType::Nodelete));
    let scope = Scope {
        key: request.key,
        end: request.range_end,
        prev_kv: request.prev_kv,
        no_put,
        no_delete,
    };
    WatchSpec {
        scope: Arc::new(scope),
        watch_id: request.watch_id,
        start: request.start_revision,
        progress: request.progress_notify,
        part_max: if request.fragment { PART_MAX } else { 0 },
    }
}

impl HttpBody for WatchStream {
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
        let status = match this.poll_requests(cx) {
            Ok(()) => loop {
                if let Some(frame) = this.frames.pop_front() {
                    return Poll::Ready(Some(Ok(Frame::data(frame))));
                }
                match this.replies.poll_recv(cx) {
                    Poll::Pending => return Poll::Pending,
                    Poll::Ready(Some(OutboxMessage::Reply(reply))) => {
                        reply.write(&mut this.frames);
                        this.taken(reply.cost());
                    }
                    Poll::Ready(Some(OutboxMessage::End(status))) => break status,
                    Poll::Ready(None) => {
                        break Status::new(code::UNAVAILABLE, "the proxy has ended the watch");
                    }
                }
            },
            Err(status) => status,
        };
        this.is_over = true;
        Poll::Ready(Some(Ok(Frame::trailers(status.trailers()))))
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        let _ = self.inputs.send(Input::Close(self.stream));
    }
}
