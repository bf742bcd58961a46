//! The client's deadline (`grpc-timeout`). When it passes, both sides abandon the call.

use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::poll_immediate;
use http::{HeaderMap, HeaderName, StatusCode};
use quorate_net::grpc_timeout::{encode, parse};
use tokio::time::{Instant, Sleep};
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::status;

static HEADER: HeaderName = HeaderName::from_static("grpc-timeout");
/// A timeout below this has already expired by the time its header is decoded.
const TIMEOUT_MIN: Duration = Duration::from_micros(1);

/// Returns an error response if the `grpc-timeout` header cannot be parsed.
pub fn malformed(headers: &HeaderMap) -> Option<http::Response<tonic::body::Body>> {
    let error = parse(headers.get(&HEADER)?.as_bytes()).err()?;
    let mut response = Status::internal(format!("malformed grpc-timeout: {error}")).into_http();
    *response.status_mut() = StatusCode::BAD_REQUEST;
    Some(response)
}

/// Returns how long the client is willing to wait, or `None` if it set no deadline.
pub fn timeout(metadata: &MetadataMap) -> Option<Duration> {
    // Parse errors can be ignored, because `malformed` has already rejected such calls.
    parse(metadata.as_ref().get(&HEADER)?.as_bytes()).ok()
}

/// Whether a call's deadline has already expired when the call begins.
pub fn has_expired(metadata: &MetadataMap) -> bool {
    timeout(metadata).is_some_and(|timeout| timeout < TIMEOUT_MIN)
}

/// Waits for the request message, or fails with `DeadlineExceeded`. Subtracts the time waited from
/// the timeout in `metadata`.
pub async fn await_message<T>(
    metadata: &mut MetadataMap,
    message: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let mut message = pin!(message);
    // Most messages arrive together with their headers, so avoid the cost of a timer for them.
    if let Some(received) = poll_immediate(message.as_mut()).await {
        return received;
    }
    let Some(timeout) = timeout(metadata) else { return message.await };
    let started = Instant::now();
    let message = within(Some(timeout), message).await?;
    metadata.as_mut().insert(&HEADER, encode(timeout.saturating_sub(started.elapsed())));
    Ok(message)
}

/// Runs `work`, and cancels it with `DeadlineExceeded` after `timeout`.
pub async fn within<T>(
    timeout: Option<Duration>,
    work: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    match timeout {
        None => work.await,
        Some(timeout) => match tokio::time::timeout(timeout, work).await {
            Ok(result) => result,
            Err(_) => Err(status::deadline_exceeded()),
        },
    }
}

/// The deadline of a stream. It costs nothing if the client set no deadline.
pub struct Deadline(Option<Pin<Box<Sleep>>>);

impl Deadline {
    /// Starts a timer for the call's `grpc-timeout`, if it has one.
    pub fn of(metadata: &MetadataMap) -> Self {
        Deadline(timeout(metadata).map(|timeout| Box::pin(tokio::time::sleep(timeout))))
    }

    /// Whether the deadline has passed. If not, the task is woken at the deadline.
    pub fn has_passed(&mut self, cx: &mut Context<'_>) -> bool {
        match &mut self.0 {
            None => false,
            Some(sleep) => match sleep.as_mut().poll(cx) {
                Poll::Pending => false,
                Poll::Ready(()) => {
                    // Drop the timer, so that it is not polled again after it has fired.
                    self.0 = None;
                    true
                }
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_the_message_is_part_of_the_timeout() {
        for (given, left) in [
            ("3S", Some(Duration::from_secs(1))),
            ("1H", Some(Duration::from_secs(3598))),
            ("99999999H", Some(Duration::from_secs(99_999_999 * 3600))),
            ("1S", None),
        ] {
            let mut metadata = MetadataMap::new();
            metadata.insert("grpc-timeout", given.parse().unwrap());
            let message = async {
                tokio::time::sleep(Duration::from_secs(2)).await;
                Ok(())
            };
            let received = await_message(&mut metadata, message).await;
            assert_eq!(received.ok().and_then(|()| timeout(&metadata)), left, "{given}");
        }
    }
}
