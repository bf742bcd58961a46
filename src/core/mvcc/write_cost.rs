//! Estimates the work and the reply size of a write before it is proposed.

use std::ops::Bound;

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request as Op;

use super::query::Query;
use super::{KeyRange, Snapshot};
use crate::admission::Cost;
use crate::command::Command;
use crate::space::disk_space::tombstone_bytes;

/// A reply with at most this many rows is not measured in advance. The limit is high enough for
/// compare-and-swap and lock transactions.
const UNMEASURED_ROWS_MAX: usize = 4;

/// The cost of a put, delete or transaction if it were applied to `store`. A transaction is charged
/// for its more expensive branch.
pub fn write_cost(command: &Command, store: &Snapshot) -> Cost {
    let (keys, bytes) = match command {
        Command::Put(put) => (1, put.encoded_len()),
        Command::DeleteRange(delete) => {
            (store.keys_in(&delete.key, &delete.range_end), delete.encoded_len())
        }
        Command::Txn(txn) => (txn_keys(txn, store), txn.encoded_len()),
        _ => (0, 0),
    };
    Cost { keys: keys as u64, bytes: bytes as u64 }
}

fn txn_keys(txn: &pb::TxnRequest, store: &Snapshot) -> usize {
    let op_keys = |op: &pb::RequestOp| match &op.request {
        Some(Op::RequestRange(range)) => store.keys_in(&range.key, &range.range_end),
        Some(Op::RequestDeleteRange(delete)) => store.keys_in(&delete.key, &delete.range_end),
        Some(Op::RequestTxn(nested)) => txn_keys(nested, store),
        Some(Op::RequestPut(_)) | None => 1,
    };
    let branch = |ops: &[pb::RequestOp]| ops.iter().map(op_keys).sum::<usize>();
    let compared =
        txn.compare.iter().map(|compare| store.keys_in(&compare.key, &compare.range_end));
    compared.sum::<usize>() + branch(&txn.success).max(branch(&txn.failure))
}

/// The keys that a write deletes, and the disk space of their tombstones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Tombstones {
    pub bytes: u64,
    pub keys: u64,
}

/// Returns the tombstones of a delete or transaction if it were applied to `store`. A transaction
/// is charged for its more expensive branch. This visits each deleted key.
pub fn tombstones(command: &Command, store: &Snapshot) -> Tombstones {
    match command {
        Command::DeleteRange(delete) => delete_tombstones(delete, store),
        Command::Txn(txn) => txn_tombstones(txn, store),
        _ => Tombstones::default(),
    }
}

/// Whether a write can delete more keys than it names.
pub fn deletes_range(command: &Command) -> bool {
    fn in_txn(txn: &pb::TxnRequest) -> bool {
        txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
            Some(Op::RequestDeleteRange(delete)) => !delete.range_end.is_empty(),
            Some(Op::RequestTxn(nested)) => in_txn(nested),
            _ => false,
        })
    }
    match command {
        Command::DeleteRange(delete) => !delete.range_end.is_empty(),
        Command::Txn(txn) => in_txn(txn),
        _ => false,
    }
}

fn delete_tombstones(delete: &pb::DeleteRangeRequest, store: &Snapshot) -> Tombstones {
    let (mut keys, mut bytes) = (0, 0);
    let mut count = |key: &[u8]| (keys, bytes) = (keys + 1, bytes + key.len() as u64);
    match KeyRange::of(&delete.key, &delete.range_end) {
        Some(KeyRange { from, to }) => {
            let (from, at) = (Bound::Included(from), store.revision());
            store.index().visit_live(from, to, at, usize::MAX, |key, _| {
                count(key);
                true
            });
        }
        None if store.find(&delete.key, store.revision()).is_some() => count(&delete.key),
        None => {}
    }
    Tombstones { keys, bytes: tombstone_bytes(keys, bytes) }
}

fn txn_tombstones(txn: &pb::TxnRequest, store: &Snapshot) -> Tombstones {
    let add = |sum: Tombstones, op: &pb::RequestOp| {
        let more = match &op.request {
            Some(Op::RequestDeleteRange(delete)) => delete_tombstones(delete, store),
            Some(Op::RequestTxn(nested)) => txn_tombstones(nested, store),
            _ => return sum,
        };
        Tombstones { keys: sum.keys + more.keys, bytes: sum.bytes + more.bytes }
    };
    let branch = |ops: &[pb::RequestOp]| ops.iter().fold(Tombstones::default(), add);
    branch(&txn.success).max(branch(&txn.failure))
}

/// Returns a query for all rows that a write's reply may contain, in either branch of a
/// transaction. Returns `None` if there are too few rows to be worth measuring.
pub fn reply_query(command: &Command, store: &Snapshot) -> Option<Query> {
    let mut rows = 0;
    returned_ranges(command, &mut |range| {
        let limit = usize::try_from(range.limit).ok().filter(|limit| *limit > 0);
        let most = limit.unwrap_or_else(|| match range.revision {
            1.. if !range.range_end.is_empty() => usize::MAX,
            _ => store.keys_in(&range.key, &range.range_end),
        });
        rows += most.min(UNMEASURED_ROWS_MAX + 1);
    });
    if rows <= UNMEASURED_ROWS_MAX {
        return None;
    }
    let mut success = Vec::new();
    returned_ranges(command, &mut |range| {
        let revision = store.check_readable(range.revision).map_or(0, |()| range.revision);
        let range = pb::RangeRequest { revision, ..range.clone() };
        success.push(pb::RequestOp { request: Some(Op::RequestRange(range)) });
    });
    Some(Query::Txn(pb::TxnRequest { success, ..Default::default() }))
}

/// Calls `visit` with each range whose rows may appear in the reply to `command`.
fn returned_ranges(command: &Command, visit: &mut dyn FnMut(&pb::RangeRequest)) {
    fn previous(key: &Bytes, range_end: &Bytes) -> pb::RangeRequest {
        pb::RangeRequest { key: key.clone(), range_end: range_end.clone(), ..Default::default() }
    }
    fn of_txn(txn: &pb::TxnRequest, visit: &mut dyn FnMut(&pb::RangeRequest)) {
        for op in txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref()) {
            match op {
                Op::RequestRange(range) if !range.count_only => visit(range),
                Op::RequestPut(put) if put.prev_kv => visit(&previous(&put.key, &Bytes::new())),
                Op::RequestDeleteRange(delete) if delete.prev_kv => {
                    visit(&previous(&delete.key, &delete.range_end));
                }
                Op::RequestTxn(nested) => of_txn(nested, visit),
                _ => {}
            }
        }
    }
    match command {
        Command::DeleteRange(delete) if delete.prev_kv => {
            visit(&previous(&delete.key, &delete.range_end));
        }
        Command::Txn(txn) => of_txn(txn, visit),
        _ => {}
    }
}
