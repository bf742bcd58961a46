//! A part of the memory budget that requests reserve before they allocate.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use metrics::Gauge;
use parking_lot::Mutex;
use quorate_core::admission::{FairQueue, Flow, Grant, Ticket};
use quorate_telemetry::metrics::Metrics;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::QueueMetrics;

/// It takes this many connections to fill a pool.
const FLOWS_TO_FILL: usize = 4;

/// A pool of bytes that flows share fairly. Clones refer to the same pool.
///
/// To avoid deadlock, never wait here while holding a reservation that only your own progress
/// frees.
#[derive(Clone)]
pub struct Pool(Arc<Inner>);

struct Inner {
    state: Mutex<State>,
    capacity: usize,
    used: Gauge,
    metrics: QueueMetrics,
}

struct State {
    /// Each waiter's arrival time, and the channel on which it receives the epoch of its grant.
    queue: FairQueue<(Instant, oneshot::Sender<u64>)>,
    /// Reservations of earlier epochs no longer count.
    epoch: u64,
}

impl Pool {
    /// A pool of `capacity` bytes. `queue` and `share` are its labels in metrics.
    pub fn new(queue: &str, share: &str, capacity: usize) -> Self {
        let state = State { queue: FairQueue::new(capacity, capacity / FLOWS_TO_FILL), epoch: 0 };
        Pool(Arc::new(Inner {
            state: Mutex::new(state),
            capacity,
            used: Metrics::global().memory_used.with(&[share]),
            metrics: QueueMetrics::of(queue),
        }))
    }

    pub fn capacity(&self) -> usize {
        self.0.capacity
    }

    /// The bytes that are reserved.
    pub fn used(&self) -> usize {
        self.0.state.lock().queue.held()
    }

    /// Whether a request is waiting because the pool is full. A request that waits only for its own
    /// connection does not count.
    pub fn has_waiters(&self) -> bool {
        self.0.state.lock().queue.is_contended()
    }

    /// Whether another connection waits for bytes that `connection` holds.
    pub fn is_blocked_by(&self, connection: u64) -> bool {
        self.0.state.lock().queue.is_blocked_by(connection)
    }

    /// If `connection` holds capacity that another connection waits for, returns the bytes that it
    /// holds, and how long the next waiter has waited.
    pub fn delay_by(&self, connection: u64) -> Option<(usize, Duration)> {
        let queue = &self.0.state.lock().queue;
        let (since, _) = queue.peek().filter(|_| queue.is_blocked_by(connection))?.request;
        Some((queue.held_against_capacity(connection)?, since.elapsed()))
    }

    /// The reserved bytes that do not count against the capacity.
    pub fn overdraft(&self) -> usize {
        self.0.state.lock().queue.overdraft()
    }

    pub fn has_overdraft(&self, connection: u64) -> bool {
        self.0.state.lock().queue.has_overdraft(connection)
    }

    /// Stops counting the bytes of `connection` against the capacity, so that others can use it.
    /// The connection keeps its reservations.
    pub fn move_to_overdraft(&self, connection: u64) {
        self.change(|state| state.queue.move_to_overdraft(connection));
    }

    /// Waits until `bytes` are reserved. A request larger than the capacity is granted once the
    /// pool is empty.
    pub async fn reserve(&self, flow: Flow, bytes: usize) -> Reservation {
        if let Some(reservation) = self.try_reserve(flow, bytes) {
            return reservation;
        }
        let (sender, granted) = oneshot::channel();
        let since = Instant::now();
        let ticket = self.change(|state| state.queue.push(flow, bytes, (since, sender)));
        let mut waiter = Waiter { pool: self, flow, bytes, ticket, granted, since };
        let epoch = (&mut waiter.granted).await.expect("only its waiter cancels a request");
        self.reservation(flow, bytes, epoch)
    }

    /// Reserves `bytes` if they fit and nobody waits.
    pub fn try_reserve(&self, flow: Flow, bytes: usize) -> Option<Reservation> {
        let epoch =
            self.change(|state| state.queue.try_take(flow, bytes).then_some(state.epoch))?;
        Some(self.reservation(flow, bytes, epoch))
    }

    /// Accounts for `bytes` that are allocated already.
    pub fn force(&self, flow: Flow, bytes: usize) -> Reservation {
        let epoch = self.change(|state| {
            state.queue.take(flow, bytes);
            state.epoch
        });
        self.reservation(flow, bytes, epoch)
    }

