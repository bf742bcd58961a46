//! Avoids needless polls of a future that shares a task with a busy one.
//!
//! Each request wakes the task of its connection. That task also waits for the rare events that
//! close the connection, and polling all of them on each request would cost more than a key lookup.
//! So a [`PollIfWoken`] polls its inner future only after that future's own waker has fired.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Wake, Waker};

/// A future that is polled only after it was woken. It has to stay in the task that polls it first.
pub struct PollIfWoken<F> {
    future: F,
    flag: Arc<WakeFlag>,
}

/// A waker that wakes the task, and records that the wake-up was for the inner future.
struct WakeFlag {
    is_set: AtomicBool,
    /// The task's waker, which is never removed. The task may see the flag before the thread that
    /// set it calls the waker. If that thread took the waker out then, the next wake-up would be
    /// lost.
    task: OnceLock<Waker>,
}

impl Default for WakeFlag {
    /// Starts with the flag set, so that the first poll reaches the inner future.
    fn default() -> Self {
        WakeFlag { is_set: AtomicBool::new(true), task: OnceLock::new() }
    }
}

impl WakeFlag {
    /// Clears the flag, and returns whether it was set. The first call registers the task of `cx`.
    fn take(&self, cx: &Context<'_>) -> bool {
        if !self.is_set.load(Ordering::Relaxed) {
            return false;
        }
        self.task.get_or_init(|| cx.waker().clone());
        // A wake-up after this swap wakes the task again. The following poll handles all earlier
        // ones.
        self.is_set.swap(false, Ordering::AcqRel);
        true
    }
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_set.store(true, Ordering::Release);
        if let Some(task) = self.task.get() {
            task.wake_by_ref();
        }
    }
}

impl<F: Future + Unpin> PollIfWoken<F> {
    /// Wraps `future`. The first poll always reaches it.
    pub fn new(future: F) -> Self {
        PollIfWoken { future, flag: Arc::default() }
    }
}

impl<F: Future + Unpin> Future for PollIfWoken<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let PollIfWoken { future, flag } = &mut *self;
        if !flag.take(cx) {
            return Poll::Pending;
        }
        let waker = Waker::from(flag.clone());
        Pin::new(future).poll(&mut Context::from_waker(&waker))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::poll_fn;
    use std::thread;
    use std::time::{Duration, Instant};

    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn a_future_aside_is_polled_when_it_was_woken() {
        let (sender, mut numbers) = mpsc::unbounded_channel::<u32>();
        let polls = Cell::new(0);
        let sum = std::pin::pin!(async {
            let mut sum = 0;
            while sum < 3 {
                sum += poll_fn(|cx| {
                    polls.set(polls.get() + 1);
                    numbers.poll_recv(cx)
                })
                .await
                .expect("a number");
            }
            sum
        });
        let mut sum = PollIfWoken::new(sum);
        let mut poll = async || poll_fn(|cx| Poll::Ready(Pin::new(&mut sum).poll(cx))).await;
        for _ in 0..10 {
            assert!(poll().await.is_pending());
        }
        assert_eq!(polls.get(), 1);
        sender.send(1).unwrap();
        assert!(poll().await.is_pending());
        // The future was polled twice more: once to receive the number, and once to wait for the
        // next.
        assert_eq!(polls.get(), 3);
        sender.send(2).unwrap();
        assert_eq!(poll().await, Poll::Ready(3));
    }

    #[tokio::test]
    async fn a_task_wakes_for_what_is_aside() {
        let (sender, mut told) = mpsc::unbounded_channel::<()>();
        let waiting = tokio::spawn(async move {
            for _ in 0..100 {
                PollIfWoken::new(std::pin::pin!(told.recv())).await.expect("a word");
            }
        });
        for _ in 0..100 {
            sender.send(()).unwrap();
            tokio::task::yield_now().await;
        }
        waiting.await.unwrap();
    }

    #[derive(Default)]
    struct Task {
        is_woken: AtomicBool,
    }

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.is_woken.store(true, Ordering::Release);
        }
    }

    impl Task {
        /// Waits until the task is woken. Returns false on a timeout.
        fn sleep(&self) -> bool {
            let since = Instant::now();
            while !self.is_woken.swap(false, Ordering::AcqRel) {
                if since.elapsed() > Duration::from_secs(20) {
                    return false;
                }
                thread::yield_now();
            }
            true
        }
    }

    #[test]
    fn another_thread_wakes_a_task_however_busy_it_was() {
        let (task, flag) = (Arc::new(Task::default()), Arc::new(WakeFlag::default()));
        let waker = Waker::from(task.clone());
        let cx = Context::from_waker(&waker);
        let (has_ended, started) = (AtomicBool::new(false), Instant::now());
        let mut is_woken = true;
        thread::scope(|scope| {
            scope.spawn(|| {
                while !has_ended.load(Ordering::Relaxed) {
                    flag.wake_by_ref();
                    thread::yield_now();
                }
            });
            while is_woken && started.elapsed() < Duration::from_millis(200) {
                // Other events wake the task too, so it sometimes sees the flag before the waker is
                // called.
                for _ in 0..100 {
                    flag.take(&cx);
                }
                is_woken = task.sleep();
            }
            has_ended.store(true, Ordering::Relaxed);
        });
        assert!(is_woken, "a wake-up was lost");
    }
}
