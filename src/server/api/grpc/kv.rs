//! `etcdserverpb.KV`: ranges, puts, deletes, transactions and compactions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::TryStreamExt;
use prost::Message;
use quorate_config::duration::GoDuration;
use quorate_core::admission::{Cost, Flow};
use quorate_core::apply::ApplyError;
use quorate_core::auth::access::need_of_entry;
use quorate_core::command::Command;
use quorate_core::mvcc::query::Query;
use quorate_core::mvcc::range::Cutoff;
use quorate_core::mvcc::write_cost::{reply_query, write_cost};
use quorate_core::request_summary::RequestSummary;
use quorate_core::validate;
use quorate_proto::etcdserverpb as pb;
use quorate_telemetry::metrics::{Method, RequestKind};
use quorate_telemetry::spans;
use tonic::{Code, Request, Response, Status};

use super::applied_response::{FromReply, complete, propose};
use super::call::{
    AnyMessage, ChargedResponse, RequestContext, response, run_unary, unary, whole_response,
};
use super::range_stream;
use super::read::{Answer, Reader, reserve_whole};
use super::response_stream::Responses;
use super::unary::RESPONSE_MAX;
use crate::access::{Access, Authorize, check};
use crate::actors::request::RequestError;
use crate::auth::identity::Principal;
use crate::scheduler::Reservation;
use crate::state::limiter::StorageReservation;
use crate::status;

#[derive(Clone)]
pub struct Kv(pub Arc<Access>);

impl Kv {
    /// Records the metrics of a range read, and logs it if it was slow.
    pub(super) fn record_range(
        &self,
        query: &Query,
        took: Duration,
        result: &Result<Answer<pb::RangeResponse>, Status>,
    ) {
        let member = &self.0.member;
        member.metrics().mvcc_range.increment(1);
        member.metrics().range_seconds(result.is_ok()).record(took);
        if took >= member.limits().warning_apply
            && let Query::Range(request, _) = query
        {
            member.metrics().slow_apply.increment(1);
            tracing::warn!(
                took = %GoDuration::from(took),
                "expected-duration" = %GoDuration::from(member.limits().warning_apply),
                prefix = "read-only range ",
                request = %RequestSummary(request),
                response = %result.as_ref().map_or_else(
                    |_| String::new(),
                    |answer| format!(
                        "range_response_count:{} size:{}",
                        answer.outline().kvs.len() + answer.pending_rows(),
                        answer.length()
                    )
                ),
                error = result.as_ref().err().map(ToString::to_string),
                "apply request took too long"
            );
        }
    }

    /// Validates a request.
    pub(super) fn check<Q: Authorize>(&self, request: &Q) -> Result<(), Status> {
        request.check(self.0.member.limits().txn_ops_max)
    }

    async fn range(
        &self,
        request: pb::RangeRequest,
        principal: Principal,
        origin: RequestContext<'_>,
    ) -> Result<Answer<pb::RangeResponse>, Status> {
        self.check(&request)?;
        let (member, started) = (&self.0.member, Instant::now());
        if !request.serializable {
            member.read_index().await?;
        }
        let _step = spans::step(member.tracer(), "read");
        let query = Query::Range(request, Cutoff::NONE);
        let mut reader = Reader::new(&self.0, &principal, origin);
        let answer = reader.read(&query).await;
        self.record_range(&query, reader.took, &answer);
        let seconds = member.metrics().request_seconds(RequestKind::Range, answer.is_ok());
        seconds.record(started.elapsed());
        answer
    }

    async fn put(
        &self,
        request: pb::PutRequest,
        memory: Bytes,
        principal: Principal,
        origin: RequestContext<'_>,
    ) -> Result<pb::PutResponse, Status> {
        let (member, checked) = (&self.0.member, self.check(&request));
        let command = Command::Put(request);
        member.check_write(&command, || checked).await?;
        let _room = self.reserve_storage(&command, &principal, origin).await?;
        let cost = write_cost(&command, &member.published().store);
        let _admitted = self.reserve_write(origin, origin.flow(&principal), cost).await?;
        Ok(complete(member, member.propose_reusing(&principal, command, memory).await?))
    }

