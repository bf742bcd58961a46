//! Responses of the v2 API, with the headers that its clients read.

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use http::header::{CONTENT_TYPE, HeaderName, LOCATION};
use http::{HeaderValue, Method, StatusCode};
use quorate_core::apply::ApplyError;
use quorate_core::v2::{Code, Error};

use crate::actors::request::RequestError;
use crate::api::http::response::{json_string, page};
use crate::member::Member;
use crate::status;

const JSON: HeaderValue = HeaderValue::from_static("application/json");
const CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
const INDEX: HeaderName = HeaderName::from_static("x-etcd-index");
const RAFT_INDEX: HeaderName = HeaderName::from_static("x-raft-index");
const RAFT_TERM: HeaderName = HeaderName::from_static("x-raft-term");

pub fn json(status: StatusCode, body: impl Into<Body>) -> Response {
    page(status, JSON, body)
}

/// Returns a successful response to a key request. `index` is the v2 tree's index.
pub fn of_keys(member: &Member, status: StatusCode, index: u64, body: impl Into<Body>) -> Response {
    let mut response = json(status, body);
    let headers = response.headers_mut();
    headers.insert(INDEX, index.into());
    headers.insert(RAFT_INDEX, member.committed().0.into());
    headers.insert(RAFT_TERM, member.published().term.0.into());
    response
}

/// Returns the value of a response's `X-Etcd-Index` header.
pub fn index_of(response: &Response) -> Option<i64> {
    response.headers().get(INDEX)?.to_str().ok()?.parse().ok()
}

/// Returns the error response to a key request.
pub fn refused(error: &Error) -> Response {
    let status = StatusCode::from_u16(error.code.status()).expect("every code has a status");
    let mut response = json(status, error.to_json());
    response.headers_mut().insert(INDEX, error.index.into());
    response
}

/// Returns the error response to any other kind of request.
pub fn message(status: StatusCode, text: &str) -> Response {
    json(status, format!("{{\"message\":{}}}", json_string(text)))
}

/// Returns 500 for a request that the cluster or this member failed to handle. The reason is
/// logged, but not sent to the client.
pub fn failed(error: &dyn std::fmt::Display) -> Response {
    tracing::warn!(%error, "failed to answer a request of the v2 API");
    message(StatusCode::INTERNAL_SERVER_ERROR, "Internal Server Error")
}

pub fn unauthorized() -> Response {
    message(StatusCode::UNAUTHORIZED, "Insufficient credentials")
}

/// Adds the cluster ID header to a response.
pub fn with_cluster(member: &Member, mut response: Response) -> Response {
    let id = HeaderValue::from_str(&member.cluster_id().to_string());
    response.headers_mut().insert(CLUSTER_ID, id.expect("hex is a header value"));
    response
}

/// Converts the error of a key request that went through the raft log to a v2 error.
pub fn of_request(error: RequestError) -> Error {
    let cause = match error {
        RequestError::Apply(ApplyError::V2(error)) => return error,
        // Without a leader, etcd waits until the request times out, so report a timeout.
        RequestError::NoLeader => status::timeout(),
        error => error.into(),
    };
    Error::of_request(Code::RaftInternal, cause.message())
}

/// Redirects the client to `path`, as Go's server does.
pub fn moved(request: &Request, path: &[u8]) -> Response {
    let mut location = String::with_capacity(path.len());
    for &byte in path {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' => location.push(byte.into()),
            b'-' | b'_' | b'.' | b'~' | b'$' | b'&' | b'+' => location.push(byte.into()),
            b',' | b'/' | b':' | b';' | b'=' | b'@' => location.push(byte.into()),
            _ => location.push_str(&format!("%{byte:02X}")),
        }
    }
    if let Some(query) = request.uri().query().filter(|query| !query.is_empty()) {
        location = format!("{location}?{query}");
    }
    let has_body = [Method::GET, Method::HEAD].contains(request.method());
    let body = if has_body {
        let shown = location.replace('&', "&amp;").replace('"', "&#34;").replace('\'', "&#39;");
        let shown = shown.replace('<', "&lt;").replace('>', "&gt;");
        format!("<a href=\"{shown}\">Moved Permanently</a>.\n\n")
    } else {
        String::new()
    };
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    let headers = response.headers_mut();
    if has_body {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    }
    headers.insert(LOCATION, location.parse().expect("what is no letter is escaped"));
    response
}
