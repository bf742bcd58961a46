//! A client's key in the queue of a lock or an election, and the lease that the key is attached to.

use bytes::Bytes;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::range_request::SortOrder;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use tonic::Status;

use super::local_client::Caller;
use super::queue::{
    Queue, created_at, first_of, get, keys, kvs_of, modified_at, op, parse, revision,
};
use crate::status::Kind;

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
                Err(status) if Kind::of(&status) == Some(Kind::LeaseNotFound) => Ok(()),
                other => other,
            }
        });
    }
}

/// The key directly ahead of a contender in the queue.
enum Predecessor {
    /// The contender is first in the queue.
    Nobody,
    /// The predecessor's key, and a revision at which it was directly ahead of the contender.
    Key(Bytes, i64),
    Unknown,
}

type Header = Option<pb::ResponseHeader>;

/// The result of joining a queue.
pub struct Entry {
    pub contender: Contender,
    /// The response header of the transaction that created or claimed the key.
    pub header: Header,
}

/// The result of one attempt to join a queue.
pub enum Attempt {
    Created(Entry),
    /// An earlier call with the same lease has created the key. This call has not claimed it yet.
    Found(Contender),
}

/// The result of waiting in a queue.
pub enum WaitOutcome {
    /// The contender is first in the queue. The header is from the response that showed this, or
    /// `None` if the contender was already first when it joined.
    Head(Header),
    /// The contender's key is gone, because its lease has ended or a client has deleted it.
    Lost,
}

/// A client's position in a queue. Dropping it without [`Contender::keep`] deletes its key.
///
/// As in etcd, calls with the same lease share one key, even on different members. A client that
/// retries a call relies on this. The cleanup after its first call can be delayed indefinitely, and
/// must not delete the key once the retry uses it. Three rules ensure that:
///
/// 1. A call that finds an existing key *claims* it by writing it again. A cleanup deletes the key
///    only if its mod revision is still the one that the cleanup's own call wrote.
/// 2. A call wins only if it made the latest claim. Otherwise it claims the key again.
/// 3. A call that finds the existing key at the head of the queue never deletes it, because another
///    call may already have reported to the client that it holds the lock.
pub struct Contender {
    caller: Caller,
    queue: Queue,
    pub key: Bytes,
    pub created: i64,
    /// The revision at which this call last wrote the key, or 0 if it has not written it.
    claimed: i64,
    /// The key's mod revision when this call last read or wrote it.
    modified: i64,
    lease: Lease,
    ahead: Predecessor,
    /// Whether dropping this value deletes the key.
    abandoned: bool,
}

impl Contender {
    /// Creates the lease's key in `queue`, unless it exists. `verified` makes all later requests.
    pub async fn enter(
        caller: &Caller,
        verified: Caller,
        queue: Queue,
        mut lease: Lease,
        value: Bytes,
    ) -> Result<Attempt, Status> {
        let key = queue.key(lease.id);
        let put = pb::PutRequest { key: key.clone(), value, lease: lease.id, ..Default::default() };
        let reply = caller
            .txn(pb::TxnRequest {
                compare: vec![created_at(&key, 0)],
                // Read the two newest keys: the one just created, and the predecessor to wait for.
                success: vec![
                    op(Op::RequestPut(put)),
                    op(Op::RequestRange(keys(queue.by_creation(SortOrder::Descend, 2)))),
                ],
                failure: vec![op(Op::RequestRange(keys(get(&key))))],
            })
            .await?;
        let at = revision(&reply.header);
        lease.caller = verified.clone();
        let mut contender = Contender {
            caller: verified,
            queue,
            key,
            created: at,
            claimed: if reply.succeeded { at } else { 0 },
            modified: at,
            lease,
            ahead: Predecessor::Unknown,
            abandoned: reply.succeeded,
        };
        if reply.succeeded {
            contender.ahead = match kvs_of(reply.responses.get(1)) {
                [_, before] => Predecessor::Key(parse(before)?.key, at),
                _ => Predecessor::Nobody,
            };
            return Ok(Attempt::Created(Entry { contender, header: reply.header }));
        }
        let own = first_of(reply.responses.first())?;
        let own = own.ok_or_else(|| Status::internal("the transaction lost a key"))?;
        contender.created = own.create_revision;
        contender.modified = own.mod_revision;
        Ok(Attempt::Found(contender))
    }

    /// Takes the key over from other calls, and sets its value if `value` is given. Returns the
    /// response header, or `None` if the key was deleted or written since this call read it. So a
    /// delayed claim cannot take the key from a later call.
    async fn claim(&mut self, value: Option<Bytes>) -> Result<Option<Header>, Status> {
        let put = pb::PutRequest {
            key: self.key.clone(),
            ignore_value: value.is_none(),
            value: value.unwrap_or_default(),
            ignore_lease: true,
            ..Default::default()
        };
        let claim = pb::TxnRequest {
            compare: vec![modified_at(&self.key, self.modified)],
            success: vec![op(Op::RequestPut(put)), op(Op::RequestRange(keys(self.queue.head())))],
            failure: vec![],
        };
        let reply = self.caller.retry(|| self.caller.txn(claim.clone())).await?;
        if !reply.succeeded {
            return Ok(None);
        }
        let head = first_of(reply.responses.get(1))?;
        let is_first = head.is_none_or(|head| head.create_revision == self.created);
        self.modified = revision(&reply.header);
        self.claimed = self.modified;
        self.ahead = if is_first { Predecessor::Nobody } else { Predecessor::Unknown };
        self.abandoned = !is_first;
        Ok(Some(reply.header))
    }

    /// Claims an existing key. Returns `None` if another call wrote it or a cleanup deleted it
    /// first.
    pub async fn take_over(mut self, value: Option<Bytes>) -> Result<Option<Entry>, Status> {
        Ok(self.claim(value).await?.map(|header| Entry { contender: self, header }))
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
                    op(Op::RequestRange(keys(get(&self.key)))),
                ],
                ..Default::default()
            };
            let reply = self.caller.retry(|| self.caller.txn(look.clone())).await?;
            self.caller.check_login()?;
            let own = first_of(reply.responses.get(1))?;
            // A different create revision means that the key was deleted and created again, so our
            // position is lost.
            let Some(own) = own.filter(|own| own.create_revision == self.created) else {
                self.abandoned = false;
                return Ok(WaitOutcome::Lost);
            };
            match first_of(reply.responses.first())? {
                None if own.mod_revision == self.claimed => {
                    self.caller.retry(|| self.caller.check_write(&self.key)).await?;
                    return Ok(WaitOutcome::Head(reply.header));
                }
                None => {
                    self.abandoned = false;
                    self.modified = own.mod_revision;
                    if let Some(header) = self.claim(None).await? {
                        return Ok(WaitOutcome::Head(header));
                    }
                }
                Some(before) => self.ahead = Predecessor::Key(before.key, revision(&reply.header)),
            }
        }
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
        // If the lease is abandoned too, it is about to be revoked, which deletes the key anyway.
        if !self.abandoned || self.lease.abandoned {
            return;
        }
        let unclaimed = modified_at(&self.key, self.claimed);
        let what = "the key of an abandoned call could not be deleted";
        self.caller.in_background(what, self.key.clone(), move |caller| {
            let unclaimed = unclaimed.clone();
            async move { caller.delete_if(unclaimed).await.map(|_| ()) }
        });
    }
}
