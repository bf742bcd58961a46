//! A write of a key, from its proposal to its reply.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use http::{Method, StatusCode};
use tokio::time::Instant;

use super::handled::Handled;
use super::reply::{Answer, Place, of_request};
use crate::actors::request::RequestError;
use crate::core::command::V2Request;
use crate::core::v2::{Event, Reply};
use crate::transport::member::{Member, ProposedV2};

/// What the reply to a write needs beside its result.
#[derive(Clone, Copy)]
struct Begun {
    handled: &'static Handled,
    at: Instant,
    is_short: bool,
}

/// A write that waits until this member has applied it. It is no `async fn`, so that it needs no place of its own in memory.
pub struct Write<'m> {
    /// The refusal is taken by the first poll.
    proposed: Result<ProposedV2<'m>, Option<RequestError>>,
    begun: Begun,
}

impl<'m> Write<'m> {
    /// Proposes a request that has come at the time `at`, and counts it. With `is_short`, the reply leaves its nodes out.
    pub fn begin(
        member: &'m Arc<Member>,
        method: &Method,
        request: V2Request,
        is_short: bool,
        at: Instant,
    ) -> Self {
        let handled = Handled::named(method.as_str());
        handled.begin();
        let proposed = member.begin_v2(request).map_err(Some);
        Write { proposed, begun: Begun { handled, at, is_short } }
    }
}

impl Future for Write<'_> {
    type Output = Written;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Written> {
        let reply = match &mut self.proposed {
            Ok(proposed) => ready!(Pin::new(proposed).poll(cx)),
            Err(refusal) => Err(refusal.take().expect("a write is not polled after its end")),
        };
        let result = reply.map_err(Box::new).map(|reply| match reply {
            Reply::Event(event) => event,
            other => unreachable!("a write is answered by {other:?}"),
        });
        Poll::Ready(Written { result, begun: self.begun })
    }
}

/// A write that has ended.
pub struct Written {
    result: Result<Arc<Event>, Box<RequestError>>,
    begun: Begun,
}

impl Written {
    /// The change, unless the write was refused.
    pub fn event(&self) -> Option<&Event> {
        self.result.as_deref().ok()
    }

    /// The reply, whose body is written into the empty buffer `body`. This counts the end of the write at the time `now`.
    pub fn answer(self, place: Place, now: Instant, mut body: Vec<u8>) -> Answer {
        let Begun { handled, at, is_short } = self.begun;
        let result = self.result.map_err(|error| of_request(*error));
        handled.end(result.as_ref().err(), now - at);
        let event = match result {
            Ok(event) => event,
            Err(refusal) => return refusal.into(),
        };
        match is_short {
            true => event.write_short_json(&mut body),
            false => event.write_json(&mut body),
        }
        let status = if event.has_created() { StatusCode::CREATED } else { StatusCode::OK };
        Answer { status, index: event.index(), place: Some(place), body }
    }
}
