//! The v2 API: a tree of keys over plain HTTP, with its own endpoints for members, statistics,
//! users and roles (docs/internals/etcd/v2.md).
//!
//! A key request is parsed into a `Call`. Gets read this member's published tree, watches register
//! with the applier, and everything else goes through the raft log. Statuses, headers and texts
//! match etcd's byte for byte, because clients depend on them.

mod accounts;
mod audit;
pub mod discovery;
mod form;
mod keys;
mod limited;
mod listing;
mod members;
mod metrics;
mod params;
mod reply;
mod stats;

use std::borrow::Cow;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::any;
use futures_util::future::BoxFuture;
use http::{Method, StatusCode};

pub use self::keys::SuppressEvents;

use quorate_core::v2::{Code, Error};

use super::http::response::{method_not_allowed, not_found, text_error};
use crate::access::Access;

/// Decides whether the cluster may use the v2 API.
pub trait Admission: Send + Sync {
    /// Checks that all members support the API. Completes immediately once they all have confirmed
    /// that.
    fn check(&self) -> BoxFuture<'_, Result<(), String>>;

    /// Whether [`Admission::check`] would succeed immediately.
    fn is_open(&self) -> bool;
}

#[derive(Clone)]
struct Api {
    access: Arc<Access>,
    admission: Arc<dyn Admission>,
}

/// Serves everything below `/v2/`.
pub fn router(access: Arc<Access>, admission: Arc<dyn Admission>) -> Router {
    let api = Api { access, admission };
    routes(Router::new(), |router, path| router.route(path, any(serve))).with_state(api)
}

/// Returns a router that responds with 404 below `/v2/`, for a member with the API disabled.
pub fn switched_off() -> Router {
    let refuse = || async {
        let how =
            "404 page not found: the v2 API is switched off; start the member with --enable-v2";
        text_error(StatusCode::NOT_FOUND, how)
    };
    routes(Router::new(), |router, path| router.route(path, any(refuse)))
}

/// Handles unmatched paths on a port with the v2 API. A client may append a path to a URL that ends
/// with a slash. Such a request is redirected to the clean path, as in etcd 3.4.
pub async fn elsewhere(request: Request) -> Response {
    let path = form::unescape(request.uri().path().as_bytes(), false);
    let clean = path.ok().and_then(|path| cleaned(&path));
    match clean {
        Some(clean) => reply::moved(&request, &clean),
        None => not_found().await,
    }
}

fn routes<S>(router: Router<S>, add: impl Fn(Router<S>, &str) -> Router<S>) -> Router<S> {
    ["/v2", "/v2/", "/v2/{*path}"].into_iter().fold(router, add)
}

/// Returns the response of a damaged member, which makes clients try their next endpoint.
pub(super) fn damaged() -> Response {
    unavailable(&crate::status::damaged())
}

fn unavailable(reason: &tonic::Status) -> Response {
    let refusal = Error::of_request(Code::RaftInternal, reason.message());
    let mut response = reply::refused(&refusal);
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    response
}

async fn serve(State(api): State<Api>, request: Request) -> Response {
    match api.access.audit().cloned() {
        None => respond(api, request).await,
        // Boxed, because otherwise every request's future would be as large as an audited one.
        Some(log) => Box::pin(audit::audited(log, api, request)).await,
    }
}

