//! Limits the memory that clients tie up, and picks the connections to close when they hold too
//! much.
//!
//! Each connection has an [`Account`] for its requests and small replies, and each port has a
//! [`Budget`] for all its accounts. [`ConnectionLimits`] decides which connections must wait. If
//! others are waiting for a slow client's memory, that memory is moved to an overdraft, so that all
//! of them can proceed. A connection is closed only if others need its memory, and its client has
//! stalled, or is very slow while the overdraft is full.
//!
//! Open calls are limited too, because even an idle call costs memory. So are connections: at the
//! limit, idle connections are closed to make room.

mod account;
mod counter;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use metrics::{Counter, Gauge};
use parking_lot::Mutex;
use quorate_net::receive_window::WIDE_WINDOW;
use tokio::sync::{Notify, Semaphore};

pub use self::account::{Account, CallGuard, Charge, CloseMode};
use quorate_core::admission::{ConnectionLimits, Held, Pace};
use quorate_telemetry::metrics::Metrics;

use self::counter::Total;
use super::progress::{Direction, Progress};
use crate::scheduler::Pool;
use crate::socket::Addresses;

/// The maximum number of open calls across all clients, on a port with a low connection limit. A
/// call takes a few kilobytes.
pub const CALLS_MAX: usize = 1 << 15;
/// The number of open calls per allowed connection, on a port with a high connection limit.
pub const CALLS_PER_CONNECTION: usize = 2;
/// A connection with fewer open calls than this is never closed to admit other connections' calls.
const CALLS_BLAMED: usize = 1 << 10;

/// An account reports its byte count to the budget once the count has changed by this much.
const BYTES_GRAIN: usize = 64 << 10;
/// An account reports its open calls to the budget once their number has changed by this much.
const CALLS_GRAIN: usize = 64;
/// The minimum interval between two scans of all connections while too many calls are open.
const RELIEF_INTERVAL: Duration = Duration::from_millis(20);
/// The age at which a connection that has never made a call may be closed to make room for another.
const SILENT: Duration = Duration::from_secs(1);
/// The idle time after which a connection that has made calls may be closed to make room for
/// another.
const IDLE: Duration = Duration::from_secs(5);
/// A request waits this long before a client that still makes progress is disconnected for it.
const STARVED: Duration = Duration::from_secs(3);

/// The memory that all connections of a port may tie up.
pub struct Budget {
    limits: ConnectionLimits,
    requests: Total,
    replies: Total,
    replies_freed: Notify,
    long_requests: Pool,
    /// The pools whose memory a client frees by reading.
    response_pools: Vec<Pool>,
    /// The limit on the total overdraft of all pools. The lock is held while an overdraft grows.
    overdraft_max: Mutex<usize>,
    /// Limits the number of connections with wide HTTP/2 windows, which can send a large request
    /// before it is admitted.
    wide_windows: Arc<Semaphore>,
    used: Gauge,
    calls: Total,
    calls_max: usize,
    accounts: Mutex<BTreeMap<u64, Weak<Account>>>,
    next: AtomicU64,
    /// The time of the last scan of all connections.
    shed_at: AtomicU64,
    started: Instant,
    /// Whether the last scan found a connection to close for having too many calls.
    blames: AtomicBool,
    closed: Counter,
}

impl Budget {
    /// Creates a budget that limits bytes and open calls.
    pub fn new(bytes_max: usize, calls_max: usize, metrics: &Metrics) -> Arc<Self> {
        Self::with_pools(bytes_max, calls_max, Vec::new(), 0, metrics)
    }

    /// Creates a budget that also keeps slow clients from delaying the waiters of `response_pools`.
    pub fn with_pools(
        bytes_max: usize,
        calls_max: usize,
        response_pools: Vec<Pool>,
        overdraft_max: usize,
        metrics: &Metrics,
    ) -> Arc<Self> {
        let limits = ConnectionLimits::new(bytes_max);
        Arc::new(Budget {
            limits,
            requests: Total::default(),
            replies: Total::default(),
            replies_freed: Notify::new(),
            long_requests: Pool::new("requests", "connections", limits.long_requests),
            response_pools,
            overdraft_max: Mutex::new(overdraft_max),
            wide_windows: Arc::new(Semaphore::new(limits.long_requests / WIDE_WINDOW)),
            used: metrics.memory_used.with(&["connections"]),
            calls: Total::default(),
            calls_max,
            accounts: Mutex::default(),
            next: AtomicU64::new(0),
            shed_at: AtomicU64::new(0),
            started: Instant::now(),
            blames: AtomicBool::new(false),
            closed: metrics.connections_closed_for_room.clone(),
        })
    }

