//! Distributed tracing: the way of a client's call as OpenTelemetry spans.
//!
//! A [`Trace`] belongs to a call, and is there only if the caller's trace is sampled or the call is picked. While the call's
//! task runs, the trace is the thread's [`current`] one. So whatever the call waits for adds its spans without being handed
//! anything:
//!
//! ```text
//! etcdserverpb.KV/Put            the call, from its headers to its status      transport/grpc/call.rs
//! └─ put                         the request, with etcd's name and attributes  transport/grpc/traced.rs
//!    ├─ raft                     until the entry is given to the log           transport/member/propose.rs
//!    ├─ log                      until it is on this member's disk
//!    ├─ commit                   until a majority has it
//!    ├─ apply                    until it is applied
//!    └─ reply                    until the call's thread has the answer
//! ```
//!
//! `ways` knows when an entry passed the actors. `export` sends the spans to a collector.
//!
//! **Invariant**: with tracing off there is no [`Tracer`], and each of these places costs a branch.

mod context;
mod export;
pub mod otlp;
mod trace;
mod ways;

use std::cell::RefCell;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::time::Instant;

use self::context::{Parent, Sampler};
pub use self::export::{ExportError, Options};
use self::export::{Exporter, Queue};
use self::otlp::KeyValue;
pub use self::trace::{Request, Step, Trace};
use self::ways::Ways;

/// Decides which calls are traced, and gathers their spans.
pub struct Tracer {
    sampler: Sampler,
    queue: Queue,
    /// When the entries of traced calls passed the actors.
    pub ways: Ways,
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

/// Begins a step of the current call, if there is a tracer and the call is traced. It ends when it is dropped.
pub fn step(tracer: Option<&Tracer>, name: &'static str) -> Option<Step> {
    let trace = tracer.and_then(|_| current())?;
    Some(trace.step(name, Vec::new()))
}

impl Tracer {
    /// Starts the task that sends spans to the collector, on the runtime of this thread.
    ///
    /// # Errors
    /// The address is not one.
    pub fn start(options: &Options) -> Result<Self, ExportError> {
        let queue = Exporter::start(options)?;
        Ok(Tracer { sampler: Sampler::new(options.per_million), queue, ways: Ways::default() })
    }

    /// Begins the trace of a call to `method`, `package.Service/Method`, unless it is not to be traced. `traceparent` and
    /// `tracestate` are the caller's headers.
    pub fn begin(
        &self,
        method: String,
        traceparent: Option<&str>,
        tracestate: Option<&str>,
    ) -> Option<Arc<Trace>> {
        let parent = traceparent.and_then(Parent::parse);
        let (id, parent) = match parent {
            Some(parent) => (parent.sampled.then_some(parent.trace_id)?, Some(parent.span_id)),
            None => (self.sampler.root()?, None),
        };
        // The state belongs to its parent.
        let state = tracestate.filter(|_| parent.is_some()).unwrap_or_default().to_owned();
        Some(Arc::new(Trace::new(self.queue.clone(), id, parent, state, method)))
    }

    /// Follows the proposal `id` on its way through the log, if the current call is traced.
    pub fn follow(&self, id: u64) -> Option<Followed<'_>> {
        let trace = current()?;
        self.ways.follow(id);
        Some(Followed { tracer: self, id, trace, began: Instant::now() })
    }

    /// Waits until all spans so far are sent, but no longer than `limit`.
    pub async fn flush(&self, limit: Duration) {
        self.queue.flush(limit).await;
    }
}

/// A proposal of a traced call. It is forgotten when this is dropped.
pub struct Followed<'t> {
    tracer: &'t Tracer,
    id: u64,
    trace: Arc<Trace>,
    began: Instant,
}

impl Followed<'_> {
    /// The answer is here: adds the spans of its way.
    pub fn arrived(self) {
        let Some(way) = self.tracer.ways.of(self.id) else { return };
        let index = || vec![KeyValue::int("raft.index", way.index.0 as i64)];
        let mut from = self.began;
        let steps = [
            ("raft", way.appended),
            ("log", way.persisted),
            ("commit", way.committed),
            ("apply", Some(way.applied)),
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

impl Drop for Followed<'_> {
    fn drop(&mut self) {
        self.tracer.ways.forget(self.id);
    }
}
