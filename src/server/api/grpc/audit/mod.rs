//! The audit records of v3 calls. `call.rs` creates one for each call. A new method is always
//! logged, unless [`class_of`] classifies it as a read or as routine. A new method does not compile
//! until `subject.rs` defines which keys and names of its request are logged.

mod revoked;
mod subject;

use std::any::Any;
use std::sync::Arc;

use quorate_proto::etcdserverpb as pb;
use tonic::{Code, Status};

pub use self::revoked::Revoked;
pub use self::subject::Audited;
use quorate_telemetry::metrics::{CODES, GrpcCall, Method};

use super::OversizedTxn;
use super::call::{InternalCall, RequestContext};
use crate::access::{Access, Authorize};
use crate::admission::client_of;
use crate::audit::{AuditLog, Class, Client, Outcome, Record, Subject, Unsynced};
use crate::auth::identity::{Credentials, Principal};
use crate::status::{self, Kind};

/// Creates the audit records for one caller. A stream uses the same auditor for all its requests.
#[derive(Clone)]
pub struct Auditor {
    log: Arc<AuditLog>,
    client: Client,
    is_internal: bool,
}

impl Auditor {
    /// Returns the auditor for a call, or `None` if there is no audit log.
    #[inline]
    pub fn of(access: &Access, origin: RequestContext<'_>) -> Option<Self> {
        access.audit().map(|log| Auditor {
            log: log.clone(),
            client: client_of(origin.extensions),
            is_internal: origin.extensions.get::<InternalCall>().is_some(),
        })
    }

    /// Starts the audit record of a request.
    pub fn begin(
        self,
        access: &Access,
        method: Method,
        credentials: Credentials<&str>,
        request: &dyn Audited,
    ) -> Box<CallRecord> {
        let mut subject = Subject::default();
        request.describe(access, &mut subject);
        let class = match class_of(method, request, &subject) {
            // Inner reads are routine, because the outer lock or election call has its own line.
            Class::Read if self.is_internal => Class::Routine,
            class => class,
        };
        let (service, name, _) = method.parts();
        let service = service.rsplit('.').next().unwrap_or(service);
        let mut record = Record::new(&self.log, (service, name), class, self.client, subject);
        record.is_internal = self.is_internal;
        // Skip the user lookup for health checks and logins. They ignore the auth token, and a
        // lookup would extend the token's lifetime.
        if !matches!(service, "Health") && method != Method::Authenticate {
            record.user = access.user_of(credentials);
        }
        Box::new(CallRecord(record))
    }
}

fn class_of(method: Method, request: &dyn Any, of: &Subject) -> Class {
    let lists_alarms =
        |alarm: &pb::AlarmRequest| alarm.action == pb::alarm_request::AlarmAction::Get as i32;
    match method {
        Method::LeaseKeepAlive | Method::HealthCheck | Method::HealthList | Method::HealthWatch => {
            Class::Routine
        }
        Method::Alarm if request.downcast_ref().is_some_and(lists_alarms) => Class::Read,
        Method::Txn if request.downcast_ref().is_some_and(OversizedTxn::writes) => Class::Always,
        Method::Txn if !of.changes_keys() => Class::Read,
        _ if method.is_read_only() && !method.is_sensitive() => Class::Read,
        _ => Class::Always,
    }
}

/// The audit record of a v3 request.
pub struct CallRecord(Record);

impl CallRecord {
    /// # Errors
    /// Fails if the audit log is in strict mode and cannot be written.
    pub fn check_writable(&mut self) -> Result<(), Status> {
        if self.0.admit() { Ok(()) } else { Err(status::audit_log_stalled()) }
    }

    /// Records that the caller is authorized, and that the request starts to run.
    pub fn run(&mut self, access: &Access, principal: &Principal) {
        // Fill in the user, because this member may not have known the token when the record was
        // created.
        if self.0.user.is_none() {
            self.0.user = principal.user().map(str::to_owned);
        }
        self.0.has_begun = true;
        if self.0.is_logged() {
            self.0.revision_before = Some(revision(access));
        }
    }

