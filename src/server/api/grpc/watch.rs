//! `etcdserverpb.Watch`: forwards a stream's requests to the watch hub, and the hub's responses to
//! the client.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use failpoint::failpoint;
use futures_util::future::{BoxFuture, Either};
use futures_util::{Stream, StreamExt, TryStreamExt};
use prost::Message as _;
use quorate_core::admission::top::{Labels, Usage};
use quorate_core::admission::{Cost, Flow, Lane};
use quorate_core::watch;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_telemetry::metrics::{Method, Metrics};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tonic::codec::CompressionEncoding;
use tonic::{Request, Response, Status, Streaming};

use super::audit::{self, Auditor};
use super::call::{RequestContext, open_session, remote};
use super::deadline::Deadline;
use super::read::{Encoding, Gzip, put_json};
use super::request_buffer::RequestBuffer;
use super::request_stream::RequestStream;
use super::response_body::StreamingBody;
use super::response_stream::{MeteredStream, Responses, StreamItem, stopped_or_unchanging};
use super::unary::{self, GrpcBody};
use super::{failover, limited, traced, watch_login};
use crate::access::{Access, Caller};
use crate::actors::watch::{Encoded, Outbox, cancel_reason};
use crate::admission::metered_body::Reserved;
use crate::admission::{flow_of, flow_of_user, labels_of};
use crate::auth::identity::Principal;
use crate::member::{Member, WatchStream};
use crate::runtime::spawn::task;
use crate::scheduler::Scheduler;
use crate::status;

#[derive(Clone)]
pub struct Watch(pub Arc<Access>);

/// When several watchers of a stream get the same events, encode their messages in batches of this
/// many bytes.
const BATCH_BYTES: usize = 16 << 10;

/// A response from the hub, which becomes one message for each watcher that it addresses.
pub struct Messages {
    response: watch::Response,
    /// The total encoded length. It is cached, because computing it visits each watcher's ID.
    length: usize,
    memory: Arc<Encoded>,
}

impl Messages {
    /// Whether this is a single message that is too large to copy on a transport thread.
    fn is_large(&self) -> bool {
        self.length as u64 > Cost::SMALL.bytes && self.response.watchers() == 1
    }

    /// Encodes the first message as a line for the JSON gateway. A large message is encoded on the
    /// bulk lane, one chunk of events at a time.
    async fn into_line(self, scheduler: Arc<Scheduler>, flow: Flow) -> Result<Bytes, Status> {
        let mut line = Vec::with_capacity(144 + 2 * self.length);
        line.extend_from_slice(b"{\"result\":");
        if !self.is_large() || self.response.events.count() == 0 {
            put_json(&self.response.message(), &mut line)?;
            line.extend_from_slice(b"}\n");
            return Ok(line.into());
        }
        // Encode the message without events, then replace its closing brace with the list of
        // events. The comma is valid, because the header always precedes it.
        put_json(&self.response.head, &mut line)?;
        line.pop();
        line.extend_from_slice(b",\"events\":[");
        let mut memory = self.memory.reserve_copy(flow);
        for chunk in self.response.events.chunks() {
            let chunk = chunk.clone();
            let append = move || -> Result<Vec<u8>, Status> {
                let part = pb::WatchResponse::decode(chunk).expect("the hub encoded the events");
                for event in &part.events {
                    put_json(event, &mut line)?;
                    line.push(b',');
                }
                Ok(line)
            };
            line = scheduler.read(Lane::Bulk, flow, append).await?;
            memory.resize(line.len());
        }
        line.pop();
        line.extend_from_slice(b"]}}\n");
        Ok(memory.attach(line.into()))
    }
}

/// One message on a stream that uses gzip. A large message is sent uncompressed, which gRPC allows,
/// to avoid copying it.
pub struct Compressed(Messages);

impl StreamItem for Compressed {
    fn count(&self) -> usize {
        1
    }

    fn length(&self) -> usize {
        self.0.length
    }

    fn put_framed(&self, out: &mut Vec<u8>) {
        let (mut message, mut gzip) = (Vec::with_capacity(self.0.length), Gzip::new());
        self.0.response.encode(&mut message, |_, _| ());
        gzip.write(&message);
        out.extend_from_slice(&gzip.finish());
    }

