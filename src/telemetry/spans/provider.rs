//! Sets up the OpenTelemetry SDK as etcd does: parent-based sampling, batches, and OTLP over gRPC.
//!
//! No call waits for the collector. Spans that find the SDK's queue full, or that the collector does not take in time,
//! are lost. The log tells of failed exports and of the first overflow, not of spans that a collector rejects in part.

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

/// How long an attempt may take, and for how long a batch is retried.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Between two lines about lost spans.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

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
pub enum ExportError {
    #[error("--distributed-tracing-address: {0:?} is not an address such as localhost:4317")]
    Address(String),
    #[error("cannot set up distributed tracing: {0}")]
    Exporter(#[from] ExporterBuildError),
}

/// Starts the SDK's batching thread. The connection to the collector runs on the runtime of this thread.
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

/// A channel that connects at its first use, with the resolver and the address forms of every other dial.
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
    /// Since the last line in the log.
    lost: AtomicUsize,
}

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        static LINE: Seldom = Seldom::every(LOG_INTERVAL);
        let (otlp, count) = (self.otlp.clone(), batch.len());
        // The SDK's thread may outlive the runtime, and would panic if it polled a timer then.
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
        // All that the SDK does with an error is to log it, for every batch.
        Ok(())
    }
}
