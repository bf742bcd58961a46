//! The fast path, which bypasses tonic for frequent calls and for calls with large responses.
//!
//! tonic treats every request and response as a stream. But a unary call has one message in each
//! direction, which usually fits into one frame. This module decodes the request from that frame
//! without a copy, and encodes the response into a buffer of its own.
//!
//! [`UnaryServices::handles`] lists the methods. The fast path only saves CPU time: its calls go
//! through hyper and the same checks as all others.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, BufMut, Bytes};
use futures_util::{StreamExt, TryFutureExt, TryStreamExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue, header};
use http_body_util::StreamBody;
use hyper::body::{Body, Frame, SizeHint};
use prost::Message;
use quorate_proto::json::Json;
use quorate_telemetry::metrics::Method;
use tonic::Status;

use super::call::{ChargedResponse, RequestContext};
use super::kv::Kv;
use super::lease::Lease;
use super::read::{Answer, Encoded, Encoding};
use super::request_message::length_of;
use super::tonic_routes::decompressed;
use super::{OversizedTxn, Responses, range_stream};
use crate::admission::metered_body::{self, PREFIX};
use crate::auth::identity::Principal;

/// The maximum size of any response in bytes.
pub(super) const RESPONSE_MAX: usize = i32::MAX as usize;

/// A message above this size spans several HTTP/2 frames, so it is assembled in a buffer of its
/// own. A put reuses that buffer for its raft entry.
const LARGE: usize = 16 << 10;

pub(super) static ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
static STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// The services that have frequent unary calls.
#[derive(Clone)]
pub struct UnaryServices {
    pub kv: Kv,
    pub lease: Lease,
    /// The maximum size of a request in bytes.
    pub receive_max: usize,
}

/// Whether the call has no `grpc-encoding` header, so that its messages are uncompressed.
pub fn is_plain(headers: &HeaderMap) -> bool {
    !headers.contains_key(&ENCODING)
}

/// Returns the encoding for a call's responses, or `None` if the request uses an unsupported
/// compression.
pub fn encoding_of(headers: &HeaderMap) -> Option<Encoding> {
    match headers.get(&ENCODING).map(HeaderValue::as_bytes) {
        None | Some(b"identity") => Some(Encoding::Grpc),
        Some(b"gzip") => Some(Encoding::GrpcGzip),
        Some(_) => None,
    }
}

impl UnaryServices {
    /// Returns the response encoding if the fast path serves this call, or `None` if tonic has to.
    pub fn handles(method: Method, headers: &HeaderMap) -> Option<Encoding> {
        let is_handled = matches!(
            method,
            Method::Range
                | Method::RangeStream
                | Method::Put
                | Method::DeleteRange
                | Method::Txn
                | Method::LeaseTimeToLive
                | Method::LeaseLeases
        );
        encoding_of(headers).filter(|_| is_handled)
    }

    /// Serves a call. `message` is the request, including its gRPC message prefix.
    ///
    /// Panics unless [`UnaryServices::handles`] has accepted the method.
    pub async fn call(
        &self,
        method: Method,
        origin: RequestContext<'_>,
        mut message: Bytes,
        encoding: Encoding,
    ) -> Result<http::Response<GrpcBody>, Status> {
        let UnaryServices { kv, lease, receive_max } = self;
        // Rare branches are boxed, so that they do not enlarge the future of every call.
        if encoding == Encoding::GrpcGzip {
            message = Box::pin(decompressed(message, *receive_max)).await?;
        }
        // Rejects a message that is flagged as compressed although the call declares no
        // compression.
        length_of(&message, *receive_max)?;
        let is_large_put = method == Method::Put && message.len() > LARGE;
        let memory = if is_large_put { message.clone() } else { Bytes::new() };
        message.advance(PREFIX);
        macro_rules! respond {
            ($serving:expr) => {{
                let served = $serving.await?;
                self.respond(served, origin, encoding).await?
            }};
        }
        let mut response = match method {
            Method::Range => respond!(kv.serve_range(origin, decoded(message)?)),
            Method::RangeStream => Box::pin(self.range_stream(origin, message, encoding)).await?,
            Method::Put => respond!(kv.serve_put(origin, decoded(message)?, memory).map_ok(whole)),
            Method::DeleteRange => respond!(kv.serve_delete(origin, decoded(message)?)),
            Method::Txn => {
                if let Some(txn) = OversizedTxn::of_message(&kv.0, &message)? {
                    return Err(Box::pin(txn.refuse(&kv.0, origin)).await);
                }
                respond!(kv.serve_txn(origin, decoded(message)?))
            }
            Method::LeaseTimeToLive => {
                respond!(Box::pin(lease.serve_time_to_live(origin, decoded(message)?)))
            }
            Method::LeaseLeases => {
                respond!(Box::pin(lease.serve_leases(origin, decoded(message)?)))
            }
            _ => unreachable!("the caller has asked whether this method is answered here"),
        };
        if encoding == Encoding::GrpcGzip {
            response.headers_mut().insert(&ENCODING, HeaderValue::from_static("gzip"));
        }
        Ok(response)
    }

