//! Distributed tracing: records the stages of a client's call as OpenTelemetry spans.
//!
//! A call has a [`Trace`] only if the caller's trace is sampled, or if the member samples the call
//! itself. While the call's task runs, its trace is the thread's [`current`] one, so any code that
//! the call awaits can add spans without being passed the trace:
//!
//! ```text
//! etcdserverpb.KV/Put            the call, from its headers to its status      api/grpc/call.rs
//! └─ put                         the request, with etcd's name and attributes  api/grpc/traced.rs
//!    ├─ raft                     until the entry is handed to the WAL          member/propose.rs
//!    ├─ log                      until the entry is on this member's disk
//!    ├─ commit                   until a majority has the entry
//!    ├─ apply                    until the entry is applied
//!    └─ reply                    until the call's thread has the response
//! ```
//!
//! `entry_timings` records when an entry reached each stage. The OpenTelemetry SDK, which
//! `provider` sets up, samples the calls and exports their spans to a collector.
//!
//! **Invariant**: with tracing off there is no [`Tracer`], and each instrumentation point costs one
//! branch.

mod entry_timings;
mod provider;
mod trace;

use std::cell::RefCell;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use http::HeaderMap;
pub use opentelemetry::KeyValue;
use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::{Span as _, SpanBuilder, SpanKind, Tracer as _, TracerProvider};
use opentelemetry::{Context, InstrumentationScope};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracerProvider;
use tokio::time::Instant;

use self::entry_timings::EntryTimings;
pub use self::provider::{ExportError, Options};
use self::trace::Scopes;
pub use self::trace::{Request, Step, Trace};

/// Decides which calls are traced, and gathers their spans.
pub struct Tracer {
    provider: SdkTracerProvider,
    scopes: Scopes,
    /// Whether calls without a parent trace can be sampled.
    samples_roots: bool,
    /// When the entries of traced calls reached each stage.
    pub entry_timings: EntryTimings,
}

thread_local! {
    static CURRENT: RefCell<Option<Arc<Trace>>> = const { RefCell::new(None) };
}

/// The trace of the task that this thread is running.
pub fn current() -> Option<Arc<Trace>> {
    CURRENT.with_borrow(Clone::clone)
}

/// Runs `work` with `trace` as the current one.
pub async fn within<F: Future>(trace: Option<&Arc<Trace>>, work: F) -> F::Output {
    let mut work = pin!(work);
    std::future::poll_fn(|cx| {
        let Some(trace) = trace else { return work.as_mut().poll(cx) };
        let before = CURRENT.replace(Some(trace.clone()));
        let polled: Poll<F::Output> = work.as_mut().poll(cx);
        CURRENT.set(before);
        polled
    })
    .await
}

/// Starts a child span of the current call, if there is a tracer and the call is traced. The span
/// ends on drop.
pub fn step(tracer: Option<&Tracer>, name: &'static str) -> Option<Step> {
    let trace = tracer.and_then(|_| current())?;
    Some(trace.step(name, Vec::new()))
}

impl Tracer {
    /// Starts exporting spans to the collector, on this thread's runtime.
    ///
    /// # Errors
    /// If the collector's address is invalid.
    pub fn start(options: &Options) -> Result<Self, ExportError> {
        let provider = provider::start(options)?;
        let own = InstrumentationScope::builder("quorate").with_version(env!("CARGO_PKG_VERSION"));
        let scopes = Scopes {
            etcd: provider.tracer("go.etcd.io/etcd"),
            quorate: provider.tracer_with_scope(own.build()),
        };
        Ok(Tracer {
            provider,
            scopes,
            samples_roots: options.per_million > 0,
            entry_timings: EntryTimings::default(),
        })
    }

    /// Starts the trace of a call with these headers, if it is sampled. [`Trace::describe`] names
    /// it afterwards, so that unsampled calls do not pay for building a name.
    pub fn begin(&self, headers: &HeaderMap) -> Option<Arc<Trace>> {
        if !self.samples_roots && !headers.contains_key("traceparent") {
            return None;
        }
        let parent =
            TraceContextPropagator::new().extract_with_context(&Context::new(), &Headers(headers));
        let call = SpanBuilder::from_name("").with_kind(SpanKind::Server);
        let call = self.scopes.quorate.build_with_context(call, &parent);
        call.is_recording().then(|| Arc::new(Trace::new(self.scopes.clone(), call)))
    }

    /// Tracks proposal `id` through the raft log, if the current call is traced.
    pub fn follow(&self, id: u64) -> Option<TracedProposal<'_>> {
        let trace = current()?;
        self.entry_timings.follow(id);
        Some(TracedProposal { tracer: self, id, trace, began: Instant::now() })
    }

    /// Ends tracing, and waits until all spans so far are sent, but no longer than `limit`.
    pub async fn shutdown(&self, limit: Duration) {
        let provider = self.provider.clone();
        let sent = tokio::task::spawn_blocking(move || provider.shutdown_with_timeout(limit)).await;
        if !matches!(sent, Ok(Ok(()))) {
            tracing::warn!("stopped without sending the last spans");
        }
    }
}

struct Headers<'h>(&'h HeaderMap);

impl Extractor for Headers<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(http::HeaderName::as_str).collect()
    }
}

/// A proposal of a traced call. Tracking stops on drop.
pub struct TracedProposal<'t> {
    tracer: &'t Tracer,
    id: u64,
    trace: Arc<Trace>,
    began: Instant,
}

impl TracedProposal<'_> {
    /// Adds a span for each stage of the proposal. Call this when its result arrives.
    pub fn arrived(self) {
        let Some(timing) = self.tracer.entry_timings.of(self.id) else { return };
        let index = || vec![KeyValue::new("raft.index", timing.index.0 as i64)];
        let mut from = self.began;
        let steps = [
            ("raft", timing.appended),
            ("log", timing.persisted),
            ("commit", timing.committed),
            ("apply", Some(timing.applied)),
            ("reply", Some(Instant::now())),
        ];
        for (name, reached) in steps {
            // A follower may learn that an entry is committed before it has the entry on disk.
            let Some(to) = reached.map(|at| at.max(from)) else { continue };
            self.trace.add(name, index(), from, to);
            from = to;
        }
    }
}

impl Drop for TracedProposal<'_> {
    fn drop(&mut self) {
        self.tracer.entry_timings.forget(self.id);
    }
}
