//! The metrics of the proxy, under etcd's names.

use std::time::Duration;

use http::{Method, StatusCode};
use quorate_telemetry::metrics::{CounterVec, HistogramVec, ProxyPage};

/// The upper bounds of the histogram's buckets, in seconds.
const BOUNDS: [f64; 13] =
    [0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048];

/// Why a request was dropped.
#[derive(Clone, Copy, Debug)]
pub(super) enum DropReason {
    ZeroEndpoints,
    SendingFailed,
}

pub(super) struct Metrics {
    page: ProxyPage,
    requests: CounterVec,
    handled: CounterVec,
    dropped: CounterVec,
    times: HistogramVec,
}

impl Default for Metrics {
    fn default() -> Self {
        let page = ProxyPage::default();
        let counter = |name, labels, help| page.registry.register(name, labels, &[], help);
        Metrics {
            requests: counter("etcd_proxy_requests_total", &["method"], "Requests that came in."),
            handled: counter(
                "etcd_proxy_handled_total",
                &["method", "code"],
                "Requests that a member has answered.",
            ),
            dropped: counter(
                "etcd_proxy_dropped_total",
                &["method", "proxying_error"],
                "Requests that reached no member.",
            ),
            times: page.registry.register(
                "etcd_proxy_handling_duration_seconds",
                &["method"],
                &BOUNDS,
                "Time until a member has answered.",
            ),
            page,
        }
    }
}

/// Returns the label for a method. Unknown methods share one label, because clients could otherwise
/// create any number of series.
fn name(method: &Method) -> &'static str {
    let known = [
        Method::GET,
        Method::PUT,
        Method::POST,
        Method::DELETE,
        Method::HEAD,
        Method::OPTIONS,
        Method::PATCH,
    ];
    let names = ["GET", "PUT", "POST", "DELETE", "HEAD", "OPTIONS", "PATCH"];
    known.iter().position(|one| one == method).map_or("other", |at| names[at])
}

impl Metrics {
    pub(super) fn came(&self, method: &Method) {
        self.requests.with(&[name(method)]).increment(1);
    }

    pub(super) fn handled(&self, method: &Method, status: StatusCode, took: Duration) {
        self.handled.with(&[name(method), status.as_str()]).increment(1);
        self.times.with(&[name(method)]).record(took);
    }

    pub(super) fn dropped(&self, method: &Method, why: DropReason) {
        let why = match why {
            DropReason::ZeroEndpoints => "zero_endpoints",
            DropReason::SendingFailed => "failed_sending_request",
        };
        self.dropped.with(&[name(method), why]).increment(1);
    }

    /// Renders the metrics in Prometheus's text format.
    pub(super) fn page(&self) -> String {
        self.page.render()
    }
}
