//! Decodes the requests of a streaming call from its HTTP body.
//!
//! tonic keeps an 8 KiB buffer for each stream, even an idle one. This decoder holds memory only
//! while it has undecoded bytes.

use std::error::Error;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use futures_util::Stream;
use hyper::body::Body;
use prost::Message;
use tonic::{Code, Status};

use super::request_message::length_of;
use crate::admission::metered_body::PREFIX;

/// The maximum size of one chunk of a request body, which is the payload of one HTTP/2 frame.
pub(super) const PART_MAX: usize = 16 << 10;

/// A stream of the uncompressed requests in a body, with the same errors as tonic's decoder. Do not
/// poll it again after an error.
pub struct RequestStream<B, Q> {
    body: B,
    /// The maximum size of a request in bytes.
    length_max: usize,
    /// Bytes that have been received but not decoded yet.
    buffer: BytesMut,
    kind: PhantomData<fn() -> Q>,
}

impl<B, Q> RequestStream<B, Q> {
    pub fn new(body: B, length_max: usize) -> Self {
        RequestStream { body, length_max, buffer: BytesMut::new(), kind: PhantomData }
    }
}

impl<B, Q> Stream for RequestStream<B, Q>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
    Q: Message + Default,
{
    type Item = Result<Q, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let RequestStream { body, length_max, buffer, .. } = &mut *self;
        loop {
            if let Some(length) = length_of(buffer, *length_max)?
                && let Some(message) = buffer.get(PREFIX..PREFIX + length)
            {
                let request = Q::decode(message);
                buffer.advance(PREFIX + length);
                // Free the buffer when it is empty or has grown for a large request. The remainder
                // is less than one frame, so copying it is cheap.
                if buffer.is_empty() || length > PART_MAX {
                    *buffer = BytesMut::from(&buffer[..]);
                }
                let request = request.map_err(|error| Status::internal(error.to_string()));
                return Poll::Ready(Some(request));
            }
            match ready!(Pin::new(&mut *body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => buffer.extend_from_slice(&data),
                    // Trailers end the body. gRPC gives them no meaning in a request.
                    Err(_) => return Poll::Ready(None),
                },
                Some(Err(error)) => {
                    let status = Status::from_error(error.into());
                    // Treat a cancellation by the client as the normal end of its requests.
                    let has_left = status.code() == Code::Cancelled;
                    return Poll::Ready((!has_left).then_some(Err(status)));
                }
                None if buffer.is_empty() => return Poll::Ready(None),
                None => {
                    let status = Status::internal("Unexpected EOF decoding stream.");
                    return Poll::Ready(Some(Err(status)));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{StreamExt, TryStreamExt, stream};
    use http_body_util::StreamBody;
    use hyper::body::Frame;
    use quorate_proto::etcdserverpb::PutRequest;

    use super::*;
    use crate::api::grpc::unary::put_framed;

    /// Decodes the puts in a body that arrives as `parts`, and returns the lengths of their values.
    async fn read(parts: &[&[u8]]) -> Result<Vec<usize>, Status> {
        let frame = |part: &&[u8]| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(part)));
        let parts = parts.iter().map(frame);
        let body = StreamBody::new(stream::iter(parts.collect::<Vec<_>>()));
        let requests = RequestStream::<_, PutRequest>::new(body, 400);
        requests.map_ok(|put| put.value.len()).try_collect().await
    }

    #[tokio::test]
    async fn requests_are_read_however_they_are_cut() {
        let lengths = [0, 1, 300, 0, 7];
        let mut bytes = Vec::new();
        for length in lengths {
            let put = PutRequest { value: vec![7; length].into(), ..<_>::default() };
            put_framed(&put, put.encoded_len(), &mut bytes);
        }
        for size in [1, 3, 5, 6, 100, bytes.len()] {
            let parts: Vec<&[u8]> = bytes.chunks(size).collect();
            assert_eq!(read(&parts).await.unwrap(), lengths, "in parts of {size}");
        }
        let cut = read(&[&bytes[..bytes.len() - 1]]).await.unwrap_err();
        assert_eq!(cut.message(), "Unexpected EOF decoding stream.");
        let long = read(&[&[0, 0, 0, 2, 0]]).await.unwrap_err();
        assert!(long.message().contains("message length too large"), "{long}");
    }

    #[tokio::test]
    async fn a_long_request_leaves_no_memory_to_the_next() {
        let put = PutRequest { value: vec![7; 100_000].into(), ..<_>::default() };
        let mut bytes = Vec::new();
        put_framed(&put, put.encoded_len(), &mut bytes);
        // The first byte of the next request.
        bytes.push(0);
        let part = |part: &[u8]| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(part)));
        let parts: Vec<_> = bytes.chunks(PART_MAX).map(part).collect();
        let body = StreamBody::new(stream::iter(parts));
        let mut requests = RequestStream::<_, PutRequest>::new(body, 1 << 20);
        assert_eq!(requests.next().await.unwrap().unwrap(), put);
        assert!(requests.buffer.len() == 1 && requests.buffer.capacity() < 100);
    }

    #[tokio::test]
    async fn a_client_that_gives_up_ends_its_requests() {
        for (error, is_yielded) in [(Status::cancelled(""), false), (Status::unknown(""), true)] {
            let frames = [Ok(Frame::data(Bytes::from_static(&[0; 5]))), Err(error)];
            let body = StreamBody::new(stream::iter(frames));
            let mut requests = RequestStream::<_, PutRequest>::new(body, 400);
            assert_eq!(requests.next().await.unwrap().unwrap(), PutRequest::default());
            assert_eq!(requests.next().await.is_some(), is_yielded);
        }
    }
}
