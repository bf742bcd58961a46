//! The steps that all calls share around their service's method: accounting, admission, access, the deadline, the audit
//! record, and a log line if the call was slow or denied.
//!
//! Every v3 call starts in [`admit_call`], whether it is unary or a stream, and whether it came as gRPC, JSON or WebSocket.

use std::any::Any;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::BoxFuture;
use http::HeaderName;
use prost::Message;
use quorate_proto::etcdserverpb::PutResponse;
use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Request, Response, Status};

use super::audit::Auditor;
use super::deadline::{self, within};
use super::read::Answer;
use super::{slow_log, traced};
use crate::access::{Access, Authorize, AuthorizeAt};
use crate::admission::memory_budget::Account;
use crate::admission::{first_key, flow_of, labels_of, metered_body};
use crate::auth::identity::{Credentials, Principal};
use crate::core::admission::top::Usage;
use crate::core::admission::{Cost, Flow};
use crate::member::{Member, UsageGuard};
use crate::metrics::{CallType, GrpcCall, Method};
use crate::spans::{self, Trace};
use crate::status;

/// Bytes of a response that are on its connection's account before they are encoded.
const REPLY_HELD_MIN: usize = 16 << 10;

static VERSION: HeaderName = HeaderName::from_static("client-api-version");
static HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// What a call comes with besides its message.
#[derive(Clone, Copy)]
pub struct RequestContext<'c> {
    pub metadata: &'c MetadataMap,
    /// What the listener knows about the connection.
    pub extensions: &'c Extensions,
}

impl<'c> RequestContext<'c> {
    /// What a request of tonic comes with.
    pub fn of<T>(request: &'c Request<T>) -> Self {
        RequestContext { metadata: request.metadata(), extensions: request.extensions() }
    }

    /// The credentials that the call shows.
    pub fn credentials(self) -> Credentials<&'c str> {
        Credentials::of(self.metadata, self.extensions)
    }

    /// The flow that the call's work is queued under.
    pub fn flow(self, principal: &Principal) -> Flow {
        flow_of(principal, self.account().map(Arc::as_ref))
    }

    /// The account of the connection, if it has one.
    pub fn account(self) -> Option<&'c Arc<Account>> {
        self.extensions.get()
    }
}

/// The response to a call. The charge for a long response has to be kept until the response is sent.
pub type ChargedResponse<R> = (R, Option<metered_body::ResponseCharge>);

/// A response as tonic sends it.
pub fn response<R>((reply, charge): ChargedResponse<R>) -> Response<R> {
    let mut response = Response::new(reply);
    if let Some(charge) = charge {
        response.extensions_mut().insert(charge);
    }
    response
}

/// As [`response`], with all rows of a long reply.
pub async fn whole_response<R: Message>(
    (answer, charge): ChargedResponse<Answer<R>>,
) -> Result<Response<R>, Status> {
    Ok(response((answer.into_whole().await?.0, charge)))
}

/// Marks the extensions of a request that a service of this member makes as a step of a client's call. The client's
/// call has already passed the steps that concern the connection: counting, the deadline, `hasleader`.
#[derive(Clone, Copy)]
pub struct InternalCall;

/// The entry point of every v3 call: starts its metrics and its trace, and decides whether the member takes it.
///
/// `origin` has the caller's credentials and connection, and nothing has been read or proposed yet. So a policy for all
/// calls belongs here. The inner calls of locks and elections pass too, marked as [`InternalCall`].
fn admit_call(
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
    let is_stream = method.parts().2 != CallType::Unary;
    let admitted = match member.is_damaged() {
        false => admit(member, metadata, on_learner, is_stream, call.is_counted()),
        true if extensions.get::<InternalCall>().is_some() => Err(status::damaged()),
        true => Err(status::damaged_before(method)),
    };
    (call, trace, admitted)
}

/// The address that a request came from; `None` for a unix socket.
pub fn remote(extensions: &Extensions) -> Option<SocketAddr> {
    extensions.get::<Arc<Account>>()?.remote()
}

/// Refuses a call that this member cannot serve now: its deadline has expired, or the member stops, is a learner, or
/// knows no leader though the call requires a leader.
fn admit(
    member: &Member,
    metadata: &MetadataMap,
    on_learner: bool,
    stream: bool,
    counted: bool,
) -> Result<(), Status> {
    let version = match metadata.as_ref().get(&VERSION) {
        None => None,
        // Any UTF-8 is valid here, while the metadata's own conversion takes only visible ASCII.
        Some(value) => match std::str::from_utf8(value.as_bytes()) {
            Ok(text) => Some(text),
            Err(_) => return Err(status::invalid_client_api_version()),
        },
    };
    if counted {
        member.metrics().count_client_request(stream, version);
    }
    if deadline::has_expired(metadata) {
        return Err(status::deadline_exceeded());
    }
    if member.is_stopping() {
        return Err(status::stopped());
    }
    if !on_learner && member.published().members.is_learner() {
        return Err(status::not_supported_for_learner());
    }
    if requires_leader(metadata) && member.leader().is_none() {
        return Err(status::no_leader());
    }
    Ok(())
}

