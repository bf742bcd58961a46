//! Executes writes: put, delete, transaction (docs/internals/etcd/api.md, "Transactions").

use std::ops::Bound;

use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::etcdserverpb::response_op::Response as OpResponse;

pub(crate) use super::compare::holds;
use super::encoding::{KeyValueRef, Tombstone, peek};
use super::overlay::Change;
use super::{KeyRange, ReadError, Snapshot, Store, ValueReader};
use crate::event::{Event, EventKind};
use crate::header::header;
use crate::lease::LeaseTable;
use crate::types::{LeaseId, Revision};

/// Why a write is rejected. Every member reaches the same result.
#[derive(thiserror::Error, Debug)]
pub enum TxnError {
    #[error("lease {0} is not known")]
    LeaseNotFound(LeaseId),
    #[error("the key whose value or lease is to be kept does not exist")]
    KeyNotFound,
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// A transaction in progress. All its changes get the main revision `main`.
pub struct Txn<'a, 'e> {
    pub store: &'a mut Store,
    pub leases: &'a mut LeaseTable,
    pub values: &'a ValueReader<'e>,
    /// The changes, in order.
    pub events: &'a mut Vec<Event>,
    /// Whether a caller waits for the response. If not, the transaction's range reads are skipped.
    pub has_waiter: bool,
    changes: i64,
}

impl<'a, 'e> Txn<'a, 'e> {
    /// Begins a transaction.
    pub fn begin(
        store: &'a mut Store,
        leases: &'a mut LeaseTable,
        values: &'a ValueReader<'e>,
        events: &'a mut Vec<Event>,
        has_waiter: bool,
    ) -> Self {
        Txn { store, leases, values, events, has_waiter, changes: 0 }
    }

    fn now(&self) -> &Snapshot {
        &self.store.now
    }

    /// The revision that a reader inside the transaction sees.
    fn revision(&self) -> i64 {
        self.store.now.revision
    }

    /// Allocates the revision of the next change. The first change increments the store's revision.
    fn next_revision(&mut self) -> Revision {
        if self.changes == 0 {
            self.store.now.revision += 1;
        }
        let revision = Revision { main: self.store.now.revision, sub: self.changes };
        self.changes += 1;
        revision
    }

    fn current(&self, key: &[u8]) -> Option<super::key_index::KeyRevision> {
        self.now().find(key, i64::MAX)
    }

    /// Executes a put. On an error, nothing is changed.
    pub fn put(&mut self, request: &pb::PutRequest) -> Result<pb::PutResponse, TxnError> {
        let lease = LeaseId(request.lease);
        if lease.0 != 0 && !self.leases.contains(lease) {
            return Err(TxnError::LeaseNotFound(lease));
        }
        let keeps = request.ignore_value || request.ignore_lease;
        // Look the key up only if its old value is needed. `Index::put` returns the previous
        // version, so a plain put searches the index only once.
        let asks = keeps || (request.prev_kv && self.has_waiter);
        let found = if asks { self.current(&request.key) } else { None };
        let mut previous = None;
        if let Some(found) = found {
            previous = Some(self.now().value(self.values, found.modified)?);
        }
        let (mut value, mut lease) = (&request.value[..], lease);
        if keeps {
            let Some(bytes) = &previous else { return Err(TxnError::KeyNotFound) };
            let modified = found.map(|f| f.modified).unwrap_or_default();
            let kept = peek(&bytes.0).ok_or(ReadError::Damaged(modified))?;
            if request.ignore_value {
                value = kept.value;
            }
            if request.ignore_lease {
                lease = LeaseId(kept.lease);
                // A database written by another server may hold a key whose lease no longer exists.
                if lease.0 != 0 && !self.leases.contains(lease) {
                    return Err(TxnError::LeaseNotFound(lease));
                }
            }
        }
        let revision = self.next_revision();
        let before = self.store.now.index.put(&request.key, revision);
        let stored = KeyValueRef {
            key: &request.key,
            create_revision: before.map_or(revision.main, |before| before.created),
            mod_revision: revision.main,
            version: before.map_or(1, |before| before.version + 1),
            value,
            lease: lease.0,
        }
        .encode_in(&mut self.store.arena);
        let change = Change { revision, tombstone: false, value: stored.clone() };
        self.store.now.pending.push(change);
        self.store.put_bytes += request.key.len() + value.len();
        if lease.0 == 0 {
            self.leases.detach(&request.key);
        } else {
            self.leases.attach(&request.key, lease).map_err(|_| TxnError::LeaseNotFound(lease))?;
        }
        self.events.push(Event {
            key: request.key.clone(),
            revision,
            kind: EventKind::Put { creation: before.is_none() },
            kv: stored,
        });
        Ok(pb::PutResponse {
            header: header(self.revision()),
            prev_kv: previous.filter(|_| request.prev_kv),
        })
    }

