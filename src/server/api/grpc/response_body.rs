//! Encodes a stream of responses as an HTTP body.
//!
//! tonic keeps a buffer for each stream, even an idle one, and copies responses whenever that
//! buffer grows. Here all streams of a thread encode into one shared buffer, and hyper gets each
//! batch in an allocation of its own.

use std::cell::RefCell;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use http::HeaderMap;
use hyper::body::{Body, Frame};
use tonic::Status;

use super::response_stream::StreamItem;
use super::unary;
use crate::admission::metered_body::PREFIX;
use crate::status;

/// Hand a batch to hyper once it has this many bytes.
const BATCH: usize = 32 << 10;
/// A batch above this size contains a large response. Such a batch takes over the shared buffer's
/// allocation, which avoids a copy and keeps the shared buffer small.
const COPIED_MAX: usize = 2 * BATCH;
/// A stream item of at least this many bytes bypasses the shared buffer if the buffer is empty. The
/// item's length is known, so it can be encoded directly into its own allocation.
const ALONE_MIN: usize = 4 << 10;

thread_local! {
    static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// An HTTP body that sends a stream of responses, followed by the gRPC trailers.
pub struct StreamingBody<S> {
    /// `None` once the stream has ended.
    responses: Option<S>,
    /// The chunks of a large response that have not been sent yet.
    chunks: std::vec::IntoIter<Bytes>,
    trailers: Option<HeaderMap>,
}

impl<S> StreamingBody<S> {
    /// Builds an HTTP response whose body sends `responses`.
    pub fn response(responses: S) -> http::Response<Self> {
        unary::response(StreamingBody {
            responses: Some(responses),
            chunks: Default::default(),
            trailers: None,
        })
    }
}

impl<S, T> StreamingBody<S>
where
    S: Stream<Item = Result<T, Status>> + Unpin,
    T: StreamItem,
{
    /// Encodes the responses that are ready into one batch, which may be empty. Sets `trailers`
    /// when the stream ends.
    fn coalesce(&mut self, cx: &mut Context<'_>, buffered: &mut Vec<u8>) -> Bytes {
        while let Some(responses) = &mut self.responses
            && self.chunks.as_slice().is_empty()
            && buffered.len() < BATCH
            && let Poll::Ready(next) = responses.poll_next_unpin(cx)
        {
            match next {
                Some(Ok(messages)) => {
                    if let Some(chunks) = messages.chunks() {
                        self.chunks = chunks.into_iter();
                        break;
                    }
                    if buffered.is_empty() && messages.length() >= ALONE_MIN {
                        let length = messages.length() + messages.count() * PREFIX;
                        let mut alone = Vec::with_capacity(length);
                        messages.put_framed(&mut alone);
                        return alone.into();
                    }
                    messages.put_framed(buffered);
                }
                end => {
                    self.responses = None;
                    self.trailers = Some(match end {
                        Some(Err(error)) => {
                            unary::trailers(&status::in_etcds_words(&error).unwrap_or(error))
                        }
                        _ => unary::trailers(&Status::ok("")),
                    });
                }
            }
        }
        let batch = match buffered.len() {
            0 => self.chunks.next().unwrap_or_default(),
            1..=COPIED_MAX => Bytes::copy_from_slice(buffered),
            _ => std::mem::take(buffered).into(),
        };
        buffered.clear();
        batch
    }
}

impl<S, T> Body for StreamingBody<S>
where
    S: Stream<Item = Result<T, Status>> + Unpin,
    T: StreamItem,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let batch = BUFFER.with_borrow_mut(|buffered| self.coalesce(cx, buffered));
        if !batch.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(batch))));
        }
        match self.trailers.take() {
            Some(trailers) => Poll::Ready(Some(Ok(Frame::trailers(trailers)))),
            None if self.responses.is_some() => Poll::Pending,
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.responses.is_none() && self.trailers.is_none()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use http_body_util::BodyExt;
    use prost::Message;
    use quorate_proto::etcdserverpb::LeaseGrantResponse;

    use super::*;

    #[tokio::test]
    async fn responses_that_are_there_travel_together() {
        let response = |length| LeaseGrantResponse { error: "e".repeat(length), ..<_>::default() };
        let lengths = [vec![1000; 100], vec![100_000, 5000], vec![0, 1, 2]].concat();
        let end = Err(Status::not_found("gone"));
        let responses = lengths.iter().map(|length| Ok(response(*length))).chain([end]);
        let responses = stream::iter(responses.collect::<Vec<_>>());
        // The first response is not ready at the first poll.
        let late = stream::once(async {
            tokio::task::yield_now().await;
            Ok(response(7))
        });
        let mut body = StreamingBody::response(Box::pin(late.chain(responses))).into_body();
        let (mut bytes, mut batches) = (Vec::new(), Vec::new());
        let trailers = loop {
            match body.frame().await.unwrap().unwrap().into_data() {
                Ok(batch) => {
                    batches.push(batch.len() / 1000);
                    bytes.extend_from_slice(&batch);
                }
                Err(frame) => break frame.into_trailers().unwrap(),
            }
        };
        let mut expected = Vec::new();
        for length in [&[7], &lengths[..]].concat() {
            let message = response(length).encode_to_vec();
            expected.push(0);
            expected.extend_from_slice(&(message.len() as u32).to_be_bytes());
            expected.extend_from_slice(&message);
        }
        assert!(bytes == expected);
        assert_eq!(batches, [33, 33, 33, 101, 5, 0]);
        assert!(trailers["grpc-status"] == "5" && trailers["grpc-message"] == "gone");
        assert!(body.is_end_stream() && body.frame().await.is_none());
    }

    /// tonic's errors, such as the error for an oversized request, have to be translated to etcd's.
    #[tokio::test]
    async fn errors_of_the_library_end_a_stream_in_etcds_words() {
        let text = "Error, decoded message length too large: found 9 bytes, the limit is: 7 bytes";
        let long = Err::<LeaseGrantResponse, _>(Status::out_of_range(text));
        let mut body = StreamingBody::response(stream::iter([long])).into_body();
        let trailers = body.frame().await.unwrap().unwrap().into_trailers().unwrap();
        let status = Status::from_header_map(&trailers).unwrap();
        assert_eq!(status.code(), tonic::Code::ResourceExhausted);
        assert_eq!(status.message(), "grpc: received message larger than max (9 vs. 7)");
    }
}
