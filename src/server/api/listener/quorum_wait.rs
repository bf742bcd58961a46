//! What the client ports answer while a restarted member waits for a quorum.
//!
//! etcd accepts no connection in this state, and its silence keeps clients at their other
//! endpoints. An operator needs the member's status, though, and etcdctl connects like any other
//! gRPC client. So the member answers, and keeps the others away by these means:
//!
//! - The HTTP/2 handshake is delayed. A client that takes the first endpoint to connect gets one
//!   that serves.
//! - A call that needs the cluster is refused unread, in a way that its client repeats elsewhere.
//!   The connection is closed first, which takes it out of a round robin until the next handshake.
//! - An HTTP request is held, because its client would take an error for the cluster's answer.

use std::sync::Arc;
use std::time::Duration;

use http::Request;
use quorate_telemetry::metrics::Method;
use tokio::time::{sleep, timeout};

use crate::api::grpc::CLIENT_VERSION;
use crate::member::Member;
use crate::socket::AcceptedConnection;

/// gRPC libraries give each address a lead of 250 ms over the next, and etcdctl gives up on a
/// connection after 2 s.
const HANDSHAKE_DELAY: Duration = Duration::from_secs(1);

/// How long an HTTP request is held. A limit is needed because hyper does not notice that the client
/// of an unread request has left.
const HOLD_MAX: Duration = Duration::from_secs(60);

/// What happens to a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Treatment {
    Serve,
    /// It is served if the member becomes ready in time.
    Hold,
    /// It gets the error on which etcd's Go client tries its next endpoint.
    SendOn,
    /// Its stream is reset with `REFUSED_STREAM`, after which gRPC libraries repeat any call once.
    Reset,
}

impl Treatment {
    pub(super) fn of<B>(request: &Request<B>, is_grpc: bool) -> Self {
        let path = request.uri().path();
        if !is_grpc {
            let page = path.split('/').nth(1);
            let is_page = matches!(page, Some("health" | "livez" | "readyz" | "metrics"));
            return if is_page { Treatment::Serve } else { Treatment::Hold };
        }
        let moves_on = request.headers().contains_key(&CLIENT_VERSION);
        match Method::from_path(path) {
            // etcdctl checks the health when it connects. `doctor` needs the others.
            Some(
                Method::Status
                | Method::HealthCheck
                | Method::MemberList
                | Method::Metrics
                | Method::ListLimits,
            ) => Treatment::Serve,
            Some(Method::Watch | Method::LeaseKeepAlive) if moves_on => Treatment::SendOn,
            Some(method) if moves_on && !method.is_stream() => Treatment::SendOn,
            _ => Treatment::Reset,
        }
    }
}

/// The error with which a service makes hyper reset an HTTP/2 stream, or close an HTTP/1 connection.
pub(super) fn unanswered() -> h2::Error {
    h2::Reason::REFUSED_STREAM.into()
}

/// A member that waited for a quorum when a connection was accepted.
#[derive(Clone)]
pub(super) struct QuorumWait(pub(super) Arc<Member>);

impl QuorumWait {
    pub(super) fn lasts(&self) -> bool {
        self.0.awaits_quorum()
    }

    /// Delays a connection that begins with the HTTP/2 preface. Returns `None` if it fails, or sends
    /// nothing within `silence`.
    pub(super) async fn delay_handshake(
        &self,
        opened: &mut AcceptedConnection,
        silence: Duration,
    ) -> Option<()> {
        let delay = async {
            let first = timeout(silence, opened.stream.peek(3)).await.ok()?.ok()?;
            if b"PRI".starts_with(&first) {
                sleep(HANDSHAKE_DELAY).await;
                // A member with a leader only has to catch up, and stays silent until it has.
                self.0.leader_or_none_that(|leader| leader.0 == 0).await;
            }
            Some(())
        };
        tokio::select! {
            biased;
            () = self.0.quorum_wait_ended() => Some(()),
            delayed = delay => delayed,
        }
    }

    /// Waits until the member is ready.
    pub(super) async fn hold(&self) -> Result<(), h2::Error> {
        timeout(HOLD_MAX, self.0.quorum_wait_ended()).await.map_err(|_| unanswered())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_pages_for_probes_and_monitoring_are_served() {
        let of = |path| Treatment::of(&Request::get(path).body(()).unwrap(), false);
        for path in ["/health?serializable=true", "/readyz/non_learner", "/livez", "/metrics"] {
            assert_eq!(of(path), Treatment::Serve, "{path}");
        }
        // Patroni and load balancers choose a member by the first three.
        for path in ["/version", "/v3/cluster/member/list", "/v2/machines", "/healthz", "/"] {
            assert_eq!(of(path), Treatment::Hold, "{path}");
        }
    }

    #[test]
    fn a_call_is_refused_in_the_way_that_its_client_repeats() {
        let of = |path: &str| {
            let plain = Request::post(path).body(()).unwrap();
            let marked = Request::post(path).header(&CLIENT_VERSION, "3.7").body(()).unwrap();
            [plain, marked].map(|request| Treatment::of(&request, true))
        };
        assert_eq!(of("/etcdserverpb.Maintenance/Status"), [Treatment::Serve; 2]);
        for path in ["/etcdserverpb.KV/Put", "/etcdserverpb.Watch/Watch", "/v3lockpb.Lock/Lock"] {
            assert_eq!(of(path), [Treatment::Reset, Treatment::SendOn], "{path}");
        }
        for path in ["/etcdserverpb.KV/RangeStream", "/grpc.health.v1.Health/Watch", "/a/b"] {
            assert_eq!(of(path), [Treatment::Reset; 2], "{path}");
        }
    }
}
