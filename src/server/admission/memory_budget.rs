//! The memory that clients tie up, and which connections end when that is too much.
//!
//! Some memory is freed only when a client makes progress: a message that it has not sent to the end, a response that it
//! does not read. Each connection has an [`Account`] of such bytes, and the port has a [`Budget`] for all accounts. While
//! the sum is within the limit, no connection is restricted. Above the limit, calls that may read much wait, and
//! connections without progress are closed. Those that hold most for longest are closed first. A client that reads and
//! writes at a reasonable speed is never closed.
//!
//! Open calls are counted in the same way, since each costs some memory even if it is silent. So are connections: at
//! their limit, silent connections make room.
//!
//! An account reports only larger changes to its budget, so that a request does not write to memory that all threads
//! share.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use metrics::Counter;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::metrics::Metrics;
use crate::socket::Addresses;

/// Bytes that all clients together may tie up before the member closes connections.
pub const HELD_MAX: usize = 256 << 20;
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
/// Bytes that a client has to read or complete for its connection to count as making progress.
const MOVED_MIN: usize = 64 << 10;
/// How long a connection may hold bytes without progress before it may be closed.
const STALLED: Duration = Duration::from_secs(1);
/// The pause between two looks at all connections while they hold too much.
const RELIEF_INTERVAL: Duration = Duration::from_millis(20);
/// Age at which a connection without any call may be closed to make room for another.
const SILENT: Duration = Duration::from_secs(1);
/// Silence after which a connection with earlier calls may be closed to make room for another.
const IDLE: Duration = Duration::from_secs(5);
/// A connection within its share may start reads until the sum reaches this many times the limit.
const SHARED_FACTOR: usize = 4;
/// How long a call that may read much waits for room.
pub const CAPACITY_TIMEOUT: Duration = Duration::from_secs(5);

/// A sum that the budget knows up to less than a grain.
#[derive(Default)]
struct BatchedCounter {
    now: AtomicUsize,
    told: AtomicUsize,
}

impl BatchedCounter {
    /// Adds and answers the new sum.
    fn add(&self, by: usize, grain: usize, total: &AtomicUsize) -> usize {
        let now = self.now.fetch_add(by, Ordering::Relaxed) + by;
        self.tell(now, grain, total);
        now
    }

    fn sub(&self, by: usize, grain: usize, total: &AtomicUsize) -> usize {
        let now = self.now.fetch_sub(by, Ordering::Relaxed) - by;
        self.tell(now, grain, total);
        now
    }

    fn tell(&self, now: usize, grain: usize, total: &AtomicUsize) {
        let told = self.told.load(Ordering::Relaxed);
        if now.abs_diff(told) < grain {
            return;
        }
        // A thread that loses a race lets the winner report: the two sums are nearly equal.
        if self.told.compare_exchange(told, now, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
            match now >= told {
                true => total.fetch_add(now - told, Ordering::Relaxed),
                false => total.fetch_sub(told - now, Ordering::Relaxed),
            };
        }
    }

    fn close(&self, total: &AtomicUsize) {
        total.fetch_sub(self.told.swap(0, Ordering::Relaxed), Ordering::Relaxed);
    }

    fn get(&self) -> usize {
        self.now.load(Ordering::Relaxed)
    }
}

/// How a connection is to end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CloseMode {
    /// The connection ends at once, because its memory is needed.
    Now,
    /// The connection ends after the client got GOAWAY and the open calls have ended.
    Gracefully,
}

const STAYS: u8 = 0;
const ENDS_GRACEFULLY: u8 = 1;
const ENDS_NOW: u8 = 2;

/// The memory that a connection ties up.
pub struct Account {
    budget: Arc<Budget>,
    id: u64,
    /// The address of the other end, if it has any.
    remote: Option<SocketAddr>,
    local: Option<SocketAddr>,
    /// Bytes that the connection may hold without being restricted, even above the limit.
    share: usize,
    bytes: BatchedCounter,
    calls: BatchedCounter,
    /// Bytes released since `moved_at`.
    moved: AtomicUsize,
    /// Since when the connection holds bytes without progress, in milliseconds of the budget's clock.
    moved_at: AtomicU64,
    /// When the connection's last call began or ended, on the same clock. At first, when the connection was opened.
    used_at: AtomicU64,
    has_called: AtomicBool,
    end: AtomicU8,
    ending: Notify,
}

impl Account {
    /// The budget that this is a part of.
    pub fn budget(&self) -> &Arc<Budget> {
        &self.budget
    }

    /// The number of this connection.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The address of the other end, if it has any.
    pub fn remote(&self) -> Option<SocketAddr> {
        self.remote
    }

