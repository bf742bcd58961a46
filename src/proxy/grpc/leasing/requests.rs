//! The transactions of the leasing protocol. All keys here have their full names in the store,
//! including any namespace.

use bytes::Bytes;
use quorate_proto::KeyValue;
use quorate_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::response_op::Response;
use quorate_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseOp, TxnRequest,
    TxnResponse,
};

use super::table::{AcquireResult, Change};

/// The value of a leasing key that tells its owner to release it.
const REVOKE: &[u8] = b"REVOKE";
/// The maximum number of leasing keys that are revoked at once. A write that is blocked by more
/// needs further rounds.
const FOUND_MAX: usize = 64;

/// A write's precondition that no other proxy owns its keys: no leasing key in this range was
/// created after `since`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Guard {
    pub key: Bytes,
    /// The end of the range, or empty for a single leasing key.
    pub end: Bytes,
    pub since: i64,
}

fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn get(key: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), ..RangeRequest::default() }
}

fn created(key: &Bytes, result: CompareResult, revision: i64) -> Compare {
    Compare {
        result: result.into(),
        target: CompareTarget::Create.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Compare::default()
    }
}

/// Builds a transaction that reads `key` and creates its leasing key, unless that exists. A key
/// with a lease is not acquired, because the lease's expiry would delete it without notice.
pub fn acquisition(key: &Bytes, leasing_key: &Bytes, lease: i64) -> TxnRequest {
    let leased = Compare {
        target: CompareTarget::Lease.into(),
        target_union: Some(TargetUnion::Lease(0)),
        ..created(key, CompareResult::Equal, 0)
    };
    let put = PutRequest { key: leasing_key.clone(), lease, ..PutRequest::default() };
    let read = op(Request::RequestRange(get(key)));
    TxnRequest {
        compare: vec![created(leasing_key, CompareResult::Equal, 0), leased],
        success: vec![read.clone(), op(Request::RequestPut(put))],
        failure: vec![read, op(Request::RequestRange(get(leasing_key)))],
    }
}

/// Interprets the response to an acquisition that used `lease`.
pub fn acquired(reply: &TxnResponse, lease: i64) -> AcquireResult {
    let ranges = reply.responses.iter().map(|answer| match &answer.response {
        Some(Response::ResponseRange(range)) => range.kvs.first().cloned(),
        _ => None,
    });
    let ranges: Vec<_> = ranges.collect();
    match (reply.succeeded, reply.header, &ranges[..]) {
        (true, Some(header), [kv, _]) => {
            AcquireResult::Owned { since: header.revision, kv: kv.clone() }
        }
        (false, _, [_, Some(leasing)]) => match leasing.parse() {
            Ok(leasing) if leasing.lease == lease => {
                AcquireResult::Forgotten { since: leasing.create_revision }
            }
            _ => AcquireResult::Refused,
        },
        (false, ..) => AcquireResult::Refused,
        _ => AcquireResult::Unknown,
    }
}

/// Returns whether a client's transaction has to be nested inside the guarding transaction.
fn is_nested(txn: &TxnRequest) -> bool {
    !txn.compare.is_empty() || !txn.failure.is_empty()
}

/// Builds a transaction that executes `txn` if all guards hold, and otherwise reads the leasing
/// keys that block it.
pub fn guarded(guards: &[Guard], txn: TxnRequest) -> TxnRequest {
    let compare = guards.iter().map(|Guard { key, end, since }| Compare {
        range_end: end.clone(),
        ..created(key, CompareResult::Less, since + 1)
    });
    let failure = guards.iter().map(|Guard { key, end, .. }| {
        let range = RangeRequest { range_end: end.clone(), limit: FOUND_MAX as i64, ..get(key) };
        op(Request::RequestRange(range))
    });
    TxnRequest {
        compare: compare.collect(),
        failure: failure.collect(),
        success: match is_nested(&txn) {
            true => vec![op(Request::RequestTxn(txn))],
            false => txn.success,
        },
    }
}

/// Extracts the response to the client's transaction from the response to the guarding transaction,
/// or returns `None` if it is missing.
pub fn own_reply(txn: &TxnRequest, mut reply: TxnResponse) -> Option<TxnResponse> {
    if !is_nested(txn) {
        return Some(reply);
    }
    match reply.responses.pop()?.response? {
        Response::ResponseTxn(own) => Some(TxnResponse { header: reply.header, ..own }),
        _ => None,
    }
}

/// Returns the leasing keys that blocked a write.
pub fn found(reply: &TxnResponse) -> Vec<KeyValue> {
    let ranges = reply.responses.iter().filter_map(|answer| match &answer.response {
        Some(Response::ResponseRange(range)) => Some(&range.kvs),
        _ => None,
    });
    let mut found: Vec<KeyValue> = ranges.flatten().filter_map(|kv| kv.parse().ok()).collect();
    found.sort_unstable_by(|one, other| one.key.cmp(&other.key));
    found.dedup_by(|one, other| one.key == other.key);
    found.truncate(FOUND_MAX);
    found
}

/// Builds an operation that runs `then` only if the leasing key still has the create revision
/// `since`.
fn if_same(leasing_key: &Bytes, since: i64, then: Request) -> RequestOp {
    let compare = vec![created(leasing_key, CompareResult::Equal, since)];
    op(Request::RequestTxn(TxnRequest { compare, success: vec![op(then)], failure: Vec::new() }))
}

/// Builds the operation that tells a leasing key's owner to release it.
pub fn revocation(leasing_key: &Bytes, since: i64) -> RequestOp {
    let (key, value) = (leasing_key.clone(), Bytes::from_static(REVOKE));
    // Keep the lease, so that the leasing key still expires if its owner dies.
    let put = PutRequest { key, value, ignore_lease: true, ..PutRequest::default() };
    if_same(leasing_key, since, Request::RequestPut(put))
}

/// Returns whether a writer has revoked this leasing key.
pub fn is_revoked(leasing: &KeyValue) -> bool {
    leasing.value == REVOKE
}

/// Builds the operation that deletes one of this proxy's leasing keys.
pub fn release(leasing_key: &Bytes, since: i64) -> RequestOp {
    let delete = DeleteRangeRequest { key: leasing_key.clone(), ..DeleteRangeRequest::default() };
    if_same(leasing_key, since, Request::RequestDeleteRange(delete))
}

/// Returns whether the leasing key of a [`revocation`] or [`release`] still had the expected create
/// revision.
pub fn was_same(answer: &ResponseOp) -> bool {
    matches!(&answer.response, Some(Response::ResponseTxn(reply)) if reply.succeeded)
}

/// Appends the puts and deletes that a transaction executed, by key.
pub fn add_changes<'a>(
    txn: &'a TxnRequest,
    reply: &TxnResponse,
    changes: &mut Vec<(&'a Bytes, Change<'a>)>,
) {
    let branch = if reply.succeeded { &txn.success } else { &txn.failure };
    let requests = branch.iter().filter_map(|operation| operation.request.as_ref());
    for (request, answer) in requests.zip(&reply.responses) {
        match (request, &answer.response) {
            (Request::RequestPut(put), _) => changes.push((&put.key, Change::Put(put))),
            (Request::RequestDeleteRange(delete), _) => changes.push((&delete.key, Change::Delete)),
            (Request::RequestTxn(txn), Some(Response::ResponseTxn(reply))) => {
                add_changes(txn, reply, changes);
            }
            _ => {}
        }
    }
}
