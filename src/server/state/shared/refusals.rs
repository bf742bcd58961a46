//! Logs, counts and remembers the refused calls that an older etcd allowed, so that an operator
//! learns of their clients at the first swapped member.
//!
//! Anybody can cause such a refusal. So only a few clients are kept for each change, and each is
//! logged at most once a minute. The metric counts all.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_core::cluster::cluster_version::is_older;
use quorate_core::cluster::membership::server_version;
use quorate_core::etcd_changes::{Call, Change, Reason};
use quorate_proto::quoratepb;
use quorate_telemetry::metrics::{Method, Metrics};

use super::Shared;

/// The minimum interval between two log lines about the same client.
const PAUSE: Duration = Duration::from_secs(60);
/// The most clients that are kept for one change.
const CLIENTS_MAX: usize = 32;
/// The most characters that are kept of a user's or a program's name.
const NAME_MAX: usize = 100;

/// A client, and the call that it is refused. The port is left out, because it changes with each
/// connection.
#[derive(Clone, PartialEq, Eq)]
pub struct Refused {
    pub method: Method,
    pub reason: Reason,
    pub user: String,
    /// A client on a unix socket has none.
    pub address: Option<IpAddr>,
    pub agent: String,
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

impl Refused {
    fn address(&self) -> String {
        self.address.map(|it| it.to_string()).unwrap_or_default()
    }
}

fn method_name(method: Method) -> String {
    let (service, name, _) = method.parts();
    format!("/{service}/{name}")
}

impl Shared {
    /// Notes a refusal if an older etcd allowed the call. One that `is_routine` needs no action.
    pub fn note_refusal(&self, call: Call, mut refused: Refused, is_routine: bool) {
        let (method, reason) = (refused.method, refused.reason);
        let Some(change) = Change::that_refuses(call, reason) else { return };
        let version = self.published.load().members.cluster_version;
        // The cluster has come from such an etcd, and the move is not complete.
        let older = version.filter(|_| is_older(version, server_version()));
        if older.is_some_and(|version| !change.is_later_than(version)) {
            return;
        }
        Metrics::global().older_etcd_refusals.with(&[change.id]).increment(1);
        let needs_action = older.is_some() && !is_routine;
        for name in [&mut refused.user, &mut refused.agent] {
            *name = name.chars().take(NAME_MAX).collect();
        }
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
                    from = refused.address(),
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
            address: seen.refused.address(),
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
