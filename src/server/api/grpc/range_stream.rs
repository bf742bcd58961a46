//! `RangeStream`: a range that is sent in chunks.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, stream};
use prost::Message as _;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tonic::Status;

use super::kv::{Kv, RangeWithHeader};
use super::offload::apart;
use crate::access::{Authorize, AuthorizeAt};
use crate::admission::memory_budget::Account;
use crate::auth::identity::{Credentials, Principal};
use crate::status;

/// A range whose answer is to come in chunks.
pub(super) struct ChunkedRange(pub pb::RangeRequest);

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

/// Keys in the first chunk of a range stream.
const FIRST_CHUNK_KEYS: i64 = 10;

/// Reads chunks in the name of a caller.
pub(super) struct Reader {
    pub kv: Kv,
    pub principal: Principal,
    pub credentials: Credentials<String>,
    /// The account of the caller's connection, if it has one.
    pub account: Option<Arc<Account>>,
}

impl Reader {
    /// `counted`: the count is wanted even if there are more keys than the limit.
    async fn read(
        self: &Arc<Self>,
        request: pb::RangeRequest,
        counted: bool,
    ) -> Result<RangeWithHeader, Status> {
        let is_offloaded = self.kv.should_offload(&request, &self.principal);
        let read = move |Reader { kv, principal, credentials, .. }: &Reader| {
            kv.read_range(&request, principal, || credentials.borrowed(), counted)
        };
        if !is_offloaded {
            return read(self);
        }
        let reader = self.clone();
        // The client may stop reading meanwhile. Then nobody takes the chunk.
        let charged = move || {
            let seen = read(&reader)?;
            let bytes = seen.range.kvs.iter().map(|kv| kv.0.len()).sum();
            Ok((seen, reader.account.as_ref().map(|account| account.hold(bytes))))
        };
        // It waits for no room: the chunk before may still take that, and a slow client must not lose its stream.
        let (seen, _charge) = apart(self.kv.0.long_chunks.clone(), None, charged).await?;
        Ok(seen)
    }
}

/// Checks the request, and waits until this member may answer it. A chunk is read when the stream is asked for it.
pub(super) async fn start(
    reader: Reader,
    request: ChunkedRange,
) -> Result<impl Stream<Item = Result<pb::RangeStreamResponse, Status>>, Status> {
    reader.kv.check(&request)?;
    let ChunkedRange(request) = request;
    if !request.serializable {
        reader.kv.0.member.read_index().await?;
    }
    Ok(stream::try_unfold(Chunks::new(reader, request), |mut chunks| async move {
        Ok(chunks.next().await?.map(|chunk| (chunk, chunks)))
    }))
}

/// A range that is sent in chunks. All chunks show the same revision.
struct Chunks {
    reader: Arc<Reader>,
    request: pb::RangeRequest,
    /// The number of keys that are still wanted. `None` for all keys.
    left: Option<i64>,
    chunk_keys: i64,
    sent: i64,
    /// The header of the last chunk. It is about the state that the first chunk was read from.
    header: Option<pb::ResponseHeader>,
    done: bool,
}

impl Chunks {
    fn new(reader: Reader, request: pb::RangeRequest) -> Self {
        Chunks {
            reader: Arc::new(reader),
            left: (request.limit > 0).then_some(request.limit),
            request,
            chunk_keys: FIRST_CHUNK_KEYS,
            sent: 0,
            header: None,
            done: false,
        }
    }

    async fn next(&mut self) -> Result<Option<pb::RangeStreamResponse>, Status> {
        if self.done {
            return Ok(None);
        }
        let mut request = self.request.clone();
        if !request.count_only {
            request.limit = self.left.map_or(self.chunk_keys, |left| left.min(self.chunk_keys));
        }
        // Only the last chunk needs a count. A chunk that the limit cannot end is the last only if it has seen every key,
        // and then it knows the count.
        let counted = self.left.is_some_and(|left| left <= self.chunk_keys);
        let seen = self.reader.read(request, counted).await?;
        if self.header.is_none() {
            self.header = seen.header;
            if self.request.revision <= 0 {
                self.request.revision = seen.header.map_or(0, |header| header.revision);
            }
        }
        let mut reply = pb::RangeResponse { kvs: seen.range.kvs, ..Default::default() };
        let keys = reply.kvs.len() as i64;
        let exhausted = self.left.is_some_and(|left| left <= keys);
        if let Some(left) = &mut self.left {
            *left -= keys;
        }
        if self.request.count_only || !seen.range.more || exhausted {
            self.done = true;
            reply.header = self.header;
            reply.more = seen.range.more;
            reply.count = self.sent + seen.range.count;
        } else {
            self.sent += keys;
            let last = reply.kvs.last().ok_or_else(status::compacted)?;
            let last = last.parse().map_err(|error| Status::internal(error.to_string()))?;
            self.request.key = successor(&last.key);
            let bytes = reply.encoded_len();
            let max = self.reader.kv.0.member.limits().request_bytes_max;
            if bytes < max / 2 {
                self.chunk_keys = self.chunk_keys.saturating_mul(2);
            } else if bytes > 2 * max {
                self.chunk_keys = (self.chunk_keys / 2).max(1);
            }
        }
        Ok(Some(pb::RangeStreamResponse { range_response: Some(reply) }))
    }
}

