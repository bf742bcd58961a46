//! Decides how long a member that cannot serve waits before it refuses a call.
//!
//! etcd's Go client makes up to 100 attempts per call, and etcd holds each for a request timeout. A
//! quick refusal is best for a client that has another endpoint. But a client without one would use
//! up its attempts within seconds, and fail where it succeeds on etcd. A member cannot see the
//! client's endpoints, but it can see that a call keeps being retried. So it refuses a call quickly
//! a few times, and from then on as slowly as etcd.

use std::collections::VecDeque;
use std::time::Duration;

/// How often a call is refused quickly. With a busy client that has three endpoints, only one call
/// in 3^8 reaches the same member this often by chance.
const QUICK_REFUSALS: u32 = 8;
/// A call without a deadline counts as a new call if it arrives more than this long after the last
/// refusal. A retry takes 25 ms plus a round trip. A longer time would mistake separate but
/// identical calls, such as all logins of a client, for retries.
const RETRY_WITHIN: Duration = Duration::from_millis(300);
/// Clients retry within milliseconds, so only the latest refusals matter.
const REMEMBERED_MAX: usize = 4096;

/// An attempt at a call. Its times are the member's uptime.
#[derive(Clone, Copy, Debug)]
pub struct Call {
    /// A hash of the connection and the request.
    pub identity: u64,
    pub arrived: Duration,
    pub deadline: Option<Duration>,
}

/// The decision about one attempt.
#[derive(Clone, Copy, Debug)]
pub struct Refusal {
    call: Call,
    /// The number of refusals of this call, this one included.
    count: u32,
    /// How long to wait before refusing.
    pub pause: Duration,
}

/// The calls that were refused, and have not been retried yet.
pub struct Refusals {
    quick: Duration,
    slow: Duration,
    /// Each refusal and the time at which it was sent, oldest first.
    sent: VecDeque<(Refusal, Duration)>,
}

impl Refusals {
    pub fn new(heartbeat: Duration, request_timeout: Duration) -> Self {
        // The extra tenth makes up for the attempts that were refused quickly.
        Refusals { quick: heartbeat, slow: request_timeout * 11 / 10, sent: VecDeque::new() }
    }

    pub fn decide(&mut self, call: Call, now: Duration) -> Refusal {
        let earlier = self.sent.iter().rposition(|(refusal, at)| refusal.is_retried_by(call, *at));
        let count = earlier.and_then(|at| self.sent.remove(at)).map_or(0, |(it, _)| it.count) + 1;
        let pause = if count <= QUICK_REFUSALS { self.quick } else { self.slow };
        // Leave the client at least half of its remaining time for the next endpoint.
        let pause = call.deadline.map_or(pause, |end| pause.min(end.saturating_sub(now) / 2));
        Refusal { call, count, pause }
    }

    /// Records that the pause has passed, and the client gets the refusal now.
    pub fn sent(&mut self, refusal: Refusal, now: Duration) {
        if self.sent.len() == REMEMBERED_MAX {
            self.sent.pop_front();
        }
        self.sent.push_back((refusal, now));
    }
}

impl Refusal {
    fn is_retried_by(&self, next: Call, sent: Duration) -> bool {
        self.call.identity == next.identity
            && match (self.call.deadline, next.deadline) {
                // A retry keeps its deadline, whereas the next call of a loop has a deadline at
                // least a full pause later.
                (Some(own), Some(next)) => own.abs_diff(next) <= self.pause / 2,
                (None, None) => next.arrived <= sent + RETRY_WITHIN,
                _ => false,
            }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEARTBEAT: Duration = Duration::from_millis(100);
    const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
    /// The Go client's number of attempts per call, and its backoff between them.
    const ATTEMPTS: u32 = 100;
    const BACKOFF: Duration = Duration::from_millis(25);

    struct Member {
        refusals: Refusals,
        now: Duration,
    }

    impl Member {
        fn new() -> Member {
            Member { refusals: Refusals::new(HEARTBEAT, REQUEST_TIMEOUT), now: Duration::ZERO }
        }

        /// Refuses one attempt, and returns its pause.
        fn refuse(&mut self, identity: u64, deadline: Option<Duration>) -> Duration {
            let call = Call { identity, arrived: self.now, deadline };
            let refusal = self.refusals.decide(call, self.now);
            self.now += refusal.pause;
            self.refusals.sent(refusal, self.now);
            self.now += BACKOFF;
            refusal.pause
        }
    }

    #[test]
    fn a_client_with_one_endpoint_keeps_trying_as_long_as_on_etcd() {
        for seconds in [None, Some(1), Some(20), Some(60), Some(600), Some(3600)] {
            let deadline = seconds.map(Duration::from_secs);
            let mut member = Member::new();
            for _ in 0..ATTEMPTS {
                member.refuse(1, deadline);
            }
            let on_etcd = deadline.unwrap_or(Duration::MAX).min(ATTEMPTS * REQUEST_TIMEOUT);
            assert!(member.now >= on_etcd, "{:?} with a deadline of {seconds:?}", member.now);
        }
    }

    #[test]
    fn new_calls_are_always_refused_quickly() {
        let mut member = Member::new();
        for nth in 0..100 {
            let deadline = member.now + Duration::from_secs(60);
            assert_eq!(member.refuse(1, Some(deadline)), HEARTBEAT, "an equal request");
            assert_eq!(member.refuse(100 + nth, None), HEARTBEAT, "another request");
        }
        let start = member.now;
        for nth in 0..100 {
            member.now = start + nth * Duration::from_millis(500);
            assert_eq!(member.refuse(2, None), HEARTBEAT, "two logins a second");
        }
    }

    #[test]
    fn a_pause_never_reaches_the_deadline() {
        let mut member = Member::new();
        let deadline = Duration::from_secs(5);
        while member.now < deadline {
            let left = deadline - member.now;
            assert!(member.refuse(1, Some(deadline)) <= left / 2);
        }
    }

    #[test]
    fn memory_is_bounded() {
        let mut member = Member::new();
        for identity in 0..2 * REMEMBERED_MAX as u64 {
            member.refuse(identity, None);
        }
        assert_eq!(member.refusals.sent.len(), REMEMBERED_MAX);
    }
}
