//! `quoratepb.Times`: maps revisions to the times at which this member applied them, and back.

use std::sync::Arc;

use quorate_core::revision_times::{RevisionAt, Unknown};
use quorate_inspect::times::QUESTIONS_MAX;
use quorate_proto::quoratepb as pb;
use quorate_telemetry::metrics::Method;
use tonic::{Request, Response, Status};

use super::call::unary;
use crate::access::Access;

#[derive(Clone)]
pub struct Times(pub Arc<Access>);

fn status_of<T>(found: Result<T, Unknown>) -> i32 {
    i32::from(match found {
        Ok(_) => pb::TimeStatus::Known,
        Err(Unknown::BeforeRecord) => pb::TimeStatus::BeforeRecord,
        Err(Unknown::Missed) => pb::TimeStatus::Missed,
        Err(Unknown::ClockChanged) => pb::TimeStatus::ClockChanged,
        Err(Unknown::Future) => pb::TimeStatus::Future,
    })
}

fn time(found: Result<i64, Unknown>) -> pb::TimeOfRevision {
    pb::TimeOfRevision { status: status_of(found), time: found.unwrap_or(0) }
}

fn revision(found: Result<RevisionAt, Unknown>) -> pb::RevisionAtTime {
    let (revision, latest) = found.map_or((0, 0), |at| (at.revision, at.latest));
    pb::RevisionAtTime { status: status_of(found), revision, latest }
}

#[async_trait::async_trait]
impl pb::times_server::Times for Times {
    async fn revision_times(
        &self,
        request: Request<pb::RevisionTimesRequest>,
    ) -> Result<Response<pb::RevisionTimesResponse>, Status> {
        let run = move |request: pb::RevisionTimesRequest, _| async move {
            if request.revisions.len() + request.times.len() > QUESTIONS_MAX {
                let text = format!("ask for at most {QUESTIONS_MAX} revisions and times in a call");
                return Err(Status::invalid_argument(text));
            }
            let found = self.0.member.revision_times(request.revisions, request.times).await?;
            Ok(pb::RevisionTimesResponse {
                header: self.0.member.current_header(),
                times: found.times.into_iter().map(time).collect(),
                revisions: found.revisions.into_iter().map(revision).collect(),
            })
        };
        unary(&self.0, Method::RevisionTimes, |_| false, request, run).await
    }
}
