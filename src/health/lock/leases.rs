//! The calls on leases that the maintenance commands make.

use std::time::Duration;

use quorate_client::{Client, ClientError, ServerError, methods};
use quorate_proto::etcdserverpb as pb;

/// Returns the ID of the lease that stands for `note`. Other releases look for the same ID, so the
/// wording of a note must not change.
pub fn id(note: &str) -> i64 {
    let text = format!("quorate maintenance: {note}");
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, text.as_bytes());
    let first = hash.as_ref().first_chunk().expect("a SHA-256 has 32 bytes");
    i64::from_be_bytes(*first) & i64::MAX
}

/// Returns the seconds that a lease has left, or `None` if there is no such lease.
pub async fn remaining(client: &Client, id: i64) -> Result<Option<u64>, ClientError> {
    let request = pb::LeaseTimeToLiveRequest { id, keys: false };
    let lease = client.call(methods::LEASE_TIME_TO_LIVE, &request).await?;
    Ok(u64::try_from(lease.ttl).ok())
}

/// Grants the lease `id`, or for 0 one whose ID the cluster chooses. Returns its ID.
pub async fn grant(client: &Client, id: i64, ttl: Duration) -> Result<i64, ClientError> {
    let ttl = ttl.as_secs_f64().ceil() as i64;
    Ok(client.call(methods::LEASE_GRANT, &pb::LeaseGrantRequest { id, ttl }).await?.id)
}

/// Revokes a lease, if it exists.
pub async fn revoke(client: &Client, id: i64) -> Result<(), ClientError> {
    match client.call(methods::LEASE_REVOKE, &pb::LeaseRevokeRequest { id }).await {
        Err(failed) if !failed.error.is(ServerError::LeaseNotFound) => Err(failed),
        _ => Ok(()),
    }
}

/// Renews a lease. Returns its new TTL, or 0 if it has expired.
pub async fn renew(client: &Client, id: i64) -> Result<i64, ClientError> {
    // Unlike a plain stream, this logs in again if the token is no longer valid.
    let request = pb::LeaseKeepAliveRequest { id };
    Ok(client.open(methods::LEASE_KEEP_ALIVE, &request, |_| false).await?.1.ttl.max(0))
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_id_is_the_same_in_every_release() {
        assert_eq!(super::id("note"), 0x1cee_609d_6a26_1900);
    }
}
