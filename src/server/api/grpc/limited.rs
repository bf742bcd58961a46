//! Enforces blocks, rate limits and `max-watches` on v3 calls.
//!
//! Only the requests that [`operations`] lists are limited. All others have to work in an
//! emergency: keep-alives, revokes, unlocks, logins, compaction, health checks and administrative
//! calls. `exempt.rs` recognises those that look like ordinary reads and writes.

use std::any::Any;
use std::sync::Arc;

use bytes::Bytes;
use quorate_core::auth::access::{self, KeyOperation, Keys, RequiredPermission};
use quorate_core::limits::{Action, Operation, Operations, is_exempt, operations_of_txn};
use quorate_core::types::Uptime;
use quorate_proto::etcdserverpb::watch_create_request::FilterType;
use quorate_proto::{etcdserverpb as pb, quoratepb, v3electionpb as election, v3lockpb as lock};
use tonic::Status;

use super::call::{InternalCall, RequestContext};
use super::concurrency::Queue;
use super::range_stream::ChunkedRange;
use super::watch_login::WatchLogin;
use super::{OversizedTxn, deadline, exempt};
use crate::access::{Access, check};
use crate::actors::watch::Permit;
use crate::admission::limited_client;
use crate::admission::memory_budget::Account;
use crate::auth::identity::{Credentials, Principal};
use crate::state::limiter::{Arrival, Holder, Turn};

pub type AnyRequest = dyn Any + Send + Sync;

/// Waits until the limits admit an authenticated call, or fails if they reject it.
#[inline]
pub async fn take_turn(
    access: &Access,
    origin: RequestContext<'_>,
    principal: &Principal,
    request: &AnyRequest,
) -> Result<Turn, Status> {
    // The inner calls of a lock are exempt, because its outer call has already been admitted, and
    // its cleanup must not fail.
    if !access.member.limiter().policy().judges_requests()
        || origin.extensions.get::<InternalCall>().is_some()
    {
        return Ok(Turn::default());
    }
    // Boxed, so that limits do not enlarge every call's future.
    Box::pin(judge(access, origin, principal, request)).await
}

async fn judge(
    access: &Access,
    origin: RequestContext<'_>,
    principal: &Principal,
    request: &AnyRequest,
) -> Result<Turn, Status> {
    if let Some(txn) = request.downcast_ref::<OversizedTxn>() {
        return Err(txn.error());
    }
    let (queued, mut all) = (queued_key(request), Operations::new());
    let mut principal = principal;
    let of_lock;
    match &queued {
        Some((key, value)) => {
            // Lock and election calls authenticate only in their inner calls, so look up the caller
            // here. If that fails, the inner call reports the error.
            let Ok(found) = access.principal(origin.credentials()).await else {
                return Ok(Turn::default());
            };
            of_lock = found;
            principal = &of_lock;
            all.push(match value {
                Some(value) => Operation::put(key, value),
                None => Operation::read(key, b""),
            });
        }
        None => operations(request, &mut all),
    }
    if all.is_empty() {
        return Ok(Turn::default());
    }
    if let Some(txn) = request.downcast_ref::<pb::TxnRequest>() {
        // Validate first, because an invalid transaction could name a huge number of directories.
        crate::access::Authorize::check(txn, access.member.limits().txn_ops_max)?;
    }
    let member = &access.member;
    if exempt::reads_lock_queue(&member.published(), request)
        || exempt::checks_health(&member.published(), &all)
    {
        return Ok(Turn::default());
    }
    let deleted = exempt::only_deleted_key(&all);
    let unlocks = || deleted.is_some_and(|key| member.published().leases.lease_of(key).is_some());
    if unlocks() {
        return Ok(Turn::default());
    }
    let client = limited_client(origin.account(), principal.user());
    let permitted = || is_permitted(access, principal, &all);
    let turn = member.take_turn(client, &all, deadline::timeout(origin.metadata), permitted).await;
    // The lock may have been taken through another member, and not be applied here yet.
    if turn.is_err() && deleted.is_some() && member.read_index().await.is_ok() && unlocks() {
        return Ok(Turn::default());
    }
    turn
}

