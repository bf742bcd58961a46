//! `etcdserverpb.KV`: ranges, puts, deletes, transactions and compactions.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use tonic::{Request, Response, Status};

use super::applied_response::{complete, propose};
use super::call::{self, ChargedResponse, RequestContext, open_stream, response, run_unary, unary};
use super::deadline::{self, Deadline, within};
use super::offload::apart;
use super::range_stream::{self, ChunkedRange, Reader};
use super::response_stream::{AbortableStream, MeteredStream, Responses, leaderless};
use super::slow_log;
use crate::access::{Access, Authorize};
use crate::actors::request::RequestError;
use crate::auth::identity::{Credentials, Principal};
use crate::config::duration::GoDuration;
use crate::core::apply::ApplyError;
use crate::core::auth::access::AccessRequest;
use crate::core::command::Command;
use crate::core::mvcc::range::RangeResult;
use crate::core::mvcc::txn;
use crate::core::request_summary::RequestSummary;
use crate::core::validate;
use crate::metrics::{Method, RequestKind};
use crate::spans;
use crate::status;

/// The service.
#[derive(Clone)]
pub struct Kv(pub Arc<Access>);

/// A range with the header of its reply.
pub(super) struct RangeWithHeader {
    pub range: RangeResult,
    pub header: Option<pb::ResponseHeader>,
}

