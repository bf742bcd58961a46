//! Wrappers for response streams. They record metrics, and end a stream early when the member
//! stops, or when the client requires a leader and there has been none for too long.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::Stream;
use futures_util::future::BoxFuture;
use prost::Message;
use quorate_core::types::MemberId;
use quorate_telemetry::metrics::{GrpcCall, Method, Metrics};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use super::call::{RequestContext, requires_leader};
use super::deadline::Deadline;
use super::failover::{await_leader, moves_on};
use super::unary;
use crate::member::Member;
use crate::status;

/// The boxed stream type that tonic's service traits expect.
pub type Responses<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// An item of a response stream: one message, or several that are encoded together.
pub trait StreamItem {
    /// Returns the number of messages.
    fn count(&self) -> usize;

    /// Returns the total encoded length of the messages, without their gRPC prefixes.
    fn length(&self) -> usize;

    /// Appends each message with its gRPC prefix.
    fn put_framed(&self, out: &mut Vec<u8>);

    /// For a large item, returns the bytes that `put_framed` would write, as chunks that can be
    /// sent without a copy.
    fn chunks(&self) -> Option<Vec<Bytes>> {
        None
    }
}

impl<T: Message> StreamItem for T {
    fn count(&self) -> usize {
        1
    }

    fn length(&self) -> usize {
        self.encoded_len()
    }

    fn put_framed(&self, out: &mut Vec<u8>) {
        unary::put_framed(self, self.encoded_len(), out);
    }
}

/// A stream with the `hasleader` header ends after this many election timeouts without a leader.
const NO_LEADER_TIMEOUTS: u32 = 3;

/// Like [`leaderless`], but also resolves when the member stops.
pub fn stopped_or_leaderless(
    member: &Arc<Member>,
    metadata: &MetadataMap,
) -> impl Future<Output = Status> + Send + use<> {
    stopped_or(member, leaderless(member, metadata))
}

/// Like [`stopped_or_leaderless`], for watches. A member whose disk hangs (it is *fenced*) applies
/// no changes, so its watchers get no events. The future therefore also resolves if the member
/// stays fenced, provided that the client requires a leader and is known to resume its watches on
/// another member.
pub fn stopped_or_unchanging(
    member: &Arc<Member>,
    origin: RequestContext<'_>,
) -> impl Future<Output = Status> + Send + use<> {
    let leaderless = leaderless(member, origin.metadata);
    let moves_on = requires_leader(origin.metadata) && moves_on(member, origin);
    let watched = member.clone();
    stopped_or(member, async move {
        tokio::select! {
            biased;
            status = leaderless => status,
            () = stays(&watched, |_| watched.is_fenced()), if moves_on => status::no_connection(),
        }
    })
}

/// Resolves to an error if the call requires a leader and there has been none for too long. No
/// timer runs while there is a leader.
pub fn leaderless(
    member: &Arc<Member>,
    metadata: &MetadataMap,
) -> impl Future<Output = Status> + Send + use<> {
    let member = member.clone();
    let requires_leader = requires_leader(metadata);
    let began_leaderless = member.leader().is_none();
    async move {
        if !requires_leader {
            return std::future::pending().await;
        }
        if began_leaderless && let Err(status) = await_leader(&member).await {
            return status;
        }
        stays(&member, |leader| leader.0 == 0).await;
        status::no_leader()
    }
}

fn stopped_or<E: Future<Output = Status> + Send>(
    member: &Arc<Member>,
    end: E,
) -> impl Future<Output = Status> + Send + use<E> {
    let member = member.clone();
    async move {
        tokio::select! {
            biased;
            () = member.stopped() => status::stopped(),
            status = end => status,
        }
    }
}

/// Resolves once the predicate `holds` has been true for [`NO_LEADER_TIMEOUTS`] election timeouts
/// in a row. Its argument is the leader's ID, or 0 if there is no leader.
async fn stays(member: &Member, holds: impl Fn(MemberId) -> bool) {
    loop {
        member.leader_or_none_that(&holds).await;
        let ended = member.leader_or_none_that(|leader| !holds(leader));
        let limit = NO_LEADER_TIMEOUTS * member.limits().election;
        if tokio::time::timeout(limit, ended).await.is_err() {
            return;
        }
    }
}

/// A stream that fails with the status from `end` as soon as that future resolves.
pub struct AbortableStream<S> {
    inner: S,
    end: BoxFuture<'static, Status>,
    ended: bool,
}

impl<S> AbortableStream<S> {
    pub fn new(inner: S, end: impl Future<Output = Status> + Send + 'static) -> Self {
        AbortableStream { inner, end: Box::pin(end), ended: false }
    }
}