    fn chunks(&self) -> Option<Vec<Bytes>> {
        self.0.chunks()
    }
}

/// Encoded events, which keep their memory reservation until they have been sent.
struct Chunk {
    bytes: Bytes,
    _memory: Arc<Encoded>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl StreamItem for Messages {
    fn count(&self) -> usize {
        self.response.watchers()
    }

    fn length(&self) -> usize {
        self.length
    }

    fn put_framed(&self, out: &mut Vec<u8>) {
        self.response.encode(out, unary::put_prefix);
    }

    fn chunks(&self) -> Option<Vec<Bytes>> {
        self.is_large().then(|| {
            let mut head = Vec::new();
            unary::put_prefix(self.length, &mut head);
            self.response.head.encode_raw(&mut head);
            let events = self.response.events.chunks().iter().map(|bytes| {
                Bytes::from_owner(Chunk { bytes: bytes.clone(), _memory: self.memory.clone() })
            });
            std::iter::once(head.into()).chain(events).collect()
        })
    }
}

/// Measures how long a response takes to send. The connection polls for the next response only
/// after it has accepted the current one, so the duration shows how slowly the client reads.
struct InFlightResponse {
    since: Instant,
    kind: ResponseKind,
}

enum ResponseKind {
    Events {
        watchers: usize,
        /// The number of events that each watcher gets.
        events: usize,
    },
    /// Reports that a watcher was created or cancelled.
    Control,
    Progress,
}

impl InFlightResponse {
    fn new(response: &watch::Response, since: Instant) -> Self {
        let kind = match response.events.count() {
            0 if response.head.created || response.head.canceled => ResponseKind::Control,
            0 => ResponseKind::Progress,
            events => ResponseKind::Events { watchers: response.watchers(), events },
        };
        InFlightResponse { since, kind }
    }

    fn taken(self, now: Instant, metrics: &Metrics) {
        let took = now - self.since;
        match self.kind {
            ResponseKind::Events { watchers, events } => {
                let each = took.as_secs_f64() / watchers as f64;
                metrics.watch_loop_stream_seconds.record_many(each, watchers);
                metrics.watch_loop_event_seconds.record_many(each / events as f64, watchers);
            }
            ResponseKind::Control => metrics.watch_loop_control_seconds.record(took),
            ResponseKind::Progress => metrics.watch_loop_progress_seconds.record(took),
        }
    }
}

/// The hub's responses for one client stream. Dropping it unregisters the stream from the hub.
pub struct ResponseStream {
    member: Arc<Member>,
    stream: WatchStream,
    responses: Outbox,
    /// The labels for usage statistics. They are set when the first watcher is authorized.
    labels: Arc<OnceLock<Labels>>,
    end: BoxFuture<'static, Status>,
    /// The remainder of a response that addresses several watchers: the messages that have not been
    /// sent yet.
    rest: Option<(watch::Response, Arc<Encoded>)>,
    /// The batch size in bytes for the messages of such a multi-watcher response. With 0, each
    /// stream item is a single message.
    batch_bytes: usize,
    in_flight: Option<InFlightResponse>,
    /// The task that reads the client's requests.
    reader: AbortHandle,
    ended: bool,
}

impl ResponseStream {
    /// Polls the hub for the next response, and fills in this member's header.
    fn poll_response(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<(watch::Response, Arc<Encoded>)>> {
        let Some((mut response, memory)) = ready!(self.responses.poll_next_unpin(cx)) else {
            return Poll::Ready(None);
        };
        let revision = response.head.header.map_or(0, |header| header.revision);
        response.head.header = self.member.header(revision);
        if let Some(labels) = self.labels.get() {
            let keys = (response.events.count() * response.watchers()) as u64;
            let usage = Usage::more(Cost { keys, bytes: response.encoded_len() as u64 });
            self.member.record_usage(
                &labels.with_key(response.events.first_key().unwrap_or_default()),
                usage,
            );
        }
        Poll::Ready(Some((response, memory)))
    }
}

impl Stream for ResponseStream {
    type Item = Result<Messages, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        // The next response is usually ready, so read the clock once, both to end the previous
        // response's timing and to start the next.
        let now = self.in_flight.take().map(|in_flight| {
            let now = Instant::now();
            in_flight.taken(now, self.member.metrics());
            now
        });
        let next = match self.rest.take() {
            Some(rest) => Poll::Ready(Some(rest)),
            None => self.poll_response(cx),
        };
        match next {
            Poll::Ready(Some((response, memory))) => {
                let (response, rest) = response.split(self.batch_bytes);
                self.rest = rest.map(|rest| (rest, memory.clone()));
                self.in_flight =
                    Some(InFlightResponse::new(&response, now.unwrap_or_else(Instant::now)));
                failpoint!("beforeSendWatchResponse");
                Poll::Ready(Some(Ok(Messages { length: response.encoded_len(), response, memory })))
            }
            Poll::Ready(None) => Poll::Ready(self.responses.take_error().map(Err)),
            Poll::Pending => {
                let status = ready!(self.end.as_mut().poll(cx));
                self.ended = true;
                Poll::Ready(Some(Err(status)))
            }
        }
    }
}

impl Drop for ResponseStream {
    fn drop(&mut self) {
        // Abort the reader task. It owns the request body, and would otherwise keep the client's
        // side of the stream open.
        self.reader.abort();
        self.stream.close();
    }
}

impl Watch {
    /// Opens a watch stream with decoded responses, for callers inside this member such as locks.
    pub fn open<S>(&self, request: Request<S>) -> Result<Responses<pb::WatchResponse>, Status>
    where
        S: Stream<Item = Result<pb::WatchRequest, Status>> + Unpin + 'static,
    {
        let flow = flow_of_user(None, RequestContext::of(&request).account().map(Arc::as_ref));
        let scheduler = self.0.member.scheduler().clone();
        Ok(Box::pin(self.deliver(request, 0)?.and_then(move |messages| {
            let is_large = messages.is_large();
            let decode = move || Ok(messages.response.message());
            if is_large {
                Either::Left(scheduler.read(Lane::Bulk, flow, decode))
            } else {
                Either::Right(std::future::ready(decode()))
            }
        })))
    }

