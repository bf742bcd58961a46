//! Sets up the OpenTelemetry SDK as etcd does: parent-based sampling, batches, and OTLP over gRPC.
//!
//! No call waits for the collector. Spans are lost if the SDK's queue is full, or if the collector
//! does not accept them in time. Failed exports and the first overflow are logged, but partial
//! rejections by the collector are not.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use opentelemetry::KeyValue;
use opentelemetry_otlp::{ExporterBuildError, RetryPolicy, WithExportConfig, WithTonicConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider, SpanData, SpanExporter};
use quorate_client::{Dialer, Endpoint};
use tokio::runtime::Handle;
use tonic::transport::Channel;

use crate::logging::rate_limit::Seldom;

/// The timeout of one export attempt, and also how long a batch is retried.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// The minimum interval between log lines about lost spans.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The collector's address, and the names that identify this member in its spans.
#[derive(Clone, Debug)]
pub struct Options {
    /// The collector, in any form of an [`Endpoint`].
    pub address: String,
    pub service_name: String,
    /// Left out if it is empty.
    pub instance_id: String,
    /// The sampling rate for calls without a parent trace, per million calls.
    pub per_million: u64,
}

/// Why tracing cannot be set up.
#[derive(thiserror::Error, Debug)]
pub enum ExportError {
    #[error("--distributed-tracing-address: {0:?} is not an address such as localhost:4317")]
    Address(String),
    #[error("cannot set up distributed tracing: {0}")]
    Exporter(#[from] ExporterBuildError),
}

/// Starts the SDK's batching thread. The connection to the collector runs on the runtime of this
/// thread.
pub(super) fn start(options: &Options) -> Result<SdkTracerProvider, ExportError> {
    let Options { address, service_name, instance_id, per_million } = options.clone();
    let mut resource = Resource::builder_empty().with_service_name(service_name);
    if !instance_id.is_empty() {
        resource = resource.with_attribute(KeyValue::new("service.instance.id", instance_id));
    }
    let mut otlp = opentelemetry_otlp::SpanExporter::builder()
        .with_tonic()
        .with_channel(channel(&address)?)
        .with_timeout(EXPORT_TIMEOUT)
        .with_retry_policy(RetryPolicy::recommended().with_max_retries(usize::MAX))
        .build()?;
    otlp.set_resource(&resource.build());
    let exporter = Exporter {
        otlp: Arc::new(otlp),
        runtime: Handle::current(),
        address,
        lost: AtomicUsize::new(0),
    };
    let roots = Sampler::TraceIdRatioBased(per_million as f64 / 1e6);
    Ok(SdkTracerProvider::builder()
        .with_sampler(Sampler::ParentBased(Box::new(roots)))
        .with_batch_exporter(exporter)
        .build())
}

/// Returns a lazily connected channel, with the same resolver and address syntax as all other
/// outgoing connections.
fn channel(address: &str) -> Result<Channel, ExportError> {
    // Without a port, gRPC dials 443.
    let endpoint = address.parse().or_else(|_| format!("{address}:443").parse());
    let endpoint: Endpoint = endpoint.map_err(|_| ExportError::Address(address.into()))?;
    let dialer = Dialer::new(<_>::default()).expect("the default options name no file");
    let channel =
        Channel::builder(endpoint.origin()).connect_timeout(EXPORT_TIMEOUT).timeout(EXPORT_TIMEOUT);
    Ok(channel.connect_with_connector_lazy(tower::service_fn(move |_| {
        let (dialer, endpoint) = (dialer.clone(), endpoint.clone());
        async move { dialer.stream(endpoint).await.map(TokioIo::new) }
    })))
}

/// Runs the OTLP exporter on a runtime, and logs its failures at a limited rate.
#[derive(Debug)]
struct Exporter {
    otlp: Arc<opentelemetry_otlp::SpanExporter>,
    runtime: Handle,
    address: String,
    /// The number of spans lost since the last log line.
    lost: AtomicUsize,
}

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        static LINE: Seldom = Seldom::every(LOG_INTERVAL);
        let (otlp, count) = (self.otlp.clone(), batch.len());
        // The export runs as a task, because the SDK's thread may outlive the runtime, and would
        // then panic on polling a timer.
        let task = self.runtime.spawn(async move {
            // The channel's timeout does not cover the body of a response.
            let limit = 2 * EXPORT_TIMEOUT;
            let exported = tokio::time::timeout(limit, otlp.export(batch)).await;
            exported.unwrap_or(Err(OTelSdkError::Timeout(limit)))
        });
        if let Ok(Err(error)) = task.await {
            self.lost.fetch_add(count, Ordering::Relaxed);
            if LINE.is_due() {
                let (address, lost) = (&self.address, self.lost.swap(0, Ordering::Relaxed));
                tracing::warn!(address, lost, %error, "lost spans of distributed tracing");
            }
        }
        // The error is not returned, because the SDK would only log it, once per batch.
        Ok(())
    }
}
