//! Recognises the refused calls that an older etcd allowed. `state/shared/refusals.rs` logs, counts
//! and remembers them.

use std::net::SocketAddr;

use quorate_core::auth::access::AccessRequest;
use quorate_core::etcd_changes::{Call, Reason};
use quorate_proto::etcdserverpb::WatchCreateRequest;
use quorate_telemetry::metrics::Method;
use tonic::{Code, Status};

use super::{Access, check};
use crate::auth::identity::{Credentials, Principal};
use crate::state::shared::Refused;
use crate::status;

/// What a call shows of its client.
#[derive(Clone, Copy)]
pub struct Caller<'c> {
    pub credentials: Credentials<&'c str>,
    pub remote: Option<SocketAddr>,
    /// The header `user-agent`, which Quorate's own tools do not send.
    pub agent: Option<&'c [u8]>,
}

fn is(status: &Status, wanted: fn() -> Status) -> bool {
    status.message() == wanted().message()
}

/// The kind of a failed call and the reason, if the failure may be due to a change of etcd.
fn classify(call: Option<Call>, method: Method, status: &Status) -> Option<(Call, Reason)> {
    if status.code() == Code::InvalidArgument {
        if matches!(method, Method::Range | Method::Txn) && is(status, status::invalid_sort_option)
        {
            return Some((Call::UnknownSort, Reason::Malformed));
        }
        if method == Method::RoleGrantPermission && is(status, status::invalid_auth_mgmt) {
            return Some((Call::EmptyGrant, Reason::Malformed));
        }
    }
    let call = call?;
    let reason = if is(status, status::user_empty) {
        Reason::NoLogin
    } else if is(status, status::invalid_auth_token) || is(status, status::auth_old_revision) {
        Reason::DeadToken
    } else if is(status, status::permission_denied) || is(status, status::user_not_found) {
        Reason::Denied
    } else {
        return None;
    };
    Some((call, reason))
}

impl Access {
    /// The kind of the call, if an older etcd asked less of its caller. A write is denied only
    /// after its request has been given away, so this is asked beforehand.
    pub fn changed_call(&self, asked: AccessRequest<'_>, principal: &Principal) -> Option<Call> {
        let now = self.member.published();
        if !now.auth.enabled() {
            return None;
        }
        Call::of(asked, |need| check(&now, principal, need).is_ok())
    }

    /// Notes a failed call if an older etcd allowed it. `call` is from [`Access::changed_call`].
    pub fn note_failure(
        &self,
        call: Option<Call>,
        method: Method,
        status: &Status,
        caller: Caller<'_>,
    ) {
        if let Some((call, reason)) = classify(call, method, status) {
            self.note_refusal(call, reason, method, caller);
        }
    }

    /// Notes a new watcher if it is refused and an older etcd allowed it. `denial` is the error of
    /// its authorisation.
    pub fn note_watch(
        &self,
        create: &WatchCreateRequest,
        denial: Option<&Status>,
        caller: Caller<'_>,
    ) {
        if let Some(status) = denial {
            let asked = AccessRequest::WatchCreate(create);
            let call = self.known(caller.credentials).and_then(|it| self.changed_call(asked, &it));
            self.note_failure(call, Method::Watch, status, caller);
        } else if create.start_revision < 0 {
            self.note_refusal(Call::NegativeWatch, Reason::Malformed, Method::Watch, caller);
        }
    }

    /// Notes a refusal if an older etcd allowed the call.
    pub fn note_refusal(&self, call: Call, reason: Reason, method: Method, caller: Caller<'_>) {
        // Most clients log in again after a dead token. Quorate's own tools make these two calls to
        // find out whether they need a login, as the console does before it shows its form.
        let is_probe = caller.agent.is_none() && matches!(call, Call::Status | Call::MemberList);
        let refused = Refused {
            method,
            reason,
            user: self.user_of(caller.credentials).unwrap_or_default().to_string(),
            address: caller.remote.map(|remote| remote.ip().to_canonical()),
            agent: String::from_utf8_lossy(caller.agent.unwrap_or_default()).into_owned(),
        };
        self.member.note_refusal(call, refused, reason == Reason::DeadToken || is_probe);
    }
}