    async fn respond<R: Message + Json + 'static>(
        &self,
        (answer, charge): ChargedResponse<Answer<R>>,
        origin: RequestContext<'_>,
        encoding: Encoding,
    ) -> Result<http::Response<GrpcBody>, Status> {
        let (scheduler, flow) = (self.kv.0.member.scheduler(), origin.flow(&Principal::NOBODY));
        Ok(match answer.encode(encoding, scheduler, flow).await? {
            Encoded::Small(message) => Reply::response(message, charge).map(GrpcBody::Unary),
            Encoded::Reserved(message) => {
                reserved(Reply::response(message, None).map(GrpcBody::Unary))
            }
            Encoded::Pieces(pieces) => streamed(pieces, reset),
        })
    }

    async fn range_stream(
        &self,
        origin: RequestContext<'_>,
        message: Bytes,
        encoding: Encoding,
    ) -> Result<http::Response<GrpcBody>, Status> {
        let (metadata, extensions) = (origin.metadata.clone(), origin.extensions.clone());
        let request = tonic::Request::from_parts(metadata, extensions, decoded(message)?);
        let (member, flow) = (self.kv.0.member.clone(), origin.flow(&Principal::NOBODY));
        let messages = range_stream::open(&self.kv, request).await?.and_then(move |chunk| {
            let member = member.clone();
            async move {
                match chunk.encode(encoding, member.scheduler(), flow).await? {
                    Encoded::Small(message) | Encoded::Reserved(message) => Ok(message),
                    Encoded::Pieces(_) => unreachable!("a chunk is a whole message"),
                }
            }
        });
        Ok(streamed(Box::pin(messages), |status| Ok(Frame::trailers(trailers(&status)))))
    }
}

fn whole<R: Message>((reply, charge): ChargedResponse<R>) -> ChargedResponse<Answer<R>> {
    (reply.into(), charge)
}

fn reserved<B>(mut response: http::Response<B>) -> http::Response<B> {
    response.extensions_mut().insert(metered_body::Reserved);
    response
}

/// Builds a response from pieces that hold their own memory reservations. If a piece fails,
/// `failed` decides how the body ends.
fn streamed(
    pieces: Responses<Bytes>,
    failed: fn(Status) -> Result<Frame<Bytes>, Status>,
) -> http::Response<GrpcBody> {
    let frames = stream::unfold(Some(pieces), move |pieces| async move {
        let mut pieces = pieces?;
        Some(match pieces.next().await {
            Some(Ok(piece)) => (Ok(Frame::data(piece)), Some(pieces)),
            Some(Err(status)) => (failed(status), None),
            None => (Ok(Frame::trailers(trailers(&Status::ok("")))), None),
        })
    });
    reserved(response(GrpcBody::stream(StreamBody::new(frames.fuse()))))
}

