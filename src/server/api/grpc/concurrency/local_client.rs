//! Calls this member's KV, lease and watch services on behalf of a lock or election client.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use quorate_core::auth::ROOT;
use quorate_core::auth::access::{AccessRequest, RequiredPermission};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::etcdserverpb::watch_create_request::FilterType;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Request, Response, Status};

use super::contender::{Attempt, Contender, Entry, Lease};
use super::queue::{Queue, created_at, op};
use crate::access::Access;
use crate::actors::watch::cancel_reason;
use crate::api::grpc::{InternalCall, RequestContext, Responses, kv, lease, watch};
use crate::auth::identity::VerifiedUser;
use crate::runtime::spawn::task;
use crate::state::proof::Proof;
use crate::status::{self, Kind};

/// The TTL in seconds of the lease that is granted when the client supplies none. The member does
/// not renew it.
const SESSION_TTL: i64 = 60;
/// The delay before a read is retried after a transient error, such as no leader or overload.
const READ_RETRY_DELAY: Duration = Duration::from_millis(25);
/// The delay before a failed background cleanup is retried.
const CLEANUP_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Converts the error of an inner call for the client of a lock or an election. As in etcd, the
/// error keeps its text, but its code becomes `Unknown`. An invalid token keeps its code too,
/// because clients log in again on that code.
pub fn to_unknown_status(status: Status) -> Status {
    match Kind::of(&status) {
        // Keep the status of a denied watcher unchanged, because its text already names a code.
        Some(Kind::Denied) if status.code() == Code::FailedPrecondition => status,
        _ if status.code() == Code::Unauthenticated => status,
        Some(kind) => kind.status(Code::Unknown, status.message()),
        // The watch hub is in a lower layer than `Kind`, so its denial has only the code.
        None if status.code() == Code::PermissionDenied => {
            Kind::Denied.status(Code::Unknown, status.message())
        }
        None => status,
    }
}

/// Whether a call that failed with `status` may succeed if it is retried.
fn is_transient(status: &Status) -> bool {
    match status.code() {
        Code::Unavailable => Kind::of(status) != Some(Kind::Stopped),
        // Inner calls have no client deadline, so this code means that no leader was found in time.
        Code::DeadlineExceeded => true,
        _ => Kind::of(status) == Some(Kind::Overloaded),
    }
}

/// Makes the inner calls of a lock or an election, with the credentials of the client's call.
#[derive(Clone)]
pub struct Caller {
    access: Arc<Access>,
    identity: Arc<(MetadataMap, Extensions)>,
}

impl Caller {
    pub fn of(access: &Arc<Access>, origin: RequestContext<'_>) -> Caller {
        let mut metadata = origin.metadata.clone();
        // The deadline and `hasleader` apply only to the outer call. Remove them, so that they do
        // not abort the cleanup that runs after that call has ended.
        metadata.remove("grpc-timeout");
        metadata.remove("hasleader");
        let mut extensions = origin.extensions.clone();
        extensions.insert(InternalCall);
        Caller { access: access.clone(), identity: Arc::new((metadata, extensions)) }
    }

    /// Checks the token, and returns a caller for the same user that no longer needs it. The first
    /// request has to use `self` nevertheless, so that a token of an old auth revision is refused.
    pub async fn verified(&self) -> Result<Caller, Status> {
        let credentials = self.origin().credentials();
        let principal = self.access.principal(credentials).await?;
        let verified = |user| self.acting_as(user, self.access.proof(credentials));
        Ok(principal.user().map_or_else(|| self.clone(), verified))
    }

    /// Fails if the login of a verified caller has ended. Any other caller shows its credentials
    /// with each request.
    pub fn check_login(&self) -> Result<(), Status> {
        let Some(proof) = self.origin().extensions.get::<Proof>() else { return Ok(()) };
        self.access.check_proof(proof, &RequiredPermission::Nothing)
    }

    fn acting_as(&self, user: &str, proof: Proof) -> Caller {
        let (metadata, mut extensions) = (*self.identity).clone();
        extensions.insert(VerifiedUser(user.into()));
        extensions.insert(proof);
        Caller { access: self.access.clone(), identity: Arc::new((metadata, extensions)) }
    }

    /// Like [`is_transient`]. A verified user also gets past a concurrent change of users or roles,
    /// because its next request has the new auth revision.
    fn may_retry(&self, status: &Status) -> bool {
        is_transient(status)
            || self.origin().credentials().verified().is_some()
                && status.message() == status::auth_old_revision().message()
    }

    /// Checks that the user may still write `key`, and so could give it up again.
    pub async fn check_write(&self, key: &Bytes) -> Result<(), Status> {
        let principal = self.access.principal(self.origin().credentials()).await?;
        let put = pb::PutRequest { key: key.clone(), ..Default::default() };
        self.access.permit(&principal, AccessRequest::Put(&put))
    }