    /// Deletes one key, or a range in key order. On an error, nothing is changed.
    pub fn delete_range(
        &mut self,
        request: &pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, TxnError> {
        let range = KeyRange::of(&request.key, &request.range_end);
        let mut prev_kvs = Vec::new();
        if request.prev_kv && self.has_waiter {
            let (key, range_end) = (request.key.clone(), request.range_end.clone());
            prev_kvs = self.range(&pb::RangeRequest { key, range_end, ..<_>::default() })?.kvs;
        }
        let before = self.changes;
        match range {
            Some(range) => self.delete_all(range),
            None if self.current(&request.key).is_some() => self.delete(&request.key),
            None => {}
        }
        let deleted = self.changes - before;
        Ok(pb::DeleteRangeResponse { header: header(self.revision()), deleted, prev_kvs })
    }

    fn delete_all(&mut self, KeyRange { from, to }: KeyRange<'_>) {
        let (index, at, mut first) = (self.now().index.clone(), self.revision(), None);
        self.events.reserve(index.count_live(Bound::Included(from), to, at, usize::MAX).live);
        index.visit_live(Bound::Included(from), to, at, usize::MAX, |key, _| {
            let revision = self.record_deletion(key);
            first.get_or_insert(revision);
            true
        });
        // Drop the clone of the index first, or the edits would copy every node that it shares.
        drop(index);
        if let Some(first) = first {
            self.store.now.index.tombstone_range(from, to, first);
        }
    }

    /// Deletes a key that exists.
    pub fn delete(&mut self, key: &[u8]) {
        let revision = self.record_deletion(key);
        self.store.now.index.tombstone(key, revision);
    }

    /// Records a deletion in the overlay, the leases and the events, but not in the index. Returns
    /// the tombstone's revision.
    fn record_deletion(&mut self, key: &[u8]) -> Revision {
        let revision = self.next_revision();
        let Tombstone { key, stored, event } =
            Tombstone::encode_in(&mut self.store.arena, key, revision.main);
        self.store.now.pending.push(Change { revision, tombstone: true, value: stored });
        self.leases.detach(&key);
        self.events.push(Event { key, revision, kind: EventKind::Delete, kv: event });
        revision
    }

    /// Executes a range request inside the transaction. It sees the transaction's earlier writes.
    fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, TxnError> {
        let ranged = self.now().range_with(Some(self.leases), self.values, request)?;
        Ok(pb::RangeResponse {
            header: header(self.revision()),
            kvs: ranged.kvs,
            more: ranged.more,
            count: ranged.count,
        })
    }

    /// Executes a transaction: evaluates all compares first, then validates and runs the chosen
    /// operations.
    ///
    /// # Errors
    /// Fails if one of the chosen operations is rejected. The transaction then changes nothing.
    pub fn txn(&mut self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, TxnError> {
        let chosen = choose(self.now(), self.values, request)?;
        check(self.now(), self.leases, &chosen)?;
        // Keep the current state for a rollback: a put with `ignore_value` or `ignore_lease` can
        // still fail after the check, if an earlier operation deletes its key.
        let undo = chosen.keeps().then(|| (self.now().clone(), self.leases.clone()));
        let put_bytes = self.store.put_bytes;
        let events = self.events.len();
        match self.execute(&chosen) {
            Ok(mut response) => {
                response.header = header(self.revision());
                Ok(response)
            }
            Err(error) => {
                if let Some((before, leases)) = undo {
                    self.store.undo(before, self.events.drain(events..).map(|event| event.key));
                    self.store.put_bytes = put_bytes;
                    *self.leases = leases;
                    self.changes = 0;
                }
                Err(error)
            }
        }
    }

    fn execute(&mut self, chosen: &TxnBranch<'_>) -> Result<pb::TxnResponse, TxnError> {
        let mut responses = Vec::with_capacity(chosen.ops.len());
        self.events.reserve(chosen.ops.len());
        for op in &chosen.ops {
            let response = match op {
                BranchOp::Range(_) if !self.has_waiter => OpResponse::ResponseRange(<_>::default()),
                BranchOp::Range(request) => OpResponse::ResponseRange(self.range(request)?),
                BranchOp::Put(request) => OpResponse::ResponsePut(self.put(request)?),
                BranchOp::Delete(request) => {
                    OpResponse::ResponseDeleteRange(self.delete_range(request)?)
                }
                BranchOp::Txn(chosen) => OpResponse::ResponseTxn(self.execute(chosen)?),
            };
            responses.push(pb::ResponseOp { response: Some(response) });
        }
        Ok(pb::TxnResponse {
            header: Some(pb::ResponseHeader::default()),
            succeeded: chosen.succeeded,
            responses,
        })
    }
}

/// The operations that a transaction's compares chose, with nested transactions resolved.
struct TxnBranch<'r> {
    succeeded: bool,
    ops: Vec<BranchOp<'r>>,
}

enum BranchOp<'r> {
    Range(&'r pb::RangeRequest),
    Put(&'r pb::PutRequest),
    Delete(&'r pb::DeleteRangeRequest),
    Txn(TxnBranch<'r>),
}

impl TxnBranch<'_> {
    /// Whether any put has `ignore_value` or `ignore_lease`.
    fn keeps(&self) -> bool {
        self.ops.iter().any(|op| match op {
            BranchOp::Put(put) => put.ignore_value || put.ignore_lease,
            BranchOp::Txn(chosen) => chosen.keeps(),
            BranchOp::Range(_) | BranchOp::Delete(_) => false,
        })
    }
}

/// The reads of both branches of a transaction, without those of nested ones.
pub fn outer_ranges(request: &pb::TxnRequest) -> impl Iterator<Item = &pb::RangeRequest> {
    request.success.iter().chain(&request.failure).filter_map(|op| match &op.request {
        Some(Op::RequestRange(range)) => Some(range),
        _ => None,
    })
}

/// Fails if a transaction would fail in this state for the revision of one of its reads.
pub fn check_reads(
    now: &Snapshot,
    leases: &LeaseTable,
    values: &ValueReader<'_>,
    request: &pb::TxnRequest,
) -> Result<(), ReadError> {
    match check(now, leases, &choose(now, values, request)?) {
        Err(TxnError::Read(error)) => Err(error),
        _ => Ok(()),
    }
}

/// Whether a transaction passes its checks in this state, and gets to a put or a delete.
pub(crate) fn would_write(
    now: &Snapshot,
    leases: &LeaseTable,
    values: &ValueReader<'_>,
    request: &pb::TxnRequest,
) -> Result<bool, ReadError> {
    fn writes(chosen: &TxnBranch<'_>) -> bool {
        chosen.ops.iter().any(|op| match op {
            BranchOp::Put(_) | BranchOp::Delete(_) => true,
            BranchOp::Txn(nested) => writes(nested),
            BranchOp::Range(_) => false,
        })
    }
    let chosen = choose(now, values, request)?;
    Ok(writes(&chosen) && check(now, leases, &chosen).is_ok())
}

fn choose<'r>(
    now: &Snapshot,
    values: &ValueReader<'_>,
    request: &'r pb::TxnRequest,
) -> Result<TxnBranch<'r>, ReadError> {
    let mut succeeded = true;
    for compare in &request.compare {
        if !holds(now, values, compare)? {
            succeeded = false;
            break;
        }
    }
    let branch = if succeeded { &request.success } else { &request.failure };
    let mut ops = Vec::with_capacity(branch.len());
    for request in branch.iter().filter_map(|op| op.request.as_ref()) {
        ops.push(match request {
            Op::RequestRange(request) => BranchOp::Range(request),
            Op::RequestPut(request) => BranchOp::Put(request),
            Op::RequestDeleteRange(request) => BranchOp::Delete(request),
            Op::RequestTxn(nested) => BranchOp::Txn(choose(now, values, nested)?),
        });
    }
    Ok(TxnBranch { succeeded, ops })
}

/// Validates the chosen operations before anything changes, in execution order (depth first). So
/// the client gets the first error, as it does from etcd since 3.7.
fn check(now: &Snapshot, leases: &LeaseTable, chosen: &TxnBranch<'_>) -> Result<(), TxnError> {
    for op in &chosen.ops {
        match op {
            BranchOp::Put(request) => {
                let lease = LeaseId(request.lease);
                if lease.0 != 0 && !leases.contains(lease) {
                    return Err(TxnError::LeaseNotFound(lease));
                }
                if (request.ignore_value || request.ignore_lease)
                    && now.find(&request.key, i64::MAX).is_none()
                {
                    return Err(TxnError::KeyNotFound);
                }
            }
            BranchOp::Range(request) if request.revision != 0 => {
                now.check_readable(request.revision)?;
            }
            BranchOp::Txn(nested) => check(now, leases, nested)?,
            BranchOp::Range(_) | BranchOp::Delete(_) => {}
        }
    }
    Ok(())
}
