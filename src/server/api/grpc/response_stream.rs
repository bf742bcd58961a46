//! Streams of responses: counts them, and ends them early when the member stops, or when a client that requires a leader
//! has none for too long.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::Stream;
use futures_util::future::BoxFuture;
use prost::Message;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use super::call::requires_leader;
use super::deadline::Deadline;
use super::unary;
use crate::core::types::MemberId;
use crate::member::Member;
use crate::metrics::{GrpcCall, Method, Metrics};
use crate::status;

/// A response stream as tonic wants it.
pub type Responses<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// What a stream has for its client at a time: a message, or several that are made together.
pub trait StreamItem {
    /// The number of messages.
    fn count(&self) -> usize;

    /// The length of all messages, without their prefixes.
    fn length(&self) -> usize;

    /// Appends each message with its prefix.
    fn put_framed(&self, out: &mut Vec<u8>);

    /// The same bytes, if they are long and need no copy.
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

/// Election timeouts in a row without a leader after which a stream with `hasleader` ends.
const NO_LEADER_TIMEOUTS: u32 = 3;

/// Ends when the member stops, or when a stream that requires a leader has gone without a leader for too long. As
/// long as there is a leader, no timer runs.
pub fn stopped_or_leaderless(
    member: &Arc<Member>,
    metadata: &MetadataMap,
) -> impl Future<Output = Status> + Send + use<> {
    stopped_or(member, leaderless(member, metadata))
}

/// As [`stopped_or_leaderless`], for a stream of changes. A member whose disk does not answer learns of no changes, so
/// that counts as a time without a leader.
pub fn stopped_or_unchanging(
    member: &Arc<Member>,
    metadata: &MetadataMap,
) -> impl Future<Output = Status> + Send + use<> {
    let without = |member: &Member, leader: MemberId| leader.0 == 0 || member.is_fenced();
    stopped_or(member, without_leader(member, metadata, without))
}

/// Ends when a stream that requires a leader has gone without a leader for too long.
pub fn leaderless(
    member: &Arc<Member>,
    metadata: &MetadataMap,
) -> impl Future<Output = Status> + Send + use<> {
    without_leader(member, metadata, |_, leader| leader.0 == 0)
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

/// `without` tells a state in which the stream has no leader.
fn without_leader(
    member: &Arc<Member>,
    metadata: &MetadataMap,
    without: fn(&Member, MemberId) -> bool,
) -> impl Future<Output = Status> + Send + use<> {
    let member = member.clone();
    let requires_leader = requires_leader(metadata);
    async move {
        if !requires_leader {
            return std::future::pending().await;
        }
        loop {
            member.leader_or_none_that(|leader| without(&member, leader)).await;
            let back = member.leader_or_none_that(|leader| !without(&member, leader));
            let patience = NO_LEADER_TIMEOUTS * member.limits().election;
            if tokio::time::timeout(patience, back).await.is_err() {
                return status::no_leader();
            }
        }
    }
}

/// A stream that ends early, with the status of `end`.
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

/// A response stream that counts its responses. The call ends with the last response, or at the client's deadline.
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
        // After the deadline the client has given up: nothing more is sent.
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
            let member = member(false).member;
            let (shared, election) = (member.shared(), member.limits().election);
            shared.set_leader(MemberId(2));
            let mut careless = Box::pin(leaderless(&member, &MetadataMap::new()));
            let mut careful = Box::pin(leaderless(&member, &with_leader()));
            let elected = async {
                shared.set_leader(MemberId(0));
                tokio::task::yield_now().await;
                shared.set_leader(MemberId(3));
                // Longer than a stream without a leader lives.
                tokio::time::sleep(2 * NO_LEADER_TIMEOUTS * election).await;
            };
            tokio::select! {
                biased;
                _ = &mut careful => panic!("ended although there is a leader"),
                _ = &mut careless => panic!("never asked for a leader"),
                () = elected => {}
            }
            shared.set_leader(MemberId(0));
            let lost = Instant::now();
            tokio::select! {
                status = &mut careful => {
                    assert_eq!(status.message(), status::no_leader().message());
                }
                _ = &mut careless => panic!("never asked for a leader"),
            }
            assert!(lost.elapsed() >= NO_LEADER_TIMEOUTS * election);
        });
    }

    /// Leases can still be kept alive over such a member, and watchers would hear nothing.
    #[test]
    fn only_streams_of_changes_leave_a_fenced_member() {
        actix::System::new().block_on(async {
            let member = member(false).member;
            member.shared().set_leader(MemberId(2));
            let mut leases = Box::pin(stopped_or_leaderless(&member, &with_leader()));
            let mut careless = Box::pin(stopped_or_unchanging(&member, &MetadataMap::new()));
            let mut careful = Box::pin(stopped_or_unchanging(&member, &with_leader()));
            member.shared().set_fenced(true);
            let fenced = Instant::now();
            tokio::select! {
                status = &mut careful => {
                    assert_eq!(status.message(), status::no_leader().message());
                }
                _ = &mut leases => panic!("there is a leader"),
                _ = &mut careless => panic!("never asked for a leader"),
            }
            assert!(fenced.elapsed() >= NO_LEADER_TIMEOUTS * member.limits().election);
        });
    }
}
