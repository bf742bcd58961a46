//! The deadline of a client (`grpc-timeout`), at which the client gives its call up and the server does too.

use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::poll_immediate;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use tokio::time::{Instant, Sleep};
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::status;

static HEADER: HeaderName = HeaderName::from_static("grpc-timeout");
/// Eight digits and the unit.
const LENGTH_MAX: usize = 9;
/// A shorter timeout has expired by the time its header is decoded.
const TIMEOUT_MIN: Duration = Duration::from_micros(1);

/// Reads the value of the header.
///
/// # Errors
/// With the text of grpc-go.
fn parse(value: &[u8]) -> Result<Duration, String> {
    let text = || format!("\"{}\"", value.escape_ascii());
    let (digits, unit) = match value {
        [] | [_] => return Err(format!("transport: timeout string is too short: {}", text())),
        _ if value.len() > LENGTH_MAX => {
            return Err(format!("transport: timeout string is too long: {}", text()));
        }
        [digits @ .., unit] => (digits, unit),
    };
    let of_unit: fn(u64) -> Duration = match unit {
        b'H' => |n| Duration::from_secs(n * 3600),
        b'M' => |n| Duration::from_secs(n * 60),
        b'S' => Duration::from_secs,
        b'm' => Duration::from_millis,
        b'u' => Duration::from_micros,
        b'n' => Duration::from_nanos,
        _ => return Err(format!("transport: timeout unit is not recognized: {}", text())),
    };
    // At most eight digits, so nothing overflows.
    let number = digits.iter().try_fold(0, |sum: u64, digit| {
        digit.is_ascii_digit().then(|| sum * 10 + u64::from(digit - b'0'))
    });
    number.map(of_unit).ok_or_else(|| {
        let digits = digits.escape_ascii();
        format!("strconv.ParseUint: parsing \"{digits}\": invalid syntax")
    })
}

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

/// The header's value for a timeout that [`parse`] has read, or a shorter one. It is rounded up.
fn encode(timeout: Duration) -> HeaderValue {
    let units = [('u', 1), ('m', 1_000), ('S', 1_000_000), ('H', 3_600_000_000)];
    let text = |(unit, micros)| format!("{}{unit}", timeout.as_micros().div_ceil(micros));
    let text = units.into_iter().map(text).find(|text| text.len() <= LENGTH_MAX);
    text.and_then(|text| text.parse().ok()).expect("eight digits hold the hours of any timeout")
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

    #[test]
    fn timeouts_have_up_to_eight_digits_and_a_unit() {
        for (text, expected) in [
            ("1H", Duration::from_secs(3600)),
            ("2M", Duration::from_secs(120)),
            ("3S", Duration::from_secs(3)),
            ("4999937u", Duration::from_micros(4_999_937)),
            ("250m", Duration::from_millis(250)),
            ("0n", Duration::ZERO),
            ("00000007n", Duration::from_nanos(7)),
            ("99999999H", Duration::from_secs(99_999_999 * 3600)),
        ] {
            assert_eq!(parse(text.as_bytes()), Ok(expected), "{text}");
        }
        for (text, error) in [
            ("", "transport: timeout string is too short: \"\""),
            ("S", "transport: timeout string is too short: \"S\""),
            ("123456789S", "transport: timeout string is too long: \"123456789S\""),
            ("12", "transport: timeout unit is not recognized: \"12\""),
            ("1s", "transport: timeout unit is not recognized: \"1s\""),
            ("-1S", "strconv.ParseUint: parsing \"-1\": invalid syntax"),
            ("1.5S", "strconv.ParseUint: parsing \"1.5\": invalid syntax"),
        ] {
            assert_eq!(parse(text.as_bytes()), Err(error.to_string()), "{text}");
        }
    }
}
