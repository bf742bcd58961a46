//! Drains the body of a request that its service has dropped.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, SizeHint};
use tokio::runtime::Handle;

/// The limits for draining a dropped request body: the total bytes, and how long the client may be
/// idle.
const DRAIN_MAX: usize = 64 << 20;
const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// A request body whose unread remainder is read and discarded when its service drops it.
///
/// Without draining, hyper would close the connection, or reset the stream, right after the
/// response. A client that is still sending would report the lost connection instead of the reason
/// why its request was refused. h2 would also permanently charge the connection's budget for a
/// short DATA frame that is in flight during the reset.
pub struct DrainOnDrop<B: Body<Data = Bytes> + Send + Unpin + 'static> {
    /// `None` only during `drop`.
    inner: Option<B>,
    /// Whether more data is expected and should be drained.
    comes: bool,
}

impl<B: Body<Data = Bytes> + Send + Unpin + 'static> DrainOnDrop<B> {
    /// Wraps `inner`. `waits` means that the client sends nothing until the body is read
    /// (`Expect: 100-continue`).
    pub fn new(inner: B, waits: bool) -> Self {
        DrainOnDrop { inner: Some(inner), comes: !waits }
    }

    /// Leaves the rest of the body unread.
    pub fn cancel_drain(&mut self) {
        self.comes = false;
    }
}

impl<B: Body<Data = Bytes> + Send + Unpin + 'static> Body for DrainOnDrop<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = &mut *self;
        let Some(inner) = &mut this.inner else { return Poll::Ready(None) };
        this.comes = true;
        let frame = std::task::ready!(Pin::new(inner).poll_frame(cx));
        this.comes = matches!(frame, Some(Ok(_)));
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(B::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.as_ref().map(B::size_hint).unwrap_or_default()
    }
}

impl<B: Body<Data = Bytes> + Send + Unpin + 'static> Drop for DrainOnDrop<B> {
    fn drop(&mut self) {
        let rest = self.inner.take().filter(|inner| self.comes && !inner.is_end_stream());
        // An exiting thread has no runtime left, and so no connections to drain.
        if let (Some(rest), Ok(runtime)) = (rest, Handle::try_current()) {
            runtime.spawn(drain(rest));
        }
    }
}

/// Reads a body to its end. A client that sends too much, or stalls, is disconnected.
async fn drain<B: Body<Data = Bytes> + Unpin>(mut rest: B) {
    let mut left = DRAIN_MAX;
    while left > 0
        && let Ok(Some(Ok(frame))) = tokio::time::timeout(DRAIN_IDLE_TIMEOUT, rest.frame()).await
    {
        left = left.saturating_sub(frame.data_ref().map_or(0, Bytes::len));
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures_util::stream;
    use http_body_util::StreamBody;
    use tokio::sync::mpsc;

    use super::*;

    type Parts = mpsc::Sender<&'static str>;

    /// Returns the client's sending end and the request body that it feeds.
    fn request(waits: bool) -> (Parts, impl Body + Unpin) {
        let (client, parts) = mpsc::channel(1);
        let parts = stream::unfold(parts, |mut parts: mpsc::Receiver<&'static str>| async move {
            parts
                .recv()
                .await
                .map(|part| (Ok::<_, Infallible>(Frame::data(Bytes::from(part))), parts))
        });
        (client, DrainOnDrop::new(StreamBody::new(Box::pin(parts)), waits))
    }

    async fn send_more(client: &Parts) {
        for _ in 0..10 {
            client.send("more").await.expect("somebody reads");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn who_is_answered_early_may_finish_the_request() {
        let (client, refused) = request(false);
        drop(refused);
        send_more(&client).await;

        let (client, unasked) = request(true);
        drop(unasked);
        assert!(client.send("unasked").await.is_err(), "the client waits for a word");

        let (client, mut begun) = request(true);
        client.send("begin").await.unwrap();
        assert!(begun.frame().await.is_some_and(|frame| frame.is_ok()));
        drop(begun);
        send_more(&client).await;
    }
}
