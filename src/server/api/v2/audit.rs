//! The audit records of v2 requests. Queries, forms and error texts may contain values, so they are
//! never logged.

use std::sync::Arc;

use axum::extract::Request;
use axum::response::Response;
use http::{Method, StatusCode};

use super::{Api, below, form, reply, respond, unavailable};
use crate::admission::client_of;
use crate::api::http::audit::method_name;
use crate::audit::{Action, AuditLog, Class, KeyOp, Notes, Outcome, Record, Subject};
use crate::status;

/// Handles a request, and writes its audit line.
pub(super) async fn audited(log: Arc<AuditLog>, api: Api, mut request: Request) -> Response {
    let (class, subject) = describe(&request);
    let op = ("v2", method_name(request.method()));
    let mut record = Record::new(&log, op, class, client_of(request.extensions()), subject);
    if !record.admit() {
        return unavailable(&status::audit_log_stalled());
    }
    record.has_begun = true;
    let notes = Notes::attach(record, request.extensions_mut());
    let response = respond(api, request).await;
    let mut unsynced = None;
    notes.add(|record| {
        let status = response.status();
        record.subject.number("status", status.as_u16().into());
        if let Some(index) = reply::index_of(&response).filter(|_| status.is_success()) {
            record.subject.number("index", index);
        }
        record.finish(match status {
            StatusCode::UNAUTHORIZED => Outcome::Denied,
            // The v2 API uses this status for timeouts as well as other server errors, so the
            // outcome is unknown.
            StatusCode::INTERNAL_SERVER_ERROR => Outcome::Unknown,
            _ if status.is_success() => Outcome::Ok,
            _ => Outcome::Failed,
        });
        unsynced = record.unsynced();
    });
    if let Some(lines) = unsynced
        && !lines.wait().await
    {
        // Clients take this status for an unknown outcome.
        let mut response = unavailable(&status::audit_line_unsynced());
        *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
        return response;
    }
    response
}

fn describe(request: &Request) -> (Class, Subject) {
    let sent = request.uri().path().as_bytes();
    let path = form::unescape(sent, false).unwrap_or(sent.into());
    let action = match *request.method() {
        Method::GET | Method::HEAD => Action::Get,
        Method::DELETE => Action::Delete,
        _ => Action::Put,
    };
    let mut subject = Subject::default();
    match below(&path, b"/v2/keys") {
        Some(key) => subject.key(KeyOp::new(action, key, b"")),
        None => subject.path(&path),
    }
    let accounts: [&[u8]; 2] = [b"/v2/auth/users", b"/v2/auth/roles"];
    let is_read = action == Action::Get && accounts.iter().all(|it| below(&path, it).is_none());
    (if is_read { Class::Read } else { Class::Always }, subject)
}