fn operations<'a>(request: &'a AnyRequest, all: &mut Operations<'a>) {
    let of_span = |span: &'a Option<quoratepb::Span>| {
        span.as_ref().map(|span| Operation::read(&span.key, &span.range_end))
    };
    let chunked = || request.downcast_ref().map(|ChunkedRange(range)| range);
    if let Some(txn) = request.downcast_ref() {
        operations_of_txn(txn, all);
        if all.is_empty() {
            all.push(Operation::without_key(Action::Read));
        }
    } else if let Some(put) = request.downcast_ref::<pb::PutRequest>() {
        all.push(Operation::put(&put.key, &put.value));
    } else if let Some(range) = request.downcast_ref::<pb::RangeRequest>().or_else(chunked) {
        all.push(Operation::read(&range.key, &range.range_end));
    } else if let Some(delete) = request.downcast_ref::<pb::DeleteRangeRequest>() {
        all.push(Operation::delete(&delete.key, &delete.range_end));
    } else if request.is::<pb::LeaseGrantRequest>() {
        all.push(Operation::without_key(Action::Put));
    } else if request.is::<pb::LeaseTimeToLiveRequest>() || request.is::<pb::LeaseLeasesRequest>() {
        all.push(Operation::without_key(Action::Read));
    } else if let Some(list) = request.downcast_ref::<quoratepb::ListRequest>() {
        all.extend(of_span(&list.span));
    } else if let Some(sizes) = request.downcast_ref::<quoratepb::SizesRequest>() {
        all.extend(of_span(&sizes.span));
    } else if let Some(versions) = request.downcast_ref::<quoratepb::VersionsRequest>() {
        all.push(Operation::read(&versions.key, b""));
    }
}

/// For a lock or election call, returns its key, and the value if the call writes one.
fn queued_key(request: &AnyRequest) -> Option<(Bytes, Option<&[u8]>)> {
    if let Some(lock) = request.downcast_ref::<lock::LockRequest>() {
        Some((Queue::of(&lock.name).key(lock.lease), Some(b"")))
    } else if let Some(campaign) = request.downcast_ref::<election::CampaignRequest>() {
        Some((Queue::of(&campaign.name).key(campaign.lease), Some(&campaign.value)))
    } else if let Some(proclaim) = request.downcast_ref::<election::ProclaimRequest>() {
        Some((proclaim.leader.as_ref()?.key.clone(), Some(&proclaim.value)))
    } else {
        let leader = request.downcast_ref::<election::LeaderRequest>()?;
        Some((Queue::of(&leader.name).prefix, None))
    }
}

fn is_permitted(access: &Access, principal: &Principal, operations: &[Operation<'_>]) -> bool {
    let now = access.member.published();
    let needed = operations.iter().filter_map(|op| {
        let is_read = op.action == Action::Read;
        let operation = if is_read { access::Operation::Read } else { access::Operation::Write };
        Some(KeyOperation {
            operation,
            keys: Keys::Range { key: op.key?, range_end: op.range_end },
        })
    });
    !now.auth.enabled()
        || !principal.is_nobody()
            && check(&now, principal, &RequiredPermission::Keys(needed.collect())).is_ok()
}

/// Applies the limits to the new watchers of one stream.
pub struct Watchers {
    account: Option<Arc<Account>>,
    is_internal: bool,
    login: WatchLogin,
    /// The client (user and address) of the latest watcher, shared by that client's watchers.
    holder: Option<Arc<Holder>>,
}

impl Watchers {
    pub fn of(origin: RequestContext<'_>) -> Self {
        let is_internal = origin.extensions.get::<InternalCall>().is_some();
        let (account, login) = (origin.account().cloned(), WatchLogin::of(origin));
        Watchers { account, is_internal, login, holder: None }
    }

    /// Admits or rejects a watcher that `principal` is already authorized for. Creating it counts
    /// as a read.
    ///
    /// This never waits, because the next request on the stream may be that of another client
    /// behind a proxy. Instead, the watch hub pauses the one watcher.
    pub fn admit(
        &mut self,
        access: &Access,
        principal: &Principal,
        credentials: Credentials<&str>,
        create: &pb::WatchCreateRequest,
    ) -> Result<Permit, Status> {
        let member = &access.member;
        let (policy, state) = (member.limiter().policy(), member.published());
        let client = limited_client(self.account.as_ref(), principal.user());
        let read = Operation::read(&create.key, &create.range_end);
        let is_exempt = self.is_internal || is_exempt(&[read]);
        let arrival = if is_exempt {
            Arrival::Exempt
        } else if create.start_revision > 0 {
            // Its client may be resuming after a reconnect, and would not try again.
            Arrival::Resumed { voters: state.members.voters().len() }
        } else {
            policy.check_new_watch(client, read)?;
            Arrival::New
        };
        self.holder.take_if(|holder| holder.client() != client);
        let holder = self.holder.get_or_insert_with(|| Holder::new(client)).clone();
        let ticket = member.limiter().open_watch(holder.clone(), create.key.clone(), arrival)?;
        let turn = (!is_exempt && policy.judges_requests())
            .then(|| policy.watch_turn(member.uptime(), client, read))
            .filter(|wait| !wait.is_zero())
            .map(|wait| Uptime((member.uptime() + wait).as_millis() as u64));
        // The lock service waits for a delete, and then reads the queue, which checks the rights.
        // If it missed the delete, its key would hold up those behind it.
        let awaits_turn = self.is_internal && create.filters == [i32::from(FilterType::Noput)];
        let is_checked = member.limits().recheck_watches && !awaits_turn;
        let login = is_checked.then(|| self.login.now(access, credentials));
        Ok(Permit::new(holder, login, !is_exempt, create.start_revision, turn, ticket))
    }
}