    /// Returns this member's response header for `revision`.
    pub fn header(&self, revision: i64) -> Option<pb::ResponseHeader> {
        self.access.member.header(revision)
    }

    fn step<T>(&self, body: T) -> Request<T> {
        let (metadata, extensions) = &*self.identity;
        Request::from_parts(metadata.clone(), extensions.clone(), body)
    }

    /// Borrows the client's headers, for inner calls that need no owned `Request`.
    fn origin(&self) -> RequestContext<'_> {
        let (metadata, extensions) = &*self.identity;
        RequestContext { metadata, extensions }
    }

    /// Calls `KV.Txn`.
    pub fn txn(&self, body: pb::TxnRequest) -> BoxFuture<'_, Result<pb::TxnResponse, Status>> {
        Box::pin(async move {
            let kv = kv::Kv(self.access.clone());
            let (answer, _) = kv.serve_txn(self.origin(), body).await?;
            Ok(answer.into_whole().await?.0)
        })
    }

    /// Calls `KV.Range`.
    pub async fn range(&self, body: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        let kv = kv::Kv(self.access.clone());
        pb::kv_server::Kv::range(&kv, self.step(body)).await.map(Response::into_inner)
    }

    /// Calls `KV.DeleteRange`.
    pub fn delete(
        &self,
        body: pb::DeleteRangeRequest,
    ) -> BoxFuture<'_, Result<pb::DeleteRangeResponse, Status>> {
        Box::pin(async move {
            let kv = kv::Kv(self.access.clone());
            let (answer, _) = kv.serve_delete(self.origin(), body).await?;
            Ok(answer.into_whole().await?.0)
        })
    }

    pub async fn revoke(&self, id: i64) -> Result<(), Status> {
        let lease = lease::Lease(self.access.clone());
        let body = self.step(pb::LeaseRevokeRequest { id });
        pb::lease_server::Lease::lease_revoke(&lease, body).await.map(|_| ())
    }

    /// Retries `read` until it succeeds or fails permanently, so that a leader change does not fail
    /// a call that waits in a queue. There is no time limit other than the client's deadline.
    pub async fn retry<T, F>(&self, mut read: impl FnMut() -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        loop {
            match read().await {
                Err(status) if self.may_retry(&status) => {}
                answer => return answer,
            }
            tokio::select! {
                () = self.access.member.stopped() => return Err(status::stopped()),
                () = tokio::time::sleep(READ_RETRY_DELAY) => {}
            }
        }
    }

    fn watch(&self, create: pb::WatchCreateRequest) -> Result<Changes, Status> {
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = stream::iter([Ok(request)]);
        let responses = watch::Watch(self.access.clone()).open(self.step(requests))?;
        Ok(Changes(responses))
    }

    /// Watches a key from revision `start`.
    pub fn watch_key(&self, key: Bytes, start: i64) -> Result<Changes, Status> {
        self.watch(pb::WatchCreateRequest { key, start_revision: start, ..Default::default() })
    }

    /// Watches for puts in a queue from revision `start`.
    pub fn watch_arrivals(&self, queue: &Queue, start: i64) -> Result<Changes, Status> {
        self.watch(pb::WatchCreateRequest {
            key: queue.prefix.clone(),
            range_end: queue.end.clone(),
            start_revision: start,
            filters: vec![FilterType::Nodelete as i32],
            ..Default::default()
        })
    }

    /// Waits until a key that existed at revision `seen` is deleted. Also returns if the revisions
    /// after `seen` have been compacted.
    pub async fn deletion(&self, key: Bytes, seen: i64) -> Result<(), Status> {
        let mut changes = self.watch(pb::WatchCreateRequest {
            key,
            start_revision: seen + 1,
            filters: vec![FilterType::Noput as i32],
            ..Default::default()
        })?;
        changes.next().await.map(|_| ())
    }

    /// Returns the client's lease `id`, or grants a new lease if `id` is 0.
    pub async fn lease(&self, id: i64) -> Result<Lease, Status> {
        if id != 0 {
            return Ok(Lease::of_client(self.clone(), id));
        }
        let service = lease::Lease(self.access.clone());
        let body = self.step(pb::LeaseGrantRequest { ttl: SESSION_TTL, id });
        let granted = pb::lease_server::Lease::lease_grant(&service, body).await?;
        Ok(Lease::granted(self.clone(), granted.into_inner().id))
    }

    /// Joins a queue, or takes over the key that this lease already has in the queue. An existing
    /// key keeps its value, unless `value` is given.
    pub async fn enter(
        &self,
        queue: Queue,
        lease: i64,
        value: Option<Bytes>,
    ) -> Result<Entry, Status> {
        let verified = self.verified().await?;
        loop {
            let (caller, verified) = (self.clone(), verified.clone());
            let queue = queue.clone();
            let first_value = value.clone().unwrap_or_default();
            let entering = async move {
                let lease = caller.lease(lease).await?;
                Contender::enter(&caller, verified, queue, lease, first_value).await
            };
            let found = match PendingEnqueue(Some(Box::pin(entering))).await? {
                Attempt::Created(entry) => return Ok(entry),
                Attempt::Found(found) => found,
            };
            if let Some(entry) =
                PendingEnqueue(Some(Box::pin(found.take_over(value.clone())))).await?
            {
                return Ok(entry);
            }
        }
    }

    /// Replaces the value of `key` if its create revision is still `created`. Returns the response
    /// header, or `None` if that key is gone.
    pub async fn proclaim(
        &self,
        key: &Bytes,
        created: i64,
        lease: i64,
        value: Bytes,
    ) -> Result<Option<Option<pb::ResponseHeader>>, Status> {
        let put = pb::PutRequest { key: key.clone(), value, lease, ..Default::default() };
        let reply = self
            .txn(pb::TxnRequest {
                compare: vec![created_at(key, created)],
                success: vec![op(Op::RequestPut(put))],
                failure: vec![],
            })
            .await?;
        Ok(reply.succeeded.then_some(reply.header))
    }

    /// Deletes `key` if its create revision is still `created`.
    pub async fn resign(
        &self,
        key: &Bytes,
        created: i64,
    ) -> Result<Option<pb::ResponseHeader>, Status> {
        self.delete_if(created_at(key, created)).await
    }

    /// Deletes the key that `condition` compares, if the condition is true.
    pub async fn delete_if(
        &self,
        condition: pb::Compare,
    ) -> Result<Option<pb::ResponseHeader>, Status> {
        let delete = pb::DeleteRangeRequest { key: condition.key.clone(), ..Default::default() };
        let reply = self
            .txn(pb::TxnRequest {
                compare: vec![condition],
                success: vec![op(Op::RequestDeleteRange(delete))],
                failure: vec![],
            })
            .await?;
        Ok(reply.header)
    }

    /// Retries `undo` in the background until it succeeds or fails permanently. A permanent failure
    /// is logged with the message `what`. There is no time limit, even without a leader, because a
    /// leftover key blocks its queue for as long as its lease is renewed.
    ///
    /// If the user is refused, root takes over. So `undo` may only remove what this call has made.
    pub fn in_background<F>(
        &self,
        what: &'static str,
        key: Bytes,
        undo: impl Fn(Caller) -> F + 'static,
    ) where
        F: Future<Output = Result<(), Status>>,
    {
        // Skip the cleanup during shutdown, because the client may retry on another member with the
        // same key. If it does not, the key is deleted when its lease ends.
        if self.access.member.is_stopping() {
            return;
        }
        let (mut caller, mut is_root) = (self.clone(), false);
        task(async move {
            while let Err(status) = undo(caller.clone()).await {
                if !caller.may_retry(&status) {
                    if Kind::of(&status) == Some(Kind::Denied) && !is_root {
                        (caller, is_root) =
                            (caller.acting_as(ROOT, Proof::Name(ROOT.into())), true);
                        continue;
                    }
                    let key = key.escape_ascii();
                    return tracing::warn!(%key, error = status.message(), "{what}");
                }
                tokio::select! {
                    () = caller.access.member.stopped() => return,
                    () = tokio::time::sleep(CLEANUP_RETRY_DELAY) => {}
                }
            }
        });
    }
}

