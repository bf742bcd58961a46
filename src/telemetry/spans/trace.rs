//! Creates the spans of one traced call.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

use opentelemetry::trace::{Span as _, SpanBuilder, Status, TraceContextExt, Tracer as _};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::trace::{SdkTracer, Span};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The instrumentation scopes of spans.
#[derive(Clone)]
pub(super) struct Scopes {
    /// For the spans that etcd has too, under the same names.
    pub etcd: SdkTracer,
    pub quorate: SdkTracer,
}

/// A client's request, under the name and with the attributes that etcd gives it.
#[derive(Clone, Debug)]
pub struct Request {
    pub name: &'static str,
    pub attributes: Vec<KeyValue>,
}

/// The trace of a call.
pub struct Trace {
    scopes: Scopes,
    /// Holds the span of the whole call.
    call: Context,
    /// The call's start on the monotonic and wall clocks. All timestamps derive from it, so a wall
    /// clock jump cannot distort a span.
    began: (Instant, SystemTime),
    /// Holds the request's span, which is the parent of the spans of all steps.
    request: Mutex<Option<Context>>,
    /// The text of the error that the client gets.
    message: Mutex<String>,
}

impl Trace {
    pub(super) fn new(scopes: Scopes, call: Span) -> Self {
        Trace {
            scopes,
            call: Context::new().with_span(call),
            began: (Instant::now(), SystemTime::now()),
            request: Mutex::default(),
            message: Mutex::default(),
        }
    }

    /// Names the call: `package.Service/Method`, and the address at which it arrived.
    pub fn describe(&self, method: String, server: Option<SocketAddr>) {
        let call = self.call.span();
        call.update_name(method.clone());
        call.set_attribute(KeyValue::new("rpc.method", method));
        call.set_attribute(KeyValue::new("rpc.system.name", "grpc"));
        if let Some(server) = server {
            let address = server.ip().to_canonical().to_string();
            call.set_attribute(KeyValue::new("server.address", address));
            call.set_attribute(KeyValue::new("server.port", i64::from(server.port())));
        }
    }

    /// Starts the request's span, once the request has been admitted. If `request` is `None`, steps
    /// become children of the call's span.
    pub fn ask(&self, request: Option<Request>) {
        *self.request.lock() = request.map(|Request { name, attributes }| {
            let span = self.span(name, attributes, Instant::now());
            self.call.with_span(self.scopes.etcd.build_with_context(span, &self.call))
        });
    }

    /// Begins a step of the call.
    pub fn step(self: &Arc<Self>, name: &'static str, attributes: Vec<KeyValue>) -> Step {
        Step { trace: self.clone(), began: Instant::now(), request: Request { name, attributes } }
    }

    /// Adds the span of a step that has already finished.
    pub fn add(&self, name: &'static str, attributes: Vec<KeyValue>, from: Instant, to: Instant) {
        let request = self.request.lock();
        let parent = request.as_ref().unwrap_or(&self.call);
        let span = self.span(name, attributes, from);
        self.scopes.quorate.build_with_context(span, parent).end_with_timestamp(self.wall_time(to));
    }

    /// Records the error message that the client gets.
    pub fn failed(&self, message: &str) {
        message.clone_into(&mut self.message.lock());
    }

    /// Ends the call with the name of its gRPC status code. `is_fault` marks the span as a server
    /// error.
    pub fn end(&self, code: &'static str, is_fault: bool) {
        let now = self.wall_time(Instant::now());
        if let Some(request) = self.request.lock().take() {
            request.span().end_with_timestamp(now);
        }
        let call = self.call.span();
        call.set_attribute(KeyValue::new("rpc.response.status_code", code));
        if is_fault {
            call.set_status(Status::error(std::mem::take(&mut *self.message.lock())));
        }
        call.end_with_timestamp(now);
    }

    fn span(&self, name: &'static str, attributes: Vec<KeyValue>, from: Instant) -> SpanBuilder {
        SpanBuilder::from_name(name)
            .with_attributes(attributes)
            .with_start_time(self.wall_time(from))
    }

    fn wall_time(&self, at: Instant) -> SystemTime {
        let (instant, wall) = self.began;
        wall + at.saturating_duration_since(instant)
    }
}

/// A step in progress. Its span ends on drop.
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
