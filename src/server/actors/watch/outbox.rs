//! The queue of a watch stream's responses, from the hub to a transport thread.
//!
//! Unlike a channel, this queue wakes the stream only once a response is encoded, and wakes the hub
//! only if the hub is waiting for capacity.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use actix::Addr;
use futures_util::{FutureExt, Stream};
use parking_lot::Mutex;
use quorate_core::watch::{Response, StreamId};
use tonic::Status;

use super::jobs::{Encoded, Encoding};
use super::{Delivered, Open, WatchHub};
use crate::state::shared::Shared;

/// The capacity that an empty queue shrinks to.
const IDLE_CAPACITY: usize = 32;

#[derive(Default)]
struct State {
    queue: VecDeque<Response<Encoding>>,
    /// The stream's waker. Set while the stream has nothing to send.
    waker: Option<Waker>,
    /// The number of responses sent since the hub last collected this count.
    delivered: usize,
    hub_waits: bool,
    is_closed: bool,
    /// Why the hub has closed the stream.
    error: Option<Status>,
}

impl State {
    /// Returns true, once per wait, if the hub is waiting and more than half of the responses have
    /// been sent.
    fn should_wake_hub(&mut self) -> bool {
        self.delivered > self.queue.len() && std::mem::take(&mut self.hub_waits)
    }
}

/// The hub's end of the queue.
pub(super) struct Sender(Arc<Mutex<State>>);

impl Sender {
    pub(super) fn send(&self, mut response: Response<Encoding>) {
        let mut state = self.0.lock();
        // If the response is still being encoded, its future takes the waker and wakes the stream
        // later.
        let is_ready =
            |waker: &Waker| response.events.poll_unpin(&mut Context::from_waker(waker)).is_ready();
        let waker = state.waker.take().filter(is_ready);
        state.queue.push_back(response);
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Closes the stream with an error, which follows the queued responses.
    pub(super) fn end_with(self, error: Status) {
        self.0.lock().error = Some(error);
    }

    /// Returns the number of responses sent since the last call.
    pub(super) fn take_delivered(&self) -> usize {
        std::mem::take(&mut self.0.lock().delivered)
    }

    /// Requests a [`Delivered`] message for when the queue has drained enough. If it has already
    /// drained enough, returns true, and no message follows.
    pub(super) fn wait_for_room(&self) -> bool {
        let mut state = self.0.lock();
        state.hub_waits = true;
        state.should_wake_hub()
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.is_closed = true;
        if let Some(waker) = state.waker.take() {
            waker.wake();
        }
    }
}

/// Yields a stream's responses, each with a handle that keeps its memory reserved. A response
/// counts as delivered when the next one is polled.
pub struct Outbox {
    stream: StreamId,
    state: Arc<Mutex<State>>,
    shared: Arc<Shared>,
    hub: Addr<WatchHub>,
    encoding: Option<Response<Encoding>>,
    /// The response that is being sent, and its remaining fragments.
    sending: Option<Arc<Encoded>>,
    fragments: VecDeque<Response>,
    /// Whether the events of a response could not be read. The stream then ends, so that it skips
    /// no events.
    has_failed: bool,
}

impl Outbox {
    /// Opens a stream at the hub.
    pub fn open(hub: &Addr<WatchHub>, shared: &Arc<Shared>, stream: StreamId) -> Self {
        let state = Arc::<Mutex<State>>::default();
        hub.do_send(Open { stream, responses: Sender(state.clone()) });
        Outbox {
            stream,
            state,
            shared: shared.clone(),
            hub: hub.clone(),
            encoding: None,
            sending: None,
            fragments: VecDeque::new(),
            has_failed: false,
        }
    }

    /// Takes the error with which the hub closed the stream, if any.
    pub fn take_error(&self) -> Option<Status> {
        self.state.lock().error.take()
    }

    fn poll_queue(&mut self, cx: &Context<'_>) -> Poll<Option<Response<Encoding>>> {
        let has_sent = self.sending.take().is_some();
        let mut state = self.state.lock();
        if has_sent {
            state.delivered += 1;
            if state.delivered == 1 {
                self.shared.watch_deliveries.lock().push(self.stream);
            }
            if state.should_wake_hub() {
                self.hub.do_send(Delivered);
            }
        }
        if state.queue.is_empty() && !state.is_closed {
            state.queue.shrink_to(IDLE_CAPACITY);
            state.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(state.queue.pop_front())
    }
}

impl Stream for Outbox {
    type Item = (Response, Arc<Encoded>);

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if this.fragments.is_empty() && !this.has_failed {
            if this.encoding.is_none() {
                this.encoding = ready!(this.poll_queue(cx));
            }
            let Some(next) = &mut this.encoding else { return Poll::Ready(None) };
            ready!(next.events.poll_unpin(cx));
            this.sending = Pin::new(&mut next.events).take_output().flatten();
            match this.encoding.take().zip(this.sending.as_ref()) {
                Some((next, encoded)) => {
                    this.fragments.extend(next.with_events(&encoded.fragments))
                }
                None => this.has_failed = true,
            }
        }
        Poll::Ready(this.fragments.pop_front().zip(this.sending.clone()))
    }
}
