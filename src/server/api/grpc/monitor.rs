//! `quoratepb.Monitor`: serves the metrics to clients that can reach only the gRPC port.

use std::sync::Arc;

use quorate_proto::quoratepb as pb;
use quorate_telemetry::metrics::Method;
use tonic::{Request, Response, Status};

use super::call::unary;
use crate::access::Access;

#[derive(Clone)]
pub struct Monitor(pub Arc<Access>);

#[async_trait::async_trait]
impl pb::monitor_server::Monitor for Monitor {
    async fn metrics(
        &self,
        request: Request<pb::MetricsRequest>,
    ) -> Result<Response<pb::MetricsResponse>, Status> {
        let member = &self.0.member;
        let run = |_, _| async {
            let text = member.metrics().render();
            Ok(pb::MetricsResponse { header: member.current_header(), text })
        };
        unary(&self.0, Method::Metrics, |_| true, request, run).await
    }
}
