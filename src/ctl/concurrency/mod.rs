//! Locks and elections: queues of keys that live as long as their owners.

pub mod elect;
pub mod lock;
mod queue;

use std::time::Duration;

use bytes::Bytes;
use quorate_client::{methods, spawn};
use quorate_proto::etcdserverpb as pb;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::failure::{DEADLINE, Exit, Failure};
use crate::lease::{NOT_FOUND, Renewal};
use crate::output::tell;
use crate::session::Session;

/// The time that a command takes at most to leave a queue.
const LEAVING: Duration = Duration::from_secs(3);

/// A lease that is renewed in the background. A key that is attached to it goes when this process goes.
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

    /// The key of this owner in the queue `name`. Other clients of etcd make the same key.
    fn key(&self, name: &[u8]) -> Bytes {
        [name, format!("/{:x}", self.lease).as_bytes()].concat().into()
    }

    /// Waits for the end of the lease.
    async fn lost(&mut self) {
        // The task never panics, and is never aborted.
        let _ended = (&mut self.renewing).await;
    }

    /// Ends the lease, which deletes the key.
    ///
    /// # Errors
    /// If no server does it. The key then goes when its time is over.
    async fn leave(self) -> Result<(), Failure> {
        self.renewing.abort();
        let request = pb::LeaseRevokeRequest { id: self.lease };
        match timeout(LEAVING, self.session.call(methods::LEASE_REVOKE, &request)).await {
            Ok(Err(failure)) if failure.message == NOT_FOUND => {
                tell("the lease had ended before: somebody else may have been in charge since");
                Ok(())
            }
            Ok(left) => left.map(drop),
            Err(_) => Err(Failure::new(Exit::Error, DEADLINE)
                .hint("no server deletes the key now; it goes when its time is over")),
        }
    }
}
