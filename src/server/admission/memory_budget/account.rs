//! Tracks the memory and the open calls of one connection.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_core::admission::top::{Labels, Name};
use quorate_core::admission::{ConnectionLimits, Flow, HELD_LITTLE, Held};
use tokio::sync::{Mutex, Notify, OwnedSemaphorePermit};

use super::counter::BatchedCounter;
use super::{BYTES_GRAIN, Budget, CALLS_GRAIN};
use crate::admission::progress::{Direction, Progress};
use crate::admission::send_turns::SendTurns;
use crate::audit::Client;
use crate::scheduler::Reservation;
use crate::socket::Addresses;
use crate::state::proof::NewLogins;

/// How a connection is to be closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CloseMode {
    /// Close at once, because the connection's memory is needed.
    Now,
    /// Send GOAWAY, and close once the open calls have finished.
    Gracefully,
}

pub(super) const STAYS: u8 = 0;
pub(super) const ENDS_GRACEFULLY: u8 = 1;
pub(super) const ENDS_NOW: u8 = 2;

/// The memory that a connection ties up.
pub struct Account {
    budget: Arc<Budget>,
    id: u64,
    addresses: Option<Addresses>,
    pub(crate) labels: OnceLock<Labels>,
    /// The first user that has authenticated on the connection.
    user: OnceLock<Name>,
    pub(crate) client: OnceLock<Client>,
    /// Set once the connection has a watch that could wait for a new login.
    pub(crate) new_logins: OnceLock<Arc<NewLogins>>,
    /// Requests are never refused while the connection holds at most this many request bytes.
    assured: usize,
    requests: BatchedCounter<BYTES_GRAIN>,
    replies: BatchedCounter<BYTES_GRAIN>,
    /// Keeps the calls in [`Account::wait_for_capacity`] in order.
    capacity_queue: Mutex<()>,
    pub(crate) progress: Arc<Progress>,
    pub(crate) send_turns: SendTurns,
    pub(super) calls: BatchedCounter<CALLS_GRAIN>,
    /// When the connection was opened or its last call ended, in milliseconds of the budget's
    /// clock.
    pub(super) used_at: AtomicU64,
    pub(super) has_called: AtomicBool,
    has_long_request: AtomicBool,
    pub(super) end: AtomicU8,
    ending: Notify,
}

impl Account {
    pub(super) fn new(
        budget: Arc<Budget>,
        id: u64,
        addresses: Option<Addresses>,
        assured: usize,
    ) -> Self {
        Account {
            used_at: AtomicU64::new(budget.now()),
            budget,
            id,
            addresses,
            labels: OnceLock::new(),
            user: OnceLock::new(),
            client: OnceLock::new(),
            new_logins: OnceLock::new(),
            assured,
            requests: BatchedCounter::default(),
            replies: BatchedCounter::default(),
            capacity_queue: Mutex::default(),
            progress: Arc::default(),
            send_turns: SendTurns::default(),
            calls: BatchedCounter::default(),
            has_called: AtomicBool::new(false),
            has_long_request: AtomicBool::new(false),
            end: AtomicU8::new(STAYS),
            ending: Notify::new(),
        }
    }

    /// Returns the ID of this connection.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns the remote address, if the connection has one.
    pub fn remote(&self) -> Option<SocketAddr> {
        self.addresses.map(|addresses| addresses.remote)
    }

    /// Returns the local address, if the connection has one.
    pub fn local(&self) -> Option<SocketAddr> {
        self.addresses.map(|addresses| addresses.local)
    }

    /// Attributes the connection to `user`, unless it is already attributed to a user.
    pub fn note_user(&self, user: Option<&str>) {
        if let Some(user) = user {
            self.user.get_or_init(|| Name::new(user.as_bytes()));
        }
    }

    /// The user and the address of each connection that shares this one's budget.
    pub fn all_connections(&self) -> Vec<Labels> {
        let labels = |account: &Arc<Account>| {
            let labels = *account.labels.get()?;
            Some(Labels { user: account.user.get().copied().unwrap_or(labels.user), ..labels })
        };
        self.budget.staying().iter().filter_map(labels).collect()
    }

