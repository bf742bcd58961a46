//! The deadline of a gRPC call (`grpc-timeout`).
//!
//! A member enforces it only for calls that have reached it. Shared watches and unfinished requests never do.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Response};
use hyper::body::{Body as HttpBody, Frame};
use tokio::time::{Instant, Sleep, sleep_until, timeout_at};

use super::body::{Body, BoxError};
use super::status::{Status, code};

/// The deadline of a call that arrives now. A malformed header is left to the member, which refuses it.
pub(super) fn of(headers: &HeaderMap) -> Option<Instant> {
    let (unit, digits) = headers.get("grpc-timeout")?.as_bytes().split_last()?;
    let unit = match unit {
        b'H' => Duration::from_secs(3600),
        b'M' => Duration::from_secs(60),
        b'S' => Duration::from_secs(1),
        b'm' => Duration::from_millis(1),
        b'u' => Duration::from_micros(1),
        b'n' => Duration::from_nanos(1),
        _ => return None,
    };
    let count: u32 = str::from_utf8(digits).ok()?.parse().ok()?;
    Instant::now().checked_add(unit * count)
}

/// Ends a call at its deadline, also while its response is streamed. A call that has expired does not begin.
pub(super) async fn enforce(
    deadline: Option<Instant>,
    call: Pin<&mut impl Future<Output = Response<Body>>>,
) -> Response<Body> {
    let Some(deadline) = deadline else { return call.await };
    // `timeout_at` polls the call before it looks at the clock.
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

/// A streamed response with a deadline. hyper polls no body after its trailers.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timeouts_have_digits_and_a_unit() {
        let timeout = |text: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", text.parse().unwrap());
            of(&headers).map(|deadline| deadline - Instant::now())
        };
        for text in ["1H", "60M", "3600S", "3600000m"] {
            assert_eq!(timeout(text), Some(Duration::from_secs(3600)), "{text}");
        }
        for text in ["1000u", "01000000n"] {
            assert_eq!(timeout(text), Some(Duration::from_millis(1)), "{text}");
        }
        for text in ["", "S", "12", "1s", "-1S", "1.5S", "99999999999H"] {
            assert_eq!(timeout(text), None, "{text}");
        }
    }
}