    /// Opens the account of a new connection. Its requests are never refused while it holds at most
    /// `assured` request bytes.
    pub fn open(self: &Arc<Self>, addresses: Option<Addresses>, assured: usize) -> Arc<Account> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let account = Arc::new(Account::new(self.clone(), id, addresses, assured));
        self.accounts.lock().insert(id, Arc::downgrade(&account));
        account
    }

    /// Returns the milliseconds since the budget was created.
    fn now(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    fn held(&self) -> Held {
        Held { requests: self.requests.get(), replies: self.replies.get() }
    }

    fn count_used(&self, change: isize) {
        if change != 0 {
            self.used.increment(change as f64);
        }
    }

    /// Whether other connections would benefit from closing `connection`, which holds `own`.
    fn needs_memory_of(&self, connection: u64, own: Held) -> bool {
        self.limits.is_needed(own, self.held())
            || self.pools().any(|(pool, _)| pool.is_blocked_by(connection))
            // All pools share the overdraft.
            || (self.pools().any(|(pool, _)| pool.has_overdraft(connection))
                && self.pools().any(|(pool, _)| pool.has_waiters()))
    }

    /// Returns each pool, with the direction in which a client must make progress to free the
    /// pool's memory.
    fn pools(&self) -> impl Iterator<Item = (&Pool, Direction)> {
        let responses = self.response_pools.iter().map(|pool| (pool, Direction::Response));
        responses.chain([(&self.long_requests, Direction::Request)])
    }

    /// Moves a slow connection's memory to the overdraft if others are waiting for that memory. If
    /// the connection must be closed instead, returns the direction in which it is slow.
    fn let_others_pass(&self, connection: u64, progress: &Progress) -> Option<Direction> {
        self.pools().find_map(|(pool, direction)| {
            let (held, waited) = pool.delay_by(connection)?;
            let pace = progress.pace(direction, held);
            if pace == Pace::KeepsUp || self.try_overdraw(pool, connection) {
                return None;
            }
            (pace == Pace::VerySlow && waited >= STARVED).then_some(direction)
        })
    }

    /// Moves the connection's memory in `pool` to the overdraft, or returns false if the overdraft
    /// is full. The last connection moved may exceed the limit, so that a single slow client always
    /// fits.
    fn try_overdraw(&self, pool: &Pool, connection: u64) -> bool {
        let limit = self.overdraft_max.lock();
        let has_room = self.pools().map(|(pool, _)| pool.overdraft()).sum::<usize>() < *limit;
        if has_room {
            pool.move_to_overdraft(connection);
        }
        has_room
    }

    /// Returns the accounts of all connections that have not been asked to close. References are
    /// dropped outside the lock, because dropping the last reference to an account takes the lock.
    fn staying(&self) -> Vec<Arc<Account>> {
        let accounts = self.accounts.lock();
        let all: Vec<_> = accounts.values().filter_map(Weak::upgrade).collect();
        drop(accounts);
        all.into_iter().filter(|account| account.stays()).collect()
    }

    /// Returns whether a scan of all connections is due and this thread has won the race to run it.
    fn may_look(&self, now: u64) -> bool {
        let last = self.shed_at.load(Ordering::Relaxed);
        u128::from(now.saturating_sub(last)) >= RELIEF_INTERVAL.as_millis()
            && self
                .shed_at
                .compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed)
                .is_ok()
    }

    /// Closes the connection with the most open calls, if it has too many. Returns whether there
    /// was such a connection.
    fn shed_calls(&self) -> bool {
        if !self.may_look(self.now()) {
            return self.blames.load(Ordering::Relaxed);
        }
        let staying = self.staying();
        let most = staying.iter().max_by_key(|account| account.calls.get());
        let most = most.filter(|account| account.calls.get() >= CALLS_BLAMED);
        self.blames.store(most.is_some(), Ordering::Relaxed);
        let Some(most) = most else { return false };
        self.closed.increment(1);
        tracing::warn!(
            remote = most.remote().map_or_else(String::new, |remote| remote.to_string()),
            calls = most.calls.get(),
            "closed the connection with most open calls, to make room for others"
        );
        most.ask_to_end(CloseMode::Now);
        true
    }

    /// Asks an idle connection to close, so that a new one can be accepted.
    pub fn make_room(&self) {
        let now = self.now();
        let idle = self.staying().into_iter().filter(|account| account.calls.get() == 0);
        let longest = idle
            .map(|account| {
                let since = now.saturating_sub(account.used_at.load(Ordering::Relaxed));
                (account.has_called.load(Ordering::Relaxed), since, account)
            })
            .filter(|(has_called, since, _)| {
                u128::from(*since) >= if *has_called { IDLE } else { SILENT }.as_millis()
            })
            .max_by_key(|(has_called, since, _)| (!has_called, *since));
        if let Some((has_called, _, account)) = longest {
            self.closed.increment(1);
            account.ask_to_end(if has_called { CloseMode::Gracefully } else { CloseMode::Now });
        }
    }
}

#[cfg(test)]
mod tests;