    /// Bytes that the connection holds outside the pools.
    pub fn held(&self) -> usize {
        self.requests.get() + self.replies.get()
    }

    fn own(&self) -> Held {
        Held { requests: self.requests.get(), replies: self.replies.get() }
    }

    /// Whether there is capacity for a small reply.
    pub fn has_capacity(&self) -> bool {
        self.budget.limits.may_reply(self.own(), self.budget.held())
    }

    /// Whether there is capacity to buffer request data that the service has not polled for yet.
    pub fn may_read_ahead(&self) -> bool {
        self.budget.limits.may_read_ahead(self.own(), self.budget.held())
    }

    /// Whether so many requests are waiting that further ones are refused, unless they are tiny.
    pub fn is_overdrawn(&self) -> bool {
        ConnectionLimits::refuses(self.own(), self.budget.held(), self.assured)
    }

    /// Waits in FIFO order until there is capacity for a small reply. This reserves nothing, so the
    /// caller must build the reply at once.
    pub async fn wait_for_capacity(&self) {
        if self.replies.get() > HELD_LITTLE {
            // The future is boxed, or it would enlarge the future of every call.
            Box::pin(self.queue_for_capacity()).await;
        }
    }

    async fn queue_for_capacity(&self) {
        let _first = self.capacity_queue.lock().await;
        loop {
            let freed = self.budget.replies_freed.notified();
            if self.has_capacity() {
                return;
            }
            freed.await;
        }
    }

    /// Holds `bytes` of a reply until the charge is dropped.
    pub fn hold(self: &Arc<Self>, bytes: usize) -> Charge {
        Charge::new(self.clone(), Account::add_replies, bytes)
    }

    /// Holds `bytes` of a request until the charge is dropped.
    pub fn hold_request(self: &Arc<Self>, bytes: usize) -> Charge {
        Charge::new(self.clone(), Account::add_requests, bytes)
    }

    /// Waits until the memory for a large request is reserved. The user is not known yet, so the
    /// pool is shared per connection.
    pub async fn reserve_request(self: Arc<Self>, bytes: usize) -> Reservation {
        self.has_long_request.store(true, Ordering::Relaxed);
        self.budget.long_requests.reserve(Flow { user: 0, connection: self.id }, bytes).await
    }

    /// Returns whether a large request has tried to reserve memory since this method was last
    /// called.
    pub fn take_long_request(&self) -> bool {
        self.has_long_request.swap(false, Ordering::Relaxed)
    }

    /// Whether large requests are admitted without waiting, and there is capacity to buffer bytes
    /// that arrive before they are read.
    pub fn has_room_for_requests(&self) -> bool {
        let budget = &self.budget;
        budget.requests.get() <= budget.limits.requests && !budget.long_requests.has_waiters()
    }

    /// The permit for wide HTTP/2 windows, unless too many connections have one.
    pub fn try_wide_window(&self) -> Option<OwnedSemaphorePermit> {
        self.budget.wide_windows.clone().try_acquire_owned().ok()
    }

    fn add_requests(&self, bytes: isize) {
        let (_, reported) = self.requests.add(bytes, &self.budget.requests);
        self.budget.count_used(reported);
    }

    fn add_replies(&self, bytes: isize) {
        let budget = &self.budget;
        let (now, reported) = self.replies.add(bytes, &budget.replies);
        budget.count_used(reported);
        let became_little = now <= HELD_LITTLE && now.saturating_add_signed(-bytes) > HELD_LITTLE;
        if became_little || (reported < 0 && budget.replies.get() <= budget.limits.replies) {
            budget.replies_freed.notify_waiters();
        }
    }

