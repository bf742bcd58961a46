//! Answers frequent unary calls without the streams of tonic.
//!
//! tonic reads every request as a stream of messages, and sends every response as another stream. A unary call has a
//! single message on each side, which mostly travels in one piece. Here the request is read from this piece, without a
//! copy, and the response is encoded into its own memory.
//!
//! Calls that may be compressed go through tonic. So do all methods that [`UnaryServices::handles`] does not name.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, header};
use hyper::body::{Body, Frame, SizeHint};
use prost::Message;
use tonic::Status;

use super::call::{ChargedResponse, RequestContext};
use super::kv::Kv;
use super::lease::Lease;
use super::lock::Lock;
use crate::admission::metered_body::{self, PREFIX};
use crate::metrics::Method;

/// The length of the longest response, as for all other calls.
pub(super) const RESPONSE_MAX: usize = i32::MAX as usize;

/// A longer message comes in several frames, which are gathered in memory of its own. The log entry of a put takes this
/// memory.
const LONG: usize = 16 << 10;

static ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
static STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// The services that have frequent unary calls.
#[derive(Clone)]
pub struct UnaryServices {
    pub kv: Kv,
    pub lease: Lease,
    pub lock: Lock,
}

/// Whether the messages of a call with these headers are not compressed.
pub fn is_plain(headers: &HeaderMap) -> bool {
    !headers.contains_key(&ENCODING)
}

impl UnaryServices {
    /// Whether [`UnaryServices::call`] answers a call of this method with these headers.
    pub fn handles(method: Method, headers: &HeaderMap) -> bool {
        let is_frequent = matches!(
            method,
            Method::Range
                | Method::Put
                | Method::DeleteRange
                | Method::Txn
                | Method::LeaseGrant
                | Method::LeaseRevoke
                | Method::Lock
                | Method::Unlock
        );
        is_frequent && is_plain(headers)
    }

    /// Answers a call with this message, which has its prefix.
    ///
    /// # Errors
    /// The status that the client gets.
    ///
    /// # Panics
    /// Unless [`UnaryServices::handles`] names the method.
    pub async fn call(
        &self,
        method: Method,
        origin: RequestContext<'_>,
        message: Bytes,
    ) -> Result<http::Response<Reply>, Status> {
        let UnaryServices { kv, lease, lock } = self;
        let answered = match method {
            Method::Range => {
                decode_and_serve(message, |request| kv.serve_range(origin, request)).await
            }
            Method::Put => {
                let memory = if message.len() > LONG { message.clone() } else { Bytes::new() };
                decode_and_serve(message, |request| kv.serve_put(origin, request, memory)).await
            }
            Method::DeleteRange => {
                decode_and_serve(message, |request| kv.serve_delete(origin, request)).await
            }
            Method::Txn => decode_and_serve(message, |request| kv.serve_txn(origin, request)).await,
            Method::LeaseGrant => {
                decode_and_serve(message, |request| lease.serve_grant(origin, request)).await
            }
            Method::LeaseRevoke => {
                decode_and_serve(message, |request| lease.serve_revoke(origin, request)).await
            }
            // Boxed, because all calls have as much room as the largest of them needs.
            Method::Lock => {
                decode_and_serve(message, |request| Box::pin(lock.serve_lock(origin, request)))
                    .await
            }
            Method::Unlock => {
                decode_and_serve(message, |request| lock.serve_unlock(origin, request)).await
            }
            _ => unreachable!("the caller has asked whether this method is answered here"),
        };
        answered.map(|(message, charge)| Reply::response(message, charge))
    }
}

/// Answers a call whose message has come, with its prefix.
async fn decode_and_serve<Q, R, F>(
    mut message: Bytes,
    serve: impl FnOnce(Q) -> F,
) -> Result<ChargedResponse<Bytes>, Status>
where
    Q: Message + Default,
    R: Message,
    F: Future<Output = Result<ChargedResponse<R>, Status>>,
{
    message.advance(PREFIX);
    let (response, charge) = serve(decoded(message)?).await?;
    Ok((framed(&response)?, charge))
}

