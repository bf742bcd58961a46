//! Parses the JSON requests in an HTTP body incrementally, as the bytes arrive.

use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use bytes::{BufMut, Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::{Body as HttpBody, Frame};
use prost::Message;
use quorate_proto::json::{self, Json, Scanner};
use tokio::sync::oneshot;
use tonic::codec::{DecodeBuf, Decoder};
use tonic::{Status, Streaming};

use super::too_large;
use crate::admission::memory_budget::Account;
use crate::admission::request_charge::{RequestCharge, length_max};
use crate::runtime::spawn::task;
use crate::status;

/// The bytes of JSON allowed per byte of a protobuf message. base64 encodes three bytes as four,
/// and a large request consists mostly of a value.
const BYTES_PER_BYTE: usize = 2;

/// The most bytes that are read and discarded after the request, to detect a client disconnect.
/// After that many, a disconnect goes unnoticed.
const DISCARDED_MAX: usize = 1 << 20;

/// Reads consecutive JSON values from a body.
pub struct JsonValues {
    body: Body,
    /// The unread rest of the latest body frame.
    part: Bytes,
    /// The start of the current value, from earlier frames.
    begun: BytesMut,
    /// Charges the current value's memory to the connection.
    charge: Option<RequestCharge>,
    /// The number of bytes to reserve for a large value.
    length_max: usize,
    scanner: Scanner,
    bytes_max: usize,
    ended: bool,
    gone: Option<oneshot::Sender<()>>,
}

/// Detects a client that disconnects before it has finished sending its body.
pub struct DisconnectSignal {
    gone: Option<oneshot::Receiver<()>>,
    /// The memory charge of a unary request, held until its call has finished.
    request: Option<RequestCharge>,
}

impl DisconnectSignal {
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(gone) = &mut self.gone else { return Poll::Pending };
        if ready!(Pin::new(gone).poll(cx)).is_ok() {
            return Poll::Ready(());
        }
        // The client has sent its entire body.
        self.gone = None;
        Poll::Pending
    }

    /// Runs `work` until it completes or the client disconnects.
    ///
    /// # Errors
    /// `Canceled` if the client disconnects, or the error of `work`.
    pub async fn unless<T>(
        &mut self,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let _request = self.request.take();
        tokio::select! {
            biased;
            done = work => done,
            () = poll_fn(|cx| self.poll(cx)) => Err(status::canceled()),
        }
    }
}

impl JsonValues {
    /// Creates a reader of `body`. `receive_max` is the maximum size of a message in its protobuf
    /// encoding.
    pub fn new(body: Body, receive_max: usize, account: Option<Arc<Account>>) -> Self {
        let bytes_max = receive_max.saturating_mul(BYTES_PER_BYTE);
        JsonValues {
            length_max: length_max(&body, bytes_max),
            body,
            part: Bytes::new(),
            begun: BytesMut::new(),
            charge: account.as_ref().map(RequestCharge::new),
            scanner: Scanner::default(),
            bytes_max,
            ended: false,
            gone: None,
        }
    }

    /// See [`RequestCharge::never_reserve`].
    pub fn never_reserve(&mut self) {
        if let Some(charge) = &mut self.charge {
            charge.never_reserve();
        }
    }

    /// Returns the next message, or `None` at the end of the body.
    ///
    /// # Errors
    /// If the message is invalid. Nothing after an invalid message is read.
    pub async fn next<T: Json>(&mut self) -> Result<Option<T>, Status> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// Like [`JsonValues::next`], but returns the JSON text without decoding it. See [`decoded`].
    ///
    /// # Errors
    /// If the body is not valid JSON, or the value is too large.
    pub async fn next_text(&mut self) -> Result<Option<Bytes>, Status> {
        poll_fn(|cx| self.poll_text(cx)).await
    }

    /// Reads and discards the rest of the body in the background, to detect a client disconnect.
    pub fn discard(mut self) -> DisconnectSignal {
        let signal = DisconnectSignal { request: self.charge.take(), ..self.watch() };
        if signal.gone.is_some() {
            task(self.read_out());
        }
        signal
    }

    /// Returns a signal that fires if the client disconnects in the middle of its body. After the
    /// end of the body, hyper itself cancels the call on a disconnect.
    pub fn watch(&mut self) -> DisconnectSignal {
        if self.body.is_end_stream() {
            return DisconnectSignal { gone: None, request: None };
        }
        let (sender, gone) = oneshot::channel();
        self.gone = Some(sender);
        DisconnectSignal { gone: Some(gone), request: None }
    }

    async fn read_out(mut self) {
        (self.begun, self.charge) = (BytesMut::new(), None);
        let mut left = DISCARDED_MAX;
        while left > 0 {
            match self.body.frame().await {
                Some(Ok(frame)) => {
                    left = left.saturating_sub(frame.data_ref().map_or(0, Bytes::len));
                }
                Some(Err(_)) => return self.lost(),
                None => return,
            }
        }
    }

    /// Signals that the client has disconnected.
    fn lost(&mut self) {
        if let Some(gone) = self.gone.take() {
            // The call may already have finished.
            gone.send(()).ok();
        }
    }

