//! The unary calls of the KV and Lease services.
//!
//! Most calls are forwarded unchanged. The proxy decodes writes to find the keys that they change,
//! and serializable reads to cache their responses. With a namespace, it rewrites the keys in
//! requests and responses.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use http::HeaderMap;
use prost::Message;
use quorate_client::frame::{self, encoded};
use quorate_client::{Route, methods};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request;

use super::cache::{Cache, CacheKey, Keys};
use super::caller::Caller;
use super::leasing::Leasing;
use super::metrics::Metrics;
use super::namespace::Namespace;
use super::oversized;
use super::upstream::Upstreams;
use crate::web::status::{Status, code};

/// The framed response, or an error status.
type Answer = Result<Bytes, Status>;

/// A call of a client.
pub(crate) struct Call<'a> {
    pub(crate) upstreams: &'a Upstreams,
    pub(crate) headers: &'a HeaderMap,
    /// The framed request.
    pub(crate) frame: Bytes,
}

impl Call<'_> {
    /// Forwards the request unchanged to a member.
    pub(crate) async fn forward(&self, route: impl Into<Route>) -> Answer {
        self.ask(route, self.frame.clone()).await
    }

    /// Sends a different request to a member, with this client's headers.
    pub(super) async fn ask(&self, route: impl Into<Route>, frame: Bytes) -> Answer {
        let done = self.upstreams.client().forward(route.into(), self.headers, frame).await;
        done.map_err(|error| Status::from(&error))
    }

    /// Decodes the request, or returns `None` if it is compressed.
    fn read<M: Message + Default>(&self) -> Result<Option<M>, Status> {
        if self.frame.first() != Some(&0) {
            return Ok(None);
        }
        read(&self.frame).map(Some)
    }
}

/// Decodes a framed message.
pub(super) fn read<M: Message + Default>(frame: &Bytes) -> Result<M, Status> {
    M::decode(frame.slice(frame::HEADER..)).map_err(unreadable)
}

pub(super) fn unreadable(error: prost::DecodeError) -> Status {
    Status::new(code::INTERNAL, format!("grpc: error unmarshalling: {error}"))
}

pub(crate) struct Calls {
    pub(crate) cache: Arc<Cache>,
    pub(crate) namespace: Namespace,
    pub(crate) metrics: Arc<Metrics>,
    /// `--experimental-serializable-ordering`: the highest revision that any read has returned.
    pub(crate) newest: Option<AtomicI64>,
    /// `--experimental-leasing-prefix`. Leasing futures are boxed, because they would enlarge the
    /// future of every call.
    pub(crate) leasing: Option<Arc<Leasing>>,
}

/// Invalidates the cache for the keys that a call may write, when the call finishes or is
/// cancelled.
struct InvalidateOnDrop<'a> {
    cache: &'a Cache,
    written: Vec<Keys>,
}

impl Drop for InvalidateOnDrop<'_> {
    fn drop(&mut self) {
        self.written.iter().for_each(|keys| self.cache.forget(&keys.key, &keys.end));
    }
}

/// Clears the read cache and the leased values when a call that may revoke permissions finishes or
/// is cancelled.
struct ClearOnDrop<'a>(&'a Calls);

impl Drop for ClearOnDrop<'_> {
    fn drop(&mut self) {
        self.0.cache.forget_all();
        if let Some(leasing) = &self.0.leasing {
            leasing.forget_all();
        }
    }
}

pub(super) fn compressed() -> Status {
    let text = "compressed requests are not supported in a namespace or with leasing";
    Status::new(code::UNIMPLEMENTED, text)
}

/// Returns the range of all keys.
fn everything() -> Keys {
    Keys { key: Bytes::new(), end: Bytes::from_static(&[0]) }
}

