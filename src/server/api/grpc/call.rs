//! The steps that every call runs around its handler: metrics, availability checks, authorization,
//! limits, the deadline, the audit record, and a log line if the call was slow or denied.
//!
//! Every v3 call starts in [`begin_call`], whether it is unary or streaming, and whether it arrived
//! as gRPC, JSON or WebSocket.

use std::any::Any;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use http::header::USER_AGENT;
use http::{HeaderName, HeaderValue};
use prost::Message;
use quorate_core::admission::top::Usage;
use quorate_core::admission::{Cost, Flow};
use quorate_core::auth::access::AccessRequest;
use quorate_core::etcd_changes::Call;
use quorate_core::types::LeaseId;
use quorate_proto::etcdserverpb::{
    LeaseGrantResponse, LeaseRevokeRequest, PutResponse, TxnRequest,
};
use quorate_telemetry::metrics::{GrpcCall, Method};
use quorate_telemetry::spans::{self, Trace};
use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Request, Response, Status};

use super::audit::{Audited, Auditor, CallRecord};
use super::deadline::{self, within};
use super::read::Answer;
use super::{failover, limited, slow_log, traced, watch_login};
use crate::access::{Access, Authorize, AuthorizeAt, Caller};
use crate::admission::memory_budget::Account;
use crate::admission::{first_key, flow_of, labels_of, metered_body};
use crate::auth::identity::{Credentials, Principal};
use crate::member::{Member, UsageGuard, refusable};
use crate::state::limiter::Receipt;
use crate::status;

/// A response of at least this many bytes is charged to its connection's memory account even before
/// it is encoded.
const EARLY_CHARGE_MIN: usize = 16 << 10;

static HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// The headers of a call, and information about its connection.
#[derive(Clone, Copy)]
pub struct RequestContext<'c> {
    pub metadata: &'c MetadataMap,
    /// Set by the listener: the connection's memory account and the client's certificate.
    pub extensions: &'c Extensions,
}

impl<'c> RequestContext<'c> {
    pub fn of<T>(request: &'c Request<T>) -> Self {
        RequestContext { metadata: request.metadata(), extensions: request.extensions() }
    }

    /// Returns the token and the client certificate of the call.
    pub fn credentials(self) -> Credentials<&'c str> {
        Credentials::of(self.metadata, self.extensions)
    }

    /// Returns what the call shows of its client.
    pub fn caller(self) -> Caller<'c> {
        let agent = self.metadata.as_ref().get(USER_AGENT).map(HeaderValue::as_bytes);
        Caller { credentials: self.credentials(), remote: remote(self.extensions), agent }
    }

    /// Returns the start of the header `user-agent`, for a stream to keep.
    pub fn kept_agent(self) -> Option<Box<[u8]>> {
        self.caller().agent.map(|agent| agent[..agent.len().min(100)].into())
    }

    /// Returns the call's flow: the user and connection that identify it in fair queues.
    pub fn flow(self, principal: &Principal) -> Flow {
        flow_of(principal, self.account().map(Arc::as_ref))
    }

    /// Returns the connection's memory account, if it has one.
    pub fn account(self) -> Option<&'c Arc<Account>> {
        self.extensions.get()
    }
}

/// A response and, if it is large, its charge to the connection's memory account. Keep the charge
/// until the response has been sent.
pub type ChargedResponse<R> = (R, Option<metered_body::ResponseCharge>);

/// Converts a response for tonic. The charge travels in the response's extensions.
pub fn response<R>((reply, charge): ChargedResponse<R>) -> Response<R> {
    let mut response = Response::new(reply);
    if let Some(charge) = charge {
        response.extensions_mut().insert(charge);
    }
    response
}

/// Like [`response`], but first loads all rows of a large response into the message.
pub async fn whole_response<R: Message>(
    (answer, charge): ChargedResponse<Answer<R>>,
) -> Result<Response<R>, Status> {
    Ok(response((answer.into_whole().await?.0, charge)))
}

/// A request extension that marks a call which the member makes to itself, such as the `Txn` inside
/// a `Lock`. Metrics, the deadline and `hasleader` apply only to the client's outer call.
#[derive(Clone, Copy)]
pub struct InternalCall;

