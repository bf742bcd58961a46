//! The body types of the requests and responses that a proxy sends.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::{Reason, RecvStream, SendStream};
use http::HeaderMap;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use quorate_client::{CallError, RawCall};

use super::status::{Status, code};
use super::upload::Attempt;

/// An error that aborts the client's connection or stream.
pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Polls an HTTP/2 stream for its next data or trailers.
fn poll_received(
    stream: &mut RecvStream,
    cx: &mut Context<'_>,
) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
    if let Some(data) = ready!(stream.poll_data(cx)) {
        let data = data?;
        // Releasing capacity fails only if the stream has ended.
        let _ = stream.flow_control().release_capacity(data.len());
        return Poll::Ready(Some(Ok(Frame::data(data))));
    }
    let trailers = ready!(stream.poll_trailers(cx))?;
    Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))))
}

/// The body of a response, or of a request to a member.
pub(crate) enum Body {
    Whole {
        data: Option<Bytes>,
        trailers: Option<HeaderMap>,
    },
    /// A member's response over HTTP/2.
    Passed(Box<ForwardedBody>),
    /// A member's response over HTTP/1.1.
    Plain(Incoming),
    /// A client's streaming request.
    Upload(Attempt),
    /// A stream that the proxy generates itself.
    Own(Pin<Box<dyn HttpBody<Data = Bytes, Error = BoxError> + Send>>),
}

impl Body {
    pub(crate) fn empty() -> Self {
        Body::Whole { data: None, trailers: None }
    }
}

impl From<Bytes> for Body {
    fn from(data: Bytes) -> Self {
        Body::Whole { data: Some(data).filter(|data| !data.is_empty()), trailers: None }
    }
}

impl HttpBody for Body {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self.get_mut() {
            Body::Whole { data, trailers } => {
                let frame = data.take().map(Frame::data);
                Poll::Ready(frame.or_else(|| trailers.take().map(Frame::trailers)).map(Ok))
            }
            Body::Passed(passed) => passed.poll_frame(cx),
            Body::Plain(body) => Pin::new(body).poll_frame(cx).map_err(Into::into),
            Body::Upload(body) => Pin::new(body).poll_frame(cx),
            Body::Own(body) => body.as_mut().poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Body::Whole { data, trailers } => data.is_none() && trailers.is_none(),
            Body::Passed(_) => false,
            Body::Plain(body) => body.is_end_stream(),
            Body::Upload(body) => body.is_end_stream(),
            Body::Own(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            // hyper turns an exact size into `content-length`, which a gRPC response does not have.
            Body::Whole { trailers: Some(_), .. } => SizeHint::default(),
            Body::Whole { data, .. } => {
                SizeHint::with_exact(data.as_ref().map_or(0, |data| data.len() as u64))
            }
            Body::Plain(body) => body.size_hint(),
            Body::Passed(_) | Body::Upload(_) | Body::Own(_) => SizeHint::default(),
        }
    }
}

/// A member's streaming response. Polling it also forwards the rest of the request.
pub(crate) struct ForwardedBody {
    reply: RecvStream,
    /// The request, until it has been sent completely.
    sending: Option<BodySender>,
    is_over: bool,
    _open: Option<Arc<()>>,
}

impl ForwardedBody {
    /// Starts sending the request, and returns the response once its headers arrive.
    ///
    /// # Errors
    /// If the call fails in a way that another member might not.
    pub(crate) async fn begin(
        passing: RawCall,
        request: Attempt,
    ) -> Result<http::Response<Body>, CallError> {
        let RawCall { send, mut response, open } = passing;
        let mut sending = Some(BodySender { body: request, send, chunk: Bytes::new() });
        let response = std::future::poll_fn(|cx| {
            poll_sending(&mut sending, cx);
            Pin::new(&mut response).poll(cx)
        });
        let response = response.await?;
        if let Some(refusal) = CallError::of_head(&response).filter(CallError::is_of_endpoint) {
            return Err(refusal);
        }
        if response.headers().contains_key("grpc-status") {
            // This is a trailers-only response, whose headers must end the stream.
            return Ok(response.map(|_| Body::empty()));
        }
        let passed = |reply| ForwardedBody { reply, sending, is_over: false, _open: open };
        Ok(response.map(|reply| Body::Passed(Box::new(passed(reply)))))
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.is_over {
            return Poll::Ready(None);
        }
        poll_sending(&mut self.sending, cx);
        let frame = ready!(poll_received(&mut self.reply, cx)).map(|frame| {
            // Report the error in trailers, because just ending the stream would not give the
            // client a reason.
            frame.unwrap_or_else(|error| {
                Frame::trailers(Status::new(code::UNAVAILABLE, error.to_string()).trailers())
            })
        });
        self.is_over = !frame.as_ref().is_some_and(Frame::is_data);
        Poll::Ready(frame.map(Ok))
    }
}

/// Streams a request body to a member.
struct BodySender {
    body: Attempt,
    send: SendStream<Bytes>,
    /// The data that still waits for flow-control capacity.
    chunk: Bytes,
}

/// Sends more of the request, and drops the sender once it has finished.
fn poll_sending(sending: &mut Option<BodySender>, cx: &mut Context<'_>) {
    if let Some(going) = sending
        && going.poll(cx).is_ready()
    {
        *sending = None;
    }
}

impl BodySender {
    /// Completes when everything is sent, or nothing more can be sent. If the body fails, the call
    /// is cancelled.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            while !self.chunk.is_empty() {
                self.send.reserve_capacity(self.chunk.len());
                let capacity = match ready!(self.send.poll_capacity(cx)) {
                    Some(Ok(capacity)) => capacity.min(self.chunk.len()),
                    Some(Err(_)) | None => return Poll::Ready(()),
                };
                let part = self.chunk.split_to(capacity);
                let is_last = self.chunk.is_empty() && self.body.is_end_stream();
                if self.send.send_data(part, is_last).is_err() || is_last {
                    return Poll::Ready(());
                }
            }
            if self.send.poll_reset(cx).is_ready() {
                return Poll::Ready(());
            }
            // Send errors are ignored below, because the member may already have ended the call.
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => {
                        self.chunk = data;
                        continue;
                    }
                    Err(frame) => {
                        let _ = self.send.send_trailers(frame.into_trailers().unwrap_or_default());
                    }
                },
                Some(Err(_)) => self.send.send_reset(Reason::CANCEL),
                None => {
                    let _ = self.send.send_data(Bytes::new(), true);
                }
            }
            return Poll::Ready(());
        }
    }
}