impl Calls {
    fn writes(&self, written: Vec<Keys>) -> InvalidateOnDrop<'_> {
        InvalidateOnDrop { cache: &self.cache, written }
    }

    /// Returns whether requests can be forwarded without rewriting.
    fn passes(&self) -> bool {
        self.namespace.is_all() && self.leasing.is_none()
    }

    /// Handles a compressed request, which the proxy cannot decode. Forwards it unchanged, or fails
    /// if a namespace or leasing needs its keys.
    async fn unread(&self, call: &Call<'_>, route: impl Into<Route>) -> Answer {
        if !self.passes() {
            return Err(compressed());
        }
        let _writes = self.writes(vec![everything()]);
        call.forward(route).await
    }

    pub(crate) async fn range(&self, call: &Call<'_>) -> Answer {
        let Some(mut request) = call.read::<pb::RangeRequest>()? else {
            return self.unread(call, methods::RANGE).await;
        };
        if let Some(leasing) = &self.leasing
            && let Some(reply) = Box::pin(leasing.read(call, &request)).await
        {
            return Ok(encoded(&reply));
        }
        if !self.namespace.is_all() {
            self.check_key(&request.key)?;
            (request.key, request.range_end) =
                self.namespace.range(&request.key, &request.range_end);
        }
        if !request.serializable || self.newest.is_some() {
            return self.read_ordered(call, request).await;
        }
        let frame = match self.namespace.is_all() {
            true => call.frame.clone(),
            false => encoded(&request),
        };
        let question = CacheKey { caller: Caller::of(call.headers), request: frame.clone() };
        match self.cache.ask(&question, Instant::now()) {
            Ok(reply) => {
                self.metrics.cache_hits.increment(1);
                Ok(reply)
            }
            Err(asked) => {
                self.metrics.cache_misses.increment(1);
                let reply = self.strip_range(call.ask(methods::RANGE, frame).await?)?;
                let keys = Keys { key: request.key, end: request.range_end };
                let now = Instant::now();
                self.cache.keep(question, keys, request.revision, reply.clone(), asked, now);
                Ok(reply)
            }
        }
    }

    /// Serves a read without the cache. With serializable ordering, a stale response from a lagging
    /// member is discarded, and the read is retried as linearizable.
    async fn read_ordered(&self, call: &Call<'_>, mut request: pb::RangeRequest) -> Answer {
        let Some(newest) = &self.newest else {
            return match self.namespace.is_all() {
                true => call.forward(methods::RANGE).await,
                false => self.strip_range(call.ask(methods::RANGE, encoded(&request)).await?),
            };
        };
        loop {
            let reply = call.ask(methods::RANGE, encoded(&request)).await?;
            let header = read::<pb::RangeResponse>(&reply)?.header.unwrap_or_default();
            let known = newest.fetch_max(header.revision, Ordering::AcqRel);
            if header.revision >= known || !request.serializable {
                return self.strip_range(reply);
            }
            request.serializable = false;
        }
    }

    /// Rewrites a `RangeStream` request so that its keys are in the namespace.
    pub(crate) fn range_stream_request(&self, frame: &Bytes) -> Result<Bytes, Status> {
        if frame.first() != Some(&0) {
            return Err(compressed());
        }
        let mut request: pb::RangeRequest = read(frame)?;
        self.check_key(&request.key)?;
        (request.key, request.range_end) = self.namespace.range(&request.key, &request.range_end);
        Ok(encoded(&request))
    }

    fn strip_range(&self, frame: Bytes) -> Answer {
        if self.namespace.is_all() {
            return Ok(frame);
        }
        let mut reply: pb::RangeResponse = read(&frame)?;
        reply.kvs.iter_mut().for_each(|kv| self.namespace.strip(kv));
        Ok(encoded(&reply))
    }

    /// Rejects an empty key, which in a namespace would map to the prefix itself.
    fn check_key(&self, key: &Bytes) -> Result<(), Status> {
        match key.is_empty() {
            true => Err(Status::new(code::INVALID_ARGUMENT, "etcdserver: key is not provided")),
            false => Ok(()),
        }
    }

    pub(crate) async fn put(&self, call: &Call<'_>) -> Answer {
        let Some(mut request) = call.read::<pb::PutRequest>()? else {
            return self.unread(call, methods::PUT).await;
        };
        let key = self.namespace.key(&request.key);
        let _writes = self.writes(vec![Keys { key: key.clone(), end: Bytes::new() }]);
        if self.passes() {
            return call.forward(methods::PUT).await;
        }
        if !self.namespace.is_all() {
            self.check_key(&request.key)?;
        }
        if let Some(leasing) = &self.leasing {
            return Ok(encoded(&Box::pin(leasing.put(call, request)).await?));
        }
        request.key = key;
        let reply = call.ask(methods::PUT, encoded(&request)).await?;
        let mut reply: pb::PutResponse = read(&reply)?;
        reply.prev_kv.iter_mut().for_each(|kv| self.namespace.strip(kv));
        Ok(encoded(&reply))
    }

    pub(crate) async fn delete(&self, call: &Call<'_>) -> Answer {
        let Some(mut request) = call.read::<pb::DeleteRangeRequest>()? else {
            return self.unread(call, methods::DELETE_RANGE).await;
        };
        let (key, end) = self.namespace.range(&request.key, &request.range_end);
        let _writes = self.writes(vec![Keys { key: key.clone(), end: end.clone() }]);
        if self.passes() {
            return call.forward(methods::DELETE_RANGE).await;
        }
        if !self.namespace.is_all() {
            self.check_key(&request.key)?;
        }
        if let Some(leasing) = &self.leasing {
            return Ok(encoded(&Box::pin(leasing.delete(call, request)).await?));
        }
        (request.key, request.range_end) = (key, end);
        let reply = call.ask(methods::DELETE_RANGE, encoded(&request)).await?;
        let mut reply: pb::DeleteRangeResponse = read(&reply)?;
        reply.prev_kvs.iter_mut().for_each(|kv| self.namespace.strip(kv));
        Ok(encoded(&reply))
    }

    pub(crate) async fn txn(&self, call: &Call<'_>) -> Answer {
        if let Some(outline) = oversized::outline(call)? {
            if self.passes() {
                let only_reads = !outline.writes() && !outline.is_too_deep();
                let _writes = self.writes(if only_reads { Vec::new() } else { vec![everything()] });
                return call.forward(Route { repeatable: only_reads, ..methods::TXN.into() }).await;
            }
            Box::pin(oversized::check(call, &outline)).await?;
        }
        let Some(mut request) = call.read::<pb::TxnRequest>()? else {
            return self.unread(call, methods::TXN).await;
        };
        if !self.namespace.is_all() {
            keys(&request).try_for_each(|key| self.check_key(key))?;
        }
        if let Some(leasing) = &self.leasing
            && let Some(reply) = leasing.txn_from_memory(call.headers, &request)
        {
            return Ok(encoded(&reply));
        }
        let own = self.leasing.as_ref().map(|leasing| (leasing, request.clone()));
        if !self.namespace.is_all() {
            self.namespace.enter(&mut request);
        }
        let mut written = Vec::new();
        add_written(&request, &mut written);
        let only_reads = written.is_empty();
        let _writes = self.writes(written);
        if let Some((leasing, own)) = own
            && !only_reads
        {
            return Ok(encoded(&Box::pin(leasing.txn(call, own)).await?));
        }
        let route = Route { repeatable: only_reads, ..methods::TXN.into() };
        if self.namespace.is_all() {
            return call.forward(route).await;
        }
        let reply = call.ask(route, encoded(&request)).await?;
        let mut reply: pb::TxnResponse = read(&reply)?;
        self.namespace.leave(&mut reply);
        Ok(encoded(&reply))
    }

    pub(crate) async fn compact(&self, call: &Call<'_>) -> Answer {
        let reply = call.forward(methods::COMPACT).await?;
        if let Some(request) = call.read::<pb::CompactionRequest>()? {
            self.cache.compact(request.revision);
        }
        Ok(reply)
    }

    /// Forwards a change to users or roles and then clears the caches, because members may refuse
    /// reads that they allowed before.
    pub(crate) async fn restrict(&self, call: &Call<'_>, route: Route) -> Answer {
        let _restriction = ClearOnDrop(self);
        call.forward(route).await
    }

    /// Forwards `LeaseRevoke` and invalidates all keys in the cache, because the proxy does not
    /// know which keys the lease had.
    pub(crate) async fn revoke(&self, call: &Call<'_>) -> Answer {
        let _writes = self.writes(vec![everything()]);
        call.forward(methods::LEASE_REVOKE).await
    }

    /// Forwards `LeaseTimeToLive`, and removes the keys outside the namespace from the response.
    pub(crate) async fn time_to_live(&self, call: &Call<'_>) -> Answer {
        let reply = call.forward(methods::LEASE_TIME_TO_LIVE).await?;
        if self.namespace.is_all() {
            return Ok(reply);
        }
        let mut reply: pb::LeaseTimeToLiveResponse = read(&reply)?;
        reply.keys = reply.keys.iter().filter_map(|key| self.namespace.own(key)).collect();
        Ok(encoded(&reply))
    }
}

