//! `grpc.health.v1.Health`. Only the empty service name is supported, which stands for the entire
//! server.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream;
use prost::Message as _;
use quorate_proto::health as pb;
use quorate_proto::health::health_check_response::ServingStatus;
use quorate_telemetry::metrics::Method;
use tonic::{Request, Response, Status};

use super::call::{open_stream, unary};
use super::deadline::Deadline;
use super::response_stream::{MeteredStream, Responses};
use crate::access::Access;

/// The health service. `stops_on_defrag` is the value of the feature gate
/// `StopGRPCServiceOnDefrag`.
#[derive(Clone)]
pub struct Health {
    pub access: Arc<Access>,
    pub stops_on_defrag: bool,
}

/// How often `Health.Watch` checks whether the status has changed.
const WATCH_POLL: Duration = Duration::from_millis(100);

impl Health {
    fn serving(&self) -> ServingStatus {
        let member = &self.access.member;
        // Report an outage only after it has lasted one request timeout. Until then, calls just
        // wait, as they do in etcd. A health-checking client may have no other endpoint, and
        // `NOT_SERVING` would make it fail its calls at once.
        let is_lasting = member.not_serving_for() >= Some(member.limits().request_timeout);
        let refuses = member.limits().fast_failover && is_lasting;
        if refuses || member.is_stopping() || (self.stops_on_defrag && member.is_defragmenting()) {
            ServingStatus::NotServing
        } else {
            ServingStatus::Serving
        }
    }

    fn status(&self) -> pb::HealthCheckResponse {
        pb::HealthCheckResponse { status: self.serving() as i32 }
    }
}

#[async_trait::async_trait]
impl pb::health_server::Health for Health {
    async fn check(
        &self,
        request: Request<pb::HealthCheckRequest>,
    ) -> Result<Response<pb::HealthCheckResponse>, Status> {
        let run = |request: pb::HealthCheckRequest, _| async move {
            if request.service.is_empty() {
                Ok(self.status())
            } else {
                Err(Status::not_found("unknown service"))
            }
        };
        unary(&self.access, Method::HealthCheck, |_| false, request, run).await
    }

    async fn list(
        &self,
        request: Request<pb::HealthListRequest>,
    ) -> Result<Response<pb::HealthListResponse>, Status> {
        let run = |_, _| async move {
            let statuses = [(String::new(), self.status())].into();
            Ok(pb::HealthListResponse { statuses })
        };
        unary(&self.access, Method::HealthList, |_| false, request, run).await
    }

    type WatchStream = Responses<pb::HealthCheckResponse>;

    async fn watch(
        &self,
        request: Request<pb::HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (call, ..) = open_stream(&self.access, Method::HealthWatch, &request, false).await?;
        let deadline = Deadline::of(request.metadata());
        let request = request.into_inner();
        call.received(request.encoded_len());
        let unknown = !request.service.is_empty();
        let states = stream::unfold((self.clone(), None), move |(health, last)| async move {
            loop {
                let serves = health.access.member.is_serving();
                let polls = health.stops_on_defrag || !serves;
                let now = if unknown { ServingStatus::ServiceUnknown } else { health.serving() };
                if last != Some(now) {
                    let reply = pb::HealthCheckResponse { status: now as i32 };
                    return Some((Ok(reply), (health, Some(now))));
                }
                let member = &health.access.member;
                tokio::select! {
                    () = member.stopped() => return None,
                    _ = member.leader_or_none_that(|_| member.is_serving() != serves), if !unknown => {}
                    // Poll, because no event signals a defragmentation or that an outage has lasted
                    // one request timeout.
                    () = tokio::time::sleep(WATCH_POLL), if polls && !unknown => {}
                }
            }
        });
        Ok(Response::new(Box::pin(MeteredStream::new(Box::pin(states), deadline, call))))
    }
}