/// Aborts a partly sent message by resetting its HTTP/2 stream. Clients would ignore trailers in
/// the middle of a message, but they retry after `REFUSED_STREAM`.
fn reset(mut status: Status) -> Result<Frame<Bytes>, Status> {
    status.set_source(Arc::new(h2::Error::from(h2::Reason::REFUSED_STREAM)));
    Err(status)
}

/// Decodes a request whose gRPC message prefix has been removed.
pub(super) fn decoded<Q: Message + Default>(message: Bytes) -> Result<Q, Status> {
    Q::decode(message).map_err(|error| Status::internal(error.to_string()))
}

/// Appends `message` with its gRPC prefix. `length` must be its encoded length.
pub(super) fn put_framed(message: &impl Message, length: usize, out: &mut impl BufMut) {
    put_prefix(length, out);
    message.encode_raw(out);
}

/// Appends the gRPC prefix of an uncompressed message: a zero flag byte, then the length.
pub(super) fn put_prefix(length: usize, out: &mut impl BufMut) {
    out.put_u8(0);
    out.put_u32(length as u32);
}

/// Wraps `body` in an HTTP response with gRPC's content type.
pub(super) fn response<B>(body: B) -> http::Response<B> {
    let mut response = http::Response::new(body);
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(header::CONTENT_TYPE, grpc);
    response
}

/// Returns the trailers that end a response with `status`.
pub(super) fn trailers(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(2);
    // This cannot fail, because tonic escapes the characters that a header may not contain.
    status.add_header(&mut trailers).ok();
    trailers
}

/// The HTTP body of a gRPC response.
pub enum GrpcBody {
    Unary(Reply),
    /// A stream of responses, or one large response in pieces.
    Stream(Pin<Box<dyn Body<Data = Bytes, Error = Status>>>),
    /// The body of a call that tonic serves.
    Tonic(tonic::body::Body),
}

impl GrpcBody {
    pub(super) fn stream(body: impl Body<Data = Bytes, Error = Status> + 'static) -> Self {
        GrpcBody::Stream(Box::pin(body))
    }
}

impl Body for GrpcBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match self.get_mut() {
            GrpcBody::Unary(reply) => Pin::new(reply).poll_frame(cx),
            GrpcBody::Stream(feed) => feed.as_mut().poll_frame(cx),
            GrpcBody::Tonic(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            GrpcBody::Unary(reply) => reply.is_end_stream(),
            GrpcBody::Stream(feed) => feed.is_end_stream(),
            GrpcBody::Tonic(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            GrpcBody::Unary(reply) => reply.size_hint(),
            GrpcBody::Stream(feed) => feed.size_hint(),
            GrpcBody::Tonic(body) => body.size_hint(),
        }
    }
}

/// The body of a successful unary call: one message, then trailers with the status `OK`.
pub struct Reply {
    message: Option<Bytes>,
    has_ended: bool,
}

impl Reply {
    /// Builds the HTTP response. The memory charge travels in its extensions.
    fn response(
        message: Bytes,
        charge: Option<metered_body::ResponseCharge>,
    ) -> http::Response<Reply> {
        let mut response = response(Reply { message: Some(message), has_ended: false });
        if let Some(charge) = charge {
            response.extensions_mut().insert(charge);
        }
        response
    }
}

impl Body for Reply {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(message) = self.message.take() {
            return Poll::Ready(Some(Ok(Frame::data(message))));
        }
        if std::mem::replace(&mut self.has_ended, true) {
            return Poll::Ready(None);
        }
        let mut trailers = HeaderMap::with_capacity(1);
        trailers.insert(&STATUS, HeaderValue::from_static("0"));
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use quorate_core::command::ROOM;
    use quorate_proto::etcdserverpb as pb;

    use super::*;
    use crate::api::grpc::request_message::{next, receive};

