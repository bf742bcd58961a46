//! The proxy's HTTP endpoints for metrics and health.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use prost::Message;
use quorate_client::{Client, Endpoint, methods};
use quorate_proto::etcdserverpb::{
    RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
};
use tokio::time::timeout;

use super::cache::Cache;
use super::metrics::Metrics;
use super::namespace::Namespace;
use super::upstream::Upstreams;
use crate::web::body::Body;
use crate::web::http1_client::{Http1Client, Http1Error};
use crate::web::status::AUTH_REFUSALS;
use crate::web::text;

/// The content type of Prometheus's text format.
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";
const PLAIN: &str = "text/plain; charset=utf-8";
/// A member that does not answer a read in this time is not healthy.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Pages {
    /// Whether to use TLS for member endpoints that have no scheme.
    pub(crate) speaks_tls: bool,
    pub(crate) plain: Http1Client,
    /// A client for the proxy's own advertised address, or `None` if there is no usable one.
    pub(crate) own: Option<Client>,
    pub(crate) namespace: Namespace,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) cache: Arc<Cache>,
}

impl Pages {
    pub(crate) async fn answer<B>(
        &self,
        request: &Request<B>,
        upstreams: &Upstreams,
    ) -> Response<Body> {
        match request.uri().path() {
            "/metrics" => self.any_metrics(upstreams).await,
            "/proxy/metrics" => text(StatusCode::OK, METRICS, self.metrics.page(self.cache.len())),
            "/health" | "/proxy/health" if request.method() != Method::GET => {
                let mut response =
                    text(StatusCode::METHOD_NOT_ALLOWED, PLAIN, "Method Not Allowed\n");
                response.headers_mut().insert(header::ALLOW, http::HeaderValue::from_static("GET"));
                response
            }
            "/health" => health(
                read(&upstreams.client(), &self.namespace.key(&Bytes::from("a"))).await.err(),
            ),
            "/proxy/health" => health(self.own_health().await.err()),
            _ => text(StatusCode::NOT_FOUND, PLAIN, "404 page not found\n"),
        }
    }

    /// Returns the metrics of a random member that responds.
    async fn any_metrics(&self, upstreams: &Upstreams) -> Response<Body> {
        let mut endpoints: Vec<Endpoint> = upstreams.client().endpoints().cloned().collect();
        fastrand::shuffle(&mut endpoints);
        for endpoint in endpoints {
            let error = match timeout(METRICS_TIMEOUT, self.member_metrics(&endpoint)).await {
                Ok(Ok(page)) => return page,
                Ok(Err(error)) => error.to_string(),
                Err(late) => late.to_string(),
            };
            tracing::warn!(%endpoint, error, "cannot read the metrics of a member");
        }
        text(StatusCode::INTERNAL_SERVER_ERROR, PLAIN, "Internal server error\n")
    }

    async fn member_metrics(&self, endpoint: &Endpoint) -> Result<Response<Body>, Http1Error> {
        let member = match endpoint.to_string() {
            url if url.contains("://") => url,
            bare if self.speaks_tls => format!("https://{bare}"),
            bare => format!("http://{bare}"),
        };
        let mut request = Request::new(Body::empty());
        *request.uri_mut() = http::Uri::from_static("/metrics");
        let reply = self.plain.send(&member, request).await?;
        let status = reply.status();
        Ok(text(status, METRICS, reply.into_body().collect().await?.to_bytes()))
    }

    /// Checks that clients can read and watch through the proxy's own address.
    async fn own_health(&self) -> Result<(), String> {
        let own = self.own.as_ref().ok_or("no connection to proxy")?;
        read(own, &Bytes::from("a")).await?;
        timeout(WATCH_TIMEOUT, watch(own)).await.map_err(|_| "WATCH TIMEOUT".to_owned())?
    }
}

/// Reads a key as a health check. An auth error counts as healthy, because the cluster responded.
async fn read(client: &Client, key: &Bytes) -> Result<(), String> {
    let request = RangeRequest { key: key.clone(), ..RangeRequest::default() };
    // After a timeout, the client tries another member. If more than half of the members hang,
    // there is no quorum.
    for _ in 0..=client.endpoints().len() / 2 {
        match timeout(READ_TIMEOUT, client.call(methods::RANGE, &request)).await {
            Ok(Err(error)) if !AUTH_REFUSALS.contains(&&*error.error.message()) => {
                return Err(format!("GET ERROR:{error}"));
            }
            Ok(_) => return Ok(()),
            Err(_) => {}
        }
    }
    Err("GET ERROR:context deadline exceeded".to_owned())
}

/// Waits for the first response to a watch.
async fn watch(client: &Client) -> Result<(), String> {
    let failed = |error: &dyn std::fmt::Display| format!("WATCH ERROR:{error}");
    let mut stream = client.stream(methods::WATCH).await.map_err(|error| failed(&error))?;
    let create = WatchCreateRequest { key: "a".into(), ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    stream.send_message(&request).map_err(|error| failed(&error))?;
    let message = stream.next().await.map_err(|error| failed(&error))?;
    WatchResponse::decode(message).map(|_| ()).map_err(|error| failed(&error))
}

/// Builds the response to a health check. `reason` is set if the check failed.
fn health(reason: Option<String>) -> Response<Body> {
    let status = match reason {
        None => StatusCode::OK,
        Some(_) => StatusCode::SERVICE_UNAVAILABLE,
    };
    let page = serde_json::json!({
        "health": if reason.is_none() { "true" } else { "false" },
        "reason": reason.unwrap_or_default(),
    });
    text(status, PLAIN, page.to_string())
}
