//! `/v2/stats`: statistics about this member, its store and its followers.

use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use http::{Method, StatusCode};
use quorate_config::duration::GoDuration;
use quorate_core::types::MemberId;
use quorate_core::v2::{Deadline, Timestamp};

use super::reply::{failed, json, message};
use crate::api::http::response::{json_string, method_not_allowed};
use crate::member::Member;

/// Serves `/v2/stats/store`.
pub async fn of_store(member: &Member, method: &Method) -> Response {
    if method != Method::GET {
        return method_not_allowed("GET");
    }
    match member.v2_stats().await {
        Ok(stats) => json(StatusCode::OK, stats.to_json()),
        Err(error) => failed(&error),
    }
}

/// Serves `/v2/stats/self`.
pub async fn of_member(member: &Arc<Member>, method: &Method) -> Response {
    if method != Method::GET {
        return method_not_allowed("GET");
    }
    let now = member.published();
    let name = now.members.get(member.id()).map_or("", |local| &local.name);
    let state = if member.is_leading() { "StateLeader" } else { "StateFollower" };
    let leader = member.leader().map(|id| id.to_string()).unwrap_or_default();
    let elected = member.elected_after();
    let uptime = member.uptime().saturating_sub(elected);
    let appends = match member.appends().await {
        Ok(appends) => appends,
        Err(error) => return failed(&error),
    };
    let body = format!(
        "{{\"name\":{},\"id\":\"{}\",\"state\":\"{state}\",\"startTime\":\"{}\",\"leaderInfo\":{{\
         \"leader\":\"{leader}\",\"uptime\":\"{}\",\"startTime\":\"{}\"}},{},{}}}",
        json_string(name),
        member.id(),
        time(member.started(), Duration::ZERO),
        GoDuration::from(uptime),
        time(member.started(), elected),
        appends.received.to_fields("recv"),
        appends.sent.to_fields("send"),
    );
    json(StatusCode::OK, body)
}

/// Formats the time `start + after` for a JSON response.
fn time(start: Timestamp, after: Duration) -> String {
    let nanos = i64::try_from(after.as_nanos()).unwrap_or(i64::MAX);
    Deadline::new(start.0.saturating_add(nanos)).map(|at| at.to_string()).unwrap_or_default()
}

/// Serves `/v2/stats/leader`: the followers' statistics, which only the leader has.
pub async fn of_leader(member: &Arc<Member>, method: &Method) -> Response {
    if method != Method::GET {
        return method_not_allowed("GET");
    }
    if !member.is_leading() {
        return message(StatusCode::FORBIDDEN, "not current leader");
    }
    let appends = match member.appends().await {
        Ok(appends) => appends,
        Err(error) => return failed(&error),
    };
    let now = member.published();
    let followers: Vec<String> = appends
        .followers
        .iter()
        .filter(|(id, _)| now.members.get(MemberId(**id)).is_some())
        .map(|(id, follower)| format!("\"{}\":{}", MemberId(*id), follower.to_json()))
        .collect();
    let leader = member.id();
    let body = format!("{{\"leader\":\"{leader}\",\"followers\":{{{}}}}}", followers.join(","));
    json(StatusCode::OK, body)
}