    pub fn succeed(&mut self, access: &Access, reply: &dyn Any) {
        if self.0.is_logged() {
            let revision =
                subject::note_reply(&mut self.0, reply).unwrap_or_else(|| revision(access));
            self.0.subject.number("revision", revision);
        }
        self.0.finish(Outcome::Ok);
    }

    pub fn unsynced(&mut self) -> Option<Unsynced> {
        self.0.unsynced()
    }

    pub fn fail(&mut self, status: &Status) {
        let outcome = match status {
            _ if is_denial(status) => Outcome::Denied,
            _ if self.0.has_begun && is_in_doubt(status) => Outcome::Unknown,
            _ => Outcome::Failed,
        };
        self.0.subject.text("code", CODES[status.code() as usize]);
        self.0.subject.text("error", status.message());
        self.0.finish(outcome);
    }

    /// Audits a streaming call. Writes one line now and another when `call` ends, because some
    /// streams check permissions only while they read data.
    pub fn follow(mut self: Box<Self>, access: &Access, call: &mut GrpcCall) {
        self.0.revision_before = None;
        self.0.start_stream();
        // A missing user is reported as `InvalidArgument`, like many other errors. So that code
        // counts as a denial only if the caller is anonymous.
        let is_anonymous = self.0.user.is_none() && access.member.published().auth.enabled();
        call.when_done(Box::new(move |code| {
            let outcome = match code {
                Code::Ok => return self.0.finish(Outcome::Ok),
                Code::PermissionDenied | Code::Unauthenticated => Outcome::Denied,
                Code::InvalidArgument if is_anonymous => Outcome::Denied,
                _ => Outcome::Failed,
            };
            self.0.subject.text("code", CODES[code as usize]);
            self.0.finish(outcome);
        }));
    }
}

/// Authorizes one request of a stream with [`Access::let_in`]. The audit record covers only the
/// authorization, not the outcome of the request.
///
/// # Errors
/// The errors of [`Access::let_in`] and [`CallRecord::check_writable`].
pub async fn let_in<Q: Authorize + Audited>(
    access: &Access,
    auditor: Option<&Auditor>,
    method: Method,
    credentials: Credentials<&str>,
    request: &Q,
) -> Result<Principal, Status> {
    let Some(auditor) = auditor else { return access.let_in(credentials, request).await };
    let mut record = auditor.clone().begin(access, method, credentials, request);
    record.check_writable()?;
    // Boxed, so that auditing does not enlarge the future of every keep-alive.
    let principal = Box::pin(access.let_in(credentials, request)).await;
    let principal = principal.inspect_err(|status| record.fail(status))?;
    record.run(access, &principal);
    record.succeed(access, &());
    Ok(principal)
}

fn revision(access: &Access) -> i64 {
    access.member.published().store.revision()
}

fn is_denial(status: &Status) -> bool {
    matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated)
        || Kind::of(status) == Some(Kind::Denied)
}

/// Whether the request may have reached the raft log, though its caller gets an error.
fn is_in_doubt(status: &Status) -> bool {
    matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled | Code::Unavailable)
        || matches!(Kind::of(status), Some(Kind::Stopped | Kind::Interrupted))
}

#[cfg(test)]
mod tests {
    use super::super::concurrency::to_unknown_status;
    use super::*;

    #[test]
    fn the_errors_of_locks_are_judged_as_those_of_their_steps() {
        for (status, denial, doubt) in [
            (status::permission_denied(), true, false),
            (status::user_empty(), true, false),
            (status::timeout_due_to_leader_fail(), false, true),
            (status::stopped(), false, true),
            (status::deadline_exceeded(), false, true),
            (status::lease_not_found(), false, false),
            (status::too_many_requests(), false, false),
        ] {
            for status in [status.clone(), to_unknown_status(status)] {
                assert_eq!((is_denial(&status), is_in_doubt(&status)), (denial, doubt), "{status}");
            }
        }
    }
}