/// The request in a message without its prefix.
pub(super) fn decoded<Q: Message + Default>(message: Bytes) -> Result<Q, Status> {
    Q::decode(message).map_err(|error| Status::internal(error.to_string()))
}

/// A response's message with its prefix.
fn framed(message: &impl Message) -> Result<Bytes, Status> {
    let length = message.encoded_len();
    if length > RESPONSE_MAX {
        return Err(Status::out_of_range(format!(
            "Error, encoded message length too large: found {length} bytes, the limit is: {RESPONSE_MAX} bytes"
        )));
    }
    let mut bytes = BytesMut::with_capacity(PREFIX + length);
    put_framed(message, length, &mut bytes);
    Ok(bytes.freeze())
}

/// Appends a response's message with its prefix. `length` is the encoded length.
pub(super) fn put_framed(message: &impl Message, length: usize, out: &mut impl BufMut) {
    put_prefix(length, out);
    message.encode_raw(out);
}

/// Appends the prefix of a message that is not compressed.
pub(super) fn put_prefix(length: usize, out: &mut impl BufMut) {
    out.put_u8(0);
    out.put_u32(length as u32);
}

/// The head of a response that is not compressed, with its body.
pub(super) fn response<B>(body: B) -> http::Response<B> {
    let mut response = http::Response::new(body);
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(header::CONTENT_TYPE, grpc);
    response
}

/// The end of a response.
pub(super) fn trailers(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(2);
    // Every text fits: what no header may have is escaped.
    status.add_header(&mut trailers).ok();
    trailers
}

/// The body of a response of a gRPC service.
pub enum GrpcBody {
    Unary(Reply),
    /// The responses of a stream.
    Stream(Pin<Box<dyn Body<Data = Bytes, Error = Status>>>),
    /// Made by tonic.
    Tonic(tonic::body::Body),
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

/// The message of a response, and the trailers of a success.
pub struct Reply {
    message: Option<Bytes>,
    has_ended: bool,
}

impl Reply {
    /// A response with this message. The charge for it travels in its extensions.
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
    use futures_util::stream;
    use http_body_util::{BodyExt, StreamBody};
    use quorate_proto::etcdserverpb as pb;

    use super::*;
    use crate::api::grpc::request_message::{next, receive};
    use crate::core::command::ROOM;

    /// Answers a call whose body comes in these parts with the request itself.
    async fn answer(parts: &[&[u8]], length_max: usize) -> Result<Bytes, Status> {
        let echo = |put: pb::PutRequest| async {
            if put.key.is_empty() { Err(Status::not_found("no key")) } else { Ok((put, None)) }
        };
        let parts = parts.iter().map(|part| Ok(Frame::data(Bytes::copy_from_slice(part))));
        let body = StreamBody::new(stream::iter(parts.collect::<Vec<Result<_, std::io::Error>>>()));
        let message = receive(body, true, length_max).await?;
        Ok(super::decode_and_serve(message, echo).await?.0)
    }

    #[tokio::test]
    async fn a_message_is_answered_however_it_comes() {
        let put = pb::PutRequest { key: "k".into(), value: vec![7; 300].into(), ..<_>::default() };
        let bytes = framed(&put).unwrap();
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
        let put = framed(&put).unwrap();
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
        let refused = answer(&[&[0; PREFIX]], 100).await.unwrap_err();
        assert_eq!((refused.code(), refused.message()), (tonic::Code::NotFound, "no key"));
    }

    #[tokio::test]
    async fn a_large_put_is_received_with_room_for_its_log_entry() {
        let value = vec![7; 4 * LONG].into();
        let sent =
            framed(&quorate_proto::etcdserverpb::PutRequest { value, ..<_>::default() }).unwrap();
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