impl Kv {
    /// `counted`: the count is wanted even if there are more keys than the limit.
    pub(super) fn read_range<'c>(
        &self,
        request: &pb::RangeRequest,
        principal: &Principal,
        credentials: impl FnOnce() -> Credentials<&'c str>,
        counted: bool,
    ) -> Result<RangeWithHeader, Status> {
        let started = Instant::now();
        let member = &self.0.member;
        let _step = spans::step(member.tracer(), "read");
        let result =
            self.0.read(principal, credentials, AccessRequest::Range(request), |now, values| {
                let range = if counted {
                    now.store.range(values, request)?
                } else {
                    now.store.page(values, request)?
                };
                Ok(RangeWithHeader { range, header: member.header_of(now) })
            });
        let took = started.elapsed();
        member.metrics().mvcc_range.increment(1);
        member.metrics().range_seconds(result.is_ok()).record(took);
        if took >= member.limits().warning_apply {
            member.metrics().slow_apply.increment(1);
            tracing::warn!(
                took = %GoDuration::from(took),
                "expected-duration" = %GoDuration::from(member.limits().warning_apply),
                prefix = "read-only range ",
                request = %RequestSummary(request),
                response = %result.as_ref().map_or_else(
                    |_| String::new(),
                    |seen| format!(
                        "range_response_count:{} size:{}",
                        seen.range.kvs.len(),
                        seen.range.kvs.iter().map(|kv| kv.0.len()).sum::<usize>()
                    )
                ),
                error = result.as_ref().err().map(ToString::to_string),
                "apply request took too long"
            );
        }
        result
    }

    /// Whether a range is read on another thread. A caller without the permission for it should not wait for a turn there.
    pub(super) fn should_offload(&self, request: &pb::RangeRequest, principal: &Principal) -> bool {
        self.0.member.published().store.is_long(request)
            && self.0.permit(principal, AccessRequest::Range(request)).is_ok()
    }

    /// Does a long read on another thread.
    async fn apart<T: Send + 'static>(
        &self,
        origin: RequestContext<'_>,
        read: impl FnOnce(&Kv, Credentials<&str>) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let _step = spans::step(self.0.member.tracer(), "read");
        let (kv, credentials) = (self.clone(), origin.credentials().to_owned());
        let read = move || read(&kv, credentials.borrowed());
        apart(self.0.long_reads.clone(), origin.account().cloned(), read).await
    }

    /// Looks for faults in a request. As in etcd, this comes after the check of the quota.
    pub(super) fn check<Q: Authorize>(&self, request: &Q) -> Result<(), Status> {
        request.check(self.0.member.limits().txn_ops_max)
    }

    async fn range(
        &self,
        request: pb::RangeRequest,
        principal: Principal,
        origin: RequestContext<'_>,
    ) -> Result<pb::RangeResponse, Status> {
        self.check(&request)?;
        let (member, started) = (&self.0.member, Instant::now());
        if !request.serializable {
            member.read_index().await?;
        }
        let seen = if self.should_offload(&request, &principal) {
            let read = move |kv: &Kv, credentials: Credentials<&str>| {
                kv.read_range(&request, &principal, || credentials, true)
            };
            Box::pin(self.apart(origin, read)).await
        } else {
            wait_for_capacity(origin).await?;
            self.read_range(&request, &principal, || origin.credentials(), true)
        };
        let seconds = member.metrics().request_seconds(RequestKind::Range, seen.is_ok());
        seconds.record(started.elapsed());
        let RangeWithHeader { range, header } = seen?;
        Ok(pb::RangeResponse { header, kvs: range.kvs, more: range.more, count: range.count })
    }

    async fn put(
        &self,
        request: pb::PutRequest,
        memory: Bytes,
        principal: Principal,
    ) -> Result<pb::PutResponse, Status> {
        let (member, checked) = (&self.0.member, self.check(&request));
        let command = Command::Put(request);
        member.check_quota(&command).await?;
        checked?;
        Ok(complete(member, member.propose_reusing(&principal, command, memory).await?))
    }

    async fn delete_range(
        &self,
        request: pb::DeleteRangeRequest,
        principal: Principal,
    ) -> Result<pb::DeleteRangeResponse, Status> {
        self.check(&request)?;
        propose(&self.0, &principal, Command::DeleteRange(request)).await
    }

    async fn txn(
        &self,
        request: pb::TxnRequest,
        principal: Principal,
        origin: RequestContext<'_>,
    ) -> Result<pb::TxnResponse, Status> {
        let command = Command::Txn(request);
        self.0.member.check_quota(&command).await?;
        let Command::Txn(request) = &command else { unreachable!("made above") };
        self.check(request)?;
        if validate::is_read_only(request) {
            let Command::Txn(request) = command else { unreachable!("made above") };
            return self.read_only(request, principal, origin).await;
        }
        wait_for_capacity(origin).await?;
        propose(&self.0, &principal, command).await
    }

    async fn read_only(
        &self,
        request: pb::TxnRequest,
        principal: Principal,
        origin: RequestContext<'_>,
    ) -> Result<pb::TxnResponse, Status> {
        let (member, started) = (&self.0.member, Instant::now());
        if !validate::is_serializable(&request) {
            member.read_index().await?;
        }
        let is_long = |op: &pb::RequestOp| match &op.request {
            Some(Op::RequestRange(range)) => member.published().store.is_long(range),
            _ => false,
        };
        if request.success.iter().chain(&request.failure).any(is_long)
            && self.0.permit(&principal, AccessRequest::Txn(&request)).is_ok()
        {
            let read = move |kv: &Kv, credentials: Credentials<&str>| {
                kv.read_txn(&request, &principal, || credentials, started)
            };
            return Box::pin(self.apart(origin, read)).await;
        }
        wait_for_capacity(origin).await?;
        self.read_txn(&request, &principal, || origin.credentials(), started)
    }

    /// Does a transaction without writes, whose call has begun at `started`.
    fn read_txn<'c>(
        &self,
        request: &pb::TxnRequest,
        principal: &Principal,
        credentials: impl FnOnce() -> Credentials<&'c str>,
        started: Instant,
    ) -> Result<pb::TxnResponse, Status> {
        let member = &self.0.member;
        let mut refused = None;
        let seen =
            self.0.read(principal, credentials, AccessRequest::Txn(request), |now, values| {
                let mut reply = match txn::read_only(&now.store, values, request) {
                    Ok(reply) => reply,
                    Err(txn::TxnError::Read(error)) => return Err(error),
                    Err(error) => {
                        refused = Some(error);
                        pb::TxnResponse::default()
                    }
                };
                reply.header = member.header_of(now);
                Ok(reply)
            });
        member
            .metrics()
            .request_seconds(RequestKind::ReadonlyTxn, seen.is_ok() && refused.is_none())
            .record(started.elapsed());
        match refused {
            Some(error) => Err(status::of(error)),
            None => {
                let reply = seen?;
                member.metrics().count_txn(&reply);
                Ok(reply)
            }
        }
    }

    async fn compact(
        self,
        request: pb::CompactionRequest,
        principal: Principal,
    ) -> Result<pb::CompactionResponse, Status> {
        let member = &self.0.member;
        let (at, physical) = (request.revision, request.physical);
        let result = member.propose(&principal, Command::Compaction(request)).await;
        let compacted = matches!(result, Err(RequestError::Apply(ApplyError::Compacted { .. })));
        if physical && (result.is_ok() || compacted) {
            // A request for a revision that is compacted already waits for all compactions under way, then it is
            // refused.
            member.compacted(if compacted { i64::MAX } else { at }).await?;
        }
        Ok(complete(member, result?))
    }
}