async fn respond(api: Api, request: Request) -> Response {
    let Api { access, admission } = api;
    if access.member.is_damaged() {
        return damaged();
    }
    if !admission.is_open()
        && let Err(why) = admission.check().await
    {
        let refusal =
            Error::of_request(Code::RaftInternal, format!("the v2 API is not served: {why}"));
        return reply::with_cluster(&access.member, reply::refused(&refusal));
    }
    let path = form::unescape(request.uri().path().as_bytes(), false);
    let Ok(path) = path.map(Cow::into_owned) else {
        return text_error(StatusCode::BAD_REQUEST, "400 Bad Request");
    };
    if let Some(cleaned) = cleaned(&path) {
        return reply::moved(&request, &cleaned);
    }
    if let Some(key) = below(&path, b"/v2/keys") {
        return match *request.method() {
            Method::HEAD | Method::GET | Method::PUT | Method::POST | Method::DELETE => {
                keys::serve(&access, request, key).await
            }
            _ => method_not_allowed("HEAD,GET,PUT,POST,DELETE"),
        };
    }
    if let Some(rest) = below(&path, b"/v2/members") {
        return members::serve(&access, request, rest).await;
    }
    if let Some(rest) = below(&path, b"/v2/auth") {
        return accounts::serve(&access, request, rest).await;
    }
    match &path[..] {
        b"/v2/machines" => members::machines(&access.member, request.method()),
        b"/v2/stats/self" => stats::of_member(&access.member, request.method()).await,
        b"/v2/stats/leader" => stats::of_leader(&access.member, request.method()).await,
        b"/v2/stats/store" => stats::of_store(&access.member, request.method()).await,
        _ => not_found().await,
    }
}

/// Returns the rest of `path` after `prefix`, if that rest is empty or starts with a slash.
fn below<'a>(path: &'a [u8], prefix: &[u8]) -> Option<&'a [u8]> {
    path.strip_prefix(prefix).filter(|rest| matches!(rest, [] | [b'/', ..]))
}

/// Returns the path that Go's server would redirect to if `path` has empty segments, `.` or `..`.
/// Returns `None` if it is already clean.
fn cleaned(path: &[u8]) -> Option<Vec<u8>> {
    let mut parts: Vec<&[u8]> = Vec::new();
    for part in path.split(|byte| *byte == b'/') {
        match part {
            b"" | b"." => {}
            b".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    let mut clean = Vec::with_capacity(path.len());
    for part in parts {
        clean.push(b'/');
        clean.extend_from_slice(part);
    }
    if clean.is_empty() || path.ends_with(b"/") {
        clean.push(b'/');
    }
    (clean != path).then_some(clean)
}

/// Parsers for tests/faults/fuzz.
#[doc(hidden)]
pub mod fuzzing {
    pub use super::form::Form;
    pub use super::params::Call;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_cleaned_and_keeps_its_last_slash() {
        let cases = [
            ("/v2/keys", None),
            ("/v2/keys/", None),
            ("/v2/keys/a/", None),
            ("/v2//keys/a", Some("/v2/keys/a")),
            ("/v2/keys/./a/../b/", Some("/v2/keys/b/")),
            ("/v2/keys/a/..", Some("/v2/keys")),
            ("/v2/../..", Some("/")),
        ];
        for (path, clean) in cases {
            let found = cleaned(path.as_bytes()).map(|clean| String::from_utf8(clean).unwrap());
            assert_eq!(found.as_deref(), clean, "{path}");
        }
    }

    #[tokio::test]
    async fn a_path_behind_a_slash_is_moved() {
        for (path, status, clean) in [
            ("//v2/keys/a?b=c", 301, Some("/v2/keys/a?b=c")),
            ("/x/../v2/machines", 301, Some("/v2/machines")),
            ("/nothing", 404, None),
        ] {
            let request = Request::put(path).body(axum::body::Body::empty()).unwrap();
            let answer = elsewhere(request).await;
            let location = answer.headers().get("location").map(|at| at.to_str().unwrap());
            assert_eq!((answer.status().as_u16(), location), (status, clean), "{path}");
        }
    }

    #[test]
    fn a_prefix_ends_with_a_part() {
        assert_eq!(below(b"/v2/keys", b"/v2/keys"), Some(&b""[..]));
        assert_eq!(below(b"/v2/keys/a", b"/v2/keys"), Some(&b"/a"[..]));
        assert_eq!(below(b"/v2/keysa", b"/v2/keys"), None);
    }
}
