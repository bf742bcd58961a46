//! Counts gRPC calls.

use std::ops::Deref;
use std::sync::OnceLock;
use std::time::Instant;

use metrics::{Counter, Histogram};
use quorate_proto::methods::Service;
use tonic::Code;

pub use quorate_proto::CODES;
pub use quorate_proto::methods::{CallType, Method};

use super::Metrics;

/// Whether a method's series exist from the start. The others appear with their first call.
fn is_shown_at_start(method: Method) -> bool {
    method.service().name().starts_with("etcdserverpb.") || method.service() == Service::Health
}

struct MethodMetrics {
    started: Counter,
    received: Counter,
    sent: Counter,
    /// The counters by code.
    handled: [Counter; CODES.len()],
    /// Set once calls are timed.
    seconds: OnceLock<Histogram>,
    until_sent: OnceLock<Histogram>,
}

/// The metric handles of all gRPC methods.
pub(super) struct Table {
    /// The handles by method.
    methods: [OnceLock<MethodMetrics>; Method::ALL.len()],
    /// Set if calls are timed.
    timed: OnceLock<()>,
}

impl Default for Table {
    fn default() -> Self {
        Table { methods: std::array::from_fn(|_| OnceLock::new()), timed: OnceLock::new() }
    }
}

impl Metrics {
    /// Enables latency histograms for all gRPC calls, for the setting `metrics=extensive`. Called
    /// once at startup.
    pub fn time_grpc_calls(&self) {
        for method in Method::ALL.iter().filter(|m| is_shown_at_start(**m)) {
            self.method_seconds(*method);
        }
        self.grpc.timed.get_or_init(|| ());
    }

    /// Creates the series of the methods that are exported from the start.
    pub(super) fn touch_grpc(&self) {
        for method in Method::ALL.iter().filter(|m| is_shown_at_start(**m)) {
            self.method(*method);
        }
    }

    fn method(&self, method: Method) -> &MethodMetrics {
        self.grpc.methods[method as usize].get_or_init(|| {
            let (service, name, stream) = method.parts();
            let labels = [stream.label(), service, name];
            MethodMetrics {
                started: self.grpc_started.with(&labels),
                received: self.grpc_received.with(&labels),
                sent: self.grpc_sent.with(&labels),
                handled: CODES
                    .map(|code| self.grpc_handled.with(&[stream.label(), service, name, code])),
                seconds: OnceLock::new(),
                until_sent: OnceLock::new(),
            }
        })
    }

    /// `quorate_request_duration_seconds` of a method, unless its calls stay open by design.
    pub fn response_seconds(&self, method: Method) -> Option<&Histogram> {
        let ends = method == Method::RangeStream || !(method.is_stream() || method.waits());
        let series = || self.response_duration.with(&[method.parts().1]);
        ends.then(|| self.method(method).until_sent.get_or_init(series))
    }

    fn method_seconds(&self, method: Method) -> &Histogram {
        self.method(method).seconds.get_or_init(|| {
            let (service, name, stream) = method.parts();
            self.grpc_handling_seconds.with(&[stream.label(), service, name])
        })
    }
}

/// A gRPC call that is being served, from its headers to its status.
///
/// The value lives as long as the call: in the future of a unary call, or in the response stream of
/// a streaming call. If it is dropped before [`GrpcCall::finish`], the client has abandoned the
/// call, which counts as `Canceled`.
#[must_use = "the call ends when this is dropped"]
pub struct GrpcCall<M: Deref<Target = Metrics> = &'static Metrics> {
    metrics: M,
    method: Method,
    /// The start of the call, if calls are timed.
    started: Option<Instant>,
    code: Code,
    /// False for an internal call that is part of another call.
    counted: bool,
    done: Option<OnDone>,
}

/// A callback that receives the call's final status code.
type OnDone = Box<dyn FnOnce(Code) + Send + Sync>;

impl<M: Deref<Target = Metrics>> GrpcCall<M> {
    /// Counts a call as started.
    pub fn start(method: Method, metrics: M) -> Self {
        metrics.method(method).started.increment(1);
        let started = metrics.grpc.timed.get().map(|()| Instant::now());
        GrpcCall { metrics, method, started, code: Code::Cancelled, counted: true, done: None }
    }

    /// Starts an internal call that the server makes as part of another call. No client has called
    /// the method, so nothing is counted.
    pub fn step(method: Method, metrics: M) -> Self {
        GrpcCall {
            metrics,
            method,
            started: None,
            code: Code::Cancelled,
            counted: false,
            done: None,
        }
    }

    /// Whether this call comes from a client, rather than being part of another call.
    pub fn is_counted(&self) -> bool {
        self.counted
    }

    pub fn method(&self) -> Method {
        self.method
    }

    /// Counts a message from the client; `bytes` is its encoded length without the frame's header.
    pub fn received(&self, bytes: usize) {
        if !self.counted {
            return;
        }
        self.metrics.method(self.method).received.increment(1);
        self.metrics.client_received_bytes.increment(bytes as u64);
    }

    /// Returns a separate handle for counting received messages, for use by the task that reads
    /// them.
    pub fn receiver(&self) -> ReceivedCounter<M>
    where
        M: Clone,
    {
        ReceivedCounter {
            metrics: self.metrics.clone(),
            method: self.method,
            counted: self.counted,
        }
    }

    /// Counts a message to the client; `bytes` as in [`GrpcCall::received`].
    pub fn sent(&self, bytes: usize) {
        self.sent_many(1, bytes);
    }

