//! Mutual exclusion between runs of `roll` and `replace`, using a lease with a fixed ID. The lease
//! has no keys, so the revision does not change.

use std::time::Duration;

use quorate_client::{CallError, Client, ServerError, methods};
use quorate_health::Cluster;
use quorate_proto::etcdserverpb as pb;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::observer::Observer;
use super::{refusal, voter_endpoints};
use crate::failure::Failure;
use crate::output::tell;

/// "quorate" in ASCII.
const LEASE: i64 = 0x0071_756f_7261_7465;
const TTL: Duration = Duration::from_secs(10);
const RENEW_EVERY: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(250);
/// The number of renewals that prove a live holder. One is not enough, because a new leader also
/// renews all leases.
const RENEWALS_OF_A_HOLDER: usize = 2;

#[derive(Default)]
pub struct Exclusion {
    /// The client and the keep-alive task, which exits once another command could have taken the
    /// lease.
    held: Option<(Client, JoinHandle<()>)>,
}

impl Exclusion {
    /// Acquires the lease, unless this command still holds it.
    ///
    /// # Errors
    /// If another command holds it, or the cluster has no quorum.
    pub async fn hold(
        &mut self,
        observer: &mut Observer,
        cluster: &Cluster,
    ) -> Result<(), Failure> {
        if self.held.as_ref().is_some_and(|(_, renewing)| !renewing.is_finished()) {
            return Ok(());
        }
        self.held = None;
        let client = observer.target.client_of(&voter_endpoints(cluster, None)?);
        let request = pb::LeaseGrantRequest { id: LEASE, ttl: TTL.as_secs() as i64 };
        while let Err(failed) = client.call(methods::LEASE_GRANT, &request).await {
            if failed.error.is(ServerError::NoSpace) {
                let warning = "NOSPACE refuses the lease that excludes a second roll or replace";
                return observer.warn(warning.to_owned());
            } else if !failed.error.is(ServerError::LeaseExists) {
                return Err(
                    Failure::from(failed).reworded(|why| format!("cannot grant a lease: {why}"))
                );
            }
            wait_for_expiry(&client).await?;
            observer.start_over();
        }
        self.held = Some((client.clone(), tokio::spawn(keep_alive(client))));
        Ok(())
    }

    /// Whether another command may have taken the lease since [`Self::hold`].
    pub fn has_lapsed(&self) -> bool {
        self.held.as_ref().is_some_and(|(_, renewing)| renewing.is_finished())
    }

    /// Revokes the lease. A failure is ignored, because the lease then expires by itself.
    pub async fn release(self) {
        let Some((client, renewing)) = self.held.filter(|(_, it)| !it.is_finished()) else {
            return;
        };
        renewing.abort();
        let request = pb::LeaseRevokeRequest { id: LEASE };
        timeout(RENEW_EVERY, client.call(methods::LEASE_REVOKE, &request)).await.ok();
    }
}

/// Waits until the lease of a killed command expires. Fails if its holder is still running.
async fn wait_for_expiry(client: &Client) -> Result<(), Failure> {
    tell("waiting: another roll or replace runs, or was killed a moment ago");
    let (mut last, mut renewals) = (i64::MAX, 0);
    while renewals < RENEWALS_OF_A_HOLDER {
        sleep(POLL).await;
        let request = pb::LeaseTimeToLiveRequest { id: LEASE, keys: false };
        let lease = client.call(methods::LEASE_TIME_TO_LIVE, &request).await?;
        if lease.ttl < 0 {
            return Ok(());
        } else if lease.granted_ttl > 60 {
            break;
        }
        renewals += usize::from(lease.ttl > last);
        last = lease.ttl;
    }
    Err(refusal("another roll or replace is running")
        .hint(format!("it holds the lease {LEASE:016x}; wait for it, or interrupt it")))
}

async fn keep_alive(client: Client) {
    let mut renewed = Instant::now();
    loop {
        sleep(RENEW_EVERY).await;
        let asked = Instant::now();
        if asked - renewed >= TTL {
            return;
        }
        match timeout(RENEW_EVERY, renew(&client)).await {
            Ok(Ok(0)) => return,
            Ok(Ok(_)) => renewed = asked,
            // The member may be the one that is being restarted, so keep trying.
            Ok(Err(_)) | Err(_) => {}
        }
    }
}

/// Renews the lease. Returns its new TTL, or 0 if it has expired.
async fn renew(client: &Client) -> Result<i64, CallError> {
    let mut stream = client.stream(methods::LEASE_KEEP_ALIVE).await.map_err(|it| it.error)?;
    stream.send_message(&pb::LeaseKeepAliveRequest { id: LEASE })?;
    Ok(stream.message().await?.ok_or(CallError::Ended)?.ttl.max(0))
}
