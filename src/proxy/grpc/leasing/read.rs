//! Serves a read from the cache, or fetches the key and acquires ownership of it in one
//! transaction.

use std::time::Instant;

use bytes::Bytes;
use http::HeaderMap;
use quorate_client::frame::encoded;
use quorate_client::methods;
use quorate_proto::etcdserverpb::{
    RangeRequest, RangeResponse, TxnRequest, TxnResponse, response_op::Response,
};

use super::table::AcquireResult;
use super::{Leasing, answer, requests};
use crate::grpc::caller::Caller;
use crate::grpc::calls::{Call, read};

/// An acquisition in flight. Its result is reported to the table on drop, even if the call is
/// cancelled.
struct PendingAcquire<'a> {
    leasing: &'a Leasing,
    key: &'a Bytes,
    lease: i64,
    answer: AcquireResult,
}

impl Drop for PendingAcquire<'_> {
    fn drop(&mut self) {
        let answer = std::mem::replace(&mut self.answer, AcquireResult::Unknown);
        self.leasing.with(|table, now| table.answered(self.key, self.lease, answer, now));
    }
}

impl Leasing {
    /// Serves a read from the cache or by acquiring the key. Returns `None` if the read has to be
    /// forwarded to a member.
    pub(crate) async fn read(
        &self,
        call: &Call<'_>,
        request: &RangeRequest,
    ) -> Option<RangeResponse> {
        if !answer::is_plain(request)
            || !self.names.can_be_owned(&request.key)
            || has_login(call.headers)
        {
            return None;
        }
        let lease = {
            let (mut table, now) = (self.table.lock(), Instant::now());
            if let Some(kv) = table.known(&request.key, now) {
                let header = Some(table.header());
                drop(table);
                self.metrics.leased_reads.increment(1);
                return Some(RangeResponse { header, ..answer::range(request, kv) });
            }
            // A member can serve a serializable read from its local state, whereas acquiring the
            // key would cost a write.
            if request.serializable {
                return None;
            }
            table.ask(&request.key, now)?
        };
        let mut asking = PendingAcquire {
            leasing: self,
            key: &request.key,
            lease,
            answer: AcquireResult::Unknown,
        };
        let leasing_key = self.names.leasing_key(&request.key);
        let txn = requests::acquisition(&self.namespace.key(&request.key), &leasing_key, lease);
        // If the acquisition fails, the caller falls back to forwarding the read.
        let reply = call.ask(methods::TXN, encoded(&txn)).await.ok()?;
        let mut reply: TxnResponse = read(&reply).ok()?;
        self.namespace.leave(&mut reply);
        asking.answer = requests::acquired(&reply, lease);
        self.table.lock().saw(reply.header);
        drop(asking);
        let Response::ResponseRange(range) = reply.responses.into_iter().next()?.response? else {
            return None;
        };
        let kv = range.kvs.into_iter().next();
        Some(RangeResponse { header: reply.header, ..answer::range(request, kv) })
    }

    /// Serves a read-only transaction from the cache. Returns `None` if it has to be forwarded to a
    /// member.
    pub(crate) fn txn_from_memory(
        &self,
        headers: &HeaderMap,
        request: &TxnRequest,
    ) -> Option<TxnResponse> {
        if has_login(headers) {
            return None;
        }
        // Hold the lock throughout, so that all values are from the same moment.
        let (mut table, now) = (self.table.lock(), Instant::now());
        let reply = answer::txn(request, |key| table.known(key, now))?;
        let header = Some(table.header());
        drop(table);
        self.metrics.leased_reads.increment(1);
        Some(TxnResponse { header, ..reply })
    }
}

/// Returns whether the client sent credentials. If so, only a member can check what it may read.
fn has_login(headers: &HeaderMap) -> bool {
    Caller::of(headers).has_login()
}