    /// The address of this end, if it has any.
    pub fn local(&self) -> Option<SocketAddr> {
        self.local
    }

    /// Bytes that the connection holds.
    #[cfg(test)]
    pub fn held(&self) -> usize {
        self.bytes.get()
    }

    /// Whether the connection holds more than its share.
    pub fn is_above_share(&self) -> bool {
        self.bytes.get() > self.share
    }

    /// Whether there is room for a call that may read much.
    pub fn has_capacity(&self) -> bool {
        let factor = if self.is_above_share() { 1 } else { SHARED_FACTOR };
        self.budget.bytes.load(Ordering::Relaxed) <= factor * self.budget.bytes_max
    }

    /// Waits until there is room for a call that may read much.
    ///
    /// # Errors
    /// If the other connections do not make room in time.
    pub fn wait_for_capacity(&self) -> impl Future<Output = Result<(), BudgetExceeded>> {
        self.capacity_within(CAPACITY_TIMEOUT)
    }

    /// As [`Account::wait_for_capacity`], for at most this time.
    ///
    /// # Errors
    /// If the other connections do not make room in time.
    pub async fn capacity_within(&self, patience: Duration) -> Result<(), BudgetExceeded> {
        let deadline = tokio::time::Instant::now() + patience;
        loop {
            if self.has_capacity() {
                return Ok(());
            }
            self.budget.shed();
            if tokio::time::Instant::now() >= deadline {
                return Err(BudgetExceeded);
            }
            tokio::time::sleep(RELIEF_INTERVAL).await;
        }
    }

    /// Holds `bytes` until the charge is dropped.
    pub fn hold(self: &Arc<Self>, bytes: usize) -> Charge {
        let mut charge = Charge { account: self.clone(), bytes: 0 };
        charge.set(bytes);
        charge
    }

    /// Opens a call. `None` if there are too many calls.
    pub fn call(self: &Arc<Self>) -> Option<CallGuard> {
        let budget = &self.budget;
        if budget.calls.load(Ordering::Relaxed) >= budget.calls_max && !budget.shed_calls() {
            return None;
        }
        self.calls.add(1, CALLS_GRAIN, &budget.calls);
        self.has_called.store(true, Ordering::Relaxed);
        Some(CallGuard(self.clone()))
    }

    fn add(&self, bytes: usize) {
        let now = self.bytes.add(bytes, BYTES_GRAIN, &self.budget.bytes);
        if now == bytes {
            self.restart_clock();
        }
        if self.budget.is_exceeded() {
            self.budget.shed();
        }
    }

    fn sub(&self, bytes: usize) {
        let now = self.bytes.sub(bytes, BYTES_GRAIN, &self.budget.bytes);
        if now > 0 && self.moved.fetch_add(bytes, Ordering::Relaxed) + bytes >= MOVED_MIN {
            self.restart_clock();
        }
    }

    fn restart_clock(&self) {
        self.moved.store(0, Ordering::Relaxed);
        self.moved_at.store(self.budget.now(), Ordering::Relaxed);
    }

    /// Waits until this connection is asked to end.
    pub async fn ended(&self) -> CloseMode {
        loop {
            match self.end.load(Ordering::Acquire) {
                STAYS => self.ending.notified().await,
                ENDS_NOW => return CloseMode::Now,
                _ => return CloseMode::Gracefully,
            }
        }
    }

    /// Waits until this connection has to end at once, even if it was asked to end gracefully before.
    pub async fn ended_now(&self) {
        while self.end.load(Ordering::Acquire) != ENDS_NOW {
            self.ending.notified().await;
        }
    }

