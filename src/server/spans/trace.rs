//! The trace of a call: makes its spans.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::context::span_id;
use super::export::Queue;
use super::otlp::{KeyValue, Kind, Scope, Span, SpanId, Status, TraceId};

/// A client's request, under the name and with the attributes that etcd gives it.
#[derive(Clone, Debug)]
pub struct Request {
    pub name: &'static str,
    pub attributes: Vec<KeyValue>,
}

/// The trace of a call.
pub struct Trace {
    queue: Queue,
    id: TraceId,
    /// The caller's span.
    parent: Option<SpanId>,
    state: String,
    /// `package.Service/Method`.
    method: String,
    call: SpanId,
    began: Instant,
    began_unix: Duration,
    /// Beside its span's ID and begin. The spans of all steps are below it.
    request: Mutex<Option<(SpanId, Instant, Request)>>,
    /// The text of the error that the client gets.
    message: Mutex<String>,
}

impl Trace {
    pub(super) fn new(
        queue: Queue,
        id: TraceId,
        parent: Option<SpanId>,
        state: String,
        method: String,
    ) -> Self {
        Trace {
            queue,
            id,
            parent,
            state,
            method,
            call: span_id(),
            began: Instant::now(),
            began_unix: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default(),
            request: Mutex::default(),
            message: Mutex::default(),
        }
    }

    /// Notes that the request is admitted and its work begins. Without `request`, all steps belong to the call.
    pub fn ask(&self, request: Option<Request>) {
        *self.request.lock() = request.map(|request| (span_id(), Instant::now(), request));
    }

    /// Begins a step of the call.
    pub fn step(self: &Arc<Self>, name: &'static str, attributes: Vec<KeyValue>) -> Step {
        Step { trace: self.clone(), began: Instant::now(), request: Request { name, attributes } }
    }

    /// Adds a step that is over.
    pub fn add(&self, name: &'static str, attributes: Vec<KeyValue>, from: Instant, to: Instant) {
        let parent = self.request.lock().as_ref().map_or(self.call, |(id, _, _)| *id);
        let span = self.span(span_id(), Some(parent), Kind::Internal, name, from, to);
        self.queue.push(Scope::Quorate, Span { attributes, ..span });
    }

    /// Notes the text of the error that the client gets.
    pub fn failed(&self, message: &str) {
        message.clone_into(&mut self.message.lock());
    }

    /// Ends the call with the name of its gRPC status. `is_fault`: the server is to blame.
    pub fn end(&self, code: &'static str, is_fault: bool) {
        let now = Instant::now();
        if let Some((id, began, request)) = self.request.lock().take() {
            let Request { name, attributes } = request;
            let span = self.span(id, Some(self.call), Kind::Internal, name, began, now);
            self.queue.push(Scope::Etcd, Span { attributes, ..span });
        }
        let span = self.span(self.call, self.parent, Kind::Server, &self.method, self.began, now);
        let attributes = vec![
            KeyValue::text("rpc.method", self.method.clone()),
            KeyValue::text("rpc.system.name", "grpc"),
            KeyValue::text("rpc.response.status_code", code),
        ];
        let message = std::mem::take(&mut *self.message.lock());
        let status = is_fault.then(|| Status::error(message));
        self.queue.push(Scope::Quorate, Span { attributes, status, ..span });
    }

    fn span(
        &self,
        id: SpanId,
        parent: Option<SpanId>,
        kind: Kind,
        name: &str,
        from: Instant,
        to: Instant,
    ) -> Span {
        let unix_ns = |at: Instant| {
            let since = self.began_unix + at.saturating_duration_since(self.began);
            since.as_nanos() as u64
        };
        Span {
            trace_id: self.id.to_vec(),
            span_id: id.to_vec(),
            trace_state: self.state.clone(),
            parent_span_id: parent.map_or_else(Vec::new, |id| id.to_vec()),
            name: name.to_owned(),
            kind: kind as i32,
            start_time_unix_nano: unix_ns(from),
            end_time_unix_nano: unix_ns(to),
            attributes: Vec::new(),
            status: None,
            // Sampled.
            flags: 1,
        }
    }
}

/// A step under way; it ends when this is dropped.
pub struct Step {
    trace: Arc<Trace>,
    began: Instant,
    request: Request,
}

impl Drop for Step {
    fn drop(&mut self) {
        let attributes = std::mem::take(&mut self.request.attributes);
        self.trace.add(self.request.name, attributes, self.began, Instant::now());
    }
}