    /// Opens a watch stream for the JSON gateway, which yields one line for each response.
    pub fn open_json(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Responses<Bytes>, Status> {
        let flow = flow_of_user(None, RequestContext::of(&request).account().map(Arc::as_ref));
        let scheduler = self.0.member.scheduler().clone();
        let line = move |messages: Messages| messages.into_line(scheduler.clone(), flow);
        Ok(Box::pin(self.deliver(request, 0)?.and_then(line)))
    }

    /// Serves a gRPC call of `Watch`, with or without gzip.
    pub fn serve_watch(
        &self,
        request: http::Request<RequestBuffer>,
        encoding: Encoding,
        length_max: usize,
    ) -> Result<http::Response<GrpcBody>, Status> {
        let request = Request::from_http(request);
        let mut response = if encoding == Encoding::GrpcGzip {
            let decoder = tonic_prost::ProstDecoder::<pb::WatchRequest>::default();
            let gzip = Some(CompressionEncoding::Gzip);
            let request =
                request.map(|body| Streaming::new_request(decoder, body, gzip, Some(length_max)));
            let messages = self.deliver(request, 0)?.map_ok(Compressed);
            let mut response = StreamingBody::response(messages).map(GrpcBody::stream);
            response.headers_mut().insert(&unary::ENCODING, http::HeaderValue::from_static("gzip"));
            response
        } else {
            let request = request.map(|body| RequestStream::new(body, length_max));
            StreamingBody::response(self.deliver(request, BATCH_BYTES)?).map(GrpcBody::stream)
        };
        response.extensions_mut().insert(Reserved);
        Ok(response)
    }

    fn deliver<S>(
        &self,
        request: Request<S>,
        batch_bytes: usize,
    ) -> Result<MeteredStream<ResponseStream>, Status>
    where
        S: Stream<Item = Result<pb::WatchRequest, Status>> + Unpin + 'static,
    {
        let (access, member) = (self.0.clone(), self.0.member.clone());
        let origin = RequestContext::of(&request);
        let (call, credentials, trace) = open_session(&access, Method::Watch, origin, false)?;
        let (account, mut watchers) = (origin.account().cloned(), limited::Watchers::of(origin));
        let (remote, auditor) = (remote(request.extensions()), Auditor::of(&access, origin));
        let (stopped, agent) = (stopped_or_unchanging(&member, origin), origin.kept_agent());
        let moves_on = failover::moves_on(&member, origin);
        let (fail, failure) = oneshot::channel();
        let end = Box::pin(async move {
            tokio::select! {
                biased;
                Ok(status) = failure => status,
                status = stopped => status,
            }
        });
        let deadline = Deadline::of(request.metadata());
        let (stream, responses) = member.open_watch();

        let (received, asking) = (call.receiver(), stream.clone());
        let mut requests = request.into_inner();
        let labels = Arc::new(OnceLock::new());
        let stream_labels = labels.clone();
        let reader = task(async move {
            // The end of the requests does not close the watch, because a half-closed client still
            // receives events. A disconnect drops `ResponseStream`, which closes it.
            while let Some(request) = requests.next().await {
                let request = match request {
                    Ok(request) => request,
                    Err(status) => {
                        // Sending fails only if the client has already disconnected.
                        fail.send(status).ok();
                        return;
                    }
                };
                received.count(request.encoded_len());
                let step = match (&trace, &request.request_union) {
                    (Some(trace), Some(RequestUnion::CreateRequest(create))) => {
                        Some(trace.step("watch", traced::of_watch(create)))
                    }
                    _ => None,
                };
                let mut flow = None;
                let permission = match &request.request_union {
                    Some(RequestUnion::CreateRequest(create)) => {
                        let credentials = credentials.borrowed();
                        let permission = audit::let_in(
                            &access,
                            auditor.as_ref(),
                            Method::Watch,
                            credentials,
                            create,
                        );
                        let permission =
                            failover::in_stream(&access.member, moves_on, permission).await;
                        if permission.as_ref().is_err_and(status::is_not_serving) {
                            // Fail the stream instead of cancelling the watcher. Clients reopen a
                            // failed stream, but never recreate a cancelled watcher.
                            fail.send(status::no_connection()).ok();
                            return;
                        }
                        let user = permission.as_ref().ok().and_then(Principal::user);
                        let labels = labels_of(account.as_ref(), &create.key).with_user(user);
                        access.member.record_usage(&labels, Usage::request(create.encoded_len()));
                        if permission.is_ok() {
                            stream_labels.get_or_init(|| labels);
                        }
                        flow =
                            permission.as_ref().ok().map(|user| flow_of(user, account.as_deref()));
                        account.iter().for_each(|account| account.note_user(user));
                        watch_login::show(&access, account.as_deref(), credentials);
                        let caller = Caller { credentials, remote, agent: agent.as_deref() };
                        access.note_watch(create, permission.as_ref().err(), caller);
                        match permission {
                            Ok(user) => {
                                watchers.admit(&access, &user, credentials, create).map(Some)
                            }
                            Err(status) => {
                                let key = || format!("key:\"{}\"", create.key.escape_ascii());
                                access.log_if_denied(
                                    &status,
                                    credentials,
                                    Method::Watch,
                                    key,
                                    remote,
                                );
                                Err(status)
                            }
                        }
                    }
                    // Other requests concern only this stream's own watchers, so they need no
                    // permission.
                    _ => Ok(None),
                };
                let permission = permission.map_err(|status| cancel_reason(&status));
                // Backpressure: `ask` waits while the stream's outbox is full, so a client that
                // does not read cannot accumulate responses by sending requests.
                if !asking.ask(request, permission, flow).await {
                    return;
                }
                drop(step);
            }
        });
        let responses = ResponseStream {
            member,
            stream,
            responses,
            labels,
            end,
            rest: None,
            batch_bytes,
            in_flight: None,
            reader: reader.abort_handle(),
            ended: false,
        };
        Ok(MeteredStream::new(responses, deadline, call))
    }
}

#[async_trait::async_trait]
impl pb::watch_server::Watch for Watch {
    type WatchStream = Responses<pb::WatchResponse>;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        self.open(request).map(Response::new)
    }
}

#[cfg(test)]
mod tests {

