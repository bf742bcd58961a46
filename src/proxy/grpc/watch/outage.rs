//! Decides whether the clients of a group hear that its stream to a member has failed.

use std::time::{Duration, Instant};

use quorate_client::CallError;

use crate::web::status::{Status, code, is_transient};

/// etcd's client ends its watches for good at this text.
const NO_LEADER: &str = "etcdserver: no leader";
/// Time to try the other members, and for a restarted member to find its leader.
const LEADERLESS_MAX: Duration = Duration::from_secs(5);
/// Time for a restart. After it, a client that requires a leader may do better at another proxy.
const UNREACHABLE_MAX: Duration = Duration::from_secs(30);

/// The failures since a stream to a member last worked.
#[derive(Default)]
pub(super) struct Outage {
    since: Option<Instant>,
    /// The first and the last answer `no leader`.
    leaderless: Option<(Instant, Instant)>,
}

impl Outage {
    /// The status with which the clients' streams end. `None`: the proxy tries again.
    pub(super) fn failed(
        &mut self,
        error: &CallError,
        needs_leader: bool,
        now: Instant,
    ) -> Option<Status> {
        let lasted = now - *self.since.get_or_insert(now);
        if error.message() == NO_LEADER {
            // After a gap, a restarted member answers. Failed dials alone say nothing: they may be of other members.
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
            let told = outage.failed(&error, true, now + UNREACHABLE_MAX).unwrap();
            assert!(told.code == code::UNAVAILABLE && told.message != NO_LEADER, "{told:?}");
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
        let told = outage.failed(&leaderless, true, back + LEADERLESS_MAX);
        assert_eq!(told, Some(Status::new(14, NO_LEADER)));
    }
}