    /// About `time`, a tenth more or less, so that connections which began together do not end together.
    pub fn spread(&self, time: Duration) -> Duration {
        // Fibonacci hashing: consecutive numbers come out far apart.
        let part = (self.id.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as f64 / f64::from(u32::MAX);
        time.mul_f64(0.9 + part / 5.0)
    }

    fn ask_to_end(&self, end: CloseMode) {
        let end = match end {
            CloseMode::Now => ENDS_NOW,
            CloseMode::Gracefully => ENDS_GRACEFULLY,
        };
        if self.end.fetch_max(end, Ordering::AcqRel) < end {
            self.ending.notify_one();
        }
    }

    fn stays(&self) -> bool {
        self.end.load(Ordering::Acquire) == STAYS
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.bytes.close(&self.budget.bytes);
        self.calls.close(&self.budget.calls);
        self.budget.accounts.lock().remove(&self.id);
    }
}

/// Bytes held on an account.
pub struct Charge {
    account: Arc<Account>,
    bytes: usize,
}

impl Charge {
    /// Changes the charge to `bytes`.
    pub fn set(&mut self, bytes: usize) {
        match bytes >= self.bytes {
            true if bytes == self.bytes => {}
            true => self.account.add(bytes - self.bytes),
            false => self.account.sub(self.bytes - bytes),
        }
        self.bytes = bytes;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// A call that is open.
pub struct CallGuard(Arc<Account>);

impl Drop for CallGuard {
    fn drop(&mut self) {
        let Account { calls, budget, used_at, .. } = &*self.0;
        if calls.sub(1, CALLS_GRAIN, &budget.calls) == 0 {
            used_at.store(budget.now(), Ordering::Relaxed);
        }
    }
}

/// The memory that all connections of a port may tie up.
pub struct Budget {
    bytes: AtomicUsize,
    bytes_max: usize,
    calls: AtomicUsize,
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
        Arc::new(Budget {
            bytes: AtomicUsize::new(0),
            bytes_max,
            calls: AtomicUsize::new(0),
            calls_max,
            accounts: Mutex::default(),
            next: AtomicU64::new(0),
            shed_at: AtomicU64::new(0),
            started: Instant::now(),
            blames: AtomicBool::new(false),
            closed: metrics.connections_closed_for_room.clone(),
        })
    }

    /// The account of a new connection, which may hold `share` bytes and go on when all together hold
    /// too much: more than a single request has.
    pub fn open(self: &Arc<Self>, addresses: Option<Addresses>, share: usize) -> Arc<Account> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let now = self.now();
        let account = Arc::new(Account {
            budget: self.clone(),
            id,
            remote: addresses.map(|it| it.remote),
            local: addresses.map(|it| it.local),
            share,
            bytes: BatchedCounter::default(),
            calls: BatchedCounter::default(),
            moved: AtomicUsize::new(0),
            moved_at: AtomicU64::new(now),
            used_at: AtomicU64::new(now),
            has_called: AtomicBool::new(false),
            end: AtomicU8::new(STAYS),
            ending: Notify::new(),
        });
        self.accounts.lock().insert(id, Arc::downgrade(&account));
        account
    }

