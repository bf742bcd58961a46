//! What the client ports answer while a restarted member waits for a quorum.
//!
//! etcd accepts no connection in this state. Its silence keeps clients at their other endpoints,
//! and lets a client without another wait. So this member is silent too, and sends not even a
//! handshake, except to the clients that [`status_client`] recognises.

use std::sync::Arc;

use http::Request;
use quorate_net::status_client;
use quorate_telemetry::metrics::Method;
use tonic::Status;

use crate::api::grpc::CLIENT_VERSION;
use crate::member::Member;
use crate::member::quorum_wait::AWAITS_QUORUM;
use crate::socket::PeekedSocket;
use crate::status;

/// How much of a connection is read while it waits. A TLS client's first message fits.
const FIRST_BYTES_MAX: usize = 4096;

/// What happens to a request on a connection that has been admitted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Treatment {
    Serve,
    /// It is served once the member is ready.
    Hold,
    Refuse,
}

impl Treatment {
    fn of(path: &str, is_grpc: bool, has_leader: bool) -> Self {
        if !is_grpc {
            // The client of any other HTTP request would take an error for the cluster's answer.
            return match path.split('/').nth(1) {
                Some("health" | "livez" | "readyz" | "metrics") => Treatment::Serve,
                _ => Treatment::Hold,
            };
        }
        match Method::from_path(path) {
            Some(Method::Status | Method::MemberList | Method::Metrics | Method::ListLimits) => {
                // A status with a leader would make a member that still catches up look sound.
                if has_leader { Treatment::Hold } else { Treatment::Serve }
            }
            _ => Treatment::Refuse,
        }
    }
}

/// Returns the error for a gRPC call that is refused unread.
pub(super) fn refusal<B>(request: &Request<B>) -> Status {
    match request.headers().contains_key(&CLIENT_VERSION) {
        true => status::no_connection(),
        false => Status::unavailable(AWAITS_QUORUM),
    }
}

/// A member that waited for a quorum when a connection was accepted.
#[derive(Clone)]
pub(super) struct QuorumWait(pub(super) Arc<Member>);

impl QuorumWait {
    pub(super) fn lasts(&self) -> bool {
        self.0.awaits_quorum()
    }

    pub(super) async fn ended(&self) {
        self.0.quorum_wait_ended().await;
    }

    /// Waits until the client turns out to want a status, or the member is ready. Returns `None` if
    /// the client leaves first.
    pub(super) async fn admit(&self, socket: &mut PeekedSocket) -> Option<()> {
        let asks = async {
            while !status_client::may_ask(socket.peeked()) {
                if socket.peeked().len() >= FIRST_BYTES_MAX {
                    return std::future::pending().await;
                }
                socket.peek_up_to(FIRST_BYTES_MAX).await?;
            }
            Some(())
        };
        tokio::select! {
            asks = asks => asks,
            () = self.ended() => Some(()),
        }
    }

    pub(super) fn treatment<B>(&self, request: &Request<B>, is_grpc: bool) -> Treatment {
        Treatment::of(request.uri().path(), is_grpc, self.0.leader().is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_pages_for_probes_and_monitoring_are_served() {
        let of = |path| [false, true].map(|has_leader| Treatment::of(path, false, has_leader));
        for path in ["/health", "/readyz/non_learner", "/livez", "/metrics"] {
            assert_eq!(of(path), [Treatment::Serve; 2], "{path}");
        }
        // Patroni and load balancers choose a member by the first three.
        for path in ["/version", "/v3/cluster/member/list", "/v2/machines", "/healthz", "/"] {
            assert_eq!(of(path), [Treatment::Hold; 2], "{path}");
        }
    }

    #[test]
    fn only_the_status_is_served_over_grpc_and_only_without_a_leader() {
        let of = |path| [false, true].map(|has_leader| Treatment::of(path, true, has_leader));
        assert_eq!(of("/etcdserverpb.Maintenance/Status"), [Treatment::Serve, Treatment::Hold]);
        for path in ["/etcdserverpb.KV/Range", "/grpc.health.v1.Health/Check", "/health"] {
            assert_eq!(of(path), [Treatment::Refuse; 2], "{path}");
        }
    }
}