/// The entry point of every v3 call. Starts its metrics and trace, and decides whether the member
/// accepts it.
///
/// Put any policy that applies to all calls here: `origin` has the caller's credentials and
/// connection, and nothing has been read or proposed yet. The inner calls of locks and elections
/// also pass through here, marked as [`InternalCall`]. Rate limits and blocks depend on the user,
/// so they are checked later, after authorization.
fn begin_call(
    member: &Member,
    method: Method,
    origin: RequestContext<'_>,
    on_learner: bool,
) -> (GrpcCall, Option<Arc<Trace>>, Result<(), Status>) {
    let RequestContext { metadata, extensions } = origin;
    let mut call = match extensions.get::<InternalCall>() {
        None => GrpcCall::start(method, member.metrics()),
        Some(InternalCall) => GrpcCall::step(method, member.metrics()),
    };
    let trace = traced::begin(member.tracer(), &mut call, origin);
    let accepted = if !member.is_damaged() {
        check_can_serve(member, metadata, on_learner, method, call.is_counted())
    } else if extensions.get::<InternalCall>().is_some() {
        Err(status::damaged())
    } else {
        Err(status::damaged_before(method))
    };
    (call, trace, accepted)
}

/// Returns the client's address, or `None` for a unix socket.
pub fn remote(extensions: &Extensions) -> Option<SocketAddr> {
    extensions.get::<Arc<Account>>()?.remote()
}

/// Rejects a call whose deadline has expired. Also rejects it if this member is stopping, is a
/// learner that may not serve the call, or has no leader although the call requires one.
fn check_can_serve(
    member: &Member,
    metadata: &MetadataMap,
    on_learner: bool,
    method: Method,
    counted: bool,
) -> Result<(), Status> {
    let version = match metadata.as_ref().get(&failover::CLIENT_VERSION) {
        None => None,
        // Any UTF-8 is valid here, but tonic's `to_str` accepts only visible ASCII.
        Some(value) => match std::str::from_utf8(value.as_bytes()) {
            Ok(text) => Some(text),
            Err(_) => return Err(status::invalid_client_api_version()),
        },
    };
    if counted {
        member.metrics().count_client_request(method.is_stream(), version);
    }
    if deadline::has_expired(metadata) {
        return Err(status::deadline_exceeded());
    }
    let stays_open = method.waits() || (method.is_stream() && method != Method::RangeStream);
    if member.has_failed() || (stays_open && member.is_stopping()) {
        return Err(status::stopped());
    }
    if !on_learner && member.published().members.is_learner() {
        return Err(status::not_supported_for_learner());
    }
    if requires_leader(metadata) && member.leader().is_none() && member.leader_grace().is_zero() {
        return Err(status::no_leader());
    }
    Ok(())
}

/// Whether the client asked for the call to fail while the member has no leader.
pub fn requires_leader(metadata: &MetadataMap) -> bool {
    metadata.as_ref().get(&HAS_LEADER).is_some_and(|value| value.as_bytes() == b"true")
}

/// What metrics, logging and auditing need from a request or response of any type.
pub trait AnyMessage: Any + Send + Sync {
    /// Returns the encoded length in bytes.
    fn length(&self) -> usize;

    /// Returns the protobuf message, so that logs and traces can downcast it to read its keys.
    fn message(&self) -> &dyn Any;

    /// For a response, returns the number of keys visited and of bytes read or sent.
    fn cost(&self) -> Cost {
        Cost { keys: self.message().is::<PutResponse>().into(), bytes: self.length() as u64 }
    }

    /// Whether a response already has a reservation in the shared memory pool. Such a response is
    /// not charged to its connection as well.
    fn is_reserved(&self) -> bool {
        false
    }
}

impl<M: Message + 'static> AnyMessage for M {
    fn length(&self) -> usize {
        self.encoded_len()
    }

    fn message(&self) -> &dyn Any {
        self
    }
}

/// A request of any type.
trait AnyRequest: AnyMessage + Authorize + Audited {}

impl<Q: AnyMessage + Authorize + Audited> AnyRequest for Q {}

/// What a request asks for, if it is of a kind whose permissions etcd has changed.
fn asked_by(method: Method, request: &dyn AnyRequest) -> Option<AccessRequest<'_>> {
    let message = request.message();
    match (method, request.checked_at()) {
        (Method::Txn, _) => message.downcast_ref::<TxnRequest>().map(AccessRequest::Txn),
        (Method::LeaseRevoke, _) => (message.downcast_ref::<LeaseRevokeRequest>())
            .map(|revoke| AccessRequest::LeaseRevoke(LeaseId(revoke.id))),
        // These need the permission of `Status`, but no etcd has them.
        (Method::Metrics | Method::RevisionTimes, _) => None,
        (
            _,
            AuthorizeAt::Ingress(asked)
            | AuthorizeAt::Change(asked)
            | AuthorizeAt::LocalChange(asked),
        ) => Some(asked),
        _ => None,
    }
}

