//! The costliest users, addresses and prefixes of each member.

use futures_util::future::join_all;
use quorate_client::methods;
use quorate_health::{Access, Roster};
use quorate_proto::quoratepb as pb;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::error::{Code, Error};
use crate::json::{Base64, Id, Limit};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TopRequest {
    #[serde(default)]
    limit: Limit<10, 100>,
}

pub async fn top(access: &Access, request: TopRequest) -> Result<Value, Error> {
    let request = pb::TopRequest { limit: request.limit.0 as u32 };
    let roster = Roster::read(access).await?;
    let calls = roster.members.iter().map(|listed| {
        listed.ask(access, |server| server.client.call(methods::TOP, &request), |top| top.header)
    });
    let (mut members, mut errors) = (Vec::new(), Vec::new());
    for (answer, listed) in join_all(calls).await.into_iter().zip(&roster.members) {
        let rows = |rows: &[pb::Usage]| Vec::from_iter(rows.iter().map(usage));
        match answer {
            Ok((top, _)) => members.push(json!({
                "member": Id(listed.member.id),
                "name": listed.member.name,
                "windowMs": top.window_ms,
                "total": usage(&top.total.unwrap_or_default()),
                "users": rows(&top.users),
                "addresses": rows(&top.addresses),
                "prefixes": rows(&top.prefixes),
            })),
            Err(error) => errors.push(error),
        }
    }
    let rank = |error: &Error| (error.code == Code::Unavailable, error.code == Code::Unsupported);
    match errors.into_iter().min_by_key(rank).filter(|_| members.is_empty()) {
        Some(error) if error.code == Code::Unsupported => {
            Err(error.hint("Only Quorate tracks what its clients cost."))
        }
        Some(error) => Err(error),
        None => Ok(json!({ "members": members })),
    }
}

fn usage(usage: &pb::Usage) -> Value {
    json!({
        "name": Base64(usage.name.clone()),
        "requests": usage.requests,
        "keys": usage.keys,
        "bytes": usage.bytes,
        "cost": usage.cost,
        "leaseGrants": usage.lease_grants,
        "connections": usage.connections,
        "watchers": usage.watchers,
    })
}