/// A future that joins a queue, and finishes in the background if the client cancels. It has to
/// finish, because only its result shows which key and lease to clean up. Always spawning it as a
/// task would cost every lock call two more iterations of the event loop.
struct PendingEnqueue<T: 'static>(Option<BoxFuture<'static, Result<T, Status>>>);

impl<T> Future for PendingEnqueue<T> {
    type Output = Result<T, Status>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let work = self.0.as_mut().expect("it is not polled after its end");
        let entered = ready!(work.as_mut().poll(cx));
        self.0 = None;
        Poll::Ready(entered)
    }
}

impl<T> Drop for PendingEnqueue<T> {
    fn drop(&mut self) {
        if let Some(work) = self.0.take() {
            task(async { drop(work.await) });
        }
    }
}

/// Converts a watcher's `cancel_reason` back into a status. The watch protocol carries only the
/// error text, so a denial is recognised by its text and marked for the audit log.
fn status_of_cancel_reason(reason: String) -> Status {
    let denials = [
        status::permission_denied,
        status::invalid_auth_token,
        status::user_empty,
        status::auth_old_revision,
    ];
    let mut status = Status::failed_precondition(reason);
    if denials.iter().any(|denial| cancel_reason(&denial()).0 == status.message()) {
        status.set_source(Arc::new(Kind::Denied));
    }
    status
}

