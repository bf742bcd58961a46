//! Locks and elections. Both are queues of keys, each attached to its owner's lease.

pub mod elect;
pub mod lock;
mod queue;

use std::time::Duration;

use bytes::Bytes;
use quorate_client::{ServerError, methods, spawn};
use quorate_proto::etcdserverpb as pb;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::failure::{Exit, Failure};
use crate::lease::Renewal;
use crate::output::Printer;
use crate::session::Session;
use crate::signal::Signal;

/// The timeout for each call with which a command leaves a queue.
const LEAVING: Duration = Duration::from_secs(3);

/// A lease that is renewed in the background, so that its keys expire if this process dies.
struct LeaseSession {
    session: Session,
    lease: i64,
    renewing: JoinHandle<()>,
}

impl LeaseSession {
    /// # Errors
    /// If no lease is granted.
    async fn new(session: Session, ttl: i64) -> Result<Self, Failure> {
        let request = pb::LeaseGrantRequest { ttl, id: 0 };
        let lease = session.call(methods::LEASE_GRANT, &request).await?.id;
        let mut renewal = Renewal::new(session.clone(), lease);
        let renewing = spawn(async move { while matches!(renewal.next().await, Ok(Some(_))) {} });
        Ok(LeaseSession { session, lease, renewing })
    }

    /// Returns this owner's key in the queue `name`, in the same format as other etcd clients use.
    fn key(&self, name: &[u8]) -> Bytes {
        [name, format!("/{:x}", self.lease).as_bytes()].concat().into()
    }

    /// Waits until `key`, which was first in its queue at `revision`, is deleted, or until the
    /// lease can no longer be renewed. The latter covers the case where no server is reachable.
    async fn lost(&mut self, key: &Bytes, revision: i64) {
        tokio::select! {
            // The task never panics, and is never aborted.
            _ = &mut self.renewing => {}
            () = queue::gone(&self.session, key.clone(), revision) => {}
        }
    }

    /// Fails with `lost` unless `key` still exists. [`Self::lost`] may not have heard of a deletion
    /// yet.
    async fn confirm(&self, key: Bytes, lost: Failure) -> Result<(), Failure> {
        let request = pb::RangeRequest { key, count_only: true, ..Default::default() };
        let found = timeout(LEAVING, self.session.call(methods::RANGE, &request)).await;
        let unknown =
            |_| Failure::timeout().hint("no server confirms that the key was held to the end");
        if found.map_err(unknown)??.count == 0 { Err(lost) } else { Ok(()) }
    }

    /// Prints `key`, and holds it until `signal` arrives. Fails with the message `lost` if it is
    /// lost before.
    async fn hold(
        &mut self,
        (key, revision): (Bytes, i64),
        signal: impl Future<Output = Result<Signal, Failure>>,
        printer: Printer,
        lost: &str,
    ) -> Result<(), Failure> {
        let request = pb::RangeRequest { key: key.clone(), ..Default::default() };
        printer.show(&self.session.call(methods::RANGE, &request).await?)?;
        let lost = Failure::new(Exit::Error, lost);
        tokio::select! {
            signal = signal => signal?,
            () = self.lost(&key, revision) => return Err(lost),
        };
        self.confirm(key, lost).await
    }

    /// Revokes the lease, which deletes the key.
    ///
    /// # Errors
    /// If the revocation fails or times out. The key then remains until the lease expires.
    async fn leave(self) -> Result<(), Failure> {
        self.renewing.abort();
        let request = pb::LeaseRevokeRequest { id: self.lease };
        match timeout(LEAVING, self.session.call(methods::LEASE_REVOKE, &request)).await {
            Ok(Err(failure)) if failure.is(ServerError::LeaseNotFound) => Ok(()),
            Ok(left) => left.map(drop),
            Err(_) => Err(Failure::timeout()
                .hint("no server deletes the key now; it goes when its time is over")),
        }
    }
}
