//! Logs unary calls that took too long.

use std::any::Any;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use prost::Message;
use quorate_config::duration::GoDuration;
use quorate_core::request_summary::RequestSummary;
use quorate_proto::etcdserverpb as pb;
use quorate_telemetry::logging::rfc3339_nanos;
use quorate_telemetry::metrics::Method;
use tonic::Code;

use crate::admission::txn_subject;

/// If a put's value or a transaction has at least this many bytes, its excerpt must not keep the
/// request buffer alive.
pub(super) const LARGE_VALUE: usize = 4 << 10;

/// The part of a request that a log line shows. Every call holds an excerpt until it ends, so
/// creating one for a small request must not allocate.
pub enum Excerpt {
    Range(pb::RangeRequest),
    /// The request without its value, and the value's length.
    Put(pb::PutRequest, usize),
    DeleteRange(pb::DeleteRangeRequest),
    Txn {
        compares: usize,
        success: usize,
        failure: usize,
        /// The first key, and the length of the value that is put there.
        key: Bytes,
        value_size: Option<usize>,
    },
    Other,
}

impl Excerpt {
    /// Creates the excerpt of `request`. Its keys normally point into the request buffer. The key
    /// of a large put or transaction is copied instead, so that the raft entry or the next request
    /// can reuse that buffer.
    pub fn of(request: &dyn Any) -> Self {
        let keep = |key: &Bytes, size: usize| {
            if size >= LARGE_VALUE { Bytes::copy_from_slice(key) } else { key.clone() }
        };
        if let Some(put) = request.downcast_ref::<pb::PutRequest>() {
            let key = keep(&put.key, put.value.len());
            let kept = pb::PutRequest { key, value: Bytes::new(), ..*put };
            Excerpt::Put(kept, put.value.len())
        } else if let Some(range) = request.downcast_ref::<pb::RangeRequest>() {
            Excerpt::Range(range.clone())
        } else if let Some(txn) = request.downcast_ref::<pb::TxnRequest>() {
            let subject = txn_subject(txn);
            Excerpt::Txn {
                compares: txn.compare.len(),
                success: txn.success.len(),
                failure: txn.failure.len(),
                key: subject.map(|(key, _)| keep(key, txn.encoded_len())).unwrap_or_default(),
                value_size: subject.and_then(|(_, size)| size),
            }
        } else if let Some(delete) = request.downcast_ref::<pb::DeleteRangeRequest>() {
            Excerpt::DeleteRange(delete.clone())
        } else {
            Excerpt::Other
        }
    }

    /// Formats the request without its values.
    pub fn content(&self) -> String {
        match self {
            Excerpt::Range(range) => RequestSummary(range).to_string(),
            // The excerpt has an empty value, so substitute the original size.
            Excerpt::Put(put, size) => RequestSummary(put).to_string().replacen(
                "value_size:0",
                &format!("value_size:{size}"),
                1,
            ),
            Excerpt::DeleteRange(delete) => RequestSummary(delete).to_string(),
            Excerpt::Txn { compares, success, failure, key, value_size } => {
                let mut text = format!("compares:{compares} success:{success} failure:{failure}");
                if !key.is_empty() {
                    let only_key = pb::RangeRequest { key: key.clone(), ..Default::default() };
                    text += &format!(" {}", RequestSummary(&only_key));
                }
                text + &value_size.map(|size| format!(" value_size:{size}")).unwrap_or_default()
            }
            Excerpt::Other => String::new(),
        }
    }

    /// Returns the log field `request count`. As in etcd, it is -1 for methods that have no count.
    fn count(&self, reply: Option<&dyn Any>) -> i64 {
        match self {
            Excerpt::Put(..) => 1,
            Excerpt::Range(_) | Excerpt::DeleteRange(_) => 0,
            Excerpt::Txn { success, failure, .. } => {
                let reply = reply.and_then(|reply| reply.downcast_ref::<pb::TxnResponse>());
                reply.map_or(
                    0,
                    |reply| {
                        if reply.succeeded { *success as i64 } else { *failure as i64 }
                    },
                )
            }
            Excerpt::Other => -1,
        }
    }
}

