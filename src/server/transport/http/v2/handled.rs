//! Counts requests for keys as etcd up to 3.5 does: those that are well formed and permitted, without watches.

use std::sync::LazyLock;
use std::time::Duration;

use http::Method;
use metrics::{Counter, Histogram};

use super::call::Operation;
use crate::core::v2::Error;
use crate::metrics::Metrics;

/// The label `method`. `QGET` is a get with a quorum.
const METHODS: [&str; 6] = ["GET", "QGET", "HEAD", "PUT", "POST", "DELETE"];
/// The statuses of requests that fail.
const STATUSES: [u16; 5] = [400, 403, 404, 412, 500];

/// The counters of a method.
pub struct Handled {
    received: Counter,
    failed: [Counter; STATUSES.len()],
    seconds: Histogram,
}

static HANDLED: LazyLock<[Handled; METHODS.len()]> = LazyLock::new(|| METHODS.map(Handled::new));

impl Handled {
    fn new(method: &str) -> Self {
        let metrics = Metrics::global();
        Handled {
            received: metrics.http_received.with(&[method]),
            failed: STATUSES.map(|code| metrics.http_failed.with(&[method, &code.to_string()])),
            seconds: metrics.http_seconds.with(&[method]),
        }
    }

    /// Counts gets that were answered at once. Each took a microsecond, which no bucket shows.
    pub fn quick_gets(count: u64) {
        HANDLED[0].received.increment(count);
        HANDLED[0].seconds.record_many(Duration::ZERO, count as usize);
    }

    /// The counters for a request with this method.
    pub fn of(method: &Method, operation: &Operation) -> &'static Handled {
        Handled::named(match operation {
            Operation::Get { with_quorum: true } => "QGET",
            _ => method.as_str(),
        })
    }

    /// The counters with this label.
    pub fn named(method: &str) -> &'static Handled {
        let at = METHODS.iter().position(|known| *known == method);
        &HANDLED[at.unwrap_or_default()]
    }

    /// Counts a request that begins.
    pub fn begin(&self) {
        self.received.increment(1);
    }

    /// Counts its end after this time.
    pub fn end(&self, refusal: Option<&Error>, took: Duration) {
        let Some(refusal) = refusal else { return self.seconds.record(took) };
        let status = refusal.code.status();
        if let Some(at) = STATUSES.iter().position(|known| *known == status) {
            self.failed[at].increment(1);
        }
    }
}
