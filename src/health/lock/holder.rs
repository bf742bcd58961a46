//! Takes the lock for a running command, and makes reservations under it.
//!
//! **Invariants**:
//! - The cluster chooses each lease's ID, so a late renewal or revoke touches no other holder.
//! - A holder asks the cluster whether it still holds the lock. No clock of its own is involved.
//! - A reservation is written by a transaction that makes this check. Its holder judges the
//!   members by a survey that began after it took the lock.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_client::{Client, ClientError, methods};
use quorate_proto::etcdserverpb as pb;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};

use super::{COMMAND, Holding, Keys, Lock, MEMBERS, Record, has_lease, leases, put, time_after};
use crate::{Cluster, Id, Member, Target};

const TTL: Duration = Duration::from_secs(10);
const RENEW_EVERY: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub enum NotHeld {
    /// Another command has the lock, or this one has lost it.
    Lost,
    Failed(ClientError),
}

impl From<ClientError> for NotHeld {
    fn from(failed: ClientError) -> Self {
        NotHeld::Failed(failed)
    }
}

/// A command that has taken the lock. If it is dropped, the lock expires.
pub struct Holder {
    keys: Keys,
    lease: i64,
    record: Record,
    renewing: JoinHandle<()>,
}

impl Drop for Holder {
    fn drop(&mut self) {
        self.renewing.abort();
    }
}

fn host_name() -> Option<String> {
    Some(std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?.trim().to_owned())
}

fn json(record: &Record) -> String {
    serde_json::to_string(record).expect("strings and numbers are always JSON")
}

impl Holder {
    /// Tries once to take the lock for `command`.
    ///
    /// # Errors
    /// If another command has it, or the user lacks the role root.
    pub async fn take(
        target: &Target,
        client: &Client,
        cluster: &Cluster,
        command: &str,
    ) -> Result<Self, NotHeld> {
        // Only root may list the users.
        client.call(methods::USER_LIST, &pb::AuthUserListRequest {}).await?;
        let lease = leases::grant(client, 0, TTL).await?;
        let voters = cluster.voters().filter_map(|voter| Some(voter.server.clone()?.client));
        let renewing = tokio::spawn(keep_alive(voters.collect(), lease));
        let (user, host) = (target.user().map(str::to_owned), host_name());
        let record = Record { command: command.to_owned(), user, host, ..Record::default() };
        let holder = Holder { keys: Keys::of(cluster), lease, record, renewing };
        match holder.write_command(client).await {
            Ok(()) => Ok(holder),
            Err(not_held) => {
                holder.release(client).await;
                Err(not_held)
            }
        }
    }

    async fn write_command(&self, client: &Client) -> Result<(), NotHeld> {
        let key = self.keys.key(COMMAND);
        let own = put(key.clone(), json(&self.record), self.lease);
        transact(client, has_lease(key, 0), own).await
    }

    /// Checks that the lock is still this command's. This is a plain read, because an older etcd
    /// refuses all transactions under NOSPACE.
    ///
    /// # Errors
    /// If it is not, or if that cannot be read.
    pub async fn check(&self, client: &Client) -> Result<(), NotHeld> {
        let (key, found) = (self.keys.key(COMMAND), self.keys.read(client).await?);
        let is_held = found.iter().any(|kv| kv.key == key.as_bytes() && kv.lease == self.lease);
        if is_held { Ok(()) } else { Err(NotHeld::Lost) }
    }

    /// Reserves `member` for `ttl`, in place of an earlier reservation.
    ///
    /// # Errors
    /// If the lock is lost, or a call fails. What was written is then revoked, if that is possible.
    pub async fn reserve(
        &self,
        client: &Client,
        member: &Member,
        ttl: Duration,
    ) -> Result<Holding, NotHeld> {
        self.check(client).await?;
        let lease = leases::grant(client, 0, ttl).await?;
        let (name, until, process) = (Some(member.called()), time_after(ttl), member.process());
        let record = Record { member: name, until, process, ..self.record.clone() };
        let own = put(self.keys.key(&format!("{MEMBERS}{}", member.id)), json(&record), lease);
        let holding = Holding {
            lease: Id(lease.cast_unsigned()),
            member_id: Some(member.id),
            seconds_left: ttl.as_secs(),
            record,
        };
        let is_held = has_lease(self.keys.key(COMMAND), self.lease);
        if let Err(not_held) = transact(client, is_held, own).await {
            leases::revoke(client, lease).await.ok();
            return Err(not_held);
        }
        Ok(holding)
    }

    /// Revokes what stands for nothing any more.
    ///
    /// # Errors
    /// If the lock is lost, or a call fails.
    pub async fn tidy(&self, client: &Client, lock: &Lock) -> Result<(), NotHeld> {
        self.check(client).await?;
        for lease in &lock.leftovers {
            leases::revoke(client, *lease).await?;
        }
        Ok(())
    }

    /// Ends the lock, but no reservation. A failure is ignored, because the lock then expires.
    pub async fn release(self, client: &Client) {
        self.renewing.abort();
        timeout(TTL / 2, leases::revoke(client, self.lease)).await.ok();
    }
}

async fn transact(
    client: &Client,
    compare: pb::Compare,
    put: pb::RequestOp,
) -> Result<(), NotHeld> {
    let request =
        pb::TxnRequest { compare: vec![compare], success: vec![put], failure: Vec::new() };
    if client.call(methods::TXN, &request).await?.succeeded { Ok(()) } else { Err(NotHeld::Lost) }
}

/// Renews the leases at each voter, because any of them may be the one that is being restarted.
async fn keep_alive(voters: Vec<Client>, lease: i64) {
    let mut due = Instant::now() + RENEW_EVERY;
    loop {
        sleep_until(due).await;
        due = Instant::now() + RENEW_EVERY;
        let renewals = voters.iter().map(|voter| timeout(RENEW_EVERY, renew(voter, lease)));
        let answers = join_all(renewals).await;
        if answers.contains(&Ok(Some(false))) && !answers.contains(&Ok(Some(true))) {
            return;
        }
    }
}

/// Returns whether the holder's own lease still exists, or `None` if the voter does not say.
async fn renew(voter: &Client, lease: i64) -> Option<bool> {
    Some(leases::renew(voter, lease).await.ok()? > 0)
}
