//! Mutual exclusion between running maintenance commands, using a lease with a fixed ID.

use std::time::Duration;

use quorate_client::{Client, ClientError, ServerError, methods};
use quorate_health::Cluster;
use quorate_proto::etcdserverpb as pb;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::observer::Observer;
use super::reservation::{Reservation, Reservations};
use super::{leases, refusal, trouble};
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
    held: Option<Held>,
}

struct Held {
    client: Client,
    /// The keep-alive task, which exits once another command could have taken the lease.
    renewing: JoinHandle<()>,
    /// When the last successful grant or renewal was asked for.
    renewed: watch::Receiver<Instant>,
}

impl Exclusion {
    /// Whether any command holds the lease.
    pub async fn is_taken(client: &Client) -> Result<bool, ClientError> {
        Ok(leases::remaining(client, LEASE).await?.is_some())
    }

    /// Tries once to acquire the lease.
    pub async fn take(&mut self, client: Client) -> Result<(), ClientError> {
        if let Some(lapsed) = self.held.take() {
            lapsed.renewing.abort();
        }
        let (renewals, renewed) = watch::channel(Instant::now());
        leases::grant(&client, LEASE, TTL).await?;
        let renewing = tokio::spawn(keep_alive(client.clone(), renewals));
        self.held = Some(Held { client, renewing, renewed });
        Ok(())
    }

    /// Acquires the lease, unless this command still holds it. Returns whether it was acquired now.
    /// Under NOSPACE, which refuses all leases, the command goes on without it.
    ///
    /// # Errors
    /// If another command holds it, or the cluster has no quorum.
    pub async fn hold(
        &mut self,
        observer: &mut Observer,
        cluster: &Cluster,
    ) -> Result<bool, Failure> {
        if self.is_held() {
            return Ok(false);
        }
        let client = observer.client(cluster);
        while let Err(failed) = self.take(client.clone()).await {
            let is_full = failed.error.is(ServerError::NoSpace);
            if is_full && !Exclusion::is_taken(&client).await? {
                let warning = "NOSPACE refuses the lease that excludes other maintenance";
                return observer.warn(warning.to_owned()).map(|()| false);
            } else if !is_full && !failed.error.is(ServerError::LeaseExists) {
                return Err(
                    Failure::from(failed).reworded(|why| format!("cannot grant a lease: {why}"))
                );
            }
            wait_for_expiry(&client).await?;
            observer.start_over();
        }
        Ok(true)
    }

    pub fn is_held(&self) -> bool {
        let is_live = |it: &Held| !it.renewing.is_finished() && it.renewed.borrow().elapsed() < TTL;
        self.held.as_ref().is_some_and(is_live)
    }

    /// Whether another command may have taken the lease since it was acquired.
    pub fn has_lapsed(&self) -> bool {
        self.held.is_some() && !self.is_held()
    }

    /// Returns why no member may stop yet: the reservations that stand, except for those that
    /// `is_own`. `cluster` is the last survey of `observer`.
    pub async fn obstacles(
        &self,
        observer: &Observer,
        cluster: &Cluster,
        is_own: impl Fn(Reservation) -> bool,
    ) -> Vec<String> {
        let read = async {
            let found = Reservations::read(observer, cluster).await?;
            if self.is_held() {
                found.remove_over(&observer.client(cluster)).await?;
            }
            Ok(found.reasons(is_own))
        };
        read.await.unwrap_or_else(|failed| vec![trouble("read", &failed)])
    }

    /// Revokes the lease. A failure is ignored, because the lease then expires by itself.
    pub async fn release(self) {
        let is_held = self.is_held();
        let Some(Held { client, renewing, .. }) = self.held else { return };
        renewing.abort();
        if is_held {
            timeout(RENEW_EVERY, leases::revoke(&client, LEASE)).await.ok();
        }
    }
}

/// Waits until the lease of a killed command expires. Fails if its holder is still running.
async fn wait_for_expiry(client: &Client) -> Result<(), Failure> {
    tell("waiting: other maintenance runs, or was killed a moment ago");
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
    Err(refusal("another roll or replace is running, or an ok-to-stop is taking the lock")
        .hint(format!("it holds the lease {LEASE:016x}; wait for it, or interrupt it")))
}

async fn keep_alive(client: Client, renewed: watch::Sender<Instant>) {
    loop {
        sleep(RENEW_EVERY).await;
        let asked = Instant::now();
        if asked - *renewed.borrow() >= TTL {
            return;
        }
        match timeout(RENEW_EVERY, leases::renew(&client, LEASE)).await {
            Ok(Ok(0)) => return,
            // A late answer may be about the lease of the next holder.
            Ok(Ok(_)) if renewed.borrow().elapsed() >= TTL => return,
            Ok(Ok(_)) => drop(renewed.send_replace(asked)),
            // The member may be the one that is being restarted, so keep trying.
            Ok(Err(_)) | Err(_) => {}
        }
    }
}
