//! Logs calls that were denied for lack of a permission.
//!
//! A denied client often retries at once, and indefinitely. So each user is logged at most once a
//! minute, with the number of denials since the previous line.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_telemetry::metrics::Method;
use rustc_hash::FxHashMap;

/// The minimum interval between two log lines about the same user.
const PAUSE: Duration = Duration::from_secs(60);
/// The maximum number of users tracked. A bound is needed because a certificate can carry any name.
const USERS_MAX: usize = 1024;
/// The maximum number of characters logged of a request. A key can be as long as the request
/// itself.
const ASKED_SHOWN_MAX: usize = 256;

/// Counts denials per credential type and user name.
#[derive(Default)]
pub struct DenialLog(Mutex<FxHashMap<(&'static str, String), LastLogged>>);

struct LastLogged {
    at: Instant,
    left_out: u64,
}

impl DenialLog {
    /// Counts a refusal at `now`. If the refusal is to be logged, returns how many refusals before
    /// it were not logged.
    pub fn count(&self, from: &'static str, user: &str, now: Instant) -> Option<u64> {
        let mut users = self.0.lock();
        let is_recent = |logged: &LastLogged| now.saturating_duration_since(logged.at) < PAUSE;
        let key = (from, user.to_owned());
        if let Some(logged) = users.get_mut(&key) {
            if is_recent(logged) {
                logged.left_out += 1;
                return None;
            }
            logged.at = now;
            return Some(std::mem::take(&mut logged.left_out));
        }
        if users.len() >= USERS_MAX {
            users.retain(|_, logged| is_recent(logged));
        }
        if users.len() >= USERS_MAX {
            return None;
        }
        users.insert(key, LastLogged { at: now, left_out: 0 });
        Some(0)
    }
}

/// A call whose user lacked the permission for it.
pub struct Denial<'r> {
    pub user: &'r str,
    /// The type of credential that identified the user.
    pub from: &'static str,
    pub method: Method,
    /// A description of the request, without its method.
    pub asked: &'r str,
    pub remote: Option<SocketAddr>,
    /// The number of unlogged denials of this user since the previous line.
    pub left_out: u64,
}

impl Denial<'_> {
    /// Logs the denial as a warning.
    pub fn log(&self) {
        let asked = self.asked;
        let end = asked.char_indices().nth(ASKED_SHOWN_MAX).map_or(asked.len(), |(end, _)| end);
        let (service, name, _) = self.method.parts();
        tracing::warn!(
            user = self.user,
            "user-from" = self.from,
            method = %format_args!("/{service}/{name}"),
            "request-content" = &asked[..end],
            "remote-addr" = self.remote.map(|remote| remote.to_string()),
            "left-out" = self.left_out,
            "permission denied"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_is_named_once_in_a_while_with_what_was_left_out() {
        let (denial_log, start) = (DenialLog::default(), Instant::now());
        let after = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(denial_log.count("token", "alice", start), Some(0));
        assert_eq!(denial_log.count("token", "alice", after(1)), None);
        assert_eq!(denial_log.count("token", "alice", after(59)), None);
        assert_eq!(denial_log.count("certificate", "alice", after(59)), Some(0));
        assert_eq!(denial_log.count("token", "bob", after(59)), Some(0));
        assert_eq!(denial_log.count("token", "alice", after(60)), Some(2));
        assert_eq!(denial_log.count("token", "alice", after(120)), Some(0));
    }

    #[test]
    fn not_everybody_is_kept_in_mind() {
        let (denial_log, now) = (DenialLog::default(), Instant::now());
        for n in 0..2 * USERS_MAX {
            let counted = denial_log.count("certificate", &n.to_string(), now);
            assert_eq!(counted, (n < USERS_MAX).then_some(0));
        }
        assert_eq!(denial_log.0.lock().len(), USERS_MAX);
        assert_eq!(denial_log.count("certificate", "new", now + PAUSE), Some(0));
    }
}
