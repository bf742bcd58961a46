//! Lets calls wait out a leader change, or refuses them so that the client fails over to another
//! member.

use std::hash::BuildHasher;
use std::time::Duration;

use http::HeaderName;
use quorate_core::raft::failover::Call;
use quorate_telemetry::metrics::Method;
use rustc_hash::FxBuildHasher;
use tonic::Status;

use super::call::{InternalCall, RequestContext};
use super::deadline;
use crate::auth::identity::FROM_GATEWAY;
use crate::member::{Member, refusable};
use crate::status::{self, Kind};

/// How long an overloaded member delays the refusal of a login. The Go client makes 100 attempts,
/// at most 25 ms apart.
const OVERLOAD_PAUSE: Duration = Duration::from_secs(1);

/// etcd's Go client sends this header with every call. Quorate's client sends it while it has
/// another endpoint to try.
pub static CLIENT_VERSION: HeaderName = HeaderName::from_static("client-api-version");

/// Waits for a leader, for at most [`Member::leader_grace`].
pub async fn await_leader(member: &Member) -> Result<(), Status> {
    let elected = member.leader_or_none_that(|leader| leader.0 != 0);
    let in_time = tokio::time::timeout(member.leader_grace(), elected).await;
    in_time.map(drop).map_err(|_| status::no_leader())
}

/// Whether the client is known to repeat a call that fails with [`status::no_connection`].
pub fn repeats_calls(origin: RequestContext<'_>) -> bool {
    let headers = origin.metadata.as_ref();
    headers.contains_key(&CLIENT_VERSION)
        // A JSON client does not, but `--proxy` marks the gRPC calls that it relays in the same
        // way.
        && headers.get(&FROM_GATEWAY).is_none_or(|accepted| accepted == "application/grpc")
}

/// Returns the error of a failed login for a client that [`repeats_calls`].
///
/// The Go client logs in for each stream that it opens. If that fails with one of etcd's errors,
/// even a timeout, it ends the stream's watches for good. A repeated login at worst leaves an
/// unused token, so every temporary failure becomes the error on which the client tries again.
pub async fn failed_login(status: Status) -> Status {
    match Kind::of(&status) {
        Some(Kind::Overloaded) => tokio::time::sleep(OVERLOAD_PAUSE).await,
        Some(Kind::Stopped | Kind::Interrupted) => {}
        _ => return status,
    }
    status::no_connection()
}

/// Whether the client is known to retry a refused call on its next endpoint.
pub fn moves_on(member: &Member, origin: RequestContext<'_>) -> bool {
    member.limits().fast_failover
        && repeats_calls(origin)
        // An internal call is never refused, because its outer call may already have had an effect.
        && origin.extensions.get::<InternalCall>().is_none()
}

/// Runs one request of a stream. If the client [`moves_on`], the request may be refused. The
/// refusal is delayed, because the Go client reopens a stream without backoff or a retry limit.
pub async fn in_stream<T>(
    member: &Member,
    moves_on: bool,
    request: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let answer = refusable(moves_on, request).await;
    if answer.as_ref().is_err_and(status::is_not_serving) {
        Box::pin(tokio::time::sleep(member.limits().heartbeat)).await;
    }
    answer
}

/// A unary call that may be refused, with its arrival time and a hash that identifies its retries.
#[derive(Clone, Copy)]
pub struct Refusable {
    identity: u64,
    arrived: Duration,
}

impl Refusable {
    /// Returns `None` if the call must not be refused. The hash omits the request's values, because
    /// hashing them would slow down every call.
    pub fn of(
        member: &Member,
        method: Method,
        origin: RequestContext<'_>,
        key: &[u8],
        request_bytes: usize,
    ) -> Option<Self> {
        // A call that waits for other clients, such as `Lock`, has several steps and is never
        // refused.
        (!method.waits() && moves_on(member, origin)).then(|| {
            let connection = origin.account().map(|account| account.id());
            let identity =
                FxBuildHasher.hash_one((connection, method as usize, key, request_bytes));
            Refusable { identity, arrived: member.uptime() }
        })
    }

    /// Delays the refusal, so that the client does not use up its retries too quickly.
    pub async fn pause(self, member: &Member, origin: RequestContext<'_>) {
        let Refusable { identity, arrived } = self;
        let deadline = deadline::timeout(origin.metadata).map(|timeout| arrived + timeout);
        member.pause_before_refusal(Call { identity, arrived, deadline }).await;
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::types::MemberId;
    use tonic::Extensions;
    use tonic::metadata::MetadataMap;

    use super::super::call::tests::member;
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_login_is_repeated_after_each_temporary_failure() {
        for (failure, pause) in [
            (status::too_many_logins(), OVERLOAD_PAUSE),
            (status::too_many_requests(), OVERLOAD_PAUSE),
            (status::proposal_dropped(), OVERLOAD_PAUSE),
            (status::timeout(), Duration::ZERO),
            (status::timeout_due_to_leader_fail(), Duration::ZERO),
            (status::stopped(), Duration::ZERO),
        ] {
            let started = tokio::time::Instant::now();
            let sent = failed_login(failure.clone()).await;
            assert_eq!(sent.message(), status::no_connection().message(), "{failure}");
            assert_eq!(started.elapsed(), pause, "{failure}");
        }
        // A client that requires a leader has asked to be told that there is none.
        for failure in [status::auth_failed(), status::auth_not_enabled(), status::no_leader()] {
            assert_eq!(failed_login(failure.clone()).await.message(), failure.message());
        }
    }

    #[test]
    fn only_a_marked_grpc_call_moves_on() {
        actix::System::new().block_on(async {
            let member = member(false).member;
            let moves_on = |headers: &[&'static str], extensions: &Extensions| {
                let mut metadata = MetadataMap::new();
                for name in headers {
                    metadata.insert(*name, "true".parse().unwrap());
                }
                moves_on(&member, RequestContext { metadata: &metadata, extensions })
            };
            let mut extensions = Extensions::new();
            assert!(moves_on(&["client-api-version"], &extensions));
            assert!(moves_on(&["client-api-version", "hasleader"], &extensions));
            assert!(!moves_on(&[], &extensions));
            assert!(!moves_on(&["hasleader"], &extensions));
            assert!(!moves_on(&["client-api-version", "grpcgateway-accept"], &extensions));
            extensions.insert(InternalCall);
            assert!(!moves_on(&["client-api-version"], &extensions));
        });
    }

    #[test]
    fn a_call_waits_one_election_timeout_for_the_next_leader() {
        actix::System::new().block_on(async {
            tokio::time::pause();
            let member = member(false).member;
            let election = member.limits().election;
            member.shared().set_leader(MemberId(2));
            for (gap, succeeds) in [(election / 2, true), (election * 2, false)] {
                member.shared().set_leader(MemberId(0));
                let elect = async {
                    tokio::time::sleep(gap).await;
                    member.shared().set_leader(MemberId(3));
                };
                assert_eq!(tokio::join!(await_leader(&member), elect).0.is_ok(), succeeds);
            }
        });
    }
}
