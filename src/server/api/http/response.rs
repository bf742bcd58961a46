//! Builds responses in the format of Go's `net/http`. etcd's clients and peers expect these texts
//! and headers.

use axum::body::Body;
use axum::response::Response;
use http::header::{ALLOW, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, StatusCode};

/// Returns a plain-text error like Go's `http.Error`: the message and a newline, with the `nosniff`
/// header.
pub fn text_error(status: StatusCode, message: &str) -> Response {
    plain(status, format!("{message}\n"))
}

/// Returns 405 for a path that accepts only the methods in `allow`.
pub fn method_not_allowed(allow: &'static str) -> Response {
    let mut response = text_error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(allow));
    response
}

/// Returns 404 for an unknown path.
pub async fn not_found() -> Response {
    text_error(StatusCode::NOT_FOUND, "404 page not found")
}

pub const PLAIN_TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

pub fn plain(status: StatusCode, body: String) -> Response {
    let mut response = page(status, PLAIN_TEXT, body);
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

pub fn page(status: StatusCode, content_type: HeaderValue, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

/// Encodes `text` as a JSON string the way Go does, which also escapes HTML's special characters.
pub fn json_string(text: &str) -> String {
    serde_json::Value::from(text)
        .to_string()
        .replace('<', "\\u003c")
        .replace('>', "\\u003e")
        .replace('&', "\\u0026")
        .replace('\u{2028}', "\\u2028")
        .replace('\u{2029}', "\\u2029")
}
