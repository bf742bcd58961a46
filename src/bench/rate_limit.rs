//! Decides when a client may send its next request.
//!
//! In a closed loop, a client sends a request when it has the previous response. So a slow server
//! gets fewer requests, and a stall that would delay many users is measured by only one request per
//! client.
//!
//! In an open loop (a fixed rate), every request is due at a set time, whatever the server does.
//! Its latency counts from that time, even if no client was free to send it, which avoids
//! coordinated omission. A server that cannot keep up shows higher latencies, and unsent requests
//! at the end.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

/// The permission to send a request.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    /// Position in the run's sequence of requests, from 0.
    pub number: u64,
    /// The time from which latency counts: when the ticket was taken, or in an open loop when the
    /// request was due.
    pub start: Instant,
}

/// The settings that all threads of a slice share.
#[derive(Clone, Debug)]
pub struct Slice {
    /// The first request number of this slice. Earlier slices used the lower numbers.
    pub base: u64,
    /// The number of requests in this slice, or `u64::MAX` if only time limits it.
    pub count: u64,
    pub start: Instant,
    /// No request is sent after this time.
    pub deadline: Option<Instant>,
    /// Requests per second over all threads. `None` for a closed loop.
    pub rate: Option<f64>,
    /// The number of tickets issued so far. Only used in a closed loop.
    pub taken: Arc<AtomicU64>,
    /// Set when the run has failed, which stops all clients.
    pub stop: Arc<AtomicBool>,
}

impl Slice {
    fn over(&self, now: Instant) -> bool {
        self.stop.load(Ordering::Relaxed) || self.deadline.is_some_and(|deadline| now >= deadline)
    }

    /// The time at which request `number` of an open loop is due.
    fn due(&self, number: u64, rate: f64) -> Instant {
        self.start + Duration::from_secs_f64(number as f64 / rate)
    }
}

/// Issues the tickets for one thread during one slice.
pub struct TicketSource {
    slice: Slice,
    paced: Option<RateSchedule>,
    given: Cell<u64>,
}

struct RateSchedule {
    rate: f64,
    /// This thread sends every `threads`-th request, starting with request `thread`.
    thread: u64,
    threads: u64,
    next: Cell<u64>,
    /// A permit for each request that is due and not taken.
    permits: Semaphore,
}

impl RateSchedule {
    fn number(&self, turn: u64) -> u64 {
        turn.saturating_mul(self.threads).saturating_add(self.thread)
    }
}

impl TicketSource {
    /// Creates the ticket source for thread number `thread` out of `threads`.
    pub fn new(slice: Slice, thread: usize, threads: usize) -> Self {
        let paced = slice.rate.map(|rate| RateSchedule {
            rate,
            thread: thread as u64,
            threads: threads as u64,
            next: Cell::new(0),
            permits: Semaphore::new(0),
        });
        TicketSource { slice, paced, given: Cell::new(0) }
    }

    /// Waits for the next ticket. Returns `None` when the slice is over.
    pub async fn take(&self) -> Option<Ticket> {
        let ticket = match &self.paced {
            None => {
                let start = Instant::now();
                // A slice without a request would have no result, so the first may be late.
                let is_first = self.slice.taken.load(Ordering::Relaxed) == 0
                    && !self.slice.stop.load(Ordering::Relaxed);
                if self.slice.over(start) && !is_first {
                    return None;
                }
                let number = self.slice.taken.fetch_add(1, Ordering::Relaxed);
                (number < self.slice.count).then_some(Ticket { number, start })?
            }
            Some(paced) => {
                paced.permits.acquire().await.expect("the semaphore is never closed").forget();
                let turn = paced.next.get();
                let number = paced.number(turn);
                if number >= self.slice.count || self.slice.over(Instant::now()) {
                    return None;
                }
                paced.next.set(turn + 1);
                Ticket { number, start: self.slice.due(number, paced.rate) }
            }
        };
        self.given.set(self.given.get() + 1);
        Some(Ticket { number: self.slice.base + ticket.number, ..ticket })
    }

    /// Releases tickets as they become due, and at the end wakes all `clients` of the thread so
    /// that they can finish. Must run concurrently with the clients. Returns at once in a closed
    /// loop.
    ///
    /// # Errors
    /// If the timer cannot be created or set.
    pub async fn feed(&self, clients: usize) -> std::io::Result<()> {
        let Some(paced) = &self.paced else { return Ok(()) };
        let result = self.feed_due(paced).await;
        paced.permits.add_permits(clients);
        result
    }

    async fn feed_due(&self, paced: &RateSchedule) -> std::io::Result<()> {
        let alarm = PreciseTimer::new()?;
        let mut turn = 0;
        while paced.number(turn) < self.slice.count {
            alarm.wait_until(self.slice.due(paced.number(turn), paced.rate)).await?;
            let now = Instant::now();
            if self.slice.over(now) {
                break;
            }
            let first = turn;
            while paced.number(turn) < self.slice.count
                && self.slice.due(paced.number(turn), paced.rate) <= now
            {
                turn += 1;
            }
            paced.permits.add_permits((turn - first) as usize);
        }
        Ok(())
    }