    async fn delete_range(
        &self,
        request: pb::DeleteRangeRequest,
        principal: Principal,
        origin: RequestContext<'_>,
    ) -> Result<Answer<pb::DeleteRangeResponse>, Status> {
        self.check(&request)?;
        self.write(Command::DeleteRange(request), principal, origin).await
    }

    async fn txn(
        &self,
        request: pb::TxnRequest,
        principal: Principal,
        origin: RequestContext<'_>,
    ) -> Result<Answer<pb::TxnResponse>, Status> {
        let (member, command) = (&self.0.member, Command::Txn(request));
        let Command::Txn(request) = &command else { unreachable!("made above") };
        let validate = || {
            self.check(request)?;
            let is_duplicate =
                validate::puts_after_open_delete(request) && member.needs_etcd_compat();
            if is_duplicate { Err(status::duplicate_key()) } else { Ok(()) }
        };
        member.check_write(&command, validate).await?;
        if validate::is_read_only(request) {
            let Command::Txn(request) = command else { unreachable!("made above") };
            return self.read_only(request, principal, origin).await;
        }
        let _room = self.reserve_storage(&command, &principal, origin).await?;
        self.write(command, principal, origin).await
    }

    /// Reserves storage for a write under the `max-bytes` and `max-keys` limits, or rejects the
    /// write.
    async fn reserve_storage(
        &self,
        command: &Command,
        principal: &Principal,
        origin: RequestContext<'_>,
    ) -> Result<StorageReservation, Status> {
        let member = &self.0.member;
        if !member.limiter().policy().judges_storage() {
            return Ok(StorageReservation::default());
        }
        let is_permitted =
            || check(&member.published(), principal, &need_of_entry(command)).is_ok();
        member.reserve_storage(command, origin.flow(principal), is_permitted).await
    }

    /// Reserves memory for a proposal, and waits until the connection has capacity for the
    /// response, which may contain a previous value.
    async fn reserve_write(
        &self,
        origin: RequestContext<'_>,
        flow: Flow,
        cost: Cost,
    ) -> Result<Reservation, Status> {
        loop {
            let admitted = self.0.member.admit_write(flow, cost).await?;
            let Some(account) = origin.account().filter(|account| !account.has_capacity()) else {
                return Ok(admitted);
            };
            // Release the reservation while waiting. Otherwise a client that does not read its
            // responses would block other writers.
            drop(admitted);
            account.wait_for_capacity().await;
        }
    }

    /// Proposes a write whose response may be large. The applier cannot wait for memory, so the
    /// response is measured and its memory reserved before the proposal.
    async fn write<R: FromReply + Message>(
        &self,
        command: Command,
        principal: Principal,
        origin: RequestContext<'_>,
    ) -> Result<Answer<R>, Status> {
        let (member, flow) = (&self.0.member, origin.flow(&principal));
        let (cost, returned) = {
            let store = &member.published().store;
            (write_cost(&command, store), reply_query(&command, store))
        };
        // The refusal tells how many keys there are. A caller without the permission gets its error
        // from the applier instead.
        let is_permitted =
            || check(&member.published(), &principal, &need_of_entry(&command)).is_ok();
        let _reservation = match member.limits_deletes() && is_permitted() {
            true => Box::pin(member.reserve_for_tombstones(&command)).await?,
            false => None,
        };
        let mut bytes = 0;
        if let Some(query) = returned {
            bytes = match Box::pin(Reader::new(&self.0, &principal, origin).measure(&query)).await {
                Ok(bytes) => bytes,
                Err(status) if status.code() == Code::ResourceExhausted => RESPONSE_MAX,
                // Ignore the error: this read is only an estimate, and the applier decides whether
                // the write fails.
                Err(_) => 0,
            };
        }
        let reserved = reserve_whole(&self.0, origin, flow, bytes).await;
        let _admitted = self.reserve_write(origin, flow, cost).await?;
        let reply = propose(&self.0, &principal, command).await?;
        Ok(Answer::new(reply, Cost { bytes: 0, ..cost }, reserved))
    }

