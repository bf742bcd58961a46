//! The lock of `roll` and `replace`: waits for it, checks it before each step, and words why not.

use std::time::Duration;

use quorate_client::{Client, ClientError, ServerError, methods};
use quorate_health::lock::{Holder, Holding, Lock, NotHeld, PREFIX};
use quorate_health::{Cluster, Member};
use quorate_proto::etcdserverpb as pb;
use tokio::time::sleep;

use super::observer::Observer;
use super::refusal;
use crate::failure::Failure;
use crate::output::tell;
use crate::program::printable;

const POLL: Duration = Duration::from_millis(250);
/// The number of renewals that prove a live holder. One is not enough, because a new leader also
/// renews all leases.
const RENEWALS_OF_A_HOLDER: usize = 2;
/// No command has a longer lease, so its expiry is not waited for.
const TTL_MAX: i64 = 60;

/// Says that the lock cannot be `done`, such as read.
pub fn trouble(done: &str, failed: &ClientError) -> String {
    let why = failed.error.message();
    match failed.error.is(ServerError::PermissionDenied) {
        true => format!(
            "the lock in {PREFIX} cannot be {done}: {why}. Ask as a user with the role root"
        ),
        false => format!("the lock cannot be {done}: {why}"),
    }
}

/// `cluster` is the last survey of `observer`.
pub async fn read(observer: &Observer, cluster: &Cluster) -> Result<Lock, ClientError> {
    Lock::read(&observer.client(cluster), cluster, |member| observer.is_healthy(member)).await
}

fn lost() -> Failure {
    refusal("this command has lost the lock, so other maintenance may have begun")
        .hint("its lease was revoked, or could not be renewed for 10s; `doctor` shows who holds it")
}

pub struct CommandLock {
    command: &'static str,
    /// `None` before it is taken, and while NOSPACE refuses it.
    held: Option<(Holder, Client)>,
}

impl CommandLock {
    pub fn new(command: &'static str) -> Self {
        CommandLock { command, held: None }
    }

    /// Takes the lock, unless this command has done so before. Returns whether it was taken now.
    /// Under NOSPACE, which refuses all leases, the command goes on without it.
    ///
    /// # Errors
    /// If another command holds it, or the cluster has no quorum.
    pub async fn take(
        &mut self,
        observer: &mut Observer,
        cluster: &Cluster,
    ) -> Result<bool, Failure> {
        let client = observer.client(cluster);
        while self.held.is_none() {
            let lock = read(observer, cluster).await;
            if let Some(other) = lock.map_err(|it| refusal(trouble("read", &it)))?.command {
                wait_for_expiry(&client, &other).await?;
                observer.start_over();
                continue;
            }
            match Holder::take(&observer.target, &client, cluster, self.command).await {
                Ok(holder) => {
                    self.held = Some((holder, client));
                    return Ok(true);
                }
                Err(NotHeld::Lost) => sleep(POLL).await,
                Err(NotHeld::Failed(failed)) if failed.error.is(ServerError::NoSpace) => {
                    let warning = "NOSPACE refuses the lease that excludes other maintenance";
                    return observer.warn(warning.to_owned()).map(|()| false);
                }
                Err(NotHeld::Failed(failed)) => return Err(refusal(trouble("taken", &failed))),
            }
        }
        Ok(false)
    }

    /// The check before each step. Returns what others hold of the lock, or why that is not known.
    ///
    /// # Errors
    /// If this command has lost the lock. It does not take it again, because root may have ended
    /// it on purpose.
    pub async fn of_others(
        &self,
        observer: &Observer,
        cluster: &Cluster,
    ) -> Result<Result<Vec<Holding>, String>, Failure> {
        let checked = async {
            let mut lock = read(observer, cluster).await?;
            if let Some((holder, _)) = &self.held {
                holder.tidy(&observer.client(cluster), &lock).await?;
                lock.command = None;
            }
            Ok(lock.command.into_iter().chain(lock.reservations).collect())
        };
        match checked.await {
            Ok(holdings) => Ok(Ok(holdings)),
            Err(NotHeld::Failed(failed)) => Ok(Err(trouble("read", &failed))),
            Err(NotHeld::Lost) => Err(lost()),
        }
    }

    /// Reserves `member`, so that its stop stays the only one even if this process ends. Returns
    /// `None` under NOSPACE.
    ///
    /// # Errors
    /// If this command has lost the lock, or the cluster does not answer.
    pub async fn reserve(
        &self,
        observer: &mut Observer,
        cluster: &Cluster,
        member: &Member,
        ttl: Duration,
    ) -> Result<Option<Holding>, Failure> {
        let Some((holder, _)) = &self.held else { return Ok(None) };
        match holder.reserve(&observer.client(cluster), member, ttl).await {
            Ok(reservation) => Ok(Some(reservation)),
            Err(NotHeld::Lost) => Err(lost()),
            Err(NotHeld::Failed(failed)) if failed.error.is(ServerError::NoSpace) => {
                observer.warn(trouble("kept beyond this command", &failed)).map(|()| None)
            }
            Err(NotHeld::Failed(failed)) => Err(refusal(trouble("taken", &failed))),
        }
    }

    /// Revokes what a reservation has left. After a failure, the next command does that.
    pub async fn tidy(&self, observer: &Observer, cluster: &Cluster) {
        self.of_others(observer, cluster).await.ok();
    }

    pub async fn release(&mut self) {
        if let Some((holder, client)) = self.held.take() {
            holder.release(&client).await;
        }
    }
}

/// Waits until the lease of a killed command expires. Fails if its holder is still running.
async fn wait_for_expiry(client: &Client, other: &Holding) -> Result<(), Failure> {
    tell(printable(&format!("waiting: {} runs, or was killed a moment ago", other.who())));
    let (mut last, mut renewals) = (i64::MAX, 0);
    while renewals < RENEWALS_OF_A_HOLDER {
        sleep(POLL).await;
        let request = pb::LeaseTimeToLiveRequest { id: other.lease(), keys: false };
        let lease = client.call(methods::LEASE_TIME_TO_LIVE, &request).await?;
        // A lease that is over is still granted until the leader has revoked it.
        if lease.granted_ttl == 0 {
            return Ok(());
        } else if lease.granted_ttl > TTL_MAX {
            break;
        }
        renewals += usize::from(lease.ttl > last);
        last = lease.ttl;
    }
    Err(refusal(printable(&other.describe())))
}