impl<T, S: Stream<Item = Result<T, Status>> + Unpin> Stream for AbortableStream<S> {
    type Item = Result<T, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        if let Poll::Ready(status) = self.end.as_mut().poll(cx) {
            self.ended = true;
            return Poll::Ready(Some(Err(status)));
        }
        Pin::new(&mut self.inner).poll_next(cx)
    }
}

/// A response stream that records the call's metrics, and fails at the client's deadline.
pub struct MeteredStream<S> {
    /// `None` once the deadline has passed.
    inner: Option<S>,
    deadline: Deadline,
    call: Option<GrpcCall>,
    metrics: &'static Metrics,
}

impl<S> MeteredStream<S> {
    pub fn new(inner: S, deadline: Deadline, call: GrpcCall) -> Self {
        MeteredStream { inner: Some(inner), deadline, call: Some(call), metrics: Metrics::global() }
    }
}

impl<T: StreamItem, S: Stream<Item = Result<T, Status>> + Unpin> Stream for MeteredStream<S> {
    type Item = Result<T, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        // The client gives up at its deadline, so send no responses after it.
        let passed = self.deadline.has_passed(cx);
        let next = match &mut self.inner {
            Some(_) if passed => {
                self.inner = None;
                Some(Err(status::deadline_exceeded()))
            }
            Some(inner) => std::task::ready!(Pin::new(inner).poll_next(cx)),
            None => None,
        };
        if let Some(Ok(messages)) = &next {
            if let Some(call) = &self.call {
                call.sent_many(messages.count(), messages.length());
            }
            return Poll::Ready(next);
        }
        if let Some(call) = self.call.take() {
            let code = match &next {
                Some(Err(status)) => status.code(),
                _ => Code::Ok,
            };
            let api = match call.method() {
                Method::Watch => Some("watch"),
                Method::LeaseKeepAlive => Some("lease-keepalive"),
                _ => None,
            };
            if let Some(api) = api.filter(|_| code != Code::Ok) {
                self.metrics.stream_failures.with(&["send", api]).increment(1);
            }
            call.finish(code);
        }
        Poll::Ready(next)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::super::call::tests::{member, with_leader};
    use super::*;

    #[test]
    fn a_stream_outlives_a_short_loss_of_the_leader_and_no_longer_one() {
        actix::System::new().block_on(async {
            // With a real clock, a busy machine could make the short loss a long one.
            tokio::time::pause();
            let member = member(false).member;
            let (shared, election) = (member.shared(), member.limits().election);
            shared.set_leader(MemberId(2));
            let mut careless = Box::pin(leaderless(&member, &MetadataMap::new()));
            let mut careful = Box::pin(leaderless(&member, &with_leader()));
            let elected = async {
                shared.set_leader(MemberId(0));
                tokio::task::yield_now().await;
                shared.set_leader(MemberId(3));
                // Wait longer than the stream would survive without a leader.
                tokio::time::sleep(2 * NO_LEADER_TIMEOUTS * election).await;
            };
            tokio::select! {
                biased;
                _ = &mut careful => panic!("ended although there is a leader"),
                _ = &mut careless => panic!("never asked for a leader"),
                () = elected => {}
            }
            shared.set_leader(MemberId(0));
            let lost = tokio::time::Instant::now();
            tokio::select! {
                status = &mut careful => {
                    assert_eq!(status.message(), status::no_leader().message());
                }
                _ = &mut careless => panic!("never asked for a leader"),
            }
            assert!(lost.elapsed() >= NO_LEADER_TIMEOUTS * election);
        });
    }

    /// A member whose disk hangs can still forward keep-alives, but its watchers would get no
    /// events.
    #[test]
    fn only_watches_that_resume_elsewhere_leave_a_fenced_member() {
        actix::System::new().block_on(async {
            let member = member(false).member;
            member.shared().set_leader(MemberId(2));
            let mut leases = Box::pin(stopped_or_leaderless(&member, &with_leader()));
            let watch = |headers: &[&'static str]| {
                let mut request = tonic::Request::new(());
                for name in headers {
                    request.metadata_mut().insert(*name, "true".parse().unwrap());
                }
                Box::pin(stopped_or_unchanging(&member, RequestContext::of(&request)))
            };
            let mut careless = watch(&["client-api-version"]);
            let mut unmarked = watch(&["hasleader"]);
            let mut careful = watch(&["client-api-version", "hasleader"]);
            member.shared().set_fenced(true);
            let fenced = Instant::now();
            tokio::select! {
                biased;
                _ = &mut leases => panic!("there is a leader"),
                _ = &mut careless => panic!("never asked for a leader"),
                _ = &mut unmarked => panic!("may not resume its watches"),
                status = &mut careful => {
                    assert_eq!(status.message(), status::no_connection().message());
                }
            }
            assert!(fenced.elapsed() >= NO_LEADER_TIMEOUTS * member.limits().election);
        });
    }
}