    async fn read_only(
        &self,
        request: pb::TxnRequest,
        principal: Principal,
        origin: RequestContext<'_>,
    ) -> Result<Answer<pb::TxnResponse>, Status> {
        let (member, started) = (&self.0.member, Instant::now());
        if !validate::is_serializable(&request) {
            member.read_index().await?;
        }
        let answer = Reader::new(&self.0, &principal, origin).read(&Query::Txn(request)).await;
        let seconds = member.metrics().request_seconds(RequestKind::ReadonlyTxn, answer.is_ok());
        seconds.record(started.elapsed());
        answer.inspect(|answer| member.metrics().count_txn(answer.outline()))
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
            // If the revision is already compacted, wait for all running compactions before
            // returning the `Compacted` error.
            member.compacted(if compacted { i64::MAX } else { at }).await?;
        }
        Ok(complete(member, result?))
    }
}

/// The entry points of the most frequent calls. `unary.rs` calls them directly, because tonic's
/// service trait would allocate a boxed future for each call.
impl Kv {
    /// Serves `Range`.
    pub async fn serve_range(
        &self,
        origin: RequestContext<'_>,
        request: pb::RangeRequest,
    ) -> Result<ChargedResponse<Answer<pb::RangeResponse>>, Status> {
        let local = |range: &pb::RangeRequest| range.serializable;
        let run = |r, principal| Kv::range(self, r, principal, origin);
        run_unary(&self.0, Method::Range, local, origin, request, run).await
    }

    /// Serves `Put`. For a large request, `memory` is the buffer that it arrived in, which the raft
    /// entry reuses to avoid a copy. Otherwise `memory` is empty.
    pub async fn serve_put(
        &self,
        origin: RequestContext<'_>,
        request: pb::PutRequest,
        memory: Bytes,
    ) -> Result<ChargedResponse<pb::PutResponse>, Status> {
        let run = |r, principal| Kv::put(self, r, memory, principal, origin);
        run_unary(&self.0, Method::Put, |_| false, origin, request, run).await
    }

    /// Serves `DeleteRange`.
    pub async fn serve_delete(
        &self,
        origin: RequestContext<'_>,
        request: pb::DeleteRangeRequest,
    ) -> Result<ChargedResponse<Answer<pb::DeleteRangeResponse>>, Status> {
        let run = |r, principal| Kv::delete_range(self, r, principal, origin);
        run_unary(&self.0, Method::DeleteRange, |_| false, origin, request, run).await
    }

    /// Serves `Txn`.
    pub async fn serve_txn(
        &self,
        origin: RequestContext<'_>,
        request: pb::TxnRequest,
    ) -> Result<ChargedResponse<Answer<pb::TxnResponse>>, Status> {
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
        whole_response(self.serve_range(origin, request).await?).await
    }

    type RangeStreamStream = Responses<pb::RangeStreamResponse>;

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let chunks = range_stream::open(self, request).await?;
        let whole = chunks.and_then(|chunk| async { Ok(chunk.into_whole().await?.0) });
        Ok(Response::new(Box::pin(whole)))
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
        whole_response(self.serve_delete(origin, request).await?).await
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let origin = RequestContext { metadata: &metadata, extensions: &extensions };
        whole_response(self.serve_txn(origin, request).await?).await
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let run = |r, principal| Kv::compact(self.clone(), r, principal);
        unary(&self.0, Method::Compact, |_| false, request, run).await
    }
}
