//! `--auto-promote`: a learner becomes a voter once it has caught up.
//!
//! A learner has no credentials to present. So it only asks the leader whether a promotion would be
//! allowed, which changes nothing. It then proposes its own promotion through raft, as any follower
//! proposes a membership change.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use http::{Request, StatusCode};
use http_body_util::Full;
use quorate_core::types::MemberId;
use quorate_telemetry::logging::with_causes;
use tokio::time::{Instant, sleep, timeout};

use super::client::{self, Dialer};
use super::cluster_info;
use crate::api::http::response::text_error;
use crate::member::Member;

/// The ID is decimal, as in `/members/promote/`.
pub(super) const PATH: &str = "/quorate/promotable/{id}";
const RETRY: Duration = Duration::from_secs(1);
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Handles the check on the leader. Returns 204 if the learner may be promoted, or 412 with the
/// reason.
pub(super) async fn promotable(State(member): State<Arc<Member>>, Path(id): Path<u64>) -> Response {
    match member.check_promotion(MemberId(id)).await {
        Ok(()) => StatusCode::NO_CONTENT.into_response(),
        Err(error) => text_error(StatusCode::PRECONDITION_FAILED, &error.to_string()),
    }
}

/// Retries the promotion until this member is a voter or stops. The member must have published
/// itself, so that it knows its role.
pub async fn run(member: Arc<Member>, dialer: Dialer) {
    let mut log_at = Instant::now();
    while member.published().members.is_learner() && !member.is_stopping() {
        // A timeout is needed, because the leader silently drops a conf change while another is
        // pending.
        let tried = timeout(member.limits().request_timeout, promote(&member, &dialer)).await;
        let Err(reason) = tried.unwrap_or_else(|_| Err("request timed out".to_owned())) else {
            return tracing::info!("local-member-id" = %member.id(), "promoted this learner to a voter");
        };
        if Instant::now() >= log_at {
            log_at = Instant::now() + LOG_INTERVAL;
            tracing::info!("local-member-id" = %member.id(), reason, "waiting to promote this learner");
        }
        sleep(RETRY).await;
    }
}

/// Makes one attempt at the promotion. The error is only logged.
async fn promote(member: &Arc<Member>, dialer: &Dialer) -> Result<(), String> {
    if member.published().is_diverged() {
        return Err("its data differs from the majority's".to_owned());
    }
    // From here on, this member has applied all that the leader had committed.
    member.read_index().await.map_err(|error| error.to_string())?;
    let is_approved = ask_leader(member, dialer).await?;
    // With authentication on, an etcd leader checks a learner's progress only for root, so the read
    // index has to suffice.
    let promoted = if is_approved || member.published().auth.enabled() {
        member.propose_own_promotion().await
    } else {
        member.promote_member(member.id(), None).await.map(drop)
    };
    promoted.map_err(|error| error.to_string())
}

/// Returns true if the leader allows the promotion, and false if the leader does not support this
/// check.
async fn ask_leader(member: &Member, dialer: &Dialer) -> Result<bool, String> {
    let members = member.published().members.clone();
    let leader = member.leader().and_then(|id| members.get(id));
    let mut reason = "no leader is known".to_owned();
    for url in leader.map(cluster_info::peer_urls).unwrap_or_default() {
        let request = Request::get(PATH.replace("{id}", &member.id().0.to_string()));
        let request = request.body(Full::default()).expect("a path makes a request");
        reason = match client::call(dialer, &url, request, dialer.timeout).await {
            Ok(answer) if answer.status() == StatusCode::NO_CONTENT => return Ok(true),
            Ok(answer) if answer.status() == StatusCode::NOT_FOUND => return Ok(false),
            Ok(answer) => {
                let text = String::from_utf8_lossy(answer.body());
                format!("the leader refuses: {:.200}", text.trim_end())
            }
            Err(error) => with_causes(&error),
        };
    }
    Err(reason)
}
