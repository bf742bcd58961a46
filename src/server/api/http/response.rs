//! Responses as Go's net/http makes them. etcd's clients and peers know these texts and headers.

use axum::body::Body;
use axum::response::Response;
use http::header::{ALLOW, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, StatusCode};

/// A response of plain text as Go's `http.Error` makes it: the message, a newline, and a promise of
/// the content type.
pub fn text_error(status: StatusCode, message: &str) -> Response {
    plain(status, format!("{message}\n"))
}

/// 405 for a request to a path that only answers `allow`.
pub fn method_not_allowed(allow: &'static str) -> Response {
    let mut response = text_error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(allow));
    response
}

/// 404 for a path that nothing answers.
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

/// A JSON string as Go writes it, which also escapes the characters that have a meaning in HTML.
pub fn json_string(text: &str) -> String {
    serde_json::Value::from(text)
        .to_string()
        .replace('<', "\\u003c")
        .replace('>', "\\u003e")
        .replace('&', "\\u0026")
        .replace('\u{2028}', "\\u2028")
        .replace('\u{2029}', "\\u2029")
}