/// Whether the call asks to fail if no leader is known.
pub fn requires_leader(metadata: &MetadataMap) -> bool {
    metadata.as_ref().get(&HAS_LEADER).is_some_and(|value| value.as_bytes() == b"true")
}

/// A request or a response, as the steps of a call see it.
pub trait AnyMessage: Any + Send + Sync {
    /// The length of the message.
    fn length(&self) -> usize;

    /// The message, for the steps that know some types.
    fn message(&self) -> &dyn Any;

    /// Of a reply: the keys that were visited for it, and the bytes that were read or are sent.
    fn cost(&self) -> Cost {
        Cost { keys: self.message().is::<PutResponse>().into(), bytes: self.length() as u64 }
    }

    /// Of a reply: whether the pool of replies accounts for it, and not its connection.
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
trait AnyRequest: AnyMessage + Authorize {}

impl<Q: AnyMessage + Authorize> AnyRequest for Q {}

/// A message whose type only its service knows.
struct BoxedMessage<M: ?Sized>(Box<M>);

impl<M: AnyMessage + ?Sized> AnyMessage for BoxedMessage<M> {
    fn length(&self) -> usize {
        self.0.length()
    }

    fn message(&self) -> &dyn Any {
        self.0.message()
    }
}

impl Authorize for BoxedMessage<dyn AnyRequest> {
    fn checked_at(&self) -> AuthorizeAt<'_> {
        self.0.checked_at()
    }

    fn check(&self, ops_max: usize) -> Result<(), Status> {
        self.0.check(ops_max)
    }
}

fn unboxed<M: 'static>(message: Box<dyn Any>) -> M {
    *message.downcast().expect("a message keeps its type")
}

/// The method of a service, for boxed messages.
type Handler<'c> =
    Box<dyn FnOnce(BoxedMessage<dyn AnyRequest>, Principal) -> HandlerFuture<'c> + Send + 'c>;
type HandlerFuture<'c> = BoxFuture<'c, Result<BoxedMessage<dyn AnyMessage>, Status>>;

/// Runs a unary call of tonic, as [`run_unary`] does. These calls are rare. So their messages are boxed, and the
/// steps are compiled once for all of them.
pub fn unary<'c, Q: Message + Authorize + 'static, R: Message + 'static, F>(
    access: &'c Access,
    method: Method,
    on_learner: fn(&Q) -> bool,
    request: Request<Q>,
    run: impl FnOnce(Q, Principal) -> F + Send + 'c,
) -> impl Future<Output = Result<Response<R>, Status>> + Send + 'c
where
    F: Future<Output = Result<R, Status>> + Send + 'c,
{
    let run: Handler<'c> = Box::new(|request, principal| {
        let running = run(unboxed(request.0), principal);
        Box::pin(async { Ok(BoxedMessage(Box::new(running.await?) as Box<dyn AnyMessage>)) })
    });
    let on_learner = on_learner(request.get_ref());
    let request = request.map(|request| BoxedMessage(Box::new(request) as Box<dyn AnyRequest>));
    let running = unary_boxed(access, method, on_learner, request, run);
    async { Ok(running.await?.map(|reply| unboxed(reply.0))) }
}

fn unary_boxed<'c>(
    access: &'c Access,
    method: Method,
    on_learner: bool,
    request: Request<BoxedMessage<dyn AnyRequest>>,
    run: Handler<'c>,
) -> BoxFuture<'c, Result<Response<BoxedMessage<dyn AnyMessage>>, Status>> {
    Box::pin(async move {
        let (metadata, extensions, body) = request.into_parts();
        let origin = RequestContext { metadata: &metadata, extensions: &extensions };
        run_unary(access, method, |_| on_learner, origin, body, run).await.map(response)
    })
}

