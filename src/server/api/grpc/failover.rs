//! How unary calls get through a leader change, or move on to another member.

use tonic::Status;

use super::call::{InternalCall, RequestContext, requires_leader};
use crate::member::Member;
use crate::metrics::Method;
use crate::status;

/// Waits for a leader, for at most [`Member::leader_grace`].
pub async fn await_leader(member: &Member) -> Result<(), Status> {
    let elected = member.leader_or_none_that(|leader| leader.0 != 0);
    let in_time = tokio::time::timeout(member.leader_grace(), elected).await;
    in_time.map(drop).map_err(|_| status::no_leader())
}

/// Turns the refusal of a member that is not serving into one that etcd's Go client retries on its
/// next endpoint. Returns any other error unchanged.
pub async fn send_elsewhere(
    member: &Member,
    method: Method,
    origin: RequestContext<'_>,
    error: Status,
) -> Status {
    // The outer call of an internal one may have had an effect already.
    let is_internal = origin.extensions.get::<InternalCall>().is_some();
    let is_refusal = member.limits().fast_failover && status::is_not_serving(&error);
    if !is_refusal || is_internal || requires_leader(origin.metadata) {
        return error;
    }
    // Otherwise a client with only this endpoint would use up its 100 attempts in 2.5 s.
    tokio::time::sleep(member.limits().heartbeat).await;
    status::retried_elsewhere(method, error)
}

#[cfg(test)]
mod tests {
    use tonic::Extensions;
    use tonic::metadata::MetadataMap;

    use super::super::call::tests::{member, with_leader};
    use super::*;
    use crate::actors::request::RequestError;
    use crate::core::types::MemberId;

    #[test]
    fn only_a_write_that_was_never_proposed_is_sent_elsewhere() {
        actix::System::new().block_on(async {
            tokio::time::pause();
            let member = member(false).member;
            let is_retried = async |metadata, extensions, error| {
                let origin = RequestContext { metadata: &metadata, extensions: &extensions };
                let answer = send_elsewhere(&member, Method::Put, origin, error).await;
                answer.message() == "there is no connection available"
            };
            let (plain, outer) = (MetadataMap::new, Extensions::new);
            let refusal = || Status::from(RequestError::NotServing);
            assert!(is_retried(plain(), outer(), refusal()).await);
            assert!(!is_retried(plain(), outer(), status::no_leader()).await);
            assert!(!is_retried(plain(), outer(), RequestError::ConnectionLost.into()).await);
            assert!(!is_retried(with_leader(), outer(), refusal()).await);
            let mut internal = Extensions::new();
            internal.insert(InternalCall);
            assert!(!is_retried(plain(), internal, refusal()).await);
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
