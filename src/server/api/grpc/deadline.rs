//! The deadline of a client (`grpc-timeout`), at which the client gives its call up and the server does too.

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
/// A shorter timeout has expired by the time its header is decoded.
const TIMEOUT_MIN: Duration = Duration::from_micros(1);

/// The answer to a call whose deadline cannot be read. `None` for all other calls.
pub fn malformed(headers: &HeaderMap) -> Option<http::Response<tonic::body::Body>> {
    let error = parse(headers.get(&HEADER)?.as_bytes()).err()?;
    let mut response = Status::internal(format!("malformed grpc-timeout: {error}")).into_http();
    *response.status_mut() = StatusCode::BAD_REQUEST;
    Some(response)
}

/// How long the client waits; `None` without a deadline.
pub fn timeout(metadata: &MetadataMap) -> Option<Duration> {
    // [`malformed`] has refused calls with a malformed header.
    parse(metadata.as_ref().get(&HEADER)?.as_bytes()).ok()
}

/// Whether a call has no time left when it begins.
pub fn has_expired(metadata: &MetadataMap) -> bool {
    timeout(metadata).is_some_and(|timeout| timeout < TIMEOUT_MIN)
}

/// Waits for the request message of a call until its deadline, and leaves the remaining time in `metadata`.
///
/// # Errors
/// `DeadlineExceeded`; the errors of `message`.
pub async fn await_message<T>(
    metadata: &mut MetadataMap,
    message: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let mut message = pin!(message);
    // Most messages come with their headers, and need neither clock nor timer.
    if let Some(received) = poll_immediate(message.as_mut()).await {
        return received;
    }
    let Some(timeout) = timeout(metadata) else { return message.await };
    let started = Instant::now();
    let message = within(Some(timeout), message).await?;
    metadata.as_mut().insert(&HEADER, encode(timeout.saturating_sub(started.elapsed())));
    Ok(message)
}

/// Runs a call until its deadline.
///
/// # Errors
/// `DeadlineExceeded`; the errors of `work`.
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
    /// A deadline that runs from now on.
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
                    // A timer must not be polled after its end.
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
