//! Leases and their keys.

use futures_util::{StreamExt, TryStreamExt, stream};
use quorate_client::{ServerError, methods};
use quorate_proto::etcdserverpb as pb;
use serde::Deserialize;
use serde_json::{Value, json};

use super::CALLS_AT_ONCE;
use crate::error::{Code, Error};
use crate::host::Visitor;
use crate::json::{Base64, Id, Limit};

const KEYS_MAX: usize = 1000;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListRequest {
    after: Option<Id>,
    #[serde(default)]
    limit: Limit<100, 500>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LeaseRequest {
    id: Id,
}

/// Looks up a lease. Returns `None` if it has expired or was revoked.
async fn read(
    visitor: &Visitor,
    id: Id,
    keys: bool,
) -> Result<Option<pb::LeaseTimeToLiveResponse>, Error> {
    let request = pb::LeaseTimeToLiveRequest { id: id.0.cast_signed(), keys };
    let lease = visitor.access.client.call(methods::LEASE_TIME_TO_LIVE, &request).await?;
    Ok(Some(lease).filter(|lease| lease.ttl >= 0))
}

pub async fn list(visitor: &Visitor, request: ListRequest) -> Result<Value, Error> {
    let all =
        visitor.access.client.call(methods::LEASE_LEASES, &pb::LeaseLeasesRequest {}).await?.leases;
    let ids = all.iter().map(|lease| Id(lease.id.cast_unsigned()));
    let mut ids: Vec<_> = ids.filter(|id| Some(*id) > request.after).collect();
    ids.sort_unstable();
    let next = (ids.len() > request.limit.0).then(|| ids[request.limit.0 - 1]);
    ids.truncate(request.limit.0);
    let leases = stream::iter(ids).map(|id| read(visitor, id, false));
    let leases: Vec<_> = leases.buffered(CALLS_AT_ONCE).try_collect().await?;
    let leases = leases.into_iter().flatten().map(
        |lease| json!({ "id": Id::lease(lease.id), "ttl": lease.ttl, "grantedTtl": lease.granted_ttl }),
    );
    Ok(json!({ "total": all.len(), "leases": Vec::from_iter(leases), "next": next }))
}

pub async fn one(visitor: &Visitor, LeaseRequest { id }: LeaseRequest) -> Result<Value, Error> {
    let Some(mut lease) = read(visitor, id, true).await? else {
        return Err(Error::known(
            ServerError::LeaseNotFound,
            Code::NotFound,
            "requested lease not found",
        ));
    };
    lease.keys.sort_unstable();
    let keys: Vec<_> = lease.keys.iter().take(KEYS_MAX).map(|key| Base64::of(key)).collect();
    Ok(json!({
        "id": id,
        "ttl": lease.ttl,
        "grantedTtl": lease.granted_ttl,
        "keyCount": lease.keys.len(),
        "keys": keys,
    }))
}
