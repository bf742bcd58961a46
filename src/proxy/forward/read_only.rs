//! Tells requests that change nothing from the others. With `--proxy readonly` only these pass, and only these can be
//! made again after a member may have executed them.

use http::Method;
use quorate_client::{frame, methods};
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::{AlarmRequest, TxnRequest, alarm_request::AlarmAction};

/// Whether a request may pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    Pass,
    Refuse,
    /// Its content decides.
    Look(Content),
}

/// The kind of requests that can read or write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Content {
    Txn,
    Alarm,
}

/// The gRPC methods that read. To log in is allowed, because users have to.
fn is_read(path: &str) -> bool {
    [
        methods::RANGE.path(),
        methods::RANGE_STREAM.path(),
        methods::WATCH.path(),
        methods::LEASE_TIME_TO_LIVE.path(),
        methods::LEASE_LEASES.path(),
        methods::MEMBER_LIST.path(),
        methods::STATUS.path(),
        methods::HASH.path(),
        methods::HASH_KV.path(),
        methods::SNAPSHOT.path(),
        methods::AUTH_STATUS.path(),
        methods::AUTHENTICATE.path(),
        methods::USER_GET.path(),
        methods::USER_LIST.path(),
        methods::ROLE_GET.path(),
        methods::ROLE_LIST.path(),
        methods::LEADER.path(),
        methods::OBSERVE.path(),
        methods::HEALTH_CHECK.path(),
        methods::HEALTH_LIST.path(),
        methods::HEALTH_WATCH.path(),
        methods::TOP.path(),
        methods::SCOPE.path(),
        methods::LIST.path(),
        methods::SIZES.path(),
        methods::VERSIONS.path(),
        methods::REVISION_TIMES.path(),
    ]
    .contains(&path)
}

/// Paths of the JSON gateway that read, behind `/v3/`.
const JSON_READS: &[&str] = &[
    "kv/range",
    "watch",
    "lease/timetolive",
    "kv/lease/timetolive",
    "lease/leases",
    "kv/lease/leases",
    "cluster/member/list",
    "maintenance/status",
    "maintenance/hash",
    "maintenance/hashkv",
    "maintenance/snapshot",
    "auth/status",
    "auth/authenticate",
    "auth/user/get",
    "auth/user/list",
    "auth/role/get",
    "auth/role/list",
    "election/leader",
    "election/observe",
];

pub(super) fn grpc(path: &str) -> Verdict {
    match path {
        path if is_read(path) => Verdict::Pass,
        path if path == methods::TXN.path() => Verdict::Look(Content::Txn),
        path if path == methods::ALARM.path() => Verdict::Look(Content::Alarm),
        _ => Verdict::Refuse,
    }
}

pub(super) fn http(method: &Method, path: &str) -> Verdict {
    if method == Method::GET {
        return Verdict::Pass;
    }
    let json = ["/v3/", "/v3beta/"].iter().find_map(|prefix| path.strip_prefix(prefix));
    match json.filter(|_| method == Method::POST) {
        Some("kv/txn") => Verdict::Look(Content::Txn),
        Some("maintenance/alarm") => Verdict::Look(Content::Alarm),
        Some(path) if JSON_READS.contains(&path) => Verdict::Pass,
        _ => Verdict::Refuse,
    }
}

/// Whether a gRPC call changes nothing. `request` is its frame.
pub(super) fn is_reading_call(path: &str, request: &[u8]) -> bool {
    match grpc(path) {
        Verdict::Pass => true,
        Verdict::Refuse => false,
        // A compressed request may write.
        Verdict::Look(content) => match request.split_at_checked(frame::HEADER) {
            Some(([0, ..], message)) => content.only_reads(message, false),
            _ => false,
        },
    }
}

/// Whether an HTTP request changes nothing. `body` is `None` if it is not known yet.
pub(super) fn is_reading_request(method: &Method, path: &str, body: Option<&[u8]>) -> bool {
    match http(method, path) {
        Verdict::Pass => true,
        // etcd's read-only proxy refuses some of these too.
        Verdict::Refuse => method.is_safe(),
        Verdict::Look(content) => body.is_some_and(|body| content.only_reads(body, true)),
    }
}