/// Returns the number of keys found or deleted, or -1 for methods that have no count.
fn reply_count(asked: &Excerpt, reply: Option<&dyn Any>) -> i64 {
    let Some(reply) = reply else { return if matches!(asked, Excerpt::Other) { -1 } else { 0 } };
    if let Some(range) = reply.downcast_ref::<pb::RangeResponse>() {
        range.count
    } else if let Some(delete) = reply.downcast_ref::<pb::DeleteRangeResponse>() {
        delete.deleted
    } else if matches!(asked, Excerpt::Other) {
        -1
    } else {
        0
    }
}

/// The details of a finished call for its log line.
pub struct Call<'c> {
    pub method: Method,
    pub took: Duration,
    pub remote: Option<SocketAddr>,
    pub asked: &'c Excerpt,
    pub request_bytes: usize,
    pub code: Code,
    pub reply: Option<&'c dyn Any>,
    pub reply_bytes: usize,
}

impl Call<'_> {
    /// Logs the call as a warning.
    pub fn warn(&self) {
        let (service, name, _) = self.method.parts();
        let started = SystemTime::now().checked_sub(self.took).unwrap_or(SystemTime::UNIX_EPOCH);
        tracing::warn!(
            "start time" = rfc3339_nanos(started),
            "time spent" = %GoDuration::from(self.took),
            remote = self.remote.map_or_else(String::new, |remote| remote.to_string()),
            "response type" = %format_args!("/{service}/{name}"),
            "response code" = ?self.code,
            "request count" = self.asked.count(self.reply),
            "request size" = self.request_bytes,
            "response count" = reply_count(self.asked, self.reply),
            "response size" = self.reply_bytes,
            "request content" = self.asked.content(),
            "request stats"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_put_is_told_without_its_value() {
        let put = pb::PutRequest { key: "k".into(), value: "secret".into(), ..Default::default() };
        let asked = Excerpt::of(&put);
        assert_eq!(asked.content(), r#"key:"k" value_size:6"#);
        let reply = pb::PutResponse::default();
        assert_eq!((asked.count(None), reply_count(&asked, Some(&reply))), (1, 0));
    }

    #[test]
    fn a_transaction_names_its_first_key_and_keeps_no_large_buffer() {
        let key = Bytes::from("/registry/pods/a/b");
        let compare = vec![pb::Compare { key: key.clone(), ..Default::default() }];
        let mut txn = pb::TxnRequest { compare, ..Default::default() };
        let content = Excerpt::of(&txn).content();
        assert_eq!(content, r#"compares:1 success:0 failure:0 key:"/registry/pods/a/b""#);

        let put = pb::PutRequest { key, value: vec![7; 5000].into(), ..Default::default() };
        txn.success.push(pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) });
        let memory = Bytes::from(txn.encode_to_vec());
        let asked = Excerpt::of(&pb::TxnRequest::decode(memory.clone()).unwrap());
        assert!(memory.is_unique());
        assert_eq!(
            asked.content(),
            r#"compares:1 success:1 failure:0 key:"/registry/pods/a/b" value_size:5000"#
        );
    }

    #[test]
    fn keys_and_operations_are_counted_and_unknown_calls_are_not() {
        let asked = Excerpt::of(&pb::RangeRequest { key: "k".into(), ..Default::default() });
        let reply = pb::RangeResponse { count: 9, ..Default::default() };
        assert_eq!((asked.count(Some(&reply)), reply_count(&asked, Some(&reply))), (0, 9));
        assert_eq!(reply_count(&asked, None), 0);
        let txn = pb::TxnRequest { failure: vec![Default::default(); 3], ..Default::default() };
        let (asked, reply) = (Excerpt::of(&txn), pb::TxnResponse::default());
        assert_eq!(asked.count(Some(&reply)), 3);
        let status = Excerpt::of(&pb::StatusRequest {});
        assert_eq!((status.count(None), reply_count(&status, None)), (-1, -1));
    }
}
