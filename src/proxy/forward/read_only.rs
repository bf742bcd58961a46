//! Identifies read-only requests. `--proxy readonly` forwards only these, and only these can be
//! retried after a member may have executed them.

use bytes::Bytes;
use http::Method;
use prost::Message as _;
use quorate_client::frame;
use quorate_core::txn_outline::Outline;
use quorate_proto::etcdserverpb::{AlarmRequest, alarm_request::AlarmAction};
use quorate_proto::json;
use quorate_proto::methods::Method as Rpc;

/// Whether a read-only proxy may forward a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    Pass,
    Refuse,
    /// The decision depends on the request's body.
    Look(Content),
}

/// The kinds of request that either read or write, depending on their body.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Content {
    Txn,
    Alarm,
}

fn verdict(method: Option<Rpc>) -> Verdict {
    match method {
        // A snapshot has every key and the hash of every password.
        Some(Rpc::Snapshot) => Verdict::Refuse,
        Some(method) if method.is_read_only() => Verdict::Pass,
        // Users have to log in before they can read.
        Some(Rpc::Authenticate) => Verdict::Pass,
        Some(Rpc::Txn) => Verdict::Look(Content::Txn),
        Some(Rpc::Alarm) => Verdict::Look(Content::Alarm),
        _ => Verdict::Refuse,
    }
}

fn json_method(path: &str) -> Option<Rpc> {
    ["/v3/", "/v3beta/"].iter().find_map(|prefix| Rpc::from_json_path(path.strip_prefix(prefix)?))
}

pub(super) fn grpc(path: &str) -> Verdict {
    verdict(Rpc::from_path(path))
}

pub(super) fn http(method: &Method, path: &str) -> Verdict {
    if method == Method::GET {
        return Verdict::Pass;
    }
    verdict(json_method(path).filter(|_| method == Method::POST))
}

/// Returns whether a gRPC call is read-only. `request` is the framed message.
pub(super) fn is_reading_call(path: &str, request: &[u8]) -> bool {
    match grpc(path) {
        Verdict::Pass => true,
        Verdict::Refuse => false,
        // A compressed request is not inspected, so it counts as a write.
        Verdict::Look(content) => match request.split_at_checked(frame::HEADER) {
            Some(([0, ..], message)) => content.only_reads(message, false),
            _ => false,
        },
    }
}

/// Returns whether an HTTP request is read-only. `body` is `None` if it has not been received yet.
pub(super) fn is_reading_request(method: &Method, path: &str, body: Option<&[u8]>) -> bool {
    match http(method, path) {
        Verdict::Pass => true,
        // Safe methods such as HEAD are reads, although a read-only proxy refuses them, as etcd's
        // does.
        Verdict::Refuse => method.is_safe(),
        Verdict::Look(content) => body.is_some_and(|body| content.only_reads(body, true)),
    }
}

impl Content {
    /// Returns whether a request, encoded as protobuf or JSON, is read-only.
    fn only_reads(self, request: &[u8], is_json: bool) -> bool {
        match self {
            // The outline takes the same memory for any number of operations.
            Content::Txn => match is_json {
                true => json::decode(request).ok(),
                false => Outline::of(Bytes::copy_from_slice(request)).ok(),
            }
            .is_some_and(|txn| !txn.writes() && !txn.is_too_deep()),
            Content::Alarm => match is_json {
                true => json::decode(request).ok(),
                false => AlarmRequest::decode(request).ok(),
            }
            .is_some_and(|alarm| alarm.action() == AlarmAction::Get),
        }
    }
}

/// Returns whether the call blocks until another client acts, so that a long wait does not indicate
/// a hung member.
pub(super) fn waits_for_clients(path: &str) -> bool {
    Rpc::from_path(path).is_some_and(Rpc::waits)
        || json_method(path).is_some_and(|method| method.waits() || method == Rpc::Observe)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_reads_may_pass() {
        assert_eq!(grpc("/etcdserverpb.KV/Range"), Verdict::Pass);
        assert_eq!(grpc("/etcdserverpb.KV/Txn"), Verdict::Look(Content::Txn));
        for path in [
            "/etcdserverpb.KV/Put",
            "/etcdserverpb.Maintenance/Snapshot",
            "/etcdserverpb.Lease/LeaseKeepAlive",
            "/x/Y",
        ] {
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
            (Method::POST, "/v3/maintenance/snapshot"),
            (Method::POST, "/v3beta/maintenance/snapshot"),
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
        let put = [0, 0, 0, 0, 7, 0x12, 5, 0x12, 3, 0x0a, 1, b'a'];
        assert!(!is_reading_call("/etcdserverpb.KV/Txn", &put));
        assert!(!is_reading_call("/etcdserverpb.KV/Txn", &[1, 0, 0, 0, 0]), "it is compressed");
        assert!(is_reading_request(&Method::HEAD, "/v2/keys/a", None));
        assert!(Content::Alarm.only_reads(b"{}", true));
        assert!(!Content::Alarm.only_reads(br#"{"action":"DEACTIVATE"}"#, true));
    }
}