    /// Registers an open call. Returns `None` if too many calls are open.
    pub fn call(self: &Arc<Self>) -> Option<CallGuard> {
        let budget = &self.budget;
        if budget.calls.get() >= budget.calls_max && !budget.shed_calls() {
            return None;
        }
        self.calls.add(1, &budget.calls);
        self.has_called.store(true, Ordering::Relaxed);
        Some(CallGuard(self.clone()))
    }

    /// Waits until this connection should be closed. This future also runs the stall detection, so
    /// the connection's own task must poll it.
    pub async fn ended(&self) -> CloseMode {
        while self.stays() {
            self.end_changed().await;
        }
        match self.end.load(Ordering::Acquire) {
            ENDS_NOW => CloseMode::Now,
            _ => CloseMode::Gracefully,
        }
    }

    /// Waits until this connection must be closed at once, even if a graceful close was requested
    /// before.
    pub async fn ended_now(&self) {
        while self.end.load(Ordering::Acquire) != ENDS_NOW {
            self.end_changed().await;
        }
    }

    /// Samples the client's progress, and returns once the connection must be closed to unblock
    /// others.
    async fn in_the_way(&self) -> Direction {
        loop {
            let stalled = self.progress.next_sample().await;
            let stalled = stalled.filter(|_| self.budget.needs_memory_of(self.id, self.own()));
            if let Some(direction) =
                stalled.or_else(|| self.budget.let_others_pass(self.id, &self.progress))
            {
                return direction;
            }
        }
    }

    async fn end_changed(&self) {
        let stopped = tokio::select! {
            biased;
            () = self.ending.notified() => return,
            direction = self.in_the_way() => direction,
        };
        self.budget.closed.increment(1);
        tracing::warn!(
            remote = self.remote().map_or_else(String::new, |remote| remote.to_string()),
            "stalled-in" = stopped.name(),
            "closed a connection whose client has stalled or is very slow, because others need its memory"
        );
        self.ask_to_end(CloseMode::Now);
    }

    /// Returns `time` with up to 10% of jitter either way, so that connections that were opened
    /// together do not close together.
    pub fn spread(&self, time: Duration) -> Duration {
        // Fibonacci hashing: consecutive numbers come out far apart.
        let part = (self.id.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as f64 / f64::from(u32::MAX);
        time.mul_f64(0.9 + part / 5.0)
    }

    pub(super) fn ask_to_end(&self, end: CloseMode) {
        let end = match end {
            CloseMode::Now => ENDS_NOW,
            CloseMode::Gracefully => ENDS_GRACEFULLY,
        };
        if self.end.fetch_max(end, Ordering::AcqRel) < end {
            self.ending.notify_one();
        }
    }

    pub(super) fn stays(&self) -> bool {
        self.end.load(Ordering::Acquire) == STAYS
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        let budget = &self.budget;
        budget.count_used(self.requests.report(&budget.requests));
        budget.count_used(self.replies.report(&budget.replies));
        self.calls.report(&budget.calls);
        budget.accounts.lock().remove(&self.id);
    }
}

/// Bytes charged to an account until this value is dropped.
pub struct Charge {
    account: Arc<Account>,
    add: fn(&Account, isize),
    bytes: usize,
}

impl Charge {
    fn new(account: Arc<Account>, add: fn(&Account, isize), bytes: usize) -> Self {
        let mut charge = Charge { account, add, bytes: 0 };
        charge.set(bytes);
        charge
    }

    pub fn account(&self) -> &Arc<Account> {
        &self.account
    }

    /// Changes the charge to `bytes`.
    pub fn set(&mut self, bytes: usize) {
        if bytes != self.bytes {
            (self.add)(&self.account, bytes as isize - self.bytes as isize);
            self.bytes = bytes;
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Counts a call as open until it is dropped.
pub struct CallGuard(Arc<Account>);

impl Drop for CallGuard {
    fn drop(&mut self) {
        let Account { calls, budget, used_at, .. } = &*self.0;
        calls.add(-1, &budget.calls);
        if calls.get() == 0 {
            used_at.store(budget.now(), Ordering::Relaxed);
        }
    }
}