    /// Milliseconds since the budget began.
    fn now(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Whether the connections hold more than the limit.
    pub fn is_exceeded(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > self.bytes_max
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

    /// Closes as many connections without progress as it takes.
    pub fn shed(&self) {
        let now = self.now();
        if !self.is_exceeded() || !self.may_look(now) {
            return;
        }
        let mut excess = self.bytes.load(Ordering::Relaxed).saturating_sub(self.bytes_max / 4 * 3);
        let mut stalled: Vec<_> = self
            .staying()
            .into_iter()
            .map(|account| {
                let since = now.saturating_sub(account.moved_at.load(Ordering::Relaxed));
                (account.bytes.get(), since, account)
            })
            .filter(|(held, since, _)| *held > 0 && u128::from(*since) >= STALLED.as_millis())
            .collect();
        stalled
            .sort_by_key(|(held, since, _)| std::cmp::Reverse(*held as u128 * u128::from(*since)));
        for (held, since, account) in stalled {
            if excess == 0 {
                break;
            }
            excess = excess.saturating_sub(held);
            self.closed.increment(1);
            tracing::warn!(
                remote = account.remote.map_or_else(String::new, |remote| remote.to_string()),
                "held-bytes" = held,
                "stalled-ms" = since,
                "closed a connection whose client neither reads nor finishes what it sends, to make \
                 room for others"
            );
            account.ask_to_end(CloseMode::Now);
        }
    }

    /// Closes the connection with most open calls; answers whether a connection had too many.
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
            remote = most.remote.map_or_else(String::new, |remote| remote.to_string()),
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

/// There is no room for the result of a call.
#[derive(Debug)]
pub struct BudgetExceeded;

#[cfg(test)]
mod tests {
    use super::*;

    fn budget(bytes_max: usize, calls_max: usize) -> Arc<Budget> {
        Budget::new(bytes_max, calls_max, &Metrics::new())
    }

    fn end(account: &Account) -> u8 {
        account.end.load(Ordering::Acquire)
    }

    /// A budget whose clock has run for a while.
    fn later(budget: &mut Arc<Budget>) {
        let budget = Arc::get_mut(budget).expect("nobody else has it yet");
        budget.started -= Duration::from_secs(10);
    }

    #[test]
    fn what_is_held_is_known_but_for_a_grain_and_is_let_go() {
        let budget = budget(1 << 30, 10);
        let account = budget.open(None, 1 << 20);
        let mut charge = account.hold(BYTES_GRAIN - 1);
        assert_eq!(budget.bytes.load(Ordering::Relaxed), 0);
        charge.set(3 * BYTES_GRAIN);
        assert_eq!(budget.bytes.load(Ordering::Relaxed), 3 * BYTES_GRAIN);
        let second = account.hold(5);
        charge.set(2 * BYTES_GRAIN);
        assert_eq!(account.bytes.get(), 2 * BYTES_GRAIN + 5);
        drop((charge, second));
        assert_eq!(account.bytes.get(), 0);
        drop(account);
        assert_eq!(budget.bytes.load(Ordering::Relaxed), 0);
        assert!(budget.accounts.lock().is_empty());
    }

    #[test]
    fn who_holds_most_for_longest_goes_first_and_who_moves_stays() {
        let mut budget = budget(100 << 20, 10);
        later(&mut budget);
        let [moving, small, large, young] = [0; 4].map(|_| budget.open(None, 1 << 20));
        let charges = [
            moving.hold(40 << 20),
            small.hold(1 << 20),
            large.hold(30 << 20),
            young.hold(20 << 20),
        ];
        for (account, time) in [(&small, 9), (&large, 8), (&young, 0), (&moving, 0)] {
            account.moved_at.store(budget.now() - time * 1000, Ordering::Relaxed);
        }
        budget.shed();
        assert!([&moving, &small, &large, &young].iter().all(|account| account.stays()));
        let more = moving.hold(20 << 20);
        assert!(budget.is_exceeded());
        budget.shed_at.store(0, Ordering::Relaxed);
        budget.shed();
        let ends = [&moving, &small, &large, &young].map(|account| end(account));
        // Closing the large connection does not free a quarter of the room, so the small connection, which has not
        // moved either, ends too.
        assert_eq!(ends, [STAYS, ENDS_NOW, ENDS_NOW, STAYS]);
        drop((charges, more));
    }

    #[test]
    fn letting_go_of_much_is_moving_and_of_little_is_not() {
        let mut budget = budget(1 << 30, 10);
        later(&mut budget);
        let account = budget.open(None, 1 << 20);
        let mut charge = account.hold(1 << 20);
        account.moved_at.store(0, Ordering::Relaxed);
        charge.set((1 << 20) - 100);
        assert_eq!(account.moved_at.load(Ordering::Relaxed), 0);
        charge.set(1 << 19);
        assert!(account.moved_at.load(Ordering::Relaxed) > 0);
    }

    #[test]
    fn too_many_calls_are_refused_unless_one_connection_is_to_blame() {
        let budget = budget(1 << 30, CALLS_BLAMED);
        let accounts: Vec<_> =
            (0..CALLS_BLAMED / CALLS_GRAIN).map(|_| budget.open(None, 1)).collect();
        let open = |account: &Arc<Account>, count: usize| {
            (0..count).map(|_| account.call()).collect::<Option<Vec<_>>>()
        };
        let calls: Vec<_> =
            accounts.iter().map(|account| open(account, CALLS_GRAIN).expect("room")).collect();
        std::thread::sleep(2 * RELIEF_INTERVAL);
        assert!(accounts[0].call().is_none(), "all have as many: nobody is to blame");
        drop(calls);
        let greedy = open(&accounts[1], CALLS_BLAMED).expect("there is room again");
        std::thread::sleep(2 * RELIEF_INTERVAL);
        assert!(accounts[0].call().is_some());
        assert_eq!((end(&accounts[0]), end(&accounts[1])), (STAYS, ENDS_NOW));
        drop(greedy);
    }

    #[test]
    fn the_longest_silent_makes_room_before_the_longest_idle() {
        let mut budget = budget(1 << 30, 10);
        later(&mut budget);
        let [busy, idle, silent, new] = [0; 4].map(|_| budget.open(None, 1));
        let call = busy.call().expect("there is room");
        drop(idle.call());
        for (account, age) in [(&busy, 9000), (&idle, 8000), (&silent, 2000), (&new, 10)] {
            account.used_at.store(budget.now() - age, Ordering::Relaxed);
        }
        budget.make_room();
        assert_eq!([&busy, &idle, &silent, &new].map(|a| end(a)), [STAYS, STAYS, ENDS_NOW, STAYS]);
        budget.make_room();
        assert_eq!(end(&idle), ENDS_GRACEFULLY);
        budget.make_room();
        assert_eq!([&busy, &new].map(|a| end(a)), [STAYS, STAYS]);
        drop(call);
    }

    #[test]
    fn ages_are_spread_by_a_tenth() {
        let budget = budget(1 << 30, 10);
        let ages: Vec<_> = (0..100)
            .map(|_| budget.open(None, 1).spread(Duration::from_secs(100)).as_secs())
            .collect();
        assert!(ages.iter().all(|age| (90..=110).contains(age)), "{ages:?}");
        assert!(ages.iter().any(|age| *age < 95) && ages.iter().any(|age| *age > 105), "{ages:?}");
    }
}
