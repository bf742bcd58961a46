//! Distributed tracing of calls. Continues the trace in the caller's headers, and uses etcd's span
//! names and attributes.

use std::any::Any;
use std::sync::Arc;

use quorate_core::validate::is_read_only;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_telemetry::metrics::{GrpcCall, Method};
use quorate_telemetry::spans::{KeyValue, Request, Trace, Tracer};
use tonic::Code;

use super::call::RequestContext;

/// Starts a trace that ends together with `call`. Returns `None` if the call is not traced.
pub fn begin(
    tracer: Option<&Tracer>,
    call: &mut GrpcCall,
    origin: RequestContext<'_>,
) -> Option<Arc<Trace>> {
    // An internal call belongs to the trace of its outer call, and gets none of its own.
    let tracer = tracer.filter(|_| call.is_counted())?;
    let trace = tracer.begin(origin.metadata.as_ref())?;
    let (service, name, _) = call.method().parts();
    let server = origin.account().and_then(|account| account.local());
    trace.describe(format!("{service}/{name}"), server);
    let ended = trace.clone();
    call.when_done(Box::new(move |code| ended.end(status_name(code), is_fault(code))));
    Some(trace)
}

/// Returns the span name and attributes for a request, or `None` if etcd has no span for it.
pub fn request(method: Method, request: &dyn Any) -> Option<Request> {
    let (name, attributes) = if let Some(put) = request.downcast_ref::<pb::PutRequest>() {
        ("put", vec![lossy("key", &put.key)])
    } else if let Some(range) = request.downcast_ref::<pb::RangeRequest>() {
        let mut attributes = vec![
            lossy("range_begin", &range.key),
            lossy("range_end", &range.range_end),
            KeyValue::new("rev", range.revision),
            KeyValue::new("limit", range.limit),
            KeyValue::new("count_only", range.count_only),
        ];
        if method == Method::RangeStream {
            ("range_streaming", attributes)
        } else {
            attributes.push(KeyValue::new("keys_only", range.keys_only));
            ("range", attributes)
        }
    } else if let Some(txn) = request.downcast_ref::<pb::TxnRequest>() {
        ("txn", of_txn(txn))
    } else if let Some(delete) = request.downcast_ref::<pb::DeleteRangeRequest>() {
        let begin = lossy("range_begin", &delete.key);
        ("delete_range", vec![begin, lossy("range_end", &delete.range_end)])
    } else if let Some(compaction) = request.downcast_ref::<pb::CompactionRequest>() {
        let physical = KeyValue::new("is_physical", compaction.physical);
        ("compact", vec![physical, KeyValue::new("rev", compaction.revision)])
    } else if let Some(grant) = request.downcast_ref::<pb::LeaseGrantRequest>() {
        ("lease_grant", vec![KeyValue::new("id", grant.id), KeyValue::new("ttl", grant.ttl)])
    } else {
        let revoke = request.downcast_ref::<pb::LeaseRevokeRequest>()?;
        ("lease_revoke", vec![KeyValue::new("id", revoke.id)])
    };
    Some(Request { name, attributes })
}

/// Builds a span attribute from a key, replacing bytes that are not valid UTF-8.
fn lossy(name: &'static str, key: &[u8]) -> KeyValue {
    KeyValue::new(name, String::from_utf8_lossy(key).into_owned())
}

fn of_txn(txn: &pb::TxnRequest) -> Vec<KeyValue> {
    let compared = txn.compare.iter().map(|compare| &compare.key).find(|key| !key.is_empty());
    let ops = || txn.success.iter().filter_map(|op| op.request.as_ref());
    let key = ops().find_map(|op| {
        let key = match op {
            Op::RequestPut(put) => &put.key,
            Op::RequestRange(range) => &range.key,
            Op::RequestDeleteRange(delete) => &delete.key,
            Op::RequestTxn(_) => return None,
        };
        (!key.is_empty()).then_some(key)
    });
    let kind = ops().next().map_or("", |op| match op {
        Op::RequestPut(_) => "put",
        Op::RequestRange(_) => "range",
        Op::RequestDeleteRange(_) => "delete_range",
        Op::RequestTxn(_) => "txn",
    });
    let lease = ops().find_map(|op| match op {
        Op::RequestPut(put) => Some(put.lease),
        _ => None,
    });
    vec![
        lossy("compare_first_key", compared.map_or(&[][..], |key| &key[..])),
        lossy("success_first_key", key.map_or(&[][..], |key| &key[..])),
        KeyValue::new("success_first_type", kind),
        KeyValue::new("success_first_lease", lease.unwrap_or(-1)),
        KeyValue::new("compare_len", txn.compare.len() as i64),
        KeyValue::new("success_len", txn.success.len() as i64),
        KeyValue::new("failure_len", txn.failure.len() as i64),
        KeyValue::new("read_only", is_read_only(txn)),
    ]
}

/// Returns the span attributes for the creation of a watcher.
pub fn of_watch(create: &pb::WatchCreateRequest) -> Vec<KeyValue> {
    vec![
        lossy("key", &create.key),
        lossy("range_end", &create.range_end),
        KeyValue::new("start_rev", create.start_revision),
        KeyValue::new("progress_notify", create.progress_notify),
        KeyValue::new("prev_kv", create.prev_kv),
        KeyValue::new("fragment", create.fragment),
    ]
}

/// Returns the name of a gRPC status code in OpenTelemetry's conventions.
fn status_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

/// Whether `code` indicates a server error rather than a client error. In OpenTelemetry's
/// conventions, only server errors mark a server span as failed.
fn is_fault(code: Code) -> bool {
    matches!(
        code,
        Code::Unknown
            | Code::DeadlineExceeded
            | Code::Unimplemented
            | Code::Internal
            | Code::Unavailable
            | Code::DataLoss
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(request: Op) -> pb::RequestOp {
        pb::RequestOp { request: Some(request) }
    }

    #[test]
    fn a_transaction_is_told_by_its_first_parts() {
        let put = pb::PutRequest { key: "k".into(), lease: 7, ..Default::default() };
        let txn = pb::TxnRequest {
            compare: vec![pb::Compare { key: "c".into(), ..Default::default() }],
            success: vec![op(Op::RequestRange(<_>::default())), op(Op::RequestPut(put))],
            failure: Vec::new(),
        };
        let described = request(Method::Txn, &txn).expect("etcd has a span for it");
        assert_eq!(described.name, "txn");
        assert_eq!(
            described.attributes,
            [
                KeyValue::new("compare_first_key", "c"),
                KeyValue::new("success_first_key", "k"),
                KeyValue::new("success_first_type", "range"),
                KeyValue::new("success_first_lease", 7),
                KeyValue::new("compare_len", 1),
                KeyValue::new("success_len", 2),
                KeyValue::new("failure_len", 0),
                KeyValue::new("read_only", false),
            ]
        );
        assert!(request(Method::Status, &pb::StatusRequest {}).is_none());
    }
}
