//! Sends spans to a collector in batches, as etcd does: OTLP over gRPC in clear text.
//!
//! Nothing waits for the collector. Spans that find no room in the queue, or that the collector does not take, are lost, and a
//! line in the log says how many.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_client::{CallError, Client, Dialer, Endpoint, Method};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use super::otlp::{
    EXPORT, ExportRequest, ExportResponse, KeyValue, Resource, ResourceSpans, Scope, ScopeSpans,
    Span,
};
use crate::logging::seldom::Seldom;

/// Spans that wait at most, and that are sent together at most.
const QUEUE: usize = 2048;
const BATCH: usize = 512;
/// The longest time that a span waits for others.
const DELAY: Duration = Duration::from_secs(5);
/// How long the collector may take.
const PATIENCE: Duration = Duration::from_secs(10);
/// Between two lines about lost spans.
const QUIET: Duration = Duration::from_secs(60);

/// The collector, and the names of this member in its spans.
#[derive(Clone, Debug)]
pub struct Options {
    /// The collector, in any form of an [`Endpoint`].
    pub address: String,
    pub service_name: String,
    /// Left out if it is empty.
    pub instance_id: String,
    /// Calls without a caller's trace that begin a trace, of a million.
    pub per_million: u64,
}

/// Why there is no tracing.
#[derive(thiserror::Error, Debug)]
#[error("--distributed-tracing-address: {address:?} is not an address such as localhost:4317")]
pub struct ExportError {
    address: String,
}

enum Item {
    Span(Scope, Span),
    /// To be answered when everything before it is sent.
    Flush(oneshot::Sender<()>),
}

/// The way to the exporter.
#[derive(Clone)]
pub struct Queue {
    items: mpsc::Sender<Item>,
    lost: Arc<AtomicU64>,
}

impl Queue {
    pub(super) fn push(&self, scope: Scope, span: Span) {
        if self.items.try_send(Item::Span(scope, span)).is_err() {
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) async fn flush(&self, limit: Duration) {
        let (reply, sent) = oneshot::channel();
        let flushing = async {
            if self.items.send(Item::Flush(reply)).await.is_ok() {
                // It ends without an answer only with the exporter.
                sent.await.ok();
            }
        };
        if timeout(limit, flushing).await.is_err() {
            tracing::warn!("stopped without sending the last spans");
        }
    }
}

/// Owns the connection to the collector.
pub(super) struct Exporter {
    items: mpsc::Receiver<Item>,
    lost: Arc<AtomicU64>,
    address: String,
    resource: Resource,
    collector: Client,
    line: Seldom,
}

impl Exporter {
    /// Starts the exporter's task.
    ///
    /// # Errors
    /// The address is not one.
    pub fn start(options: &Options) -> Result<Queue, ExportError> {
        let Options { address, service_name, instance_id, .. } = options;
        // Without a port, gRPC dials 443.
        let endpoint = address.parse().or_else(|_| format!("{address}:443").parse());
        let endpoint: Endpoint = endpoint.map_err(|_| ExportError { address: address.clone() })?;
        let options = quorate_client::Options { dial_timeout: PATIENCE, ..Default::default() };
        let dialer = Dialer::new(options).expect("no file is read without TLS");
        let mut attributes = vec![KeyValue::text("service.name", service_name.clone())];
        if !instance_id.is_empty() {
            attributes.push(KeyValue::text("service.instance.id", instance_id.clone()));
        }
        let (sender, items) = mpsc::channel(QUEUE);
        let queue = Queue { items: sender, lost: Arc::default() };
        let exporter = Exporter {
            items,
            lost: queue.lost.clone(),
            address: address.clone(),
            resource: Resource { attributes },
            collector: Client::new(dialer, vec![endpoint]),
            line: Seldom::every(QUIET),
        };
        tokio::spawn(exporter.run());
        Ok(queue)
    }

    async fn run(mut self) {
        while let Some(first) = self.items.recv().await {
            let (spans, flushed) = self.gather(first).await;
            if !spans.is_empty() {
                self.send(spans).await;
            }
            if let Some(flushed) = flushed {
                // The caller may have given up.
                flushed.send(()).ok();
            }
        }
    }

    /// Everything that comes within the delay, until a batch is full or a flush is asked for.
    async fn gather(&mut self, first: Item) -> (Vec<(Scope, Span)>, Option<oneshot::Sender<()>>) {
        let until = Instant::now() + DELAY;
        let mut spans = Vec::new();
        let mut next = Some(first);
        while let Some(item) = next {
            match item {
                Item::Span(scope, span) => spans.push((scope, span)),
                Item::Flush(reply) => return (spans, Some(reply)),
            }
            if spans.len() == BATCH {
                break;
            }
            next = timeout_at(until, self.items.recv()).await.ok().flatten();
        }
        (spans, None)
    }

    async fn send(&self, spans: Vec<(Scope, Span)>) {
        let count = spans.len() as u64;
        let result = timeout(PATIENCE, self.call(request(&self.resource, spans))).await;
        let error = match result {
            Ok(Ok(ExportResponse { partial_success: Some(partial) }))
                if partial.rejected_spans > 0 =>
            {
                self.lost.fetch_add(partial.rejected_spans as u64, Ordering::Relaxed);
                partial.error_message
            }
            Ok(Ok(_)) => String::new(),
            Ok(Err(error)) => {
                self.lost.fetch_add(count, Ordering::Relaxed);
                error.message()
            }
            Err(_) => {
                self.lost.fetch_add(count, Ordering::Relaxed);
                "no answer in time".to_owned()
            }
        };
        if self.lost.load(Ordering::Relaxed) > 0 && self.line.is_due() {
            let lost = self.lost.swap(0, Ordering::Relaxed);
            tracing::warn!(
                address = self.address,
                lost,
                error,
                "lost spans of distributed tracing"
            );
        }
    }

    async fn call(&self, request: ExportRequest) -> Result<ExportResponse, CallError> {
        const METHOD: Method<ExportRequest, ExportResponse> = Method::new(EXPORT);
        self.collector.call(METHOD, &request).await.map_err(|failed| failed.error)
    }
}

/// The message with these spans, by scope.
fn request(resource: &Resource, spans: Vec<(Scope, Span)>) -> ExportRequest {
    let mut scope_spans = Scope::ALL.map(|scope| (scope, Vec::new()));
    for (scope, span) in spans {
        let (_, of_scope) = scope_spans
            .iter_mut()
            .find(|(known, _)| *known == scope)
            .expect("all scopes are there");
        of_scope.push(span);
    }
    let scope_spans = scope_spans
        .into_iter()
        .filter(|(_, spans)| !spans.is_empty())
        .map(|(scope, spans)| ScopeSpans { scope: Some(scope.message()), spans })
        .collect();
    ExportRequest {
        resource_spans: vec![ResourceSpans { resource: Some(resource.clone()), scope_spans }],
    }
}
