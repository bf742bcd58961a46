//! Threads that read for clients, in fair order.
//!
//! Only one thread is woken at a time, and it wakes the next if there is still work. So reads from
//! the page cache mostly share a wake-up, and reads from the disk still run side by side.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use parking_lot::{Condvar, Mutex, MutexGuard};
use quorate_core::admission::{FairQueue, Flow, Grant, Ticket};
use tokio::sync::oneshot;

use super::QueueMetrics;

struct Job {
    run: Box<dyn FnOnce() + Send>,
    queued: Instant,
}

/// The threads of a lane. They end when this is dropped and their queue is empty.
pub(super) struct Readers(Option<Arc<Inner>>);

struct Inner {
    state: Mutex<State>,
    work: Condvar,
    metrics: QueueMetrics,
}

struct State {
    queue: FairQueue<Job>,
    /// A thread was notified and has not run yet.
    is_waking: bool,
    is_closed: bool,
}

impl Readers {
    /// Starts `threads` threads, each of which calls `set_priority`. With zero threads, reads run
    /// on the caller's thread.
    pub(super) fn new(name: &'static str, threads: usize, set_priority: fn()) -> Self {
        let queue = FairQueue::new(threads, threads);
        let inner = Arc::new(Inner {
            state: Mutex::new(State { queue, is_waking: false, is_closed: false }),
            work: Condvar::new(),
            metrics: QueueMetrics::of(name),
        });
        for _ in 0..threads {
            let inner = inner.clone();
            let started = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
                set_priority();
                inner.serve();
            });
            started.expect("cannot start a reader thread; raise the limit on tasks");
        }
        Readers((threads > 0).then_some(inner))
    }

    pub(super) fn run<T: Send + 'static>(
        &self,
        flow: Flow,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> PendingRead<T> {
        let (reply, result) = oneshot::channel();
        let queued = self.submit(flow, Box::new(|| drop(reply.send(read()))));
        PendingRead { result, queued }
    }

    fn submit(&self, flow: Flow, run: Box<dyn FnOnce() + Send>) -> Option<(Arc<Inner>, Ticket)> {
        let Some(inner) = &self.0 else {
            run();
            return None;
        };
        let mut state = inner.state.lock();
        let ticket = state.queue.push(flow, 1, Job { run, queued: Instant::now() });
        inner.queue_changed(&mut state);
        Some((inner.clone(), ticket))
    }
}

impl Drop for Readers {
    fn drop(&mut self) {
        if let Some(inner) = &self.0 {
            inner.state.lock().is_closed = true;
            inner.work.notify_all();
        }
    }
}

impl Inner {
    fn serve(&self) {
        let mut state = self.state.lock();
        loop {
            if let Some(Grant { flow, amount, request: job }) = state.queue.pop() {
                self.queue_changed(&mut state);
                MutexGuard::unlocked(&mut state, || {
                    self.metrics.wait_seconds.record(job.queued.elapsed());
                    (job.run)();
                });
                state.queue.release(flow, amount);
            } else if state.is_closed {
                return;
            } else {
                self.work.wait(&mut state);
                state.is_waking = false;
            }
        }
    }

    fn queue_changed(&self, state: &mut State) {
        self.metrics.waiting.set(state.queue.waiting() as f64);
        if state.queue.waiting() > 0 && !state.is_waking {
            state.is_waking = self.work.notify_one();
        }
    }
}

/// A future for the result of a read. Dropping it removes the read from its queue.
pub(super) struct PendingRead<T> {
    result: oneshot::Receiver<T>,
    queued: Option<(Arc<Inner>, Ticket)>,
}

impl<T> Future for PendingRead<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let result = std::task::ready!(Pin::new(&mut self.result).poll(cx));
        self.queued = None;
        Poll::Ready(result.expect("a reader thread has panicked"))
    }
}

impl<T> Drop for PendingRead<T> {
    fn drop(&mut self) {
        if let Some((inner, ticket)) = self.queued.take() {
            let mut state = inner.state.lock();
            let job = state.queue.cancel(ticket);
            inner.queue_changed(&mut state);
            // The lock is released first, because the job may own the last handle to the member,
            // and dropping that drops these readers.
            drop((state, job));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::sync::mpsc::channel;

    use futures_util::future::join_all;

    use super::*;

    #[test]
    fn connections_take_turns_without_being_polled_and_a_dropped_read_is_skipped() {
        let readers = Readers::new("test", 1, || ());
        let ((open, gate), (done, order)) = (channel::<()>(), channel());
        let _first = readers.run(Flow::default(), move || gate.recv());
        let [_a, b, _c, _x] = [(1, 'a'), (1, 'b'), (1, 'c'), (2, 'x')].map(|(connection, name)| {
            let done = done.clone();
            readers.run(Flow { user: 0, connection }, move || done.send(name))
        });
        drop((b, done, open));
        assert_eq!(order.iter().collect::<String>(), "axc");
    }

    #[test]
    fn reads_that_block_run_side_by_side() {
        let readers = Readers::new("test", 4, || ());
        let barrier = Arc::new(Barrier::new(4));
        let reads = (0..400).map(|_| {
            let barrier = barrier.clone();
            readers.run(Flow::default(), move || barrier.wait().is_leader())
        });
        let leaders = actix::System::new().block_on(join_all(reads));
        assert_eq!(leaders.into_iter().filter(|leads| *leads).count(), 100);
    }
}