    use futures_util::{FutureExt, stream};

    use super::*;
    use crate::access::tests::test_access;
    use crate::actors::watch::tests::{Rig, prefix};
    use crate::member::tests::silent;

    #[test]
    fn a_request_that_cannot_be_read_ends_the_stream() {
        actix::System::new().block_on(async {
            let silent = silent(launcher::TIMEOUT);
            let watch = Watch(test_access(silent.member.clone()));
            let open = |requests: Vec<Result<pb::WatchRequest, Status>>| {
                watch.open(Request::new(stream::iter(requests))).unwrap()
            };
            let mut closed = open(Vec::new());
            let mut broken = open(vec![Err(Status::internal("no request"))]);
            let end = tokio::time::timeout(launcher::TIMEOUT, broken.next()).await;
            let end = end.expect("it ends").expect("a status").unwrap_err();
            assert_eq!(end.message(), "no request");
            // A client that has only closed its sending side keeps its stream.
            assert!(closed.next().now_or_never().is_none());
        });
    }

    #[test]
    fn json_and_gzip_keep_a_long_response_reserved() {
        actix::System::new().block_on(async {
            let mut rig = Rig::new(Default::default());
            for key in 0..100 {
                rig.put(&format!("k{key}"), 1000).await;
            }
            let mut responses = rig.open(1);
            let create = pb::WatchCreateRequest { start_revision: 1, ..prefix("k") };
            rig.put("k", 100_000).await;
            rig.create(1, &mut responses, create).await;
            let (response, memory) = loop {
                let next = responses.next().await.unwrap();
                if next.0.encoded_len() as u64 > Cost::SMALL.bytes {
                    break next;
                }
            };
            let (message, flow) = (response.message(), Flow { user: 0, connection: 1 });
            let probe = memory.reserve_copy(flow);
            let gzip = Compressed(Messages { length: response.encoded_len(), response, memory });
            let framed: Vec<u8> = gzip.chunks().unwrap().into_iter().flatten().collect();
            assert!(framed[0] == 0 && pb::WatchResponse::decode(&framed[5..]).unwrap() == message);

            let mut expected = b"{\"result\":".to_vec();
            put_json(&message, &mut expected).unwrap();
            expected.extend_from_slice(b"}\n");
            let scheduler = Scheduler::new(Default::default(), true);
            let line = gzip.0.into_line(scheduler, flow).await.unwrap();
            assert!(line == expected);
            let used = probe.pool().used();
            drop(line);
            assert!(probe.pool().used() + Cost::SMALL.bytes as usize <= used);
        });
    }