    /// Counts `messages` sent to the client, with `bytes` as their total size.
    pub fn sent_many(&self, messages: usize, bytes: usize) {
        if !self.counted {
            return;
        }
        self.metrics.method(self.method).sent.increment(messages as u64);
        self.metrics.client_sent_bytes.increment(bytes as u64);
    }

    /// Registers `done` to run when the call ends, even if the client cancels it. Callbacks run in
    /// the order of registration.
    pub fn when_done(&mut self, done: OnDone) {
        self.done = Some(match self.done.take() {
            None => done,
            Some(first) => Box::new(move |code| {
                first(code);
                done(code);
            }),
        });
    }

    /// Ends the call with the status that the client gets.
    pub fn finish(mut self, code: Code) {
        self.code = code;
    }
}

impl<M: Deref<Target = Metrics>> Drop for GrpcCall<M> {
    fn drop(&mut self) {
        if !self.counted {
            return;
        }
        self.metrics.method(self.method).handled[self.code as usize].increment(1);
        if let Some(started) = self.started {
            self.metrics.method_seconds(self.method).record(started.elapsed().as_secs_f64());
        }
        if let Some(done) = self.done.take() {
            done(self.code);
        }
    }
}

/// Counts the messages that a streaming call receives.
pub struct ReceivedCounter<M: Deref<Target = Metrics> = &'static Metrics> {
    metrics: M,
    method: Method,
    counted: bool,
}

impl<M: Deref<Target = Metrics>> ReceivedCounter<M> {
    /// Counts a message; `bytes` as in [`GrpcCall::received`].
    pub fn count(&self, bytes: usize) {
        if !self.counted {
            return;
        }
        self.metrics.method(self.method).received.increment(1);
        self.metrics.client_received_bytes.increment(bytes as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(page: &str, series: &str) -> Option<f64> {
        let line =
            page.lines().find(|l| l.strip_prefix(series).is_some_and(|r| r.starts_with(' ')))?;
        line.rsplit_once(' ')?.1.parse().ok()
    }

    #[test]
    fn a_finished_call_is_counted_with_its_messages_and_code() {
        let metrics = Metrics::new();
        let call = GrpcCall::start(Method::Range, &metrics);
        call.received(10);
        call.sent(25);
        call.finish(Code::Ok);
        let page = metrics.render();
        let labels = "grpc_method=\"Range\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";
        for (series, expected) in [
            (format!("grpc_server_started_total{{{labels}}}"), 1.0),
            (format!("grpc_server_msg_received_total{{{labels}}}"), 1.0),
            (format!("grpc_server_msg_sent_total{{{labels}}}"), 1.0),
            (format!("grpc_server_handled_total{{grpc_code=\"OK\",{labels}}}"), 1.0),
            (format!("grpc_server_handled_total{{grpc_code=\"Canceled\",{labels}}}"), 0.0),
            ("etcd_network_client_grpc_received_bytes_total".into(), 10.0),
            ("etcd_network_client_grpc_sent_bytes_total".into(), 25.0),
        ] {
            assert_eq!(value(&page, &series), Some(expected), "{series}");
        }
        assert!(!page.contains("grpc_server_handling_seconds"), "calls are not timed by default");
    }

    #[test]
    fn a_dropped_call_was_canceled_and_a_lock_appears_with_its_first_call() {
        let metrics = Metrics::new();
        assert!(!metrics.render().contains("v3lockpb.Lock"));
        drop(GrpcCall::start(Method::Lock, &metrics));
        let page = metrics.render();
        let labels = "grpc_method=\"Lock\",grpc_service=\"v3lockpb.Lock\",grpc_type=\"unary\"";
        let series = format!("grpc_server_handled_total{{grpc_code=\"Canceled\",{labels}}}");
        assert_eq!(value(&page, &series), Some(1.0));
        assert!(!page.contains("v3electionpb.Election"));
    }

    #[test]
    fn a_step_of_another_call_is_not_counted() {
        let metrics = Metrics::new();
        metrics.time_grpc_calls();
        let step = GrpcCall::step(Method::Txn, &metrics);
        step.received(10);
        step.receiver().count(10);
        step.sent(10);
        assert!(!step.is_counted());
        step.finish(Code::Ok);
        let page = metrics.render();
        let labels = "grpc_method=\"Txn\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";
        for series in [
            format!("grpc_server_started_total{{{labels}}}"),
            format!("grpc_server_msg_received_total{{{labels}}}"),
            format!("grpc_server_msg_sent_total{{{labels}}}"),
            format!("grpc_server_handled_total{{grpc_code=\"OK\",{labels}}}"),
            format!("grpc_server_handling_seconds_count{{{labels}}}"),
            "etcd_network_client_grpc_received_bytes_total".into(),
            "etcd_network_client_grpc_sent_bytes_total".into(),
        ] {
            assert_eq!(value(&page, &series), Some(0.0), "{series}");
        }
    }

    #[test]
    fn extensive_metrics_time_calls_and_show_all_methods_at_once() {
        let metrics = Metrics::new();
        metrics.time_grpc_calls();
        GrpcCall::start(Method::Put, &metrics).finish(Code::Unavailable);
        let page = metrics.render();
        let count = |method: &str, service: &str| {
            value(
                &page,
                &format!(
                    "grpc_server_handling_seconds_count{{grpc_method=\"{method}\",grpc_service=\"{service}\",grpc_type=\"unary\"}}"
                ),
            )
        };
        assert_eq!(count("Put", "etcdserverpb.KV"), Some(1.0));
        assert_eq!(count("Range", "etcdserverpb.KV"), Some(0.0));
        assert_eq!(count("Lock", "v3lockpb.Lock"), None);
    }
}