/// The smallest key above `key`.
fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;
    use crate::access::tests::test_access;
    use crate::admission::memory_budget::Budget;
    use crate::api::grpc::kv::tests::with_keys;
    use crate::core::mvcc::range::SHORT_KEYS_MAX;
    use crate::member::tests::silent_over;
    use crate::metrics::Metrics;

    #[test]
    fn a_long_chunk_is_read_on_another_thread_and_charged_until_it_is_taken() {
        actix::System::new().block_on(async {
            const KEYS: usize = 2 * SHORT_KEYS_MAX;
            let kv = Kv(test_access(silent_over(&with_keys(KEYS), Duration::from_secs(60)).member));
            let account = Budget::new(1 << 30, 100, &Metrics::new()).open(None, 1 << 30);
            let (key, range_end) = (Bytes::from("0"), Bytes::from("9"));
            let all = pb::RangeRequest { key, range_end, serializable: true, ..Default::default() };
            let (principal, credentials) = (Principal::NOBODY, Credentials::default());
            let reader =
                Reader { kv: kv.clone(), principal, credentials, account: Some(account.clone()) };
            let chunk_keys = SHORT_KEYS_MAX as i64 + 1;
            let mut chunks = Chunks { chunk_keys, ..Chunks::new(reader, all) };
            let permits = kv.0.long_chunks.available_permits() as u32;
            let _ranges = kv.0.long_reads.try_acquire_many(permits).unwrap();

            let taken = kv.0.long_chunks.try_acquire_many(permits).unwrap();
            let mut long = Box::pin(chunks.next());
            assert!(long.as_mut().now_or_never().is_none());
            drop(taken);
            // Nobody takes the chunk, as if the client had stopped reading. It holds no permit then.
            let is_read = async {
                while account.held() == 0 {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                kv.0.long_chunks.acquire_many(permits).await
            };
            let _taken = tokio::time::timeout(Duration::from_secs(60), is_read).await.unwrap();
            let mut replies = Vec::from_iter(long.await.unwrap().unwrap().range_response);
            assert_eq!(account.held(), 0);

            while let Some(chunk) = chunks.next().now_or_never().expect("it is short").unwrap() {
                replies.extend(chunk.range_response);
            }
            assert_eq!(replies.last().unwrap().count, KEYS as i64);
            let keys =
                replies.iter().flat_map(|reply| &reply.kvs).map(|kv| kv.parse().unwrap().key);
            assert!(keys.eq((0..KEYS).map(|n| format!("{n:04}"))));
        });
    }

    /// A refused caller gets the error of the request's check before the error of its credentials.
    #[test]
    fn the_request_itself_says_whether_it_can_be_answered_in_chunks() {
        let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
        let told = |request: pb::RangeRequest| {
            ChunkedRange(request).check(0).map_err(|status| status.message().to_string())
        };
        assert_eq!(told(range.clone()), Ok(()));
        assert_eq!(told(pb::RangeRequest { sort_order: 1, ..range.clone() }), Ok(()));
        assert_eq!(
            told(pb::RangeRequest { sort_order: 2, ..range.clone() }),
            Err("RangeStream does not support custom sort orders".into())
        );
        assert_eq!(
            told(pb::RangeRequest { max_create_revision: 7, ..range }),
            Err("RangeStream does not support revision filters".into())
        );
        let keyless = pb::RangeRequest { sort_order: 2, ..Default::default() };
        assert_eq!(told(keyless), Err("etcdserver: key is not provided".into()));
    }

    #[test]
    fn the_successor_is_the_next_key_of_all() {
        assert_eq!(successor(b"a"), Bytes::from_static(b"a\0"));
        assert!(successor(b"a")[..] > b"a"[..] && successor(b"a")[..] < b"a\x01"[..]);
    }
}