/// Adapts [`run_unary`] to tonic's request and response types.
pub async fn unary<Q: Message + Authorize + Audited, R: Message + 'static, F>(
    access: &Access,
    method: Method,
    on_learner: fn(&Q) -> bool,
    request: Request<Q>,
    run: impl FnOnce(Q, Principal) -> F,
) -> Result<Response<R>, Status>
where
    F: Future<Output = Result<R, Status>>,
{
    let (metadata, extensions, body) = request.into_parts();
    let origin = RequestContext { metadata: &metadata, extensions: &extensions };
    run_unary(access, method, on_learner, origin, body, run).await.map(response)
}

/// Runs a unary call. `run` is the method's handler, and `on_learner` says whether a learner may
/// serve the request.
pub async fn run_unary<Q: AnyMessage + Authorize + Audited, R: AnyMessage, F>(
    access: &Access,
    method: Method,
    on_learner: impl FnOnce(&Q) -> bool,
    origin: RequestContext<'_>,
    body: Q,
    run: impl FnOnce(Q, Principal) -> F,
) -> Result<ChargedResponse<R>, Status>
where
    F: Future<Output = Result<R, Status>>,
{
    let mut call = UnaryCall::begin(access, method, on_learner(&body), origin, &body)?;
    let trace = call.trace.clone();
    let is_refusable = call.refusable.is_some();
    let result = {
        // Pin this large future here, because each wrapper that took it by value would copy it.
        let running = pin!(async {
            if access.member.leader().is_none() && requires_leader(origin.metadata) {
                // Rare steps are boxed, so that their timers do not enlarge every call's future.
                Box::pin(failover::await_leader(&access.member)).await?;
            }
            let principal = call.authorize(&body).await?;
            run(body, principal).await
        });
        let running = refusable(is_refusable, running);
        spans::within(trace.as_ref(), within(deadline::timeout(origin.metadata), running)).await
    };
    match result {
        Ok(reply) => {
            if let Some(lines) = call.audit_success(&reply)
                && !Box::pin(lines.wait()).await
            {
                return Err(call.fail(status::audit_line_unsynced()));
            }
            let charge = call.succeed(&reply);
            Ok((reply, charge))
        }
        Err(status) => {
            if let Some(refused) = call.refusable.filter(|_| status::is_not_serving(&status)) {
                Box::pin(refused.pause(&access.member, origin)).await;
            }
            Err(call.fail(status))
        }
    }
}

/// The bookkeeping of a unary call. Dropping it records the call as cancelled.
///
/// It is not generic over the messages, so that it is compiled once and not for each method.
struct UnaryCall<'c> {
    access: &'c Access,
    origin: RequestContext<'c>,
    credentials: Credentials<&'c str>,
    started: Instant,
    excerpt: slow_log::Excerpt,
    request_bytes: usize,
    refusable: Option<failover::Refusable>,
    /// Set if an older etcd asked less of the caller.
    changed: Option<Call>,
    audit: Option<Box<CallRecord>>,
    used: UsageGuard<'c>,
    receipt: Receipt,
    trace: Option<Arc<Trace>>,
    metrics: GrpcCall,
}

impl<'c> UnaryCall<'c> {
    /// Starts the bookkeeping. If the member rejects the call, records the failure and returns the
    /// error.
    fn begin(
        access: &'c Access,
        method: Method,
        on_learner: bool,
        origin: RequestContext<'c>,
        request: &dyn AnyRequest,
    ) -> Result<Self, Status> {
        let member = &access.member;
        let started = Instant::now();
        let (metrics, trace, accepted) = begin_call(member, method, origin, on_learner);
        let message = request.message();
        let request_bytes = request.length();
        metrics.received(request_bytes);
        let credentials = origin.credentials();
        let mut audit = Auditor::of(access, origin)
            .map(|auditor| auditor.begin(access, method, credentials, request));
        let accepted =
            accepted.and_then(|()| audit.as_mut().map_or(Ok(()), |record| record.check_writable()));
        let key = first_key(message);
        let labels = labels_of(origin.account(), key);
        let call = UnaryCall {
            access,
            origin,
            credentials,
            started,
            excerpt: slow_log::Excerpt::of(message),
            request_bytes,
            refusable: failover::Refusable::of(member, method, origin, key, request_bytes),
            changed: None,
            audit,
            used: UsageGuard { member, labels, usage: Usage::request(request_bytes) },
            receipt: Receipt::default(),
            trace,
            metrics,
        };
        match accepted {
            Ok(()) => Ok(call),
            Err(status) => Err(call.fail(status)),
        }
    }

