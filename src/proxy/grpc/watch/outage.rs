//! Decides whether a failure of a group's upstream stream is retried or reported to its clients.

use std::time::{Duration, Instant};

use quorate_client::{CallError, ServerError};

use crate::web::status::{Status, code, is_transient};

/// How long `no leader` errors are retried. That leaves time to try the other members, and for a
/// restarted member to find its leader.
const LEADERLESS_MAX: Duration = Duration::from_secs(5);
/// How long other failures are retried for a client that requires a leader. That allows for a
/// restart, after which the client may do better at another proxy.
const UNREACHABLE_MAX: Duration = Duration::from_secs(30);

/// The failures since a stream to a member last worked.
#[derive(Default)]
pub(super) struct Outage {
    since: Option<Instant>,
    /// The times of the first and the latest `no leader` error.
    leaderless: Option<(Instant, Instant)>,
}

impl Outage {
    /// Records a failure. Returns the status with which to end the clients' streams, or `None` if
    /// the proxy should retry.
    pub(super) fn failed(
        &mut self,
        error: &CallError,
        needs_leader: bool,
        now: Instant,
    ) -> Option<Status> {
        let lasted = now - *self.since.get_or_insert(now);
        // etcd's client ends its watches for good at this error.
        if error.is(ServerError::NoLeader) {
            // Restart the timer after a gap, because the error then comes from a restarted member.
            // Failed dials do not restart it, because they may be to other members.
            let recent = self.leaderless.filter(|(_, last)| now - *last < LEADERLESS_MAX);
            let first = recent.map_or(now, |(first, _)| first);
            self.leaderless = Some((first, now));
            return (now - first >= LEADERLESS_MAX).then(|| Status::from(error));
        }
        if !is_transient(error) && !matches!(error.code(), code::INTERNAL | code::UNKNOWN) {
            return Some(Status::from(error));
        }
        let text = || format!("no member can serve the watch: {error}");
        (needs_leader && lasted >= UNREACHABLE_MAX).then(|| Status::new(code::UNAVAILABLE, text()))
    }
}

#[cfg(test)]
mod tests {
    use quorate_client::ConnectError;

    use super::*;

    const NO_LEADER: &str = "etcdserver: no leader";

    fn status(code: u32, message: &str) -> CallError {
        CallError::Status { code, message: message.into() }
    }

    fn refused() -> CallError {
        ConnectError { endpoint: "a:1".into(), reason: "refused".into(), login: None }.into()
    }

    #[test]
    fn a_failure_of_one_member_is_never_final() {
        let now = Instant::now();
        for error in [
            refused(),
            CallError::Ended,
            status(1, "context canceled"),
            status(9, "etcdserver: rpc not supported for learner"),
            status(9, "etcdserver: not capable"),
            status(14, "etcdserver: server stopped"),
        ] {
            let mut outage = Outage::default();
            assert_eq!(outage.failed(&error, true, now), None, "{error}");
            assert_eq!(outage.failed(&error, false, now + UNREACHABLE_MAX), None, "{error}");
            let reported = outage.failed(&error, true, now + UNREACHABLE_MAX).unwrap();
            assert!(
                reported.code == code::UNAVAILABLE && reported.message != NO_LEADER,
                "{reported:?}"
            );
        }
        let invalid = status(3, "etcdserver: invalid client api version");
        assert_eq!(Outage::default().failed(&invalid, false, now), Some(Status::from(&invalid)));
    }

    #[test]
    fn a_restarted_member_has_time_to_find_its_leader() {
        let (mut outage, now) = (Outage::default(), Instant::now());
        let (leaderless, back) = (status(14, NO_LEADER), now + 2 * LEADERLESS_MAX);
        assert_eq!(outage.failed(&leaderless, true, now), None);
        assert_eq!(outage.failed(&refused(), true, now), None);
        assert_eq!(outage.failed(&leaderless, true, back), None);
        assert_eq!(outage.failed(&leaderless, true, back + LEADERLESS_MAX / 2), None);
        let reported = outage.failed(&leaderless, true, back + LEADERLESS_MAX);
        assert_eq!(reported, Some(Status::new(14, NO_LEADER)));
    }
}
