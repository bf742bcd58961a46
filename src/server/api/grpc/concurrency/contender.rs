//! A place in a queue, and the lease that it depends on.

use bytes::Bytes;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::range_request::SortOrder;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use tonic::Status;

use super::local_client::Caller;
use super::queue::{Queue, created_at, first_of, get, kvs_of, op, parse, revision};
use crate::status;

/// A lease to contend with. The client learns of a lease that was granted for its call only from the answer. So if there
/// is no answer, the lease is revoked, and the key with it. (etcd deletes only the key, and lets the lease run out.)
pub struct Lease {
    caller: Caller,
    pub id: i64,
    /// The lease is revoked when this is dropped.
    abandoned: bool,
}

impl Lease {
    /// A lease that the client brought.
    pub fn of_client(caller: Caller, id: i64) -> Self {
        Lease { caller, id, abandoned: false }
    }

    /// A lease that was granted for the client's call.
    pub fn granted(caller: Caller, id: i64) -> Self {
        Lease { caller, id, abandoned: true }
    }

    /// The client learns of the lease, and owns it from now on.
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

/// The key before a contender's own.
enum Predecessor {
    /// There is no such key: the contender is at the head.
    Nobody,
    /// The key, and a revision at which it was the last before the contender's own.
    Key(Bytes, i64),
    Unknown,
}

/// A place that was taken in a queue.
pub struct Entry {
    pub contender: Contender,
    /// The header of the transaction that took the place.
    pub header: Option<pb::ResponseHeader>,
    /// The value that the key had already. `None` if the call created the key.
    pub found: Option<Bytes>,
}

/// The result of waiting.
pub enum WaitOutcome {
    /// At the head, as a read with this header saw it; `None` if the contender entered at the head.
    Head(Option<pb::ResponseHeader>),
    /// The contender's key is gone: its lease has ended, or a client deleted the key.
    Lost,
}

/// A place in a queue. If it is dropped before [`Contender::keep`], its key is deleted.
///
/// The key stays if another call with this lease created it and was at the head already: that call may have answered that
/// its client holds the lock. Only the key with the create revision of this contender is deleted, and not a later key of
/// the same lease.
///
/// Two calls with the same lease that run at the same time on two members share a key, as with etcd. A client that has to
/// be certain takes another lease for each call, or makes its transactions depend on the key.
pub struct Contender {
    caller: Caller,
    queue: Queue,
    pub key: Bytes,
    pub created: i64,
    lease: Lease,
    ahead: Predecessor,
    /// The key is deleted when this is dropped.
    abandoned: bool,
}

impl Contender {
    /// Takes a place in `queue`, or the place that this lease has there already.
    ///
    /// # Errors
    /// The errors of `KV.Txn`.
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
                // The last key of all is the new key. The key before it is the key to wait for.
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

    /// The lease's id.
    pub fn lease(&self) -> i64 {
        self.lease.id
    }

    /// Waits to be at the head of the queue.
    ///
    /// # Errors
    /// The errors of reading and watching, except for passing errors.
    pub async fn turn(&mut self) -> Result<WaitOutcome, Status> {
        loop {
            match std::mem::replace(&mut self.ahead, Predecessor::Unknown) {
                Predecessor::Nobody => return Ok(WaitOutcome::Head(None)),
                Predecessor::Key(key, seen) => self.caller.deletion(key, seen).await?,
                Predecessor::Unknown => {}
            }
            // A single transaction reads both keys, so that they are of the same revision.
            let look = pb::TxnRequest {
                success: vec![
                    op(Op::RequestRange(self.queue.before(self.created))),
                    op(Op::RequestRange(pb::RangeRequest { keys_only: true, ..get(&self.key) })),
                ],
                ..Default::default()
            };
            let reply = self.caller.persist(|| self.caller.txn(look.clone())).await?;
            let own = first_of(reply.responses.get(1))?;
            // A key of the same name with a later create revision is another place in the queue.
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

    /// Puts another value under the own key. Answers false if the key is gone.
    ///
    /// # Errors
    /// The errors of `KV.Txn`.
    pub async fn proclaim(&self, value: Bytes) -> Result<bool, Status> {
        let put = self.caller.proclaim(&self.key, self.created, self.lease.id, value).await?;
        Ok(put.is_some())
    }

    /// The client learns of the key, and owns it from now on. Answers the key.
    pub fn keep(mut self) -> Bytes {
        self.abandoned = false;
        self.lease.abandoned = false;
        std::mem::take(&mut self.key)
    }
}

impl Drop for Contender {
    fn drop(&mut self) {
        // Revoking the lease deletes the key too.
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