    /// Authenticates the caller, checks the permissions that can be checked before the handler
    /// runs, and waits until the rate limits admit the call.
    async fn authorize(&mut self, request: &dyn AnyRequest) -> Result<Principal, Status> {
        let principal = self.access.let_in(self.credentials, request).await;
        let asked = asked_by(self.metrics.method(), request);
        self.changed = asked.and_then(|asked| {
            self.access.changed_call(asked, principal.as_ref().unwrap_or(&Principal::NOBODY))
        });
        let principal = principal?;
        self.used.labels = self.used.labels.with_user(principal.user());
        if let Some(account) = self.origin.account().filter(|_| !principal.is_nobody()) {
            account.note_user(principal.user());
            watch_login::show(self.access, Some(account), self.credentials);
        }
        let turn = limited::take_turn(self.access, self.origin, &principal, request).await?;
        // Exclude the rate-limit delay, so that it does not make the call count as slow.
        self.started += turn.wait;
        self.receipt = turn.receipt;
        if let Some(record) = &mut self.audit {
            record.run(self.access, &principal);
        }
        if let Some(trace) = &self.trace {
            trace.ask(traced::request(self.metrics.method(), request.message()));
        }
        Ok(principal)
    }

    /// Writes the audit line of a success. Returns what the reply has to wait for.
    fn audit_success(&mut self, reply: &dyn AnyMessage) -> Option<crate::audit::Unsynced> {
        let mut record = self.audit.take()?;
        record.succeed(self.access, reply.message());
        record.unsynced()
    }

    /// Records a success. Returns the response's charge to the connection's memory account, if it
    /// needs one.
    fn succeed(mut self, reply: &dyn AnyMessage) -> Option<metered_body::ResponseCharge> {
        self.log_if_slow(Code::Ok, Some(reply));
        let bytes = reply.length();
        self.metrics.sent(bytes);
        self.used.usage += Usage::more(reply.cost());
        self.used.usage.lease_grants += u64::from(reply.message().is::<LeaseGrantResponse>());
        self.access.member.charge_response(&self.receipt, bytes);
        self.metrics.finish(Code::Ok);
        if bytes < EARLY_CHARGE_MIN || reply.is_reserved() {
            return None;
        }
        Some(metered_body::ResponseCharge::new(self.origin.account()?, bytes))
    }

    /// Records a failure, and returns `status` unchanged.
    fn fail(mut self, status: Status) -> Status {
        if let Some(mut record) = self.audit.take() {
            record.fail(&status);
        }
        self.log_if_slow(status.code(), None);
        let method = self.metrics.method();
        let content = || self.excerpt.content();
        let remote = remote(self.origin.extensions);
        self.access.log_if_denied(&status, self.credentials, method, content, remote);
        self.access.note_failure(self.changed, method, &status, self.origin.caller());
        if let Some(trace) = self.trace {
            trace.failed(status.message());
        }
        self.metrics.finish(status.code());
        status
    }

    fn log_if_slow(&self, code: Code, reply: Option<&dyn AnyMessage>) {
        let method = self.metrics.method();
        let took = self.started.elapsed();
        if took > self.access.member.limits().warning_unary && !method.waits() {
            let call = slow_log::Call {
                method,
                took,
                remote: remote(self.origin.extensions),
                asked: &self.excerpt,
                request_bytes: self.request_bytes,
                code,
                reply: reply.map(AnyMessage::message),
                reply_bytes: reply.map_or(0, AnyMessage::length),
            };
            call.warn();
        }
    }
}

/// Begins a server-streaming call. Returns the call's metrics guard, the authenticated caller, and
/// the rate limits to charge the responses to. The guard has to live as long as the stream.
pub async fn open_stream<Q: Authorize + Audited + Send + Sync>(
    access: &Access,
    method: Method,
    request: &Request<Q>,
    on_learner: bool,
) -> Result<(GrpcCall, Principal, Receipt), Status> {
    let (origin, body) = (RequestContext::of(request), request.get_ref());
    let (mut call, trace, accepted) = begin_call(&access.member, method, origin, on_learner);
    let credentials = origin.credentials();
    let mut audited =
        Auditor::of(access, origin).map(|auditor| auditor.begin(access, method, credentials, body));
    let letting_in = async {
        accepted?;
        audited.as_mut().map_or(Ok(()), |record| record.check_writable())?;
        let principal = access.let_in(credentials, body).await?;
        let turn = limited::take_turn(access, origin, &principal, body).await?;
        Ok((principal, turn.receipt))
    };
    match within(deadline::timeout(request.metadata()), letting_in).await {
        Ok((principal, receipt)) => {
            if let Some(mut record) = audited {
                record.run(access, &principal);
                record.follow(access, &mut call);
            }
            if let Some(trace) = trace {
                trace.ask(traced::request(method, body));
            }
            Ok((call, principal, receipt))
        }
        Err(status) => {
            if let Some(mut record) = audited {
                record.fail(&status);
            }
            let remote = remote(request.extensions());
            access.log_if_denied(&status, credentials, method, String::new, remote);
            call.finish(status.code());
            Err(status)
        }
    }
}

