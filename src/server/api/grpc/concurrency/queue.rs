//! Names the keys of a lock's or an election's queue, and builds the KV requests that read it.

use bytes::Bytes;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::etcdserverpb::response_op::Response as OpReply;
use quorate_proto::{KeyValue, KeyValueBytes};
use tonic::Status;

/// The range of keys with the prefix `NAME/`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Queue {
    pub prefix: Bytes,
    /// The exclusive end of the range.
    pub end: Bytes,
}

impl Queue {
    pub fn of(name: &[u8]) -> Queue {
        // '0' is the byte after '/', so `NAME0` is the first key without the prefix.
        Queue { prefix: [name, b"/"].concat().into(), end: [name, b"0"].concat().into() }
    }

    /// Returns the key of the contender with this lease.
    pub fn key(&self, lease: i64) -> Bytes {
        let sign = if lease < 0 { "-" } else { "" };
        [&self.prefix[..], format!("{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into()
    }

    /// Builds a request for the `limit` oldest or newest keys, depending on `order`.
    pub fn by_creation(&self, order: SortOrder, limit: i64) -> pb::RangeRequest {
        pb::RangeRequest {
            key: self.prefix.clone(),
            range_end: self.end.clone(),
            limit,
            sort_order: order as i32,
            sort_target: SortTarget::Create as i32,
            ..Default::default()
        }
    }

    /// Builds a request for the oldest key, which is first in the queue.
    pub fn head(&self) -> pb::RangeRequest {
        self.by_creation(SortOrder::Ascend, 1)
    }

    /// Builds a request for the newest key that was created before `revision`.
    pub fn before(&self, revision: i64) -> pb::RangeRequest {
        pb::RangeRequest {
            max_create_revision: revision - 1,
            keys_only: true,
            ..self.by_creation(SortOrder::Descend, 1)
        }
    }
}

pub fn get(key: &Bytes) -> pb::RangeRequest {
    pb::RangeRequest { key: key.clone(), ..Default::default() }
}

/// Turns a range request into a keys-only request.
pub fn keys(range: pb::RangeRequest) -> pb::RangeRequest {
    pb::RangeRequest { keys_only: true, ..range }
}

/// Wraps a request as an operation of a transaction.
pub fn op(request: Op) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

/// Builds the condition that `key` was created at `revision`. With 0, the key must not exist.
pub fn created_at(key: &Bytes, revision: i64) -> pb::Compare {
    pb::Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: key.clone(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Default::default()
    }
}

/// Builds the condition that `key` was last written at `revision`.
pub fn modified_at(key: &Bytes, revision: i64) -> pb::Compare {
    pb::Compare {
        target: CompareTarget::Mod as i32,
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..created_at(key, revision)
    }
}

/// Decodes a key-value pair from a response. Fails with `Internal` if the bytes are corrupt.
pub fn parse(raw: &KeyValueBytes) -> Result<KeyValue, Status> {
    raw.parse().map_err(|error| Status::internal(error.to_string()))
}

/// Returns the first key-value pair of a range in a transaction's response.
pub fn first_of(reply: Option<&pb::ResponseOp>) -> Result<Option<KeyValue>, Status> {
    kvs_of(reply).first().map(parse).transpose()
}

/// Returns all key-value pairs of a range in a transaction's response.
pub fn kvs_of(reply: Option<&pb::ResponseOp>) -> &[KeyValueBytes] {
    match reply.and_then(|reply| reply.response.as_ref()) {
        Some(OpReply::ResponseRange(range)) => &range.kvs,
        _ => &[],
    }
}

pub fn revision(header: &Option<pb::ResponseHeader>) -> i64 {
    header.as_ref().map_or(0, |header| header.revision)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_the_name_and_the_lease_in_hexadecimal() {
        let queue = Queue::of(b"my\xfflock");
        assert_eq!(queue.key(5), &b"my\xfflock/5"[..]);
        assert_eq!(queue.key(0x694d_7e3a), &b"my\xfflock/694d7e3a"[..]);
        assert_eq!(queue.key(-9), &b"my\xfflock/-9"[..]);
        assert_eq!(queue.key(i64::MIN), &b"my\xfflock/-8000000000000000"[..]);
        assert_eq!(queue.key(i64::MAX), &b"my\xfflock/7fffffffffffffff"[..]);
        assert_eq!(Queue::of(b"").key(1), "/1");
    }

    #[test]
    fn a_queue_holds_the_keys_below_its_name_and_no_others() {
        let Queue { prefix, end } = Queue::of(b"a");
        let within = |key: &str| (&prefix[..]..&end[..]).contains(&key.as_bytes());
        for key in ["a/", "a/1", "a/-1", "a/b/c", "a/\u{ff}"] {
            assert!(within(key), "{key}");
        }
        for key in ["a", "a.", "a0", "a01", "aa/1", "b/1"] {
            assert!(!within(key), "{key}");
        }
    }
}
