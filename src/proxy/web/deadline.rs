//! The deadline of a gRPC call (`grpc-timeout`).
//!
//! The proxy enforces the deadline itself, because a member can only enforce the deadline of a call
//! that it receives. Shared watches and incomplete requests never reach a member.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderMap, Response};
use hyper::body::{Body as HttpBody, Frame};
use quorate_net::grpc_timeout;
use tokio::time::{Instant, Sleep, sleep_until, timeout_at};

use super::body::{Body, BoxError};
use super::status::{Status, code};

/// Returns the deadline of a call that arrives now. A malformed header is left for the member to
/// reject.
pub(super) fn of(headers: &HeaderMap) -> Option<Instant> {
    let timeout = grpc_timeout::parse(headers.get("grpc-timeout")?.as_bytes()).ok()?;
    Instant::now().checked_add(timeout)
}

/// Ends a call at its deadline, even while its response is streaming. A call whose deadline has
/// already passed is not started.
pub(super) async fn enforce(
    deadline: Option<Instant>,
    call: Pin<&mut impl Future<Output = Response<Body>>>,
) -> Response<Body> {
    let Some(deadline) = deadline else { return call.await };
    // Check first, because `timeout_at` polls the call before it checks the clock.
    if deadline <= Instant::now() {
        return exceeded().response();
    }
    let Ok(response) = timeout_at(deadline, call).await else { return exceeded().response() };
    response.map(|body| match body {
        Body::Whole { .. } => body,
        _ => Body::Own(Box::pin(DeadlineBody { body, timer: Box::pin(sleep_until(deadline)) })),
    })
}

fn exceeded() -> Status {
    Status::new(code::DEADLINE_EXCEEDED, "context deadline exceeded")
}

/// A streaming response that ends at a deadline. It needs no finished flag, because hyper does not
/// poll a body after its trailers.
struct DeadlineBody {
    body: Body,
    timer: Pin<Box<Sleep>>,
}

impl HttpBody for DeadlineBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self.timer.as_mut().poll(cx) {
            Poll::Ready(()) => Poll::Ready(Some(Ok(Frame::trailers(exceeded().trailers())))),
            Poll::Pending => Pin::new(&mut self.body).poll_frame(cx),
        }
    }
}