    /// Returns how many of this thread's requests were due but not sent. Always 0 in a closed loop.
    pub fn unsent(&self) -> u64 {
        let Some(paced) = &self.paced else { return 0 };
        let due = self.slice.count.saturating_sub(paced.thread).div_ceil(paced.threads);
        due - self.given.get()
    }
}

/// A timer that is accurate to about 50 us, whereas the runtime's timer has a resolution of 1 ms.
struct PreciseTimer {
    timer: tokio::io::unix::AsyncFd<timer::Timer>,
}

mod timer {
    use std::os::fd::{AsFd, AsRawFd, RawFd};

    use nix::sys::timerfd::TimerFd;

    /// A timerfd, which becomes readable when it expires.
    pub struct Timer(pub TimerFd);

    impl AsRawFd for Timer {
        fn as_raw_fd(&self) -> RawFd {
            self.0.as_fd().as_raw_fd()
        }
    }
}

impl PreciseTimer {
    fn new() -> std::io::Result<Self> {
        use nix::sys::timerfd::{ClockId, TimerFd, TimerFlags};
        let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
        let timer = timer::Timer(TimerFd::new(ClockId::CLOCK_MONOTONIC, flags)?);
        // SAFETY: the timer owns its descriptor, which is neither replaced nor closed while it is
        // registered.
        let timer = unsafe { tokio::io::unix::AsyncFd::register(timer) }?;
        Ok(PreciseTimer { timer })
    }

    async fn wait_until(&self, due: Instant) -> std::io::Result<()> {
        use nix::sys::timerfd::{Expiration, TimerSetTimeFlags};
        loop {
            let wait = due.saturating_duration_since(Instant::now());
            if wait.is_zero() {
                return Ok(());
            }
            let once = Expiration::OneShot(wait.into());
            self.timer.get_ref().0.set(once, TimerSetTimeFlags::empty())?;
            let mut guard = self.timer.readable().await?;
            // `wait` reads the number of expirations. After a stale wake-up from the previous
            // setting there are none, and the loop sets the timer again.
            if let Ok(read) = guard.try_io(|timer| Ok(timer.get_ref().0.wait()?)) {
                read?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slice(count: u64, rate: Option<f64>, deadline: Option<Duration>) -> Slice {
        let start = Instant::now();
        Slice {
            base: 100,
            count,
            start,
            deadline: deadline.map(|deadline| start + deadline),
            rate,
            taken: Arc::default(),
            stop: Arc::default(),
        }
    }

    fn on_runtime<T>(work: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
    }

    #[test]
    fn a_closed_loop_gives_out_each_number_once_over_all_threads() {
        let slice = slice(3, None, None);
        let (a, b) = (TicketSource::new(slice.clone(), 0, 2), TicketSource::new(slice, 1, 2));
        on_runtime(async {
            let numbers =
                [a.take().await, b.take().await, a.take().await].map(|t| t.unwrap().number);
            assert_eq!(numbers, [100, 101, 102]);
            assert!(a.take().await.is_none() && b.take().await.is_none());
        });
        assert_eq!(a.unsent() + b.unsent(), 0);
    }

    #[test]
    fn a_closed_loop_that_begins_after_its_deadline_sends_one_request() {
        let supply = TicketSource::new(slice(3, None, Some(Duration::ZERO)), 0, 1);
        on_runtime(async {
            assert!(supply.take().await.is_some() && supply.take().await.is_none());
        });
    }

    #[test]
    fn an_open_loop_dates_requests_by_their_rate_however_late_they_are_taken() {
        let slice = slice(5, Some(1000.0), None);
        let start = slice.start;
        let supply = TicketSource::new(slice, 1, 2);
        on_runtime(async {
            supply.feed(1).await.unwrap();
            for number in [1, 3] {
                let ticket = supply.take().await.unwrap();
                assert_eq!(ticket.number, 100 + number);
                assert_eq!(ticket.start, start + Duration::from_millis(number));
            }
            assert!(supply.take().await.is_none());
        });
        assert_eq!(supply.unsent(), 0);
    }

    #[test]
    fn no_ticket_comes_before_it_is_due() {
        let slice = slice(20, Some(2000.0), None);
        let supply = TicketSource::new(slice, 0, 1);
        on_runtime(async {
            let client = async {
                while let Some(ticket) = supply.take().await {
                    assert!(ticket.start <= Instant::now());
                }
            };
            let (fed, ()) = tokio::join!(supply.feed(1), client);
            fed.unwrap();
        });
        assert_eq!(supply.unsent(), 0);
    }

    #[test]
    fn what_is_due_at_the_deadline_and_not_sent_is_counted() {
        let supply =
            TicketSource::new(slice(10, Some(10_000.0), Some(Duration::from_millis(1))), 0, 1);
        on_runtime(async {
            // No client takes a ticket while requests fall due. After the deadline, no ticket is
            // given out.
            supply.feed(1).await.unwrap();
            PreciseTimer::new().unwrap().wait_until(supply.slice.deadline.unwrap()).await.unwrap();
            assert!(supply.take().await.is_none());
        });
        assert_eq!(supply.unsent(), 10);
    }
}
