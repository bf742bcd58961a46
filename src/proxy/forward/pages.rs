//! Forwards plain HTTP requests to members, and serves the proxy's own pages.

use std::net::IpAddr;
use std::time::Instant;

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method, Request, Response, StatusCode, Version};
use http_body_util::BodyExt;
use hyper::body::Body as _;
use quorate_client::is_unread;
use quorate_net::sites::forget_page;
use serde::Deserialize;

use super::identity;
use super::metrics::DropReason;
use super::proxy::{BODY_MAX, Inner};
use super::read_only::{self, Verdict};
use crate::web::RequestBody;
use crate::web::body::Body;
use crate::web::http1_client::{Http1Client, Http1Error};
use crate::web::server::Origin;
use crate::web::upload::Upload;
use crate::web::{collect, text};

/// A response with a known length up to this is buffered, so that its headers and body are sent
/// together.
const SHORT_MAX: u64 = 64 << 10;
/// Hop-by-hop headers, which are removed in both directions. HTTP/2 forbids them in a response.
const HOP_BY_HOP: [&str; 9] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailers",
    "transfer-encoding",
    "upgrade",
];

/// Returns an error response from the proxy itself, in the format of the v2 API.
fn refusal(status: StatusCode, message: &str) -> Response<Body> {
    let message = serde_json::json!({ "message": message }).to_string();
    text(status, "application/json", message)
}

fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

impl Inner {
    /// Handles a plain HTTP request.
    pub(super) async fn page(
        &self,
        request: Request<RequestBody>,
        origin: Origin,
    ) -> Response<Body> {
        let (method, path) = (request.method(), request.uri().path());
        let verdict = match self.is_readonly && path != "/metrics" {
            true => read_only::http(method, path),
            false => Verdict::Pass,
        };
        if verdict == Verdict::Refuse {
            return empty(StatusCode::NOT_IMPLEMENTED);
        }
        match path {
            _ if method == Method::OPTIONS => empty(StatusCode::OK),
            "/v2/config/local/proxy" if method == Method::GET => self.config(),
            "/v2/config/local/proxy" => {
                let mut response = empty(StatusCode::METHOD_NOT_ALLOWED);
                response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET"));
                response
            }
            "/metrics" => text(
                StatusCode::OK,
                "text/plain; version=0.0.4; charset=utf-8",
                self.metrics.page(),
            ),
            _ => self.forward(request, origin, verdict).await,
        }
    }

    /// Returns the page that lists the available endpoints.
    fn config(&self) -> Response<Body> {
        let endpoints = self.endpoints.lock();
        let urls: Vec<&str> = endpoints.available(Instant::now()).map(|url| &**url).collect();
        let page = format!("{}\n", serde_json::json!({ "endpoints": urls }));
        text(StatusCode::OK, "text/plain; charset=utf-8", page)
    }

    async fn forward(
        &self,
        request: Request<RequestBody>,
        origin: Origin,
        verdict: Verdict,
    ) -> Response<Body> {
        let began = Instant::now();
        let method = request.method().clone();
        self.metrics.came(&method);
        let response = match self.try_forward(request, origin, verdict).await {
            Ok(response) => response,
            Err(response) => return response,
        };
        self.metrics.handled(&method, response.status(), began.elapsed());
        response
    }

    /// Forwards a request, or returns the error response for the client. The request is retried on
    /// the next member if it was not executed, or if it is a read that the member could not serve.
    #[expect(clippy::result_large_err, reason = "the error is no larger than the success")]
    async fn try_forward(
        &self,
        request: Request<RequestBody>,
        origin: Origin,
        verdict: Verdict,
    ) -> Result<Response<Body>, Response<Body>> {
        let (mut parts, body) = request.into_parts();
        // A body without a length may be a stream, such as a watch through the JSON gateway.
        let has_length = body.size_hint().exact().is_some()
            || parts.headers.contains_key(header::CONTENT_LENGTH);
        let is_stream = !has_length && verdict == Verdict::Pass;
        let content = match is_stream {
            true => Content::Coming(Upload::new(body)),
            false => Content::Whole(collect(body, BODY_MAX).await.ok_or_else(|| {
                let text = "httpproxy: failed to read request body: it is too long or broke off";
                refusal(StatusCode::INTERNAL_SERVER_ERROR, text)
            })?),
        };
        prepare(&mut parts, origin.address.ip());
        if self.withholds_v2_name {
            identity::withhold_v2_name(&mut parts);
        }
        let path = parts.uri.path();
        let only_reads = || read_only::is_reading_request(&parts.method, path, content.whole());
        if self.is_readonly && !only_reads() {
            return Err(empty(StatusCode::NOT_IMPLEMENTED));
        }
        let order = self.order(origin.address.ip());
        if order.is_empty() {
            self.metrics.dropped(&parts.method, DropReason::ZeroEndpoints);
            let text = "httpproxy: zero endpoints currently available";
            return Err(refusal(StatusCode::SERVICE_UNAVAILABLE, text));
        }
        let mut refused = None;
        for url in &order {
            let Some(body) = content.begin() else { break };
            let request = Request::from_parts(parts.clone(), body);
            let answer = ask(&self.plain[origin.thread], url, request);
            let is_not_executed = match self.wait(url, path, answer).await {
                Ok(response) if !is_unable(path, response.status()) => {
                    content.settle();
                    return Ok(response);
                }
                Ok(response) => {
                    self.defer(url, &response.status());
                    tells_unread(refused.insert(response).body())
                }
                Err(error) => {
                    self.metrics.dropped(&parts.method, DropReason::SendingFailed);
                    refused = None;
                    if content.is_broken() {
                        break;
                    }
                    self.fail(url, &error);
                    error.is_before_execution()
                }
            };
            if !is_not_executed && !only_reads() {
                break;
            }
        }
        refused.ok_or_else(|| {
            let count = order.len();
            let text = format!("httpproxy: unable to get response from {count} endpoint(s)");
            refusal(StatusCode::BAD_GATEWAY, &text)
        })
    }
}