    /// Decodes a put whose body arrives as `parts`, and returns it encoded again.
    async fn answer(parts: &[&[u8]], length_max: usize) -> Result<Bytes, Status> {
        let parts = parts.iter().map(|part| Ok(Frame::data(Bytes::copy_from_slice(part))));
        let body = StreamBody::new(stream::iter(parts.collect::<Vec<Result<_, std::io::Error>>>()));
        let message = receive(body, true, length_max).await?;
        Ok(framed(&decoded::<pb::PutRequest>(message.slice(PREFIX..))?))
    }

    fn framed(message: &impl Message) -> Bytes {
        let mut bytes = Vec::new();
        put_framed(message, message.encoded_len(), &mut bytes);
        bytes.into()
    }

    #[tokio::test]
    async fn a_message_is_answered_however_it_comes() {
        let put = pb::PutRequest { key: "k".into(), value: vec![7; 300].into(), ..<_>::default() };
        let bytes = framed(&put);
        for size in [1, 3, 5, 6, 100, bytes.len()] {
            let parts: Vec<&[u8]> = bytes.chunks(size).collect();
            assert_eq!(answer(&parts, 400).await.unwrap(), bytes, "in parts of {size}");
        }
    }

    #[tokio::test]
    async fn bytes_behind_a_message_take_no_memory() {
        let (message, behind) = ([&[0, 0, 0, 0, 9][..], &[7; 9]].concat(), [0; 1000]);
        let parts = [&message[..7], &message[7..]].into_iter().chain([&behind[..]; 1000]);
        let parts = parts.map(|part| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(part))));
        let received = receive(StreamBody::new(stream::iter(parts)), true, 400).await.unwrap();
        assert_eq!(received, message);
        assert!(received.try_into_mut().unwrap().capacity() < 1000);
    }

    #[tokio::test]
    async fn a_response_has_its_message_and_trailers() {
        let mut body = Reply::response("message".into(), None).into_body();
        assert_eq!(next(&mut body).await.unwrap().unwrap(), "message");
        assert!(!body.is_end_stream());
        let mut body = Reply::response("message".into(), None).into_body();
        body.frame().await.unwrap().unwrap();
        let trailers = body.frame().await.unwrap().unwrap().into_trailers().unwrap();
        assert_eq!(trailers["grpc-status"], "0");
        assert!(body.is_end_stream() && body.frame().await.is_none());
    }

    #[tokio::test]
    async fn what_is_no_message_is_refused_in_the_words_of_tonic() {
        let put = pb::PutRequest { key: "k".into(), ..<_>::default() };
        let put = framed(&put);
        let cases: [(&[&[u8]], &str); 7] = [
            (&[], "Missing request message."),
            (&[&put[..3]], "Unexpected EOF decoding stream."),
            (&[&put[..put.len() - 1]], "Unexpected EOF decoding stream."),
            (&[&[1, 0, 0, 0, 0]], "protocol error: received message with compressed-flag"),
            (&[&[2, 0], &[0, 0, 0]], "protocol error: received message with invalid"),
            (&[&[0, 0, 0], &[1, 0]], "Error, decoded message length too large: found 256 bytes"),
            (&[&[0, 0, 0, 0, 1, 7]], "failed to decode Protobuf message"),
        ];
        for (parts, text) in cases {
            let refused = answer(parts, 100).await.unwrap_err();
            assert!(refused.message().starts_with(text), "{text}: {}", refused.message());
        }
        assert_eq!(answer(&[&[0; PREFIX]], 100).await.unwrap(), [0; PREFIX][..]);
    }

    #[tokio::test]
    async fn a_large_put_is_received_with_room_for_its_log_entry() {
        let value = vec![7; 4 * LARGE].into();
        let sent = framed(&quorate_proto::etcdserverpb::PutRequest { value, ..<_>::default() });
        let frame = |part| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(part)));
        let body = http_body_util::StreamBody::new(futures_util::stream::iter(
            sent.chunks(16 << 10).map(frame),
        ));
        let received = receive(body, true, usize::MAX).await.unwrap();
        assert_eq!(received, sent);
        let memory = received.try_into_mut().expect("nothing else holds the memory");
        assert!(memory.capacity() >= sent.len() + ROOM);
    }
}