/// Waits while clients tie up too much memory. This comes right before a short read: no other call runs between the two
/// until the connection's account holds the result.
async fn wait_for_capacity(origin: RequestContext<'_>) -> Result<(), Status> {
    match origin.account() {
        Some(account) => {
            account.wait_for_capacity().await;
            Ok(())
        }
        None => Ok(()),
    }
}

/// The calls that come most often. `unary.rs` calls them without the service's trait, which would put each call into
/// memory of its own.
impl Kv {
    /// Answers a call of `Range`.
    ///
    /// # Errors
    /// As the client gets them.
    pub async fn serve_range(
        &self,
        origin: RequestContext<'_>,
        request: pb::RangeRequest,
    ) -> Result<ChargedResponse<pb::RangeResponse>, Status> {
        let local = |range: &pb::RangeRequest| range.serializable;
        let run = |r, principal| Kv::range(self, r, principal, origin);
        run_unary(&self.0, Method::Range, local, origin, request, run).await
    }

    /// Answers a call of `Put`. A long request has come in `memory`, which its log entry takes; for others it is empty.
    ///
    /// # Errors
    /// As the client gets them.
    pub async fn serve_put(
        &self,
        origin: RequestContext<'_>,
        request: pb::PutRequest,
        memory: Bytes,
    ) -> Result<ChargedResponse<pb::PutResponse>, Status> {
        let run = |r, principal| Kv::put(self, r, memory, principal);
        run_unary(&self.0, Method::Put, |_| false, origin, request, run).await
    }

    /// Answers a call of `DeleteRange`.
    ///
    /// # Errors
    /// As the client gets them.
    pub async fn serve_delete(
        &self,
        origin: RequestContext<'_>,
        request: pb::DeleteRangeRequest,
    ) -> Result<ChargedResponse<pb::DeleteRangeResponse>, Status> {
        let run = |r, principal| Kv::delete_range(self, r, principal);
        run_unary(&self.0, Method::DeleteRange, |_| false, origin, request, run).await
    }

    /// Answers a call of `Txn`.
    ///
    /// # Errors
    /// As the client gets them.
    pub async fn serve_txn(
        &self,
        origin: RequestContext<'_>,
        request: pb::TxnRequest,
    ) -> Result<ChargedResponse<pb::TxnResponse>, Status> {
        let run = |r, principal| Kv::txn(self, r, principal, origin);
        run_unary(&self.0, Method::Txn, |_| false, origin, request, run).await
    }
}