/// Runs a unary call. `on_learner` says whether a learner serves the request; `run` is the service's method.
pub async fn run_unary<Q: AnyMessage + Authorize, R: AnyMessage, F>(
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
    let member = &access.member;
    let RequestContext { metadata, extensions } = origin;
    let started = Instant::now();
    let (call, trace, mut admitted) = admit_call(member, method, origin, on_learner(&body));
    let (asked, request_bytes) = (slow_log::Excerpt::of(body.message()), body.length());
    call.received(request_bytes);
    let mut used = UsageGuard {
        member,
        labels: labels_of(origin.account(), first_key(body.message())),
        usage: Usage::request(request_bytes),
    };
    let credentials = origin.credentials();
    let mut audited = Auditor::of(access, origin).map(|auditor| {
        let mut record =
            auditor.begin(access, method, credentials, body.message(), &body.checked_at());
        if admitted.is_ok() {
            admitted = record.admit();
        }
        record
    });
    let result = match admitted {
        Ok(()) => {
            // Pinned in its place: every function that takes it by value would copy the state of the whole call.
            let running = pin!(async {
                let principal = access.let_in(credentials, &body).await?;
                used.labels = used.labels.with_user(principal.user());
                if let Some(record) = &mut audited {
                    record.run(access, &principal);
                }
                if let Some(trace) = &trace {
                    trace.ask(traced::request(method, body.message()));
                }
                run(body, principal).await
            });
            spans::within(trace.as_ref(), within(deadline::timeout(metadata), running)).await
        }
        Err(status) => Err(status),
    };
    if let Some(mut record) = audited {
        match &result {
            Ok(reply) => record.succeed(access, reply.message()),
            Err(status) => record.fail(status),
        }
    }
    let took = started.elapsed();
    if took > member.limits().warning_unary && !method.waits() {
        let reply = result.as_ref().ok();
        let call = slow_log::Call {
            method,
            took,
            remote: remote(extensions),
            asked: &asked,
            request_bytes,
            code: result.as_ref().map_or_else(Status::code, |_| Code::Ok),
            reply: reply.map(AnyMessage::message),
            reply_bytes: reply.map_or(0, AnyMessage::length),
        };
        call.warn();
    }
    match result {
        Ok(reply) => {
            let bytes = reply.length();
            call.sent(bytes);
            used.usage += Usage::more(reply.cost());
            call.finish(Code::Ok);
            let account =
                origin.account().filter(|_| bytes >= REPLY_HELD_MIN && !reply.is_reserved());
            Ok((reply, account.map(|account| metered_body::ResponseCharge::new(account, bytes))))
        }
        Err(status) => {
            let content = || asked.content();
            access.log_if_denied(&status, credentials, method, content, remote(extensions));
            if let Some(trace) = trace {
                trace.failed(status.message());
            }
            call.finish(status.code());
            Err(status)
        }
    }
}

/// Begins a call whose client sends a single request and gets a stream. The accounting ends with the stream. Returns
/// the caller.
pub async fn open_stream<Q: Authorize + 'static>(
    access: &Access,
    method: Method,
    request: &Request<Q>,
    on_learner: bool,
) -> Result<(GrpcCall, Principal), Status> {
    let (origin, body) = (RequestContext::of(request), request.get_ref());
    let (mut call, trace, admitted) = admit_call(&access.member, method, origin, on_learner);
    let credentials = origin.credentials();
    let mut audited = Auditor::of(access, origin)
        .map(|auditor| auditor.begin(access, method, credentials, body, &body.checked_at()));
    let letting_in = async {
        admitted?;
        audited.as_mut().map_or(Ok(()), |record| record.admit())?;
        access.let_in(credentials, body).await
    };
    match within(deadline::timeout(request.metadata()), letting_in).await {
        Ok(principal) => {
            if let Some(mut record) = audited {
                record.run(access, &principal);
                record.follow(access, &mut call);
            }
            if let Some(trace) = trace {
                trace.ask(traced::request(method, body));
            }
            Ok((call, principal))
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

/// A call whose client sends many requests, the credentials with which each of them has to be let in, and the call's trace,
/// if it has one.
pub type Session = (GrpcCall, Credentials<String>, Option<Arc<Trace>>);

/// Begins a call whose client sends many requests. Each of them has to pass [`super::audit::let_in`].
pub fn open_session(
    access: &Access,
    method: Method,
    origin: RequestContext<'_>,
    on_learner: bool,
) -> Result<Session, Status> {
    let (call, trace, admitted) = admit_call(&access.member, method, origin, on_learner);
    match admitted {
        Ok(()) => Ok((call, origin.credentials().to_owned(), trace)),
        Err(status) => {
            call.finish(status.code());
            Err(status)
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use quorate_proto::etcdserverpb as pb;

    use super::*;
    use crate::access::tests::test_access;
    use crate::core::apply::StateMachine;
    use crate::core::membership::{MemberRecord, Membership, Version};
    use crate::core::types::{ClusterId, MemberId};
    use crate::member::tests::{Silent, silent_over};

    pub fn member(is_learner: bool) -> Silent {
        let mut members = Membership::new(ClusterId(1), MemberId(1), 1);
        members.restore([MemberRecord { id: 1, is_learner, ..MemberRecord::default() }], []);
        let machine = StateMachine::new(members, 2, Version::parse("3.7.1").unwrap());
        silent_over(&machine, Duration::from_secs(60))
    }

    pub fn with_leader() -> MetadataMap {
        let mut metadata = MetadataMap::new();
        metadata.insert("hasleader", "true".parse().unwrap());
        metadata
    }

    /// The put's log entry takes this memory, or the next request.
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
    fn calls_pass_the_gates_that_they_ask_for() {
        actix::System::new().block_on(async {
            let voter = member(false).member;
            let text = |result: Result<(), Status>| result.unwrap_err().message().to_string();
            let plain = MetadataMap::new();
            assert!(admit(&voter, &plain, false, false, true).is_ok());
            let refused = admit(&voter, &with_leader(), false, false, true);
            assert_eq!(text(refused), status::no_leader().message());
            voter.shared().set_leader(MemberId(2));
            assert!(admit(&voter, &with_leader(), false, true, true).is_ok());
            let learner = member(true).member;
            let refused = admit(&learner, &plain, false, false, true);
            assert_eq!(text(refused), status::not_supported_for_learner().message());
            assert!(admit(&learner, &plain, true, false, true).is_ok());
        });
    }
}
