//! `RangeStream`: a range that is sent in chunks.
//!
//! In key order, each chunk is a read of its own, which begins behind the last key of the previous
//! one. Any other order depends on all keys, so that range is a single read, and is cut afterwards.

use bytes::Bytes;
use futures_util::{TryStreamExt as _, stream};
use prost::Message as _;
use quorate_core::admission::top::{Labels, Usage};
use quorate_core::mvcc::query::Query;
use quorate_core::mvcc::range::{Cutoff, is_in_key_order};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_telemetry::metrics::Method;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Status};

use super::call::{self, AnyMessage, RequestContext, open_stream, requires_leader};
use super::deadline::{self, Deadline, within};
use super::failover::await_leader;
use super::kv::Kv;
use super::read::{Answer, Reader};
use super::response_stream::{AbortableStream, MeteredStream, Responses, StreamItem, leaderless};
use super::slow_log;
use crate::access::{Authorize, AuthorizeAt};
use crate::admission::labels_of;
use crate::auth::identity::Principal;
use crate::state::limiter::Receipt;
use crate::status;

/// The request of `RangeStream`. It has its own type because it is validated more strictly than a
/// `Range` request.
pub(super) struct ChunkedRange(pub(super) pb::RangeRequest);

impl Authorize for ChunkedRange {
    fn checked_at(&self) -> AuthorizeAt<'_> {
        self.0.checked_at()
    }

    fn check(&self, ops_max: usize) -> Result<(), Status> {
        let ChunkedRange(request) = self;
        request.check(ops_max)?;
        let ascending = request.sort_order == SortOrder::None as i32
            || (request.sort_order == SortOrder::Ascend as i32
                && request.sort_target == SortTarget::Key as i32);
        if !ascending {
            return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
        }
        if request.min_mod_revision != 0
            || request.max_mod_revision != 0
            || request.min_create_revision != 0
            || request.max_create_revision != 0
        {
            return Err(Status::unimplemented("RangeStream does not support revision filters"));
        }
        Ok(())
    }
}

/// The key limit of the first chunk. Later limits adapt to the size of the values.
const FIRST_CHUNK_KEYS: i64 = 10;
/// A chunk ends after this many bytes, even if it has not reached its key limit.
const CHUNK_BYTES: usize = 512 << 10;

/// One complete response message, with its memory reservation.
pub(super) type Chunk = Answer<pb::RangeStreamResponse>;

impl StreamItem for Chunk {
    fn count(&self) -> usize {
        1
    }

    fn length(&self) -> usize {
        AnyMessage::length(self)
    }

    fn put_framed(&self, out: &mut Vec<u8>) {
        self.outline().put_framed(out);
    }
}

/// Validates the request and, unless it is serializable, waits for the read index. Each chunk is
/// read only when the returned stream is polled for it.
pub(super) async fn open(
    kv: &Kv,
    request: Request<pb::RangeRequest>,
) -> Result<Responses<Chunk>, Status> {
    let request = request.map(ChunkedRange);
    let (call, principal, receipt) =
        open_stream(&kv.0, Method::RangeStream, &request, false).await?;
    let (metadata, extensions, request) = request.into_parts();
    let (leaderless, deadline) = (leaderless(&kv.0.member, &metadata), Deadline::of(&metadata));
    call.received(request.0.encoded_len());
    let labels = labels_of(extensions.get(), &request.0.key).with_user(principal.user());
    kv.0.member.record_usage(&labels, Usage::request(request.0.encoded_len()));
    let ready = async {
        kv.check(&request)?;
        if requires_leader(&metadata) {
            await_leader(&kv.0.member).await?;
        }
        if !request.0.serializable {
            kv.0.member.read_index().await?;
        }
        Ok(())
    };
    if let Err(status) = within(deadline::timeout(&metadata), ready).await {
        call.finish(status.code());
        return Err(status);
    }
    let ChunkedRange(request) = request;
    let chunks = Chunks {
        kv: kv.clone(),
        principal,
        labels,
        receipt,
        metadata,
        extensions,
        left: (request.limit > 0).then_some(request.limit),
        request,
        chunk_keys: FIRST_CHUNK_KEYS,
        sent: 0,
        header: None,
        done: false,
    };
    let chunks: Responses<Chunk> = if is_in_key_order(&chunks.request) {
        Box::pin(stream::try_unfold(chunks, |mut chunks| async move {
            Ok(chunks.next().await?.map(|chunk| (chunk, chunks)))
        }))
    } else {
        Box::pin(stream::once(chunks.sorted()).try_flatten())
    };
    let chunks = AbortableStream::new(chunks, leaderless);
    Ok(Box::pin(MeteredStream::new(chunks, deadline, call)))
}

/// The progress of a range stream. All chunks are read at the same revision.
struct Chunks {
    kv: Kv,
    principal: Principal,
    labels: Labels,
    receipt: Receipt,
    metadata: MetadataMap,
    extensions: Extensions,
    request: pb::RangeRequest,
    /// How many more keys the request's limit allows, or `None` without a limit.
    left: Option<i64>,
    chunk_keys: i64,
    sent: i64,
    /// The response header from reading the first chunk. It is sent with the last chunk.
    header: Option<pb::ResponseHeader>,
    done: bool,
}