/// Returns all keys of a transaction, including those of nested transactions.
fn keys(txn: &pb::TxnRequest) -> Box<dyn Iterator<Item = &Bytes> + Send + '_> {
    let operations = txn.success.iter().chain(&txn.failure);
    let operations = operations.flat_map(|operation| -> Box<dyn Iterator<Item = &Bytes> + Send> {
        match &operation.request {
            Some(Request::RequestRange(range)) => Box::new(std::iter::once(&range.key)),
            Some(Request::RequestPut(put)) => Box::new(std::iter::once(&put.key)),
            Some(Request::RequestDeleteRange(delete)) => Box::new(std::iter::once(&delete.key)),
            Some(Request::RequestTxn(txn)) => keys(txn),
            None => Box::new(std::iter::empty()),
        }
    });
    Box::new(txn.compare.iter().map(|compare| &compare.key).chain(operations))
}

/// Appends the key ranges that either branch of a transaction may write.
pub(super) fn add_written(txn: &pb::TxnRequest, written: &mut Vec<Keys>) {
    for operation in txn.success.iter().chain(&txn.failure) {
        match &operation.request {
            Some(Request::RequestPut(put)) => {
                written.push(Keys { key: put.key.clone(), end: Bytes::new() });
            }
            Some(Request::RequestDeleteRange(delete)) => {
                written.push(Keys { key: delete.key.clone(), end: delete.range_end.clone() });
            }
            Some(Request::RequestTxn(txn)) => add_written(txn, written),
            Some(Request::RequestRange(_)) | None => {}
        }
    }
}