/// The body of a client's request.
enum Content {
    Whole(Bytes),
    Coming(Upload),
}

impl Content {
    /// Returns the body for a new attempt, or `None` if it can no longer be replayed.
    fn begin(&self) -> Option<Body> {
        match self {
            Content::Whole(whole) => Some(Body::from(whole.clone())),
            Content::Coming(upload) => upload.begin().map(Body::Upload),
        }
    }

    /// Stops buffering for replay, because a member has accepted the request.
    fn settle(&self) {
        if let Content::Coming(upload) = self {
            upload.settle();
        }
    }

    /// Returns whether the client aborted its request body.
    fn is_broken(&self) -> bool {
        matches!(self, Content::Coming(upload) if upload.is_broken())
    }

    fn whole(&self) -> Option<&[u8]> {
        match self {
            Content::Whole(whole) => Some(whole),
            Content::Coming(_) => None,
        }
    }
}

/// Sends a request to a member, and buffers the response if it is short.
async fn ask(
    plain: &Http1Client,
    url: &str,
    request: Request<Body>,
) -> Result<Response<Body>, Http1Error> {
    let (mut parts, body) = plain.send(url, request).await?.into_parts();
    remove_hop_by_hop(&mut parts.headers);
    let is_short = body.size_hint().exact().is_some_and(|len| len <= SHORT_MAX);
    let body = match is_short {
        true => Body::from(body.collect().await?.to_bytes()),
        false => Body::Plain(body),
    };
    Ok(Response::from_parts(parts, body))
}

/// Returns whether `status` means that the member is temporarily unable to serve. On the v2 API,
/// this includes 500.
fn is_unable(path: &str, status: StatusCode) -> bool {
    status == StatusCode::SERVICE_UNAVAILABLE
        || status == StatusCode::INTERNAL_SERVER_ERROR && path.starts_with("/v2/")
}

/// Returns whether an error body proves that the member did not process the request.
fn tells_unread(refusal: &Body) -> bool {
    /// The JSON gateway has the reason in the message, and the v2 API in the cause.
    #[derive(Deserialize)]
    struct Reason {
        #[serde(default)]
        message: String,
        #[serde(default)]
        cause: String,
    }
    let Body::Whole { data: Some(text), .. } = refusal else { return false };
    serde_json::from_slice(text)
        .is_ok_and(|Reason { message, cause }| is_unread(&message) || is_unread(&cause))
}

/// Rewrites a client's request for forwarding over HTTP/1.1.
fn prepare(parts: &mut http::request::Parts, client: IpAddr) {
    if parts.version == Version::HTTP_2
        && let Some(authority) = parts.uri.authority()
        && let Ok(host) = HeaderValue::try_from(authority.as_str())
    {
        parts.headers.insert(header::HOST, host);
    }
    parts.version = Version::HTTP_11;
    if let Some(path) = parts.uri.path_and_query().cloned() {
        parts.uri = path.into();
    }
    remove_hop_by_hop(&mut parts.headers);
    identity::withhold_members_name(&mut parts.headers);
    // The proxy's `--cors` has decided. It does not open the console, which checks for itself.
    if !parts.uri.path().starts_with("/console") {
        forget_page(&mut parts.headers);
    }
    const FORWARDED: HeaderName = HeaderName::from_static("x-forwarded-for");
    let before = parts.headers.get_all(&FORWARDED).iter().filter_map(|value| value.to_str().ok());
    let all: Vec<String> = before.map(str::to_owned).chain([client.to_string()]).collect();
    if let Ok(value) = HeaderValue::try_from(all.join(", ")) {
        parts.headers.insert(FORWARDED, value);
    }
}

fn remove_hop_by_hop(headers: &mut HeaderMap) {
    for name in HOP_BY_HOP {
        headers.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_header_is_left_that_http2_forbids() {
        let forbidden =
            ["connection", "keep-alive", "proxy-connection", "te", "transfer-encoding", "upgrade"];
        let value = HeaderValue::from_static("x");
        let forbidden = forbidden.map(|name| (HeaderName::from_static(name), value.clone()));
        let mut headers = HeaderMap::from_iter(forbidden);
        remove_hop_by_hop(&mut headers);
        assert!(headers.is_empty(), "{headers:?}");
    }
}