    fn poll_next<T: Json>(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<T>, Status>> {
        let message = ready!(self.poll_text(cx))?.map(|text| decoded(&text)).transpose();
        self.ended |= message.is_err();
        if let Some(charge) = &mut self.charge {
            charge.clear();
        }
        Poll::Ready(message)
    }

    fn poll_text(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        while !self.ended {
            let step = ready!(self.poll_step(cx));
            self.ended |= step.is_err();
            if let (Ok(Some(text)), Some(charge)) = (&step, &mut self.charge) {
                charge.finish(text.len())?;
            }
            if !matches!(step, Ok(None)) {
                return Poll::Ready(step);
            }
        }
        Poll::Ready(Ok(None))
    }

    /// Scans the next body frame, and returns the bytes of the current value if it ends in that
    /// frame.
    fn poll_step(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        if self.part.is_empty() {
            let polled = match &mut self.charge {
                Some(charge) => charge.poll_frame(cx, &mut self.body)?,
                None => Pin::new(&mut self.body).poll_frame(cx),
            };
            match ready!(polled) {
                Some(Ok(frame)) => self.part = frame.into_data().unwrap_or_default(),
                Some(Err(error)) => {
                    self.lost();
                    return Poll::Ready(Err(Status::invalid_argument(error.to_string())));
                }
                None => return Poll::Ready(self.finish()),
            }
        }
        let found = self.scanner.feed(&self.part).map_err(refused)?;
        let taken = found.unwrap_or(self.part.len());
        let bytes = self.begun.len() + taken;
        if bytes > self.bytes_max {
            return Poll::Ready(Err(too_large(bytes, self.bytes_max / BYTES_PER_BYTE)));
        }
        let taken = self.part.split_to(taken);
        if found.is_none() {
            // Whitespace before a value is not buffered.
            if !self.scanner.is_fresh() {
                self.begun.extend_from_slice(&taken);
                if let Some(charge) = &mut self.charge {
                    charge.grow(self.begun.len(), self.length_max)?;
                }
            }
            return Poll::Ready(Ok(None));
        }
        self.scanner = Scanner::default();
        if self.begun.is_empty() {
            return Poll::Ready(Ok(Some(taken)));
        }
        self.begun.extend_from_slice(&taken);
        Poll::Ready(Ok(Some(self.take_begun())))
    }

    fn finish(&mut self) -> Result<Option<Bytes>, Status> {
        self.ended = true;
        if self.scanner.is_fresh() {
            return Ok(None);
        }
        self.scanner.finish().map_err(refused)?;
        Ok(Some(self.take_begun()))
    }

    /// Takes the bytes buffered for the current value.
    fn take_begun(&mut self) -> Bytes {
        std::mem::take(&mut self.begun).freeze()
    }
}

/// Decodes a message from one JSON value of a body.
pub fn decoded<T: Json>(text: &[u8]) -> Result<T, Status> {
    json::decode_scanned(text).map_err(refused)
}

fn refused(error: json::Error) -> Status {
    Status::invalid_argument(error.to_string())
}

/// Whether `status` refuses JSON that etcd 3.4 and 3.5 accept.
pub fn was_accepted(status: &Status) -> bool {
    let Some(text) = status.message().strip_prefix("proto:") else { return false };
    text.contains("): duplicate field ")
        || text.ends_with(" is already set")
        || text.ends_with("unexpected token null")
        || text.contains("): invalid value for bytes field ") && text.ends_with(": [")
}

/// Re-encodes the JSON values of a body as gRPC-framed messages of type `T`.
pub struct FramedBody<T> {
    first: Option<T>,
    /// `None` once the messages have ended.
    values: Option<JsonValues>,
}

impl<T: Json + Message + 'static> FramedBody<T> {
    /// Returns the request stream for a service: `first`, followed by the messages in `values`. An
    /// invalid message ends the stream like the end of the body, and the service still responds to
    /// the earlier messages.
    pub fn stream(first: Option<T>, values: JsonValues, receive_max: usize) -> Streaming<T> {
        let framed = FramedBody { first, values: Some(values) };
        Streaming::new_request(FrameDecoder(PhantomData), framed, None, Some(receive_max))
    }
}

// No field is pinned.
impl<T> Unpin for FramedBody<T> {}

impl<T: Json + Message> HttpBody for FramedBody<T> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let message = match (self.first.take(), &mut self.values) {
            (Some(first), _) => first,
            (None, Some(values)) => match ready!(values.poll_next::<T>(cx)) {
                Ok(Some(message)) => message,
                end => {
                    if let Err(error) = end {
                        tracing::debug!(%error, "cannot read a request of a JSON stream");
                    }
                    if let Some(values) = self.values.take().filter(|values| values.gone.is_some())
                    {
                        task(values.read_out());
                    }
                    return Poll::Ready(None);
                }
            },
            (None, None) => return Poll::Ready(None),
        };
        let bytes = message.encoded_len();
        let Ok(length) = u32::try_from(bytes) else {
            return Poll::Ready(Some(Err(too_large(bytes, u32::MAX as usize))));
        };
        let mut frame = BytesMut::with_capacity(5 + bytes);
        frame.put_u8(0);
        frame.put_u32(length);
        message.encode(&mut frame).expect("there is room for all of it");
        Poll::Ready(Some(Ok(Frame::data(frame.freeze()))))
    }
}

