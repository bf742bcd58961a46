//! The transactions of the protocol. Clients' keys and leasing keys are named here as members know them.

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

/// The value of a leasing key whose owner is to give it up.
const REVOKE: &[u8] = b"REVOKE";
/// Leasing keys that are revoked together. With more in its way, a write is refused again.
const FOUND_MAX: usize = 64;

/// Nobody else owns the keys of a write: no leasing key in this range is newer than `since`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Guard {
    pub key: Bytes,
    /// Empty: the guard is for a single leasing key.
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

/// Reads `key`, and makes its leasing key if it has none. The key must not have a lease, whose end would delete it.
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

/// What the reply to an acquisition with this lease says about the ownership.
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

/// Whether a transaction of a client has to be nested in the transaction with the guards.
fn is_nested(txn: &TxnRequest) -> bool {
    !txn.compare.is_empty() || !txn.failure.is_empty()
}

/// Executes `txn` if all guards hold. Else reads the leasing keys that are in its way.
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

/// The reply to the client's own transaction, from the reply to the guarded transaction. `None`: it has no such reply.
pub fn own_reply(txn: &TxnRequest, mut reply: TxnResponse) -> Option<TxnResponse> {
    if !is_nested(txn) {
        return Some(reply);
    }
    match reply.responses.pop()?.response? {
        Response::ResponseTxn(own) => Some(TxnResponse { header: reply.header, ..own }),
        _ => None,
    }
}

/// The leasing keys that were in the way of a write.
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

/// Does something with a leasing key, if it is still the same as when it had this create revision.
fn if_same(leasing_key: &Bytes, since: i64, then: Request) -> RequestOp {
    let compare = vec![created(leasing_key, CompareResult::Equal, since)];
    op(Request::RequestTxn(TxnRequest { compare, success: vec![op(then)], failure: Vec::new() }))
}

/// Asks the owner to give up a leasing key.
pub fn revocation(leasing_key: &Bytes, since: i64) -> RequestOp {
    let (key, value) = (leasing_key.clone(), Bytes::from_static(REVOKE));
    // With its lease, the leasing key still ends with its owner.
    let put = PutRequest { key, value, ignore_lease: true, ..PutRequest::default() };
    if_same(leasing_key, since, Request::RequestPut(put))
}

/// Whether somebody asks for this leasing key.
pub fn is_revoked(leasing: &KeyValue) -> bool {
    leasing.value == REVOKE
}

/// Gives up an own leasing key.
pub fn release(leasing_key: &Bytes, since: i64) -> RequestOp {
    let delete = DeleteRangeRequest { key: leasing_key.clone(), ..DeleteRangeRequest::default() };
    if_same(leasing_key, since, Request::RequestDeleteRange(delete))
}

/// Whether the leasing key of [`revocation`] or [`release`] was still the same.
pub fn was_same(answer: &ResponseOp) -> bool {
    matches!(&answer.response, Some(Response::ResponseTxn(reply)) if reply.succeeded)
}

/// Adds what a transaction has done to single keys.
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