    #[test]
    fn watchers_that_share_a_response_get_a_message_each() {
        actix::System::new().block_on(async {
            let silent = silent(launcher::TIMEOUT);
            for (batch_bytes, counts) in [(0, vec![1; 4]), (BATCH_BYTES, vec![4])] {
                let mut rig = Rig::new(Default::default());
                let mut responses = rig.open(1);
                for watch_id in 1..=4 {
                    rig.create(
                        1,
                        &mut responses,
                        pb::WatchCreateRequest { watch_id, ..prefix("k") },
                    )
                    .await;
                }
                rig.put("k", 1).await;
                let mut deliveries = ResponseStream {
                    member: silent.member.clone(),
                    stream: silent.member.open_watch().0,
                    responses,
                    labels: Arc::default(),
                    end: Box::pin(std::future::pending()),
                    rest: None,
                    batch_bytes,
                    in_flight: None,
                    reader: actix::spawn(std::future::pending::<()>()).abort_handle(),
                    ended: false,
                };
                let (mut made, mut bytes) = (Vec::new(), Vec::new());
                while let Some(Some(Ok(messages))) = deliveries.next().now_or_never() {
                    made.push(messages.count());
                    messages.put_framed(&mut bytes);
                }
                assert_eq!(made, counts);
                let (mut ids, mut rest) = (Vec::new(), &bytes[..]);
                while let Some(([0, length @ ..], behind)) = rest.split_first_chunk::<5>() {
                    let (message, behind) = behind.split_at(u32::from_be_bytes(*length) as usize);
                    let message = pb::WatchResponse::decode(message).unwrap();
                    assert_eq!(message.header.unwrap().member_id, 1);
                    ids.push(message.watch_id);
                    rest = behind;
                }
                assert_eq!((ids, rest.len()), (vec![1, 2, 3, 4], 0));
            }
        });
    }
}