/// The events of a watch.
pub struct Changes(Responses<pb::WatchResponse>);

impl Changes {
    /// Returns the next events, or `None` if they have been compacted, which ends the watch. Fails
    /// if the watch is rejected or the member stops.
    pub async fn next(&mut self) -> Result<Option<pb::WatchResponse>, Status> {
        loop {
            let response = self.0.next().await.unwrap_or_else(|| Err(status::stopped()));
            // The hub gives the end of a login a code that is meant for watchers.
            let response = response.map_err(|end| {
                let login = status::invalid_auth_token();
                if end.message() == login.message() { login } else { end }
            })?;
            if response.compact_revision != 0 {
                return Ok(None);
            }
            if response.canceled {
                return Err(status_of_cancel_reason(response.cancel_reason));
            }
            if !response.events.is_empty() {
                return Ok(Some(response));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn who_leaves_on_the_way_into_a_queue_gets_there_all_the_same() {
        actix::System::new().block_on(async {
            let (enter, may_enter) = oneshot::channel::<()>();
            let (tell, has_entered) = oneshot::channel();
            let work = async move {
                may_enter.await.ok();
                tell.send(()).ok();
                Err::<Attempt, _>(status::stopped())
            };
            let mut entering = PendingEnqueue(Some(Box::pin(work)));
            assert!((&mut entering).now_or_never().is_none());
            drop(entering);
            enter.send(()).expect("it goes on");
            has_entered.await.expect("it comes to its end");
        });
    }

    #[test]
    fn the_errors_of_other_services_keep_their_texts_alone() {
        let lost = to_unknown_status(status::lease_not_found());
        let text = "etcdserver: requested lease not found";
        assert_eq!((lost.code(), lost.message()), (Code::Unknown, text));
        let late = to_unknown_status(status::deadline_exceeded());
        assert_eq!(late.code(), Code::DeadlineExceeded);
        assert_eq!(to_unknown_status(status::invalid_auth_token()).code(), Code::Unauthenticated);
    }

    fn changes(responses: Vec<Result<pb::WatchResponse, Status>>) -> Changes {
        Changes(Box::pin(stream::iter(responses)))
    }

    fn put() -> pb::WatchResponse {
        pb::WatchResponse { events: vec![Default::default()], ..Default::default() }
    }

    #[tokio::test]
    async fn a_watch_tells_of_changes_and_of_their_loss() {
        let created = pb::WatchResponse { created: true, ..Default::default() };
        let compacted =
            pb::WatchResponse { canceled: true, compact_revision: 7, ..Default::default() };
        let progress = pb::WatchResponse::default();
        let all = vec![created.clone(), put(), progress, put(), compacted];
        let mut changes = changes(all.into_iter().map(Ok).collect());
        assert_eq!(changes.next().await.unwrap(), Some(put()));
        assert_eq!(changes.next().await.unwrap(), Some(put()));
        assert_eq!(changes.next().await.unwrap(), None);
        // A stream ends only when its member stops.
        assert_eq!(changes.next().await.unwrap_err().message(), status::stopped().message());
    }

    #[tokio::test]
    async fn a_watch_that_is_refused_says_why() {
        let reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
        let refused = pb::WatchResponse {
            created: true,
            canceled: true,
            cancel_reason: reason.into(),
            ..Default::default()
        };
        let refused = changes(vec![Ok(refused)]).next().await.unwrap_err();
        assert_eq!((refused.code(), refused.message()), (Code::FailedPrecondition, reason));
        let refused = to_unknown_status(refused);
        assert_eq!(refused.code(), Code::FailedPrecondition);
        assert_eq!(Kind::of(&refused), Some(Kind::Denied));
        let ended = changes(vec![Err(status::stopped())]).next().await.unwrap_err();
        assert_eq!(ended.code(), Code::Unavailable);
    }

    #[test]
    fn what_passes_is_tried_again() {
        for status in [
            status::no_leader(),
            status::leader_changed(),
            status::timeout(),
            status::timeout_due_to_leader_fail(),
            status::timeout_due_to_connection_lost(),
            status::deadline_exceeded(),
            status::too_many_requests(),
            status::proposal_dropped(),
        ] {
            assert!(is_transient(&status), "{status:?}");
        }
        for status in [
            status::stopped(),
            status::lease_not_found(),
            status::no_space(),
            status::corrupt(),
            status::empty_key(),
            status::unknown_method(),
        ] {
            assert!(!is_transient(&status), "{status:?}");
        }
    }
}
