//! Audits HTTP requests that are denied before they reach a service, or by a plain HTTP page.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use http::{Method, StatusCode};

use crate::admission::client_of;
use crate::audit::{AuditLog, Class, Outcome, Record, Subject};

/// Marks a response as a denial, with its reason.
#[derive(Clone, Copy)]
pub struct Denial(pub &'static str);

/// Wraps `router` to write an audit line for each response that is a [`Denial`], and for each 401
/// or 403 from a page.
pub fn log_denials(router: Router, log: Option<&Arc<AuditLog>>) -> Router {
    match log {
        Some(log) => router.layer(middleware::from_fn_with_state(log.clone(), pass)),
        None => router,
    }
}

async fn pass(State(log): State<Arc<AuditLog>>, request: Request, next: Next) -> Response {
    let (method, uri) = (method_name(request.method()), request.uri().clone());
    let client = client_of(request.extensions());
    let response = next.run(request).await;
    let (status, denial) = (response.status(), response.extensions().get::<Denial>());
    // The services write their own lines, which name the user and the keys.
    let is_page =
        !["/v2/", "/v3/", "/v3beta/", "/console/"].iter().any(|api| uri.path().starts_with(api));
    let is_forbidden = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
    if denial.is_some() || (is_page && is_forbidden) {
        let mut subject = Subject::default();
        subject.path(uri.path().as_bytes());
        subject.number("status", status.as_u16().into());
        denial.into_iter().for_each(|Denial(reason)| subject.text("error", reason));
        Record::new(&log, ("http", method), Class::Routine, client, subject)
            .finish(Outcome::Denied);
    }
    response
}

/// Returns the method's name for the `op` field. Unknown methods become `OTHER`, so that a client
/// cannot put arbitrary text there.
pub(in crate::api) fn method_name(method: &Method) -> &'static str {
    let known = ["GET", "HEAD", "PUT", "POST", "DELETE", "OPTIONS"];
    known.into_iter().find(|name| method == name).unwrap_or("OTHER")
}