#[async_trait::async_trait]
impl pb::kv_server::Kv for Kv {
    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let origin = RequestContext { metadata: &metadata, extensions: &extensions };
        self.serve_range(origin, request).await.map(response)
    }

    type RangeStreamStream = Responses<pb::RangeStreamResponse>;

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let request = request.map(ChunkedRange);
        let (call, principal) = open_stream(&self.0, Method::RangeStream, &request, false).await?;
        let leaderless = leaderless(&self.0.member, request.metadata());
        let timeout = deadline::timeout(request.metadata());
        let deadline = Deadline::of(request.metadata());
        let origin =
            RequestContext { metadata: request.metadata(), extensions: request.extensions() };
        let (credentials, account) = (origin.credentials().to_owned(), origin.account().cloned());
        let remote = call::remote(request.extensions());
        let request = request.into_inner();
        let asked = slow_log::Excerpt::of(&request.0);
        call.received(request.0.encoded_len());
        let reader =
            Reader { kv: self.clone(), principal, credentials: credentials.clone(), account };
        match within(timeout, range_stream::start(reader, request)).await {
            Ok(chunks) => {
                let stream = AbortableStream::new(Box::pin(chunks), leaderless);
                Ok(Response::new(Box::pin(MeteredStream::new(stream, deadline, call))))
            }
            Err(status) => {
                let (principal, asked) = (credentials.borrowed(), || asked.content());
                self.0.log_if_denied(&status, principal, Method::RangeStream, asked, remote);
                call.finish(status.code());
                Err(status)
            }
        }
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let origin = RequestContext { metadata: &metadata, extensions: &extensions };
        self.serve_put(origin, request, Bytes::new()).await.map(response)
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let origin = RequestContext { metadata: &metadata, extensions: &extensions };
        self.serve_delete(origin, request).await.map(response)
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let origin = RequestContext { metadata: &metadata, extensions: &extensions };
        self.serve_txn(origin, request).await.map(response)
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let run = |r, principal| Kv::compact(self.clone(), r, principal);
        unary(&self.0, Method::Compact, |_| false, request, run).await
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use engine_memory::Memory;
    use futures_util::FutureExt;
    use quorate_proto::etcdserverpb::range_request::SortTarget;
    use quorate_proto::raftpb;
    use tonic::Extensions;
    use tonic::metadata::MetadataMap;

    use super::*;
    use crate::access::tests::test_access;
    use crate::core::apply::{Effects, StateMachine};
    use crate::core::command::LoggedCommand;
    use crate::core::membership::{Membership, Version};
    use crate::core::mvcc::ValueReader;
    use crate::core::mvcc::range::SHORT_KEYS_MAX;
    use crate::core::quota::{Quota, Sizes};
    use crate::core::types::{ClusterId, MemberId};
    use crate::member::tests::silent_over;

    /// So many keys, from `0000` on.
    pub fn with_keys(count: usize) -> StateMachine {
        let members = Membership::new(ClusterId(1), MemberId(1), 1);
        let mut machine = StateMachine::new(members, 2, Version::parse("3.7.1").unwrap());
        let engine = Memory::new();
        for n in 0..count as u64 {
            let data =
                LoggedCommand::new(1, crate::actors::test_support::put(&format!("{n:04}"), "v"))
                    .encode();
            let entry = raftpb::Entry { index: n + 1, term: 1, data, ..Default::default() };
            let (values, effects) = (ValueReader::new(&engine), &mut Effects::default());
            let sizes = || Sizes { live: 0, physical: 0 };
            machine.apply(&values, &entry, |_| false, Quota::OFF, sizes, effects).unwrap();
        }
        machine
    }

    #[test]
    fn only_long_reads_leave_the_thread() {
        actix::System::new().block_on(async {
            let machine = with_keys(SHORT_KEYS_MAX + 1);
            let kv = Kv(test_access(silent_over(&machine, Duration::from_secs(60)).member));
            let origin =
                RequestContext { metadata: &MetadataMap::new(), extensions: &Extensions::new() };
            let (key, range_end) = (Bytes::from("0"), Bytes::from("2"));
            let all = pb::RangeRequest { key, range_end, serializable: true, ..Default::default() };
            let with = |change: fn(&mut pb::RangeRequest)| {
                let mut request = all.clone();
                change(&mut request);
                request
            };
            // A request, whether it is long, and the number of its pairs.
            for (request, is_long, pairs) in [
                (with(|_| ()), true, 1001),
                (with(|r| r.limit = 1001), true, 1001),
                (with(|r| (r.limit, r.sort_target) = (1, SortTarget::Value as i32)), true, 1),
                // The question of locks and elections.
                (with(|r| (r.limit, r.sort_target) = (1, SortTarget::Create as i32)), false, 1),
                (with(|r| r.limit = 1000), false, 1000),
                (with(|r| r.key = "0001".into()), false, 1000),
                (with(|r| (r.key, r.range_end) = ("0001".into(), Bytes::new())), false, 1),
                (with(|r| r.count_only = true), false, 0),
            ] {
                let op = pb::RequestOp { request: Some(Op::RequestRange(request.clone())) };
                let txn = pb::TxnRequest { success: vec![op], ..Default::default() };
                let permits = kv.0.long_reads.available_permits();
                let taken = kv.0.long_reads.try_acquire_many(permits as u32).unwrap();
                let mut range = pin!(kv.range(request.clone(), Principal::NOBODY, origin).shared());
                let mut txn = pin!(kv.read_only(txn, Principal::NOBODY, origin).shared());
                assert_eq!(range.clone().now_or_never().is_none(), is_long, "{request:?}");
                assert_eq!(txn.clone().now_or_never().is_none(), is_long, "{request:?}");
                drop(taken);
                let (range, txn) = tokio::join!(&mut range, &mut txn);
                let kvs = range.unwrap().kvs;
                assert_eq!(kvs.len(), pairs, "{request:?}");
                let Some(pb::response_op::Response::ResponseRange(in_txn)) =
                    txn.unwrap().responses.remove(0).response
                else {
                    panic!("a range is answered by a range");
                };
                assert_eq!(in_txn.kvs, kvs);
                assert_eq!(kv.0.long_reads.available_permits(), permits);
            }
        });
    }
}
