//! The metrics of the proxy, under etcd's names.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use http::{Method, StatusCode};
use parking_lot::Mutex;

/// The number of histogram buckets. Their upper bounds, in seconds, double from one to the next.
const BUCKETS: usize = 13;
const FIRST_BUCKET: f64 = 0.0005;

/// Why a request was dropped.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum DropReason {
    ZeroEndpoints,
    SendingFailed,
}

#[derive(Default)]
pub(super) struct Metrics(Mutex<Counts>);

#[derive(Default)]
struct Counts {
    requests: BTreeMap<&'static str, u64>,
    handled: BTreeMap<(&'static str, u16), u64>,
    dropped: BTreeMap<(&'static str, DropReason), u64>,
    times: BTreeMap<&'static str, Times>,
}

#[derive(Default)]
struct Times {
    buckets: [u64; BUCKETS],
    count: u64,
    sum: f64,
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
        *self.0.lock().requests.entry(name(method)).or_default() += 1;
    }

    pub(super) fn handled(&self, method: &Method, status: StatusCode, took: Duration) {
        let (method, took) = (name(method), took.as_secs_f64());
        let mut counts = self.0.lock();
        *counts.handled.entry((method, status.as_u16())).or_default() += 1;
        let times = counts.times.entry(method).or_default();
        times.count += 1;
        times.sum += took;
        let mut bound = FIRST_BUCKET;
        for bucket in &mut times.buckets {
            *bucket += u64::from(took <= bound);
            bound *= 2.0;
        }
    }

    pub(super) fn dropped(&self, method: &Method, why: DropReason) {
        *self.0.lock().dropped.entry((name(method), why)).or_default() += 1;
    }

    /// Renders the metrics in Prometheus's text format.
    pub(super) fn page(&self) -> String {
        let counts = self.0.lock();
        let mut page = String::new();
        // Writing into a string cannot fail.
        let head = |page: &mut String, name: &str, kind: &str, help: &str| {
            let _ = writeln!(page, "# HELP {name} {help}\n# TYPE {name} {kind}");
        };
        head(
            &mut page,
            "etcd_proxy_requests_total",
            "counter",
            "Counter requests incoming by method.",
        );
        for (method, count) in &counts.requests {
            let _ = writeln!(page, "etcd_proxy_requests_total{{method=\"{method}\"}} {count}");
        }
        let help = "Counter of requests fully handled (by authoritative servers)";
        head(&mut page, "etcd_proxy_handled_total", "counter", help);
        for ((method, code), count) in &counts.handled {
            let labels = format!("code=\"{code}\",method=\"{method}\"");
            let _ = writeln!(page, "etcd_proxy_handled_total{{{labels}}} {count}");
        }
        let help = "Counter of requests dropped on the proxy.";
        head(&mut page, "etcd_proxy_dropped_total", "counter", help);
        for ((method, why), count) in &counts.dropped {
            let why = match why {
                DropReason::ZeroEndpoints => "zero_endpoints",
                DropReason::SendingFailed => "failed_sending_request",
            };
            let labels = format!("method=\"{method}\",proxying_error=\"{why}\"");
            let _ = writeln!(page, "etcd_proxy_dropped_total{{{labels}}} {count}");
        }
        let name = "etcd_proxy_handling_duration_seconds";
        let help = "Bucketed histogram of handling time of successful events (non-watches), by method (GET/PUT etc.).";
        head(&mut page, name, "histogram", help);
        for (method, times) in &counts.times {
            let mut bound = FIRST_BUCKET;
            for bucket in times.buckets {
                let _ =
                    writeln!(page, "{name}_bucket{{method=\"{method}\",le=\"{bound}\"}} {bucket}");
                bound *= 2.0;
            }
            let Times { count, sum, .. } = times;
            let _ = writeln!(page, "{name}_bucket{{method=\"{method}\",le=\"+Inf\"}} {count}");
            let _ = writeln!(page, "{name}_sum{{method=\"{method}\"}} {sum}");
            let _ = writeln!(page, "{name}_count{{method=\"{method}\"}} {count}");
        }
        page.push_str(&crate::process::page());
        page
    }
}