    /// If `epoch` is new, all present reservations stop counting.
    pub fn begin_epoch(&self, epoch: u64) {
        self.change(|state| {
            if epoch > state.epoch {
                state.epoch = epoch;
                state.queue.release_all();
            }
        });
    }

    fn reservation(&self, flow: Flow, bytes: usize, epoch: u64) -> Reservation {
        Reservation { pool: self.clone(), flow, bytes, epoch }
    }

    /// Applies `change` to the state, and then grants the waiting requests that fit.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.0.state.lock();
        let held = state.queue.held();
        let result = change(&mut state);
        while let Some(Grant { request: (_, sender), .. }) = state.queue.pop() {
            sender.send(state.epoch).expect("a waiter cancels before it goes");
        }
        self.0.used.increment(state.queue.held() as f64 - held as f64);
        self.0.metrics.waiting.set(state.queue.waiting() as f64);
        result
    }
}

/// A queued request. If its call is cancelled, dropping it leaves the queue and releases any grant.
struct Waiter<'p> {
    pool: &'p Pool,
    flow: Flow,
    bytes: usize,
    ticket: Ticket,
    granted: oneshot::Receiver<u64>,
    since: Instant,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.pool.change(|state| state.queue.cancel(self.ticket));
        if let Ok(epoch) = self.granted.try_recv() {
            drop(self.pool.reservation(self.flow, self.bytes, epoch));
        }
        self.pool.0.metrics.wait_seconds.record(self.since.elapsed());
    }
}

/// Bytes reserved in a [`Pool`], which are released on drop.
#[must_use]
pub struct Reservation {
    pool: Pool,
    flow: Flow,
    bytes: usize,
    epoch: u64,
}

impl Reservation {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn pool(&self) -> &Pool {
        &self.pool
    }

    /// Changes the reservation to `bytes`, to correct an estimate. It never waits, so it may exceed
    /// the pool's capacity.
    pub fn resize(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        self.pool.change(|state| match bytes.checked_sub(before) {
            _ if state.epoch != self.epoch => {}
            Some(more) => state.queue.take(self.flow, more),
            None => state.queue.release(self.flow, before - bytes),
        });
    }

    /// Adds `more` bytes if they fit and nobody waits.
    pub fn try_grow(&mut self, more: usize) -> bool {
        let fits = self
            .pool
            .change(|state| state.epoch == self.epoch && state.queue.try_take(self.flow, more));
        if fits {
            self.bytes += more;
        }
        fits
    }

    /// Ties the reservation to `bytes`, so that it is released when their last slice is dropped.
    pub fn attach(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(ReservedBytes { bytes, _reservation: self })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

struct ReservedBytes {
    bytes: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn flow(connection: u64) -> Flow {
        Flow { user: 0, connection }
    }

    fn full() -> (Pool, Reservation) {
        let pool = Pool::new("test", "test", 100);
        let all = pool.try_reserve(flow(0), 100).unwrap();
        (pool, all)
    }

    #[test]
    fn a_call_that_is_cancelled_before_or_after_its_grant_leaves_nothing() {
        let (pool, all) = full();
        let [mut granted, mut queued] = [1, 2].map(|id| Box::pin(pool.reserve(flow(id), 60)));
        assert!((&mut granted).now_or_never().is_none() && (&mut queued).now_or_never().is_none());
        drop(all);
        assert!(pool.has_waiters());
        drop((queued, granted));
        assert!(pool.try_reserve(flow(3), 100).is_some());
    }

    #[test]
    fn the_last_slice_of_a_reply_frees_its_memory() {
        let (pool, all) = full();
        let tail = all.attach(Bytes::from_static(b"reply")).slice(4..);
        let mut next = Box::pin(pool.reserve(flow(1), 1));
        assert!((&mut next).now_or_never().is_none());
        drop(tail);
        assert!(next.now_or_never().is_some());
    }

    #[test]
    fn reservations_of_an_earlier_epoch_count_neither_way() {
        let (pool, old) = full();
        pool.begin_epoch(1);
        let _new = pool.try_reserve(flow(0), 100).unwrap();
        pool.begin_epoch(1);
        drop(old);
        assert!(pool.try_reserve(flow(1), 1).is_none());
    }
}
