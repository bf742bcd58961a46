//! Accounts for the memory of a request, from its first bytes until its response.
//!
//! Flow control lets a client send [`STREAM_WINDOW`] bytes on each stream up front, so these are
//! charged but not reserved. A larger request is not read further until all of its memory is
//! reserved. Reserving incrementally would deadlock, because a client that interleaves its streams
//! would fill the pool with partial requests.
//!
//! Streams have a small HTTP/2 window and the connection has a large one, so waiting requests do
//! not block admitted ones. `window_memory.rs` lets the stream windows widen while no request is
//! waiting.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use hyper::body::{Body, Frame};
use quorate_core::admission::ConnectionLimits;
use tokio::time::{Sleep, sleep};
use tonic::Status;

use super::memory_budget::{Account, Charge};
use super::progress::{ClientWait, Direction};
use crate::scheduler::Reservation;
use crate::status;

/// The HTTP/2 window of a stream. With a smaller window, Kubernetes objects would need a second
/// round trip.
pub const STREAM_WINDOW: usize = 64 << 10;
/// The HTTP/2 window of a connection. Waiting requests must not fill it, or admitted requests could
/// not be received.
pub const CONNECTION_WINDOW: usize = ConnectionLimits::REQUESTS_MAX + (16 << 20);
/// The memory charged for a large request while it waits: the frame that holds its length prefix,
/// plus one stream window.
const WAITING_BYTES: usize = (16 << 10) + STREAM_WINDOW;
/// Shorter requests are neither charged nor refused. The limit on open calls bounds them.
const TINY: usize = 1 << 10;
/// A request loses its reservation if no data arrives for this long while others are waiting. Stall
/// detection is not enough, because other requests may keep the connection active.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// The interval between checks for waiters once `SILENCE_MAX` has passed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

type NextFrame<E> = Option<Result<Frame<Bytes>, E>>;

enum Admission {
    Charged,
    Waiting(BoxFuture<'static, Reservation>),
    Reserved(Reservation),
}

/// Accounts for one request message at a time.
pub struct RequestCharge {
    charge: Charge,
    admission: Admission,
    may_reserve: bool,
    is_unfinished: bool,
    client_wait: Option<ClientWait>,
    silence: Option<Pin<Box<Sleep>>>,
}

impl RequestCharge {
    pub fn new(account: &Arc<Account>) -> Self {
        RequestCharge {
            charge: account.hold_request(0),
            admission: Admission::Charged,
            may_reserve: true,
            is_unfinished: false,
            client_wait: None,
            silence: None,
        }
    }

    /// Keeps the request from reserving pool memory. This is for calls that may wait indefinitely
    /// for other clients, such as locks.
    pub fn never_reserve(&mut self) {
        self.may_reserve = false;
    }

    pub fn account(&self) -> &Arc<Account> {
        self.charge.account()
    }

    /// Records that the client is expected to send a message, of which nothing has arrived yet.
    pub fn expect_message(&mut self) {
        self.is_unfinished = true;
    }

    /// Accounts for an incomplete message that is known to need `bytes`, and will need at most
    /// `bytes_max`.
    ///
    /// # Errors
    /// Fails if too many requests are already waiting.
    pub fn grow(&mut self, bytes: usize, bytes_max: usize) -> Result<(), Status> {
        self.is_unfinished = true;
        if !matches!(self.admission, Admission::Charged) {
            return Ok(());
        }
        if bytes <= STREAM_WINDOW || !self.may_reserve {
            return self.set_charge(bytes);
        }
        self.set_charge(WAITING_BYTES)?;
        let reserving = self.account().clone().reserve_request(bytes_max);
        self.admission = Admission::Waiting(Box::pin(reserving));
        Ok(())
    }

    /// Marks the message as complete. Its `bytes` stay charged until this charge is cleared or
    /// dropped.
    ///
    /// # Errors
    /// Fails if too many requests are already waiting.
    pub fn finish(&mut self, bytes: usize) -> Result<(), Status> {
        self.is_unfinished = false;
        if let Admission::Reserved(reservation) = &mut self.admission {
            reservation.resize(bytes);
            return Ok(());
        }
        self.admission = Admission::Charged;
        self.set_charge(bytes)
    }

    /// Releases the memory of the current message.
    pub fn clear(&mut self) {
        (self.admission, self.is_unfinished, self.client_wait) = (Admission::Charged, false, None);
        self.silence = None;
        self.charge.set(0);
    }

    fn set_charge(&mut self, bytes: usize) -> Result<(), Status> {
        if bytes > TINY && self.account().is_overdrawn() {
            return Err(status::budget_exceeded());
        }
        self.charge.set(if bytes > TINY { bytes } else { 0 });
        Ok(())
    }