impl Chunks {
    /// The answer is a complete message only if its rows take at most `whole_max` bytes.
    async fn read(
        &self,
        query: Query,
        whole_max: usize,
    ) -> Result<Answer<pb::RangeResponse>, Status> {
        let origin = RequestContext { metadata: &self.metadata, extensions: &self.extensions };
        let mut reader = Reader::new(&self.kv.0, &self.principal, origin);
        let answer = reader.read_bulk(&query, whole_max).await;
        self.kv.record_range(&query, reader.took, &answer);
        let answer = answer.inspect_err(|status| {
            let asked = || slow_log::Excerpt::of(&self.request).content();
            let (credentials, remote) = (origin.credentials(), call::remote(&self.extensions));
            self.kv.0.log_if_denied(status, credentials, Method::RangeStream, asked, remote);
        })?;
        self.kv.0.member.record_usage(&self.labels, Usage::more(answer.cost()));
        self.kv.0.member.charge_response(&self.receipt, AnyMessage::length(&answer));
        Ok(answer)
    }

    async fn sorted(self) -> Result<Responses<Chunk>, Status> {
        let query = Query::Range(self.request.clone(), Cutoff::NONE);
        Ok(self.read(query, CHUNK_BYTES).await?.into_chunks())
    }

    async fn next(&mut self) -> Result<Option<Chunk>, Status> {
        if self.done {
            return Ok(None);
        }
        let mut request = self.request.clone();
        if !request.count_only {
            request.limit = self.left.map_or(self.chunk_keys, |left| left.min(self.chunk_keys));
        }
        // Only the last chunk reports the total count. So count the keys beyond this chunk only if
        // the request's limit may make it the last chunk. A chunk that is last because the range
        // has ended has no further keys to count.
        let counts_rest = self.left.is_some_and(|left| left <= self.chunk_keys);
        let cutoff = Cutoff { bytes: CHUNK_BYTES, counts_rest };
        let answer = self.read(Query::Range(request, cutoff), usize::MAX).await?;
        let cost = answer.cost();
        let (seen, reserved) = answer.into_whole().await?;
        if self.header.is_none() {
            self.header = seen.header;
            if self.request.revision <= 0 {
                self.request.revision = seen.header.map_or(0, |header| header.revision);
            }
        }
        let mut reply = pb::RangeResponse { kvs: seen.kvs, ..Default::default() };
        let keys = reply.kvs.len() as i64;
        let exhausted = self.left.is_some_and(|left| left <= keys);
        if let Some(left) = &mut self.left {
            *left -= keys;
        }
        if self.request.count_only || !seen.more || exhausted {
            self.done = true;
            reply.header = self.header;
            reply.more = seen.more;
            reply.count = self.sent + seen.count;
        } else {
            self.sent += keys;
            let last = reply.kvs.last().ok_or_else(status::compacted)?;
            let last = last.parse().map_err(|error| Status::internal(error.to_string()))?;
            self.request.key = successor(&last.key);
            let bytes = reply.encoded_len();
            let max = self.kv.0.member.limits().request_bytes_max;
            if bytes < max / 2 && keys == self.chunk_keys {
                self.chunk_keys = self.chunk_keys.saturating_mul(2);
            } else if bytes > 2 * max {
                self.chunk_keys = (self.chunk_keys / 2).max(1);
            }
        }
        Ok(Some(Answer::new(
            pb::RangeStreamResponse { range_response: Some(reply) },
            cost,
            reserved,
        )))
    }
}

/// Returns the smallest key greater than `key`.
fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Validation is implemented on the request type, so that even an unauthorized caller gets the
    /// validation error first.
    #[test]
    fn the_request_itself_says_whether_it_can_be_answered_in_chunks() {
        let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
        let outcome_of = |request: pb::RangeRequest| {
            ChunkedRange(request).check(0).map_err(|status| status.message().to_string())
        };
        assert_eq!(outcome_of(range.clone()), Ok(()));
        assert_eq!(outcome_of(pb::RangeRequest { sort_order: 1, ..range.clone() }), Ok(()));
        assert_eq!(
            outcome_of(pb::RangeRequest { sort_order: 2, ..range.clone() }),
            Err("RangeStream does not support custom sort orders".into())
        );
        assert_eq!(
            outcome_of(pb::RangeRequest { max_create_revision: 7, ..range }),
            Err("RangeStream does not support revision filters".into())
        );
        let keyless = pb::RangeRequest { sort_order: 2, ..Default::default() };
        assert_eq!(outcome_of(keyless), Err("etcdserver: key is not provided".into()));
    }

    #[test]
    fn the_successor_is_the_next_key_of_all() {
        assert_eq!(successor(b"a"), Bytes::from_static(b"a\0"));
        assert!(successor(b"a")[..] > b"a"[..] && successor(b"a")[..] < b"a\x01"[..]);
    }
}
