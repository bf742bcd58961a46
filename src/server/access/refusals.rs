//! Logs, counts and remembers the refused calls that an older etcd allowed, so that an operator
//! learns of their clients at the first swapped member.
//!
//! Anybody can cause such a refusal. So only a few clients are kept for each change, and each is
//! logged at most once a minute. The metric counts all.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_core::auth::access::AccessRequest;
use quorate_core::cluster::cluster_version::is_older;
use quorate_core::cluster::membership::server_version;
use quorate_core::etcd_changes::{Call, Change, Reason};
use quorate_proto::etcdserverpb::WatchCreateRequest;
use quorate_proto::quoratepb;
use quorate_telemetry::metrics::Method;
use tonic::{Code, Status};

use super::{Access, check};
use crate::auth::identity::{Credentials, Principal};
use crate::status;

/// The minimum interval between two log lines about the same client.
const PAUSE: Duration = Duration::from_secs(60);
/// The most clients that are kept for one change.
const CLIENTS_MAX: usize = 32;
/// The most characters that are kept of a user's or a program's name.
const NAME_MAX: usize = 100;

/// What a call shows of its client.
#[derive(Clone, Copy)]
pub struct Caller<'c> {
    pub credentials: Credentials<&'c str>,
    pub remote: Option<SocketAddr>,
    /// The header `user-agent`, which Quorate's own tools do not send. Streams do not keep it.
    pub agent: Option<&'c [u8]>,
}

/// A client, and the call that it is refused. The port is left out, because it changes with each
/// connection.
#[derive(Clone, PartialEq, Eq)]
struct Refused {
    method: Method,
    reason: Reason,
    user: String,
    address: Option<IpAddr>,
    agent: String,
}

struct Seen {
    refused: Refused,
    needs_action: bool,
    count: u64,
    last: Instant,
    logged: Instant,
}

/// The clients by the ID of the change.
#[derive(Default)]
pub(super) struct Refusals(Mutex<BTreeMap<&'static str, (&'static Change, Vec<Seen>)>>);

impl Refusals {
    /// Counts a refusal at `now`. If it is to be logged, returns how many this client has had.
    fn count(
        &self,
        change: &'static Change,
        refused: &Refused,
        needs_action: bool,
        now: Instant,
    ) -> Option<u64> {
        let mut changes = self.0.lock();
        let (_, clients) = changes.entry(change.id).or_insert((change, Vec::new()));
        let is_due = |seen: &Seen| now.saturating_duration_since(seen.logged) >= PAUSE;
        if let Some(seen) = clients.iter_mut().find(|seen| seen.refused == *refused) {
            (seen.count, seen.last, seen.needs_action) = (seen.count + 1, now, needs_action);
            return is_due(seen).then(|| {
                seen.logged = now;
                seen.count
            });
        }
        let new = Seen { refused: refused.clone(), needs_action, count: 1, last: now, logged: now };
        if clients.len() < CLIENTS_MAX {
            clients.push(new);
        } else {
            // Replacing a client that was just logged would lift the bound on the log's rate.
            *clients.iter_mut().filter(|seen| is_due(seen)).min_by_key(|seen| seen.last)? = new;
        }
        Some(1)
    }
}

fn method_name(method: Method) -> String {
    let (service, name, _) = method.parts();
    format!("/{service}/{name}")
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
        let Some(change) = Change::that_refuses(call, reason) else { return };
        let version = self.member.published().members.cluster_version;
        // The cluster has come from such an etcd, and the move is not complete.
        let older = version.filter(|_| is_older(version, server_version()));
        if older.is_some_and(|version| !change.is_later_than(version)) {
            return;
        }
        self.member.metrics().older_etcd_refusals.with(&[change.id]).increment(1);
        // Most clients log in again after a dead token. Quorate's own tools make these two calls to
        // find out whether they need a login, as the console does before it shows its form.
        let is_probe = caller.agent.is_none() && matches!(call, Call::Status | Call::MemberList);
        let needs_action = older.is_some() && reason != Reason::DeadToken && !is_probe;
        let (user, agent) = (self.user_of(caller.credentials), caller.agent.unwrap_or_default());
        let refused = Refused {
            method,
            reason,
            user: user.unwrap_or_default().chars().take(NAME_MAX).collect(),
            address: caller.remote.map(|remote| remote.ip().to_canonical()),
            agent: String::from_utf8_lossy(&agent[..agent.len().min(NAME_MAX)]).into_owned(),
        };
        let Some(count) = self.refusals.count(change, &refused, needs_action, Instant::now())
        else {
            return;
        };
        macro_rules! log {
            ($level:ident) => {
                tracing::$level!(
                    change = change.id,
                    method = method_name(method),
                    reason = reason.text(),
                    user = refused.user,
                    "remote-addr" = caller.remote.map(|remote| remote.to_string()),
                    "user-agent" = refused.agent,
                    count,
                    advice = change.advice(),
                    "refused a call that an older etcd allows"
                )
            };
        }
        if needs_action { log!(warn) } else { log!(info) }
    }

    /// The refusals that this member remembers.
    pub fn refusals(&self) -> Vec<quoratepb::Refusal> {
        let (changes, now) = (self.refusals.0.lock(), Instant::now());
        let all = changes.values().flat_map(|(change, all)| all.iter().map(move |it| (change, it)));
        Vec::from_iter(all.map(|(change, seen)| quoratepb::Refusal {
            change: change.id.to_owned(),
            advice: change.advice().unwrap_or_default(),
            method: method_name(seen.refused.method),
            reason: seen.refused.reason.text().to_owned(),
            user: seen.refused.user.clone(),
            address: seen.refused.address.map(|it| it.to_string()).unwrap_or_default(),
            user_agent: seen.refused.agent.clone(),
            count: seen.count,
            seconds_ago: now.saturating_duration_since(seen.last).as_secs(),
            needs_action: seen.needs_action,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_clients_is_bounded_in_lines_and_memory_and_hides_no_other_change() {
        let (refusals, start) = (Refusals::default(), Instant::now());
        let count = |call, agent: usize, seconds| {
            let (method, reason) = (Method::MemberList, Reason::NoLogin);
            let (user, agent) = (String::new(), agent.to_string());
            let refused = Refused { method, reason, user, address: None, agent };
            let change = Change::that_refuses(call, reason).unwrap();
            refusals.count(change, &refused, true, start + Duration::from_secs(seconds))
        };
        let lines = (0..1000).filter_map(|agent| count(Call::MemberList, agent, 0)).count();
        assert_eq!(lines, CLIENTS_MAX);
        assert_eq!(count(Call::Compact, 0, 0), Some(1));
        assert_eq!(count(Call::MemberList, 0, 59), None);
        assert_eq!(count(Call::MemberList, 0, 60), Some(3));
        let lines = (1000..2000).filter_map(|agent| count(Call::MemberList, agent, 61)).count();
        assert_eq!(lines, CLIENTS_MAX - 1);
        assert_eq!(count(Call::MemberList, 0, 120), Some(4), "the client that goes on is kept");
        assert_eq!(refusals.0.lock()["member-list"].1.len(), CLIENTS_MAX);
    }
}
