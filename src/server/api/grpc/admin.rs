//! `quoratepb.Admin`: Quorate's own calls for operators.

use std::sync::Arc;

use bytes::Bytes;
use quorate_core::admission::Lane;
use quorate_core::admission::top::{Name, Row};
use quorate_proto::quoratepb as pb;
use quorate_telemetry::metrics::Method;
use tonic::{Request, Response, Status};

use super::call::{RequestContext, unary};
use crate::access::Access;
use crate::admission::flow_of;
use crate::auth::identity::Principal;
use crate::member::Member;

#[derive(Clone)]
pub struct Admin(pub Arc<Access>);

fn top(member: &Member, limit: u32) -> pb::TopResponse {
    let report = member.top(if limit == 0 { usize::MAX } else { limit as usize });
    pb::TopResponse {
        header: member.current_header(),
        window_ms: report.window.as_millis() as u64,
        total: Some(usage(&Row { name: Name::default(), usage: report.total, error: 0 })),
        users: report.users.iter().map(usage).collect(),
        addresses: report.addresses.iter().map(usage).collect(),
        prefixes: report.prefixes.iter().map(usage).collect(),
    }
}

fn usage(row: &Row) -> pb::Usage {
    pb::Usage {
        name: Bytes::copy_from_slice(row.name.as_bytes()),
        requests: row.usage.requests,
        keys: row.usage.keys,
        bytes: row.usage.bytes,
        cost: row.usage.weight,
        cost_error: row.error,
    }
}

#[async_trait::async_trait]
impl pb::admin_server::Admin for Admin {
    async fn top(
        &self,
        request: Request<pb::TopRequest>,
    ) -> Result<Response<pb::TopResponse>, Status> {
        let account = RequestContext::of(&request).account().cloned();
        let run = move |request: pb::TopRequest, principal: Principal| async move {
            let (member, flow) = (self.0.member.clone(), flow_of(&principal, account.as_deref()));
            // Use the small lane, because operators need this call most when the bulk lane is
            // overloaded.
            let merge = move || top(&member, request.limit);
            Ok(self.0.member.scheduler().read(Lane::Small, flow, merge).await)
        };
        unary(&self.0, Method::Top, |_| true, request, run).await
    }
}
