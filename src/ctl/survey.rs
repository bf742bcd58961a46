//! Builds the connection target for commands that query every member of a cluster.

use std::time::Duration;

use clap::Args;
use quorate_client::{Endpoint, Options};
use quorate_health::Target;

use crate::failure::Failure;
use crate::globals::Globals;

#[derive(Args, Clone, Debug)]
pub struct MetricsUrls {
    /// Metrics URLs, in any order, for etcd members that run with --listen-client-http-urls
    #[arg(long, value_name = "strings", value_delimiter = ',', value_parser = metrics_url)]
    pub metrics_urls: Vec<Endpoint>,
}

fn metrics_url(text: &str) -> Result<Endpoint, String> {
    let text = text.trim().trim_end_matches('/');
    text.strip_suffix("/metrics").unwrap_or(text).parse::<Endpoint>().map_err(|it| it.to_string())
}

/// # Errors
/// If an endpoint or a TLS file is invalid.
pub fn target(
    globals: &Globals,
    metrics: MetricsUrls,
    call_timeout: Duration,
) -> Result<Target, Failure> {
    let options = Options { call_timeout: Some(call_timeout), ..globals.access()?.options };
    target_with(globals, options, metrics)
}

/// Like [`target`], but each survey lets the members prove a write on their disks.
pub fn probing_target(globals: &Globals, metrics: MetricsUrls) -> Result<Target, Failure> {
    let call_timeout = Some(globals.command_timeout);
    let mut options = Options { call_timeout, ..globals.access()?.options };
    options.headers.insert(quorate_proto::PROBE_DISKS, http::HeaderValue::from_static("true"));
    target_with(globals, options, metrics)
}

fn target_with(
    globals: &Globals,
    options: Options,
    metrics: MetricsUrls,
) -> Result<Target, Failure> {
    let endpoints = globals.endpoints()?.into_iter().map(|server| server.endpoint).collect();
    Target::new(options, endpoints, metrics.metrics_urls)
        .map_err(|error| Failure::arguments(error.to_string()))
}
