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

use crate::failure::Failure;
use crate::lease::Renewal;
use crate::output::tell;
use crate::session::Session;

/// The timeout for revoking the lease when a command leaves a queue.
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

    /// Waits until the lease can no longer be renewed.
    async fn lost(&mut self) {
        // The task never panics, and is never aborted.
        let _ended = (&mut self.renewing).await;
    }

    /// Revokes the lease, which deletes the key.
    ///
    /// # Errors
    /// If the revocation fails or times out. The key then remains until the lease expires.
    async fn leave(self) -> Result<(), Failure> {
        self.renewing.abort();
        let request = pb::LeaseRevokeRequest { id: self.lease };
        match timeout(LEAVING, self.session.call(methods::LEASE_REVOKE, &request)).await {
            Ok(Err(failure)) if failure.is(ServerError::LeaseNotFound) => {
                tell("the lease had ended before: somebody else may have been in charge since");
                Ok(())
            }
            Ok(left) => left.map(drop),
            Err(_) => Err(Failure::timeout()
                .hint("no server deletes the key now; it goes when its time is over")),
        }
    }
}
