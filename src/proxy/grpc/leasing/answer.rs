//! Evaluates reads and read-only transactions against cached values, as a member would.

use bytes::Bytes;
use quorate_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::{
    Compare, RangeRequest, RangeResponse, ResponseOp, TxnRequest, TxnResponse,
    response_op::Response,
};
use quorate_proto::{KeyValue, KeyValueBytes};

/// Returns whether the request needs only the latest value of a single key.
pub fn is_plain(request: &RangeRequest) -> bool {
    let RangeRequest { key, limit, serializable, keys_only, count_only, .. } = request;
    let plain = RangeRequest {
        key: key.clone(),
        limit: *limit,
        serializable: *serializable,
        keys_only: *keys_only,
        count_only: *count_only,
        ..RangeRequest::default()
    };
    !key.is_empty() && *request == plain
}

/// Builds the response to a plain request, without a header.
pub fn range(request: &RangeRequest, kv: Option<KeyValueBytes>) -> RangeResponse {
    let count = i64::from(kv.is_some());
    let kvs = kv.into_iter().filter(|_| !request.count_only);
    let without_value = |kv: KeyValueBytes| match kv.parse() {
        Ok(parsed) => KeyValueBytes::from(&KeyValue { value: Bytes::new(), ..parsed }),
        Err(_) => kv,
    };
    let kvs = kvs.map(|kv| if request.keys_only { without_value(kv) } else { kv }).collect();
    RangeResponse { kvs, count, ..RangeResponse::default() }
}

/// Builds the response to a transaction, without a header. Returns `None` unless the chosen branch
/// only reads and `known` has every key that is needed.
pub fn txn(
    request: &TxnRequest,
    mut known: impl FnMut(&Bytes) -> Option<Option<KeyValueBytes>>,
) -> Option<TxnResponse> {
    if request.compare.is_empty() && request.success.is_empty() {
        // The response would hold only a revision. Unless the transaction reads a key that the
        // proxy owns, the proxy cannot know that its cached revision is recent enough.
        return None;
    }
    let mut succeeded = true;
    for compare in &request.compare {
        let kv = known(&compare.key)?.map(|kv| kv.parse()).transpose().ok()?;
        succeeded &= holds(compare, kv.as_ref())?;
    }
    let branch = if succeeded { &request.success } else { &request.failure };
    let answers = branch.iter().map(|operation| match &operation.request {
        Some(Request::RequestRange(request)) if is_plain(request) => {
            let response = Response::ResponseRange(range(request, known(&request.key)?));
            Some(ResponseOp { response: Some(response) })
        }
        _ => None,
    });
    let responses = answers.collect::<Option<_>>()?;
    Some(TxnResponse { header: None, succeeded, responses })
}

/// Evaluates a comparison, or returns `None` if only a member can.
pub fn holds(compare: &Compare, kv: Option<&KeyValue>) -> Option<bool> {
    if !compare.range_end.is_empty() {
        return None;
    }
    let target = CompareTarget::try_from(compare.target).ok()?;
    let missing = KeyValue::default();
    let kv = match kv {
        Some(kv) => kv,
        // For a missing key, a value comparison always fails, and all other fields compare as zero.
        None if target == CompareTarget::Value => return Some(false),
        None => &missing,
    };
    let order = match (target, compare.target_union.as_ref()?) {
        (CompareTarget::Version, TargetUnion::Version(wanted)) => kv.version.cmp(wanted),
        (CompareTarget::Create, TargetUnion::CreateRevision(wanted)) => {
            kv.create_revision.cmp(wanted)
        }
        (CompareTarget::Mod, TargetUnion::ModRevision(wanted)) => kv.mod_revision.cmp(wanted),
        (CompareTarget::Value, TargetUnion::Value(wanted)) => kv.value.cmp(wanted),
        (CompareTarget::Lease, TargetUnion::Lease(wanted)) => kv.lease.cmp(wanted),
        _ => return None,
    };
    Some(match CompareResult::try_from(compare.result).ok()? {
        CompareResult::Equal => order.is_eq(),
        CompareResult::NotEqual => order.is_ne(),
        CompareResult::Greater => order.is_gt(),
        CompareResult::Less => order.is_lt(),
    })
}

