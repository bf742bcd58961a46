//! The memory that clients tie up, and which connections end when that is too much.
//!
//! Each connection has an [`Account`] of its requests and small replies, and the port has a [`Budget`] for all accounts.
//! [`ConnectionLimits`] decides who waits. If others wait for the memory of a slow client, that memory moves to an
//! overdraft, and both go on. A connection is closed only if others need its memory, and its client has stalled, or is
//! very slow while the overdraft is full.
//!
//! Open calls are counted too, since each costs some memory even if it is silent. So are connections: at their limit,
//! silent connections make room.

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

/// Open calls that all clients together may have on a port for few connections. A call takes a few kilobytes.
pub const CALLS_MAX: usize = 1 << 15;
/// Open calls for each allowed connection, on a port for many connections.
pub const CALLS_PER_CONNECTION: usize = 2;
/// A connection with fewer open calls is not closed to make room for the calls of others.
const CALLS_BLAMED: usize = 1 << 10;

/// Bytes by which an account's sum has to change before the account reports it to its budget.
const BYTES_GRAIN: usize = 64 << 10;
/// Open calls by which an account's sum has to change before the account reports it.
const CALLS_GRAIN: usize = 64;
/// The pause between two looks at all connections while they have too many calls.
const RELIEF_INTERVAL: Duration = Duration::from_millis(20);
/// Age at which a connection without any call may be closed to make room for another.
const SILENT: Duration = Duration::from_secs(1);
/// Silence after which a connection with earlier calls may be closed to make room for another.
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
    /// The limit for the overdrafts of all pools. It is locked while one of them grows.
    overdraft_max: Mutex<usize>,
    /// Bounds the connections that may send a large request unasked.
    wide_windows: Arc<Semaphore>,
    used: Gauge,
    calls: Total,
    calls_max: usize,
    accounts: Mutex<BTreeMap<u64, Weak<Account>>>,
    next: AtomicU64,
    /// The time of the last look at all connections.
    shed_at: AtomicU64,
    started: Instant,
    /// Whether the last look at the calls found a connection to close.
    blames: AtomicBool,
    closed: Counter,
}

impl Budget {
    /// A budget for bytes and open calls.
    pub fn new(bytes_max: usize, calls_max: usize, metrics: &Metrics) -> Arc<Self> {
        Self::with_pools(bytes_max, calls_max, Vec::new(), 0, metrics)
    }

    /// A budget that also keeps slow clients from delaying the waiters of `response_pools`.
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

    /// The account of a new connection. No request is refused while it has at most `assured` bytes of them.
    pub fn open(self: &Arc<Self>, addresses: Option<Addresses>, assured: usize) -> Arc<Account> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let account = Arc::new(Account::new(self.clone(), id, addresses, assured));
        self.accounts.lock().insert(id, Arc::downgrade(&account));
        account
    }

    /// Milliseconds since the budget began.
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

    /// Whether others would gain from the end of a connection that holds `own`.
    fn needs_memory_of(&self, connection: u64, own: Held) -> bool {
        self.limits.is_needed(own, self.held())
            || self.pools().any(|(pool, _)| pool.is_blocked_by(connection))
            // All pools share the overdraft.
            || (self.pools().any(|(pool, _)| pool.has_overdraft(connection))
                && self.pools().any(|(pool, _)| pool.has_waiters()))
    }

    /// Each pool, with the direction in which a client's progress frees it.
    fn pools(&self) -> impl Iterator<Item = (&Pool, Direction)> {
        let responses = self.response_pools.iter().map(|pool| (pool, Direction::Response));
        responses.chain([(&self.long_requests, Direction::Request)])
    }

    /// Moves memory of a connection to the overdraft, if others wait for it and its client is slow. If the connection has
    /// to end instead, returns the direction in which it is slow.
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

    /// The last connection may exceed the limit, so that a single slow client always fits.
    fn try_overdraw(&self, pool: &Pool, connection: u64) -> bool {
        let limit = self.overdraft_max.lock();
        let has_room = self.pools().map(|(pool, _)| pool.overdraft()).sum::<usize>() < *limit;
        if has_room {
            pool.move_to_overdraft(connection);
        }
        has_room
    }

    /// The accounts of all connections that are not to end. The references are dropped outside of the lock, because
    /// the last owner of an account takes the lock.
    fn staying(&self) -> Vec<Arc<Account>> {
        let accounts = self.accounts.lock();
        let all: Vec<_> = accounts.values().filter_map(Weak::upgrade).collect();
        drop(accounts);
        all.into_iter().filter(|account| account.stays()).collect()
    }

    /// Whether all connections are to be looked at again, by this thread.
    fn may_look(&self, now: u64) -> bool {
        let last = self.shed_at.load(Ordering::Relaxed);
        u128::from(now.saturating_sub(last)) >= RELIEF_INTERVAL.as_millis()
            && self
                .shed_at
                .compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed)
                .is_ok()
    }

    /// Closes the connection with most open calls; returns whether a connection had too many.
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

    /// Asks a silent connection to end, so that another can be accepted.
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
