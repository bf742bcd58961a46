//! Counts v2 key requests as etcd up to 3.5 does: only those that are well formed and authorised,
//! and no watches.

use std::sync::LazyLock;

use axum::response::Response;
use http::Method;
use metrics::{Counter, Histogram};
use quorate_core::v2::Error;
use quorate_telemetry::metrics::Metrics;
use tokio::time::Instant;

use super::params::Operation;
use crate::admission::metered_body::Timed;

/// The values of the label `method`. `QGET` is a get with `quorum=true`.
const METHODS: [&str; 6] = ["GET", "QGET", "HEAD", "PUT", "POST", "DELETE"];
/// The HTTP statuses by which failed requests are counted.
const STATUSES: [u16; 5] = [400, 403, 404, 412, 500];

/// The counters of a method.
pub struct MethodCounters {
    received: Counter,
    failed: [Counter; STATUSES.len()],
    seconds: Histogram,
}

static HANDLED: LazyLock<[MethodCounters; METHODS.len()]> =
    LazyLock::new(|| METHODS.map(MethodCounters::new));

static UNTIL_SENT: LazyLock<Histogram> =
    LazyLock::new(|| Metrics::global().response_duration.with(&["v2"]));

impl MethodCounters {
    fn new(method: &str) -> Self {
        let metrics = Metrics::global();
        MethodCounters {
            received: metrics.http_received.with(&[method]),
            failed: STATUSES.map(|code| metrics.http_failed.with(&[method, &code.to_string()])),
            seconds: metrics.http_seconds.with(&[method]),
        }
    }

    /// The counters for a request with this method.
    pub fn of(method: &Method, operation: &Operation) -> &'static MethodCounters {
        let method = match operation {
            Operation::Get { with_quorum: true } => "QGET",
            _ => method.as_str(),
        };
        let at = METHODS.iter().position(|known| *known == method);
        &HANDLED[at.unwrap_or_default()]
    }

    /// Runs a request, and counts it with its result.
    pub async fn count(
        &self,
        request: impl Future<Output = Result<Response, Error>>,
    ) -> Result<Response, Error> {
        self.received.increment(1);
        let started = Instant::now();
        let mut result = request.await;
        match &mut result {
            Ok(response) => {
                self.seconds.record(started.elapsed());
                response.extensions_mut().insert(Timed(&UNTIL_SENT));
            }
            Err(refusal) => {
                let status = refusal.code.status();
                if let Some(at) = STATUSES.iter().position(|known| *known == status) {
                    self.failed[at].increment(1);
                }
            }
        }
        result
    }
}
