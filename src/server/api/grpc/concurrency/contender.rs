//! A client's key in the queue of a lock or an election, and the lease that it is attached to.

use bytes::Bytes;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::range_request::SortOrder;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use tonic::Status;

use super::local_client::Caller;
use super::queue::{Queue, created_at, first_of, get, kvs_of, op, parse, revision};
use crate::status;

/// The lease of a contender's key.
///
/// If the member granted the lease for this call, the client learns its ID only from the response.
/// So if the call fails, the lease is revoked, which also deletes the key. (etcd deletes only the
/// key, and lets the lease expire.)
pub struct Lease {
    caller: Caller,
    pub id: i64,
    /// Whether dropping this value revokes the lease.
    abandoned: bool,
}

impl Lease {
    /// Wraps a lease that the client supplied. It is never revoked here.
    pub fn of_client(caller: Caller, id: i64) -> Self {
        Lease { caller, id, abandoned: false }
    }

    /// Wraps a lease that was granted for this call. It is revoked unless the call succeeds.
    pub fn granted(caller: Caller, id: i64) -> Self {
        Lease { caller, id, abandoned: true }
    }

    /// Hands the lease over to the client, so that it is not revoked.
    pub fn keep(mut self) {
        self.abandoned = false;
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if !self.abandoned {
            return;
        }
        let id = self.id;
        let what = "the lease of an abandoned call could not be revoked";
        let name = format!("{id:x}").into();
        self.caller.in_background(what, name, move |caller| async move {
            match caller.revoke(id).await {
                Err(status) if status.message() == status::lease_not_found().message() => Ok(()),
                other => other,
            }
        });
    }
}

/// The key directly ahead of a contender in the queue.
enum Predecessor {
    /// The contender is first in the queue.
    Nobody,
    /// The key, and a revision at which it was directly ahead.
    Key(Bytes, i64),
    Unknown,
}

/// The result of joining a queue.
pub struct Entry {
    pub contender: Contender,
    /// The response header of the transaction that joined the queue.
    pub header: Option<pb::ResponseHeader>,
    /// The key's value if it already existed, or `None` if this call created it.
    pub found: Option<Bytes>,
}

/// The result of waiting in a queue.
pub enum WaitOutcome {
    /// The contender is first. The header is from the read that showed this, or `None` if the
    /// contender was first when it joined.
    Head(Option<pb::ResponseHeader>),
    /// The contender's key is gone, because its lease has ended or a client has deleted it.
    Lost,
}

/// A client's position in a queue. Dropping it without [`Contender::keep`] deletes its key.
///
/// The key stays if an earlier call with the same lease created it and it was already first,
/// because that call may have told its client that it holds the lock. The delete also compares the
/// create revision, so it never removes a newer key of the same lease.
///
/// As in etcd, concurrent calls with the same lease share one key, even on different members. To be
/// safe, a client should use a separate lease for each call, or make its transactions conditional
/// on the key.
pub struct Contender {
    caller: Caller,
    queue: Queue,
    pub key: Bytes,
    pub created: i64,
    lease: Lease,
    ahead: Predecessor,
    /// Whether dropping this value deletes the key.
    abandoned: bool,
}

impl Contender {
    /// Joins `queue`. If the lease already has a key there, takes over that position.
    pub async fn enter(
        caller: Caller,
        queue: Queue,
        lease: Lease,
        value: Bytes,
    ) -> Result<Entry, Status> {
        let key = queue.key(lease.id);
        let put = pb::PutRequest { key: key.clone(), value, lease: lease.id, ..Default::default() };
        let keys = |range| pb::RangeRequest { keys_only: true, ..range };
        let reply = caller
            .txn(pb::TxnRequest {
                compare: vec![created_at(&key, 0)],
                // Read the two newest keys: the one just created, and the predecessor to wait for.
                success: vec![
                    op(Op::RequestPut(put)),
                    op(Op::RequestRange(keys(queue.by_creation(SortOrder::Descend, 2)))),
                ],
                failure: vec![
                    op(Op::RequestRange(get(&key))),
                    op(Op::RequestRange(keys(queue.head()))),
                ],
            })
            .await?;
        let at = revision(&reply.header);
        let mut contender = Contender {
            caller,
            queue,
            key,
            created: at,
            lease,
            ahead: Predecessor::Unknown,
            abandoned: true,
        };
        let mut found = None;
        if reply.succeeded {
            contender.ahead = match kvs_of(reply.responses.get(1)) {
                [_, before] => Predecessor::Key(parse(before)?.key, at),
                _ => Predecessor::Nobody,
            };
        } else {
            let own = first_of(reply.responses.first())?;
            let own = own.ok_or_else(|| Status::internal("the transaction lost a key"))?;
            contender.created = own.create_revision;
            let head = first_of(reply.responses.get(1))?;
            if head.is_none_or(|head| head.create_revision == own.create_revision) {
                contender.ahead = Predecessor::Nobody;
                contender.abandoned = false;
            }
            found = Some(own.value);
        }
        Ok(Entry { contender, header: reply.header, found })
    }

    /// Returns the lease's ID.
    pub fn lease(&self) -> i64 {
        self.lease.id
    }

    /// Waits until this contender is first in the queue or has lost its key. Reads are retried
    /// after transient errors.
    pub async fn turn(&mut self) -> Result<WaitOutcome, Status> {
        loop {
            match std::mem::replace(&mut self.ahead, Predecessor::Unknown) {
                Predecessor::Nobody => return Ok(WaitOutcome::Head(None)),
                Predecessor::Key(key, seen) => self.caller.deletion(key, seen).await?,
                Predecessor::Unknown => {}
            }
            // Read the predecessor and our own key in one transaction, to see both at the same
            // revision.
            let look = pb::TxnRequest {
                success: vec![
                    op(Op::RequestRange(self.queue.before(self.created))),
                    op(Op::RequestRange(pb::RangeRequest { keys_only: true, ..get(&self.key) })),
                ],
                ..Default::default()
            };
            let reply = self.caller.retry(|| self.caller.txn(look.clone())).await?;
            let own = first_of(reply.responses.get(1))?;
            // A different create revision means that the key was deleted and created again, so our
            // position is lost.
            if own.is_none_or(|own| own.create_revision != self.created) {
                self.abandoned = false;
                return Ok(WaitOutcome::Lost);
            }
            match first_of(reply.responses.first())? {
                None => return Ok(WaitOutcome::Head(reply.header)),
                Some(before) => self.ahead = Predecessor::Key(before.key, revision(&reply.header)),
            }
        }
    }

    /// Replaces the value of this contender's key. Returns false if the key is gone.
    pub async fn proclaim(&self, value: Bytes) -> Result<bool, Status> {
        let put = self.caller.proclaim(&self.key, self.created, self.lease.id, value).await?;
        Ok(put.is_some())
    }

    /// Hands the key and its lease over to the client, so that they are not cleaned up. Returns the
    /// key.
    pub fn keep(mut self) -> Bytes {
        self.abandoned = false;
        self.lease.abandoned = false;
        std::mem::take(&mut self.key)
    }
}

impl Drop for Contender {
    fn drop(&mut self) {
        // An abandoned lease is about to be revoked, which deletes the key anyway.
        if !self.abandoned || self.lease.abandoned {
            return;
        }
        let (key, created) = (self.key.clone(), self.created);
        let what = "the key of an abandoned call could not be deleted";
        self.caller.in_background(what, key.clone(), move |caller| {
            let key = key.clone();
            async move { caller.resign(&key, created).await.map(|_| ()) }
        });
    }
}