#[cfg(test)]
mod tests {
    use quorate_proto::etcdserverpb::{PutRequest, RequestOp};

    use super::*;

    fn get(key: &'static str) -> RangeRequest {
        RangeRequest { key: key.into(), ..Default::default() }
    }

    fn kv() -> KeyValueBytes {
        let (key, value) = ("k".into(), "v".into());
        let kv = KeyValue { key, value, create_revision: 3, mod_revision: 5, version: 2, lease: 0 };
        KeyValueBytes::from(&kv)
    }

    #[test]
    fn only_the_newest_value_of_a_single_key_is_plain() {
        assert!(is_plain(&RangeRequest { keys_only: true, limit: 3, ..get("k") }));
        for other in [
            get(""),
            RangeRequest { range_end: "l".into(), ..get("k") },
            RangeRequest { revision: 4, ..get("k") },
            RangeRequest { min_mod_revision: 4, ..get("k") },
            RangeRequest { sort_target: 9, ..get("k") },
        ] {
            assert!(!is_plain(&other), "{other:?}");
        }
        let keys_only = range(&RangeRequest { keys_only: true, ..get("k") }, Some(kv()));
        assert_eq!((keys_only.count, &*keys_only.kvs[0].parse().unwrap().value), (1, &b""[..]));
        let count_only = range(&RangeRequest { count_only: true, ..get("k") }, Some(kv()));
        assert_eq!((count_only.count, count_only.kvs.len()), (1, 0));
        assert_eq!(range(&get("k"), None), RangeResponse::default());
    }

    #[test]
    fn a_transaction_that_only_reads_known_keys_is_answered() {
        use {CompareResult::*, CompareTarget as Target, TargetUnion as Union};
        let known = |key: &Bytes| match &key[..] {
            b"k" => Some(Some(kv())),
            b"missing" => Some(None),
            _ => None,
        };
        let compare =
            |key: &'static str, target: Target, union: Union, result: CompareResult| Compare {
                key: key.into(),
                target: i32::from(target),
                target_union: Some(union),
                result: result.into(),
                ..Default::default()
            };
        let read = |key| RequestOp { request: Some(Request::RequestRange(get(key))) };
        let ask = |compare: Vec<Compare>, success: RequestOp| {
            let request = TxnRequest { compare, success: vec![success], failure: vec![read("k")] };
            txn(&request, known).map(|reply| reply.succeeded)
        };
        let modified =
            |key, revision| compare(key, Target::Mod, Union::ModRevision(revision), Equal);
        assert_eq!(txn(&TxnRequest::default(), known), None);
        assert_eq!(ask(vec![], read("k")), Some(true));
        assert_eq!(ask(vec![], read("unknown")), None);
        assert_eq!(ask(vec![modified("k", 5)], read("k")), Some(true));
        assert_eq!(ask(vec![modified("k", 4)], read("k")), Some(false));
        assert_eq!(ask(vec![modified("missing", 0)], read("k")), Some(true));
        assert_eq!(ask(vec![modified("missing", 5)], read("k")), Some(false));
        assert_eq!(ask(vec![modified("unknown", 5)], read("k")), None);
        let value = compare("missing", Target::Value, Union::Value("".into()), NotEqual);
        assert_eq!(ask(vec![value], read("k")), Some(false), "it has no value");
        // The branch that is taken decides whether a member is needed.
        let put = RequestOp { request: Some(Request::RequestPut(PutRequest::default())) };
        assert_eq!(ask(vec![modified("k", 5)], put.clone()), None);
        assert_eq!(ask(vec![modified("k", 4)], put), Some(false));
    }
}