    /// Polls `read` once the message's memory is reserved. `length` returns the number of bytes
    /// that were read.
    ///
    /// # Errors
    /// Fails if the client has stalled while others are waiting for the memory.
    pub fn poll_read<T>(
        &mut self,
        cx: &mut Context<'_>,
        read: impl FnOnce(&mut Context<'_>) -> Poll<T>,
        length: impl FnOnce(&T) -> usize,
    ) -> Poll<Result<T, Status>> {
        self.client_wait = None;
        if let Admission::Waiting(reserving) = &mut self.admission {
            self.admission = Admission::Reserved(ready!(reserving.as_mut().poll(cx)));
            self.charge.set(0);
        }
        let polled = read(cx);
        if self.is_unfinished {
            let progress = &self.charge.account().progress;
            match &polled {
                Poll::Ready(read) => {
                    let bytes = length(read);
                    progress.note_received(bytes);
                    self.silence.take_if(|_| bytes > 0);
                }
                Poll::Pending => self.client_wait = Some(progress.await_client(Direction::Request)),
            }
        }
        if polled.is_pending() && self.is_unfinished {
            ready!(self.poll_stalled(cx));
            self.clear();
            return Poll::Ready(Err(status::request_stalled()));
        }
        polled.map(Ok)
    }

    fn poll_stalled(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Admission::Reserved(reservation) = &self.admission else { return Poll::Pending };
        let silence = self.silence.get_or_insert_with(|| Box::pin(sleep(SILENCE_MAX)));
        loop {
            ready!(silence.as_mut().poll(cx));
            if reservation.pool().has_waiters() {
                return Poll::Ready(());
            }
            silence.set(sleep(CHECK_INTERVAL));
        }
    }

    /// As [`RequestCharge::poll_read`], for the next frame of `body`.
    pub fn poll_frame<B: Body<Data = Bytes> + Unpin>(
        &mut self,
        cx: &mut Context<'_>,
        body: &mut B,
    ) -> Poll<Result<NextFrame<B::Error>, Status>> {
        self.poll_read(
            cx,
            |cx| Pin::new(body).poll_frame(cx),
            |frame| match frame {
                Some(Ok(frame)) => frame.data_ref().map_or(0, Bytes::len),
                _ => 0,
            },
        )
    }
}

/// Returns the maximum number of bytes that will be read from `body`: its declared length, capped
/// at `limit`.
pub fn length_max(body: &impl Body, limit: usize) -> usize {
    body.size_hint().upper().map_or(limit, |length| length.min(limit as u64) as usize)
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use quorate_telemetry::metrics::Metrics;
    use tokio::time::timeout;

    use super::*;
    use crate::admission::memory_budget::Budget;

    const LONG: usize = 1 << 20;

    fn begin(account: &Arc<Account>, bytes: usize) -> Result<RequestCharge, Status> {
        let mut request = RequestCharge::new(account);
        request.grow(bytes, bytes).map(|()| request)
    }

    /// Returns whether `request` is admitted for reading. The simulated client sends nothing.
    fn is_read(request: &mut RequestCharge) -> bool {
        let mut is_read = false;
        let read = |_: &mut Context<'_>| {
            is_read = true;
            Poll::<()>::Pending
        };
        assert!(
            request.poll_read(&mut Context::from_waker(Waker::noop()), read, |()| 0).is_pending()
        );
        is_read
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_waits_for_memory_has_not_stalled() {
        let budget = Budget::new(2 * LONG, 10, &Metrics::new());
        let [stalled, waiting] = [0; 2].map(|_| budget.open(None, LONG));
        let mut admitted = begin(&stalled, LONG).unwrap();
        assert!(is_read(&mut admitted));
        let mut queued = [0; 20].map(|_| begin(&waiting, LONG).unwrap());
        assert!(!queued.iter_mut().any(is_read));
        assert!(is_read(&mut begin(&waiting, STREAM_WINDOW).unwrap()));
        assert!(timeout(Duration::from_secs(60), waiting.ended()).await.is_err());
        assert!(timeout(Duration::from_secs(60), stalled.ended()).await.is_ok());
        drop(admitted);
        assert!(!is_read(&mut queued[1]) && is_read(&mut queued[0]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_request_fails_only_while_another_waits() {
        let budget = Budget::new(2 * LONG, 10, &Metrics::new());
        let [mut silent, mut queued] =
            [0; 2].map(|_| begin(&budget.open(None, LONG), LONG).unwrap());
        let fails = async |request: &mut RequestCharge, seconds| {
            let read = std::future::poll_fn(|cx| request.poll_read(cx, |_| Poll::Pending, |&()| 0));
            matches!(timeout(Duration::from_secs(seconds), read).await, Ok(Err(_)))
        };
        assert!(!fails(&mut silent, 100).await);
        assert!(!is_read(&mut queued));
        let one_byte = std::future::poll_fn(|cx| silent.poll_read(cx, |_| Poll::Ready(()), |()| 1));
        one_byte.await.unwrap();
        assert!(!fails(&mut silent, 29).await);
        assert!(fails(&mut silent, 2).await);
        assert!(is_read(&mut queued));
    }

    #[test]
    fn requests_are_refused_before_they_fill_the_connection_window() {
        let budget = Budget::new(2 * LONG, 10, &Metrics::new());
        let [flood, other] = [0; 2].map(|_| budget.open(None, LONG));
        let waiting: Vec<_> = (0..10_000).map_while(|_| begin(&flood, LONG).ok()).collect();
        assert!((3000..CONNECTION_WINDOW / STREAM_WINDOW).contains(&waiting.len()));
        assert!(begin(&flood, TINY).is_ok() && begin(&other, LONG).is_ok());
    }
}