impl Content {
    /// Whether a request changes nothing: an encoded message, or its JSON form.
    fn only_reads(self, request: &[u8], is_json: bool) -> bool {
        fn read<M: prost::Message + Default + quorate_proto::json::Json>(
            request: &[u8],
            is_json: bool,
        ) -> Option<M> {
            match is_json {
                true => quorate_proto::json::decode(request).ok(),
                false => M::decode(request).ok(),
            }
        }
        match self {
            Content::Txn => read(request, is_json).is_some_and(|txn| txn_reads(&txn)),
            Content::Alarm => read(request, is_json)
                .is_some_and(|alarm: AlarmRequest| alarm.action() == AlarmAction::Get),
        }
    }
}

fn txn_reads(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|operation| match &operation.request {
        Some(Request::RequestRange(_)) | None => true,
        Some(Request::RequestTxn(txn)) => txn_reads(txn),
        Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) => false,
    })
}

/// Whether a member answers only when another client has done something. Then its silence says nothing about it.
pub(super) fn waits_for_clients(path: &str) -> bool {
    let calls = [methods::LOCK.path(), methods::CAMPAIGN.path()];
    let json = ["/lock/lock", "/election/campaign", "/election/observe"];
    calls.contains(&path) || json.iter().any(|end| path.ends_with(end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_reads_may_pass() {
        assert_eq!(grpc("/etcdserverpb.KV/Range"), Verdict::Pass);
        assert_eq!(grpc("/etcdserverpb.KV/Txn"), Verdict::Look(Content::Txn));
        for path in ["/etcdserverpb.KV/Put", "/etcdserverpb.Lease/LeaseKeepAlive", "/x/Y"] {
            assert_eq!(grpc(path), Verdict::Refuse, "{path}");
        }
        assert_eq!(http(&Method::GET, "/v2/keys/a"), Verdict::Pass);
        assert_eq!(http(&Method::POST, "/v3/kv/range"), Verdict::Pass);
        assert_eq!(http(&Method::POST, "/v3/kv/txn"), Verdict::Look(Content::Txn));
        for (method, path) in [
            (Method::PUT, "/v2/keys/a"),
            (Method::HEAD, "/v2/keys/a"),
            (Method::OPTIONS, "/v2/keys"),
            (Method::POST, "/v3/kv/put"),
            (Method::PUT, "/v3/kv/range"),
        ] {
            assert_eq!(http(&method, path), Verdict::Refuse, "{method} {path}");
        }
    }

    #[test]
    fn locks_and_elections_wait_for_clients() {
        for path in ["/v3lockpb.Lock/Lock", "/v3/lock/lock", "/v3beta/election/observe"] {
            assert!(waits_for_clients(path), "{path}");
        }
        for path in ["/v3lockpb.Lock/Unlock", "/v3/kv/range", "/v2/keys/lock"] {
            assert!(!waits_for_clients(path), "{path}");
        }
    }

    #[test]
    fn a_transaction_may_pass_if_no_branch_writes() {
        let reads = |text: &str| Content::Txn.only_reads(text.as_bytes(), true);
        assert!(reads(r#"{"success":[{"requestRange":{"key":"YQ=="}}]}"#));
        assert!(!reads(r#"{"failure":[{"requestPut":{"key":"YQ=="}}]}"#));
        assert!(!reads(
            r#"{"success":[{"requestTxn":{"success":[{"requestDeleteRange":{"key":"YQ=="}}]}}]}"#
        ));
        assert!(!reads("{"), "what cannot be read may write");
        assert!(!is_reading_request(&Method::POST, "/v3/kv/txn", None), "nor what is to come");
        assert!(is_reading_call("/etcdserverpb.KV/Txn", &[0; 5]));
        assert!(!is_reading_call("/etcdserverpb.KV/Txn", &[1, 0, 0, 0, 0]), "it is compressed");
        assert!(is_reading_request(&Method::HEAD, "/v2/keys/a", None));
        assert!(Content::Alarm.only_reads(b"{}", true));
        assert!(!Content::Alarm.only_reads(br#"{"action":"DEACTIVATE"}"#, true));
    }
}