/// Decodes the messages that [`FramedBody`] encodes.
struct FrameDecoder<T>(PhantomData<fn() -> T>);

impl<T: Message + Default> Decoder for FrameDecoder<T> {
    type Item = T;
    type Error = Status;

    fn decode(&mut self, buf: &mut DecodeBuf<'_>) -> Result<Option<T>, Status> {
        T::decode(buf).map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::task::Waker;

    use futures_util::stream;
    use quorate_proto::etcdserverpb as pb;
    use quorate_telemetry::metrics::Metrics;
    use tokio::sync::mpsc;
    use tonic::Code;

    use super::*;
    use crate::admission::memory_budget::Budget;

    fn body(parts: &[&str]) -> Body {
        let parts: Vec<_> = parts.iter().map(|part| part.to_string()).collect();
        Body::from_stream(stream::iter(parts.into_iter().map(Ok::<_, Infallible>)))
    }

    async fn ids(parts: &[&str], receive_max: usize) -> (Vec<i64>, Option<Status>) {
        let mut values = JsonValues::new(body(parts), receive_max, None);
        let mut found = Vec::new();
        loop {
            match values.next::<pb::LeaseKeepAliveRequest>().await {
                Ok(Some(request)) => found.push(request.id),
                Ok(None) => return (found, None),
                Err(status) => {
                    // Nothing after an invalid value is read.
                    let after = values.next::<pb::LeaseKeepAliveRequest>().await;
                    assert!(after.unwrap().is_none());
                    return (found, Some(status));
                }
            }
        }
    }

    #[tokio::test]
    async fn values_come_out_however_they_came_in() {
        for parts in [
            &[r#"{"ID":1}{"ID":2}{"ID":3}"#][..],
            &[r#"{"ID":1}"#, "\n", r#" {"I"#, r#"D":2"#, r#"} {"ID":3}"#, "  "],
            &["{", "\"ID\":\"", "1\"", "}{\"ID\":2}{\"ID\":3", "}"],
        ] {
            let (found, error) = ids(parts, 64).await;
            assert_eq!((found, error.map(|e| e.to_string())), (vec![1, 2, 3], None), "{parts:?}");
        }
        assert_eq!(ids(&[], 64).await.0, [0; 0]);
        assert_eq!(ids(&[" ", "\n"], 64).await.0, [0; 0]);
    }

    #[tokio::test]
    async fn what_is_not_whole_is_on_the_account() {
        let budget = Budget::new(1 << 30, 10, &Metrics::new());
        let account = budget.open(None, 1 << 20);
        let (sender, texts) = mpsc::channel(1);
        let texts = stream::unfold(texts, |mut texts: mpsc::Receiver<String>| async move {
            texts.recv().await.map(|text| (Ok::<_, Infallible>(text), texts))
        });
        let mut values = JsonValues::new(Body::from_stream(texts), 1 << 20, Some(account.clone()));
        let mut next = Box::pin(values.next::<pb::LeaseKeepAliveRequest>());
        let begin = format!(r#"{{"x":"{}"#, "y".repeat(50_000));
        sender.send(begin).await.unwrap();
        let cx = &mut Context::from_waker(Waker::noop());
        assert!(next.as_mut().poll(cx).is_pending());
        assert!(account.held() > 50_000);
        sender.send("\"}".into()).await.unwrap();
        assert_eq!(next.await.unwrap(), Some(pb::LeaseKeepAliveRequest::default()));
        assert_eq!(account.held(), 0);
    }

    #[tokio::test]
    async fn what_is_broken_ends_the_values() {
        for (parts, text) in [
            (&[r#"{"ID":1}{"ID""#][..], "unexpected EOF"),
            (&[r#"{"ID":1}x{"ID":2}"#], "invalid character 'x' looking for beginning of value"),
            (
                &[r#"{"ID":1}{"ID":"x"}{"ID":2}"#],
                "proto: (line 1:7): invalid value for int64 field ID: \"x\"",
            ),
        ] {
            let (found, error) = ids(parts, 64).await;
            let error = error.expect("broken");
            assert_eq!((found, error.code()), (vec![1], Code::InvalidArgument));
            assert_eq!(error.message(), text);
        }
    }

    #[tokio::test]
    async fn a_value_has_a_greatest_length_and_space_between_values_none() {
        let filler = format!(r#"{{"x":"{}"}}"#, "y".repeat(200));
        let (found, error) = ids(&[r#"{"ID":1}"#, &filler[..70], &filler[70..]], 64).await;
        let error = error.expect("too long");
        assert_eq!((found, error.code()), (vec![1], Code::ResourceExhausted));
        assert!(error.message().starts_with("grpc: received message larger than max ("));
        let space = " ".repeat(100);
        let (found, error) = ids(&[&space, &space, r#"{"ID":1}"#, &space], 64).await;
        assert_eq!((found, error.is_none()), (vec![1], true));
    }
}
