//! Bodies, whatever their origin.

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

/// A failure that ends the connection, or the stream, of the client.
pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The next part of what comes over HTTP/2.
fn poll_received(
    stream: &mut RecvStream,
    cx: &mut Context<'_>,
) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
    if let Some(data) = ready!(stream.poll_data(cx)) {
        let data = data?;
        // Only a stream that has ended takes no capacity.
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
    /// From a member, over HTTP/2.
    Passed(Box<ForwardedBody>),
    /// From a member, over HTTP/1.1.
    Plain(Incoming),
    /// From a client that goes on sending.
    Upload(Attempt),
    /// A stream that the proxy itself makes.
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

/// The reply of a member while it comes, and the request while it goes.
pub(crate) struct ForwardedBody {
    reply: RecvStream,
    /// The request, until it is sent.
    sending: Option<BodySender>,
    is_over: bool,
    _open: Option<Arc<()>>,
}

impl ForwardedBody {
    /// Sends the request, and answers when the member does.
    ///
    /// # Errors
    /// If another member is likely to do better.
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
            // The head is all, and clients expect that it ends the stream.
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
            // The client learns the reason, which a mere end of the stream would not tell.
            frame.unwrap_or_else(|error| {
                Frame::trailers(Status::new(code::UNAVAILABLE, error.to_string()).trailers())
            })
        });
        self.is_over = !frame.as_ref().is_some_and(Frame::is_data);
        Poll::Ready(frame.map(Ok))
    }
}

/// A request on its way to a member.
struct BodySender {
    body: Attempt,
    send: SendStream<Bytes>,
    /// What the other side has not taken yet.
    chunk: Bytes,
}

/// Goes on with a request, which is dropped when it is sent.
fn poll_sending(sending: &mut Option<BodySender>, cx: &mut Context<'_>) {
    if let Some(going) = sending
        && going.poll(cx).is_ready()
    {
        *sending = None;
    }
}

impl BodySender {
    /// Ready when everything is sent, or when nothing more can be sent. If the body breaks off, the call is cancelled.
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
            // The other side may have ended the call already, so nobody minds if the last part cannot be sent.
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