/// An open bidirectional stream: its metrics guard, the credentials for authorizing each request,
/// and its trace, if any.
pub type Session = (GrpcCall, Credentials<String>, Option<Arc<Trace>>);

/// Begins a bidirectional stream. This checks no permission, so the handler must authorize each
/// request with [`super::audit::let_in`].
pub fn open_session(
    access: &Access,
    method: Method,
    origin: RequestContext<'_>,
    on_learner: bool,
) -> Result<Session, Status> {
    let (call, trace, accepted) = begin_call(&access.member, method, origin, on_learner);
    match accepted {
        Ok(()) => Ok((call, origin.credentials().to_owned(), trace)),
        Err(status) => {
            call.finish(status.code());
            Err(status)
        }
    }
}

#[cfg(test)]
pub(super) mod tests {

    use bytes::Bytes;
    use quorate_core::apply::StateMachine;
    use quorate_core::cluster::membership::{MemberRecord, Membership, Version};
    use quorate_core::types::{ClusterId, MemberId};
    use quorate_proto::etcdserverpb as pb;

    use super::*;
    use crate::access::tests::test_access;
    use crate::member::tests::{Silent, silent_over};

    pub fn member(is_learner: bool) -> Silent {
        let mut members = Membership::new(ClusterId(1), MemberId(1), 1);
        members.restore([MemberRecord { id: 1, is_learner, ..MemberRecord::default() }], []);
        let machine = StateMachine::new(members, 2, Version::parse("3.7.1").unwrap());
        silent_over(&machine, launcher::TIMEOUT)
    }

    pub fn with_leader() -> MetadataMap {
        let mut metadata = MetadataMap::new();
        metadata.insert("hasleader", "true".parse().unwrap());
        metadata
    }

    /// No step of a call may keep a reference to the request buffer, so that the put's raft entry
    /// or the next request can reuse it.
    #[test]
    fn no_step_keeps_the_memory_of_a_long_put() {
        actix::System::new().block_on(async {
            let silent = member(false);
            let access = test_access(silent.member.clone());
            let value = vec![7; slow_log::LARGE_VALUE].into();
            let put = pb::PutRequest { key: "k".into(), value, ..Default::default() };
            let memory = Bytes::from(put.encode_to_vec());
            let put = pb::PutRequest::decode(memory.clone()).unwrap();
            let run = |put: pb::PutRequest, _: Principal| async move {
                drop(put);
                assert!(memory.is_unique());
                Ok(pb::PutResponse::default())
            };
            let (metadata, extensions) = (MetadataMap::new(), Extensions::default());
            let origin = RequestContext { metadata: &metadata, extensions: &extensions };
            run_unary(&access, Method::Put, |_| false, origin, put, run).await.unwrap();
        });
    }

    #[test]
    fn a_stopping_member_serves_only_calls_that_end_by_themselves() {
        actix::System::new().block_on(async {
            let member = member(false).member;
            member.stop();
            let serves =
                |method| check_can_serve(&member, &MetadataMap::new(), false, method, true).is_ok();
            assert!([Method::Put, Method::Txn, Method::RangeStream].into_iter().all(serves));
            assert!(![Method::Watch, Method::Lock, Method::Snapshot].into_iter().any(serves));
        });
    }

    #[test]
    fn calls_pass_the_gates_that_they_ask_for() {
        actix::System::new().block_on(async {
            let voter = member(false).member;
            let text = |result: Result<(), Status>| result.unwrap_err().message().to_string();
            let plain = MetadataMap::new();
            assert!(check_can_serve(&voter, &plain, false, Method::Put, true).is_ok());
            let refused = check_can_serve(&voter, &with_leader(), false, Method::Put, true);
            assert_eq!(text(refused), status::no_leader().message());
            voter.shared().set_leader(MemberId(2));
            assert!(check_can_serve(&voter, &with_leader(), false, Method::Watch, true).is_ok());
            let learner = member(true).member;
            let refused = check_can_serve(&learner, &plain, false, Method::Put, true);
            assert_eq!(text(refused), status::not_supported_for_learner().message());
            assert!(check_can_serve(&learner, &plain, true, Method::Put, true).is_ok());
        });
    }
}
