//! The leader's lease timers. They find the leases that have expired, and the leases that are due
//! for a checkpoint.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::hash::{Hash, Hasher};

use crate::types::{LeaseId, Uptime};

/// Settings of a [`Lessor`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LessorOptions {
    /// Milliseconds after which an expired lease is reported again if its revoke has not been
    /// applied. This is the request timeout: 5 s plus 2 election timeouts. At least 1.
    pub retry_ms: u64,
    /// Milliseconds between two checkpoints of a lease that has more time left than this; `None`
    /// switches checkpoints off (feature gate `LeaseCheckpoint`). At least 1.
    pub checkpoint_interval_ms: Option<u64>,
}

impl Default for LessorOptions {
    fn default() -> Self {
        LessorOptions { retry_ms: 7_000, checkpoint_interval_ms: None }
    }
}

/// The checkpoint interval when the feature is on, in milliseconds.
pub const CHECKPOINT_INTERVAL_MS: u64 = 5 * 60 * 1000;
/// The largest number of checkpoints in a log entry.
pub const CHECKPOINT_BATCH: usize = 1000;
/// How often a leader looks for expired leases, in milliseconds.
pub const EXPIRY_TICK_MS: u64 = 500;

/// A new leader spreads out the expiry times if there are at least this many leases.
const SPREAD_FROM: usize = 1000;
/// A new leader lets at most this many of the leases that it restarts expire within
/// `SPREAD_WINDOW_MS`. That is 750 a second, which leaves a quarter of etcd's revoke rate for
/// leases that expire normally.
const SPREAD_PER_WINDOW: usize = 75;
const SPREAD_WINDOW_MS: u64 = 100;

/// Replaces the time of the next checkpoint while a withdrawal (a checkpoint with no remaining
/// time) is in flight. A new checkpoint would land after the withdrawal in the raft log.
const WITHDRAWN: Option<Uptime> = Some(Uptime(u64::MAX));

/// The result of a keep-alive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Renewal {
    /// The lease's full TTL, in seconds, has restarted.
    Renewed { ttl: i64 },
    /// The raft log holds a checkpoint of this lease, or is about to, which would make a new leader
    /// expire it early. The caller must propose a checkpoint with no remaining time, and renew
    /// again once [`Lessor::checkpointed`] has been called for it. Until then the lease does not
    /// expire, unless the caller gives up with [`Lessor::abandon_withdrawal`].
    Checkpointed,
    /// The lease has expired but is not revoked yet. The caller waits for [`Lessor::revoked`] and
    /// then treats it as `Unknown`, unless leadership is lost first (`NotPrimary`).
    Expired,
    /// This member knows no such lease. Only a read index shows whether a successor has granted it.
    Unknown,
    /// This member is not the leader. The caller has to forward the request to the leader.
    NotPrimary,
}

/// The reason why the remaining time of a lease is unknown.
#[derive(thiserror::Error, Clone, Copy, PartialEq, Eq, Debug)]
pub enum LessorError {
    #[error("lease {0} not found")]
    Unknown(LeaseId),
    #[error("not a primary lessor")]
    NotPrimary,
}

/// The deadlines of all leases while this member leads.
///
/// Each lease has one timer in the heap `alarms`, at or before its deadline. A renewal only moves
/// the deadline, and the timer is re-armed when it fires. So a keep-alive costs one look-up, and a
/// lease that is kept alive passes through the heap once per TTL.
#[derive(Clone, Debug)]
pub struct Lessor {
    options: LessorOptions,
    primary: bool,
    leases: BTreeMap<LeaseId, LeaseTimers>,
    /// An entry is valid only if its lease exists and has the same `alarm` time. Other entries are
    /// stale.
    pub(super) alarms: BinaryHeap<Reverse<(Uptime, LeaseId)>>,
    /// Like `alarms`, for `LeaseTimers::checkpoint`.
    pub(super) checkpoints: BinaryHeap<Reverse<(Uptime, LeaseId)>>,
}

/// The heaps only index the timers, so they do not count. The model of leases compares lessors.
impl PartialEq for Lessor {
    fn eq(&self, other: &Self) -> bool {
        (self.options, self.primary, &self.leases) == (other.options, other.primary, &other.leases)
    }
}

impl Eq for Lessor {}

impl Hash for Lessor {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (self.primary, &self.leases).hash(hasher);
    }
}

/// The timers of one lease. They are meaningless while this member is not the leader.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct LeaseTimers {
    ttl: i64,
    /// The remaining seconds recorded by the last applied checkpoint.
    remaining: i64,
    /// Whether a checkpoint has been issued since the last applied one. Its proposal may be lost.
    noted: bool,
    /// Whether other members may know of a checkpoint that this member has forgotten.
    is_unsure: bool,
    /// The time until which the previous leader may also renew this lease.
    overlap_ends: Uptime,
    /// The arrival of the newest keep-alive that waits for a confirmation: see [`Lessor::hold`].
    held_since: Option<Uptime>,
    /// Whether a keep-alive waits for the withdrawal of a checkpoint, which holds the lease too.
    awaits_withdrawal: bool,
    expiry: Uptime,
    /// When the lease's timer fires. This is never later than `expiry`, except while a revoke is in
    /// flight or the lease is held, when it is the time to retry.
    alarm: Uptime,
    checkpoint: Option<Uptime>,
}

impl LeaseTimers {
    fn new(ttl: i64, remaining: i64) -> Self {
        let never = Uptime(u64::MAX);
        LeaseTimers {
            ttl,
            remaining,
            noted: false,
            is_unsure: false,
            overlap_ends: Uptime(0),
            held_since: None,
            awaits_withdrawal: false,
            expiry: never,
            alarm: never,
            checkpoint: None,
        }
    }

    fn is_held(self) -> bool {
        self.held_since.is_some() || self.awaits_withdrawal
    }

    fn has_expired(self, now: Uptime) -> bool {
        self.expiry <= now && !self.is_held()
    }

    /// Seconds that a new leader lets the lease run.
    fn run_seconds(self) -> i64 {
        if self.remaining > 0 { self.remaining } else { self.ttl }
    }
}

/// The milliseconds of this many seconds; a negative number counts as 0.
fn millis(seconds: i64) -> u64 {
    u64::try_from(seconds).unwrap_or(0).saturating_mul(1000)
}

fn plus_seconds(now: Uptime, seconds: i64) -> Uptime {
    now.plus_ms(millis(seconds))
}

impl Lessor {
    /// Creates a lessor that has no leases and is not the leader.
    ///
    /// # Panics
    /// If an interval in the options is 0, because the lessor would then return the same lease for
    /// ever.
    pub fn new(options: LessorOptions) -> Self {
        assert!(options.retry_ms > 0, "the retry interval of revokes is at least 1 ms");
        assert!(options.checkpoint_interval_ms != Some(0), "checkpoints are at least 1 ms apart");
        Lessor {
            options,
            primary: false,
            leases: BTreeMap::new(),
            alarms: BinaryHeap::new(),
            checkpoints: BinaryHeap::new(),
        }
    }

    /// Records an applied grant. `ttl` and `remaining` are in seconds, as in the lease table.
    pub fn granted(&mut self, id: LeaseId, ttl: i64, remaining: i64, now: Uptime) {
        self.leases.insert(id, LeaseTimers::new(ttl, remaining));
        if self.primary {
            self.start(id, now, 0);
            self.schedule_checkpoint(id, now);
        }
        self.sweep();
    }

    /// Records an applied revoke. Returns whether the lease was known; keep-alives that wait for it
    /// are released.
    pub fn revoked(&mut self, id: LeaseId) -> bool {
        let known = self.leases.remove(&id).is_some();
        self.sweep();
        known
    }

    /// Records an applied checkpoint: the lease table has `remaining` seconds for lease `id`.
    pub fn checkpointed(&mut self, id: LeaseId, remaining: i64, now: Uptime) {
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.remaining = remaining;
            lease.noted = false;
            lease.is_unsure = false;
            let withdrawn = remaining > 0 && lease.checkpoint == WITHDRAWN;
            if self.primary && !withdrawn {
                self.schedule_checkpoint(id, now);
            }
        }
        self.sweep();
    }

    /// Replaces all leases after a snapshot has been installed. Each lease is given as
    /// `(id, ttl, remaining)`. A leader never receives a snapshot, so this also demotes the lessor.
    ///
    /// Below cluster version 3.6, a stored table lacks the checkpoints that other members still
    /// have in memory. If such a member became leader, it would expire a lease early although the
    /// lease was renewed here. The first renewal therefore withdraws any checkpoint. This happens
    /// at every cluster version, because the version may have risen since the checkpoint.
    pub fn restored(&mut self, leases: impl IntoIterator<Item = (LeaseId, i64, i64)>) {
        self.demote();
        let interval_ms = self.options.checkpoint_interval_ms;
        let restore = |(id, ttl, remaining)| {
            let is_unsure = interval_ms.is_some_and(|interval_ms| millis(ttl) > interval_ms);
            (id, LeaseTimers { is_unsure, ..LeaseTimers::new(ttl, remaining) })
        };
        self.leases = leases.into_iter().map(restore).collect();
    }

    /// Restarts the full TTL of a lease. Called for each keep-alive.
    pub fn renew(&mut self, id: LeaseId, now: Uptime) -> Renewal {
        if !self.primary {
            return Renewal::NotPrimary;
        }
        let Some(lease) = self.leases.get_mut(&id) else { return Renewal::Unknown };
        if lease.has_expired(now) {
            return Renewal::Expired;
        }
        lease.awaits_withdrawal = lease.remaining > 0 || lease.noted || lease.is_unsure;
        if lease.awaits_withdrawal {
            lease.checkpoint = WITHDRAWN;
            return Renewal::Checkpointed;
        }
        let ttl = lease.ttl;
        lease.expiry = plus_seconds(now.max(lease.overlap_ends), ttl);
        // If a new leader had postponed the deadline, the renewal can move it earlier than its
        // timer.
        if lease.expiry < lease.alarm {
            lease.alarm = lease.expiry;
            self.alarms.push(Reverse((lease.alarm, id)));
            self.sweep();
        }
        Renewal::Renewed { ttl }
    }

    /// Keeps a lease from expiring while a keep-alive that arrives `now` waits for a confirmation
    /// of the leadership. A lease that has already expired is not held, because its revoke may be
    /// in the raft log.
    pub fn hold(&mut self, id: LeaseId, now: Uptime) {
        if let Some(lease) = self.leases.get_mut(&id).filter(|lease| !lease.has_expired(now)) {
            lease.held_since = Some(now);
        }
    }

    /// Ends the hold of the keep-alive that has `arrived` at this time, unless a later one waits.
    pub fn release(&mut self, id: LeaseId, arrived: Uptime) {
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.held_since.take_if(|since| *since <= arrived);
        }
    }

    /// Lets a lease expire again, because no keep-alive waits for its withdrawal any more.
    pub fn abandon_withdrawal(&mut self, id: LeaseId) {
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.awaits_withdrawal = false;
        }
    }

    /// Returns up to `limit` expired leases, oldest deadline first. A lease is returned again only
    /// if its revoke is not applied within the retry interval.
    pub fn expired(&mut self, now: Uptime, limit: usize) -> Vec<LeaseId> {
        let mut expired = Vec::new();
        while expired.len() < limit
            && let Some((at, id)) = self.next_alarm()
            && at <= now
        {
            self.alarms.pop();
            let is_held = self.leases[&id].is_held();
            expired.extend((!is_held).then_some(id));
            let pause_ms = if is_held { EXPIRY_TICK_MS } else { self.options.retry_ms };
            self.set_alarm(id, now.plus_ms(pause_ms));
        }
        expired
    }

    /// The time at which [`Lessor::expired`] or [`Lessor::checkpoints_due`] has work again; `None`
    /// if there is no lease to wait for.
    pub fn next_deadline(&mut self) -> Option<Uptime> {
        let alarm = self.next_alarm().map(|(at, _)| at);
        let checkpoint = self.next_checkpoint().map(|(at, _)| at);
        alarm.into_iter().chain(checkpoint).min()
    }

    /// Makes this lessor the primary. Every lease restarts at its TTL, or at the remaining time
    /// from a checkpoint, plus `extend_ms` (one or two election timeouts), because its last renewal
    /// is unknown. If there are very many leases, some run longer, so that no more than 750 expire
    /// in the same second.
    pub fn promote(&mut self, now: Uptime, extend_ms: u64) {
        self.demote();
        self.primary = true;
        let ids: Vec<LeaseId> = self.leases.keys().copied().collect();
        for &id in &ids {
            self.start(id, now, extend_ms);
            self.schedule_checkpoint(id, now);
        }
        if ids.len() >= SPREAD_FROM {
            self.spread();
        }
    }

    /// Records that the previous leader may still renew the current leases `until` the given time.
    /// A client may reach that leader after this one, so a renewal here must not undo the
    /// extension.
    pub fn expect_overlap(&mut self, until: Uptime) {
        self.leases.values_mut().for_each(|lease| lease.overlap_ends = until);
    }

    /// Spreads the deadlines: no more than [`SPREAD_PER_WINDOW`] leases end within a window.
    fn spread(&mut self) {
        let mut order: Vec<(Uptime, LeaseId)> =
            self.leases.iter().map(|(id, lease)| (lease.expiry, *id)).collect();
        order.sort_unstable();
        for i in SPREAD_PER_WINDOW..order.len() {
            let earliest = order[i - SPREAD_PER_WINDOW].0.plus_ms(SPREAD_WINDOW_MS);
            order[i].0 = order[i].0.max(earliest);
        }
        for &(expiry, id) in &order {
            let lease = self.leases.get_mut(&id).expect("the order was made of the leases");
            lease.expiry = expiry;
            lease.alarm = expiry;
        }
        self.alarms = order.into_iter().map(Reverse).collect();
    }

    /// Ends this lessor's leadership: leases no longer expire here, and waiting keep-alives are
    /// forwarded to the new leader.
    pub fn demote(&mut self) {
        self.primary = false;
        self.alarms.clear();
        self.checkpoints.clear();
    }

    /// Whether this member keeps the deadlines.
    pub fn is_primary(&self) -> bool {
        self.primary
    }

    /// When a lease expires, unless it is renewed or held.
    pub fn deadline(&self, id: LeaseId) -> Option<Uptime> {
        self.leases.get(&id).map(|lease| lease.expiry)
    }

    /// Returns the seconds that a lease has left, rounded down. An overdue lease has 0, because
    /// clients take -1 for gone, and a waiting keep-alive or a new leader may still extend it.
    ///
    /// # Errors
    /// `NotPrimary`, `Unknown`.
    pub fn remaining(&self, id: LeaseId, now: Uptime) -> Result<i64, LessorError> {
        if !self.primary {
            return Err(LessorError::NotPrimary);
        }
        let deadline = self.deadline(id).ok_or(LessorError::Unknown(id))?;
        Ok(i64::try_from(deadline.since_ms(now) / 1000).unwrap_or(i64::MAX))
    }

    /// Returns all leases, sorted by deadline on the leader and by ID on other members.
    pub fn list(&self) -> Vec<LeaseId> {
        if !self.primary {
            return self.leases.keys().copied().collect();
        }
        let mut order: Vec<(Uptime, LeaseId)> =
            self.leases.iter().map(|(id, lease)| (lease.expiry, *id)).collect();
        order.sort_unstable();
        order.into_iter().map(|(_, id)| id).collect()
    }

    /// The number of known leases.
    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// Whether no lease is known.
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// Returns up to `limit` checkpoints to propose, each as a lease and its remaining seconds,
    /// rounded up. A lease is due again after the interval, whether or not its checkpoint was
    /// applied.
    pub fn checkpoints_due(&mut self, now: Uptime, limit: usize) -> Vec<(LeaseId, i64)> {
        let mut due = Vec::new();
        let Some(interval_ms) = self.options.checkpoint_interval_ms else { return due };
        while due.len() < limit
            && let Some((at, id)) = self.next_checkpoint()
            && at <= now
        {
            self.checkpoints.pop();
            let lease = self.leases.get_mut(&id).expect("a valid checkpoint alarm names a lease");
            lease.checkpoint = None;
            if lease.expiry <= now {
                continue;
            }
            let left_ms = lease.expiry.since_ms(now);
            let remaining = i64::try_from(left_ms.div_ceil(1000)).unwrap_or(i64::MAX);
            // A lease that was just renewed still has its full TTL, and needs no checkpoint.
            if remaining < lease.ttl {
                // A keep-alive that is answered before the checkpoint is applied would be forgotten
                // by the next leader.
                lease.noted = true;
                due.push((id, remaining));
            }
            if left_ms > interval_ms {
                self.set_checkpoint(id, now.plus_ms(interval_ms));
            }
        }
        due
    }

    fn start(&mut self, id: LeaseId, now: Uptime, extend_ms: u64) {
        let lease = self.leases.get_mut(&id).expect("started when present");
        // Any checkpoint that this member issued in an earlier term has by now been applied or
        // lost.
        lease.noted = false;
        lease.held_since = None;
        lease.awaits_withdrawal = false;
        lease.expiry = plus_seconds(now, lease.run_seconds()).plus_ms(extend_ms);
        let at = lease.expiry;
        self.set_alarm(id, at);
    }

    fn set_alarm(&mut self, id: LeaseId, at: Uptime) {
        self.leases.get_mut(&id).expect("alarms are set for known leases").alarm = at;
        self.alarms.push(Reverse((at, id)));
    }

    fn schedule_checkpoint(&mut self, id: LeaseId, now: Uptime) {
        let Some(interval_ms) = self.options.checkpoint_interval_ms else { return };
        let lease = self.leases.get_mut(&id).expect("scheduled when present");
        lease.checkpoint = None;
        if millis(lease.run_seconds()) > interval_ms {
            self.set_checkpoint(id, now.plus_ms(interval_ms));
        }
    }

    fn set_checkpoint(&mut self, id: LeaseId, at: Uptime) {
        self.leases.get_mut(&id).expect("scheduled for known leases").checkpoint = Some(at);
        self.checkpoints.push(Reverse((at, id)));
    }

    /// Returns the earliest valid timer, which is at a lease's deadline or retry time. While
    /// searching, it drops stale timers and re-arms the timers of renewed leases.
    fn next_alarm(&mut self) -> Option<(Uptime, LeaseId)> {
        while let Some(&Reverse((at, id))) = self.alarms.peek() {
            match self.leases.get_mut(&id) {
                Some(lease) if lease.alarm == at && lease.expiry <= at => return Some((at, id)),
                Some(lease) if lease.alarm == at => {
                    lease.alarm = lease.expiry;
                    let later = lease.expiry;
                    *self.alarms.peek_mut().expect("just seen") = Reverse((later, id));
                }
                _ => drop(self.alarms.pop()),
            }
        }
        None
    }

    fn next_checkpoint(&mut self) -> Option<(Uptime, LeaseId)> {
        while let Some(&Reverse((at, id))) = self.checkpoints.peek() {
            if self.leases.get(&id).is_some_and(|lease| lease.checkpoint == Some(at)) {
                return Some((at, id));
            }
            self.checkpoints.pop();
        }
        None
    }

    /// Drops stale timers from the heaps once they outnumber the valid ones.
    fn sweep(&mut self) {
        let bound = 2 * self.leases.len() + 64;
        if self.alarms.len() > bound {
            let leases = &self.leases;
            let mut live: Vec<_> = std::mem::take(&mut self.alarms).into_vec();
            live.retain(|Reverse((at, id))| leases.get(id).is_some_and(|l| l.alarm == *at));
            // A grant, a revoke and another grant can set the same time twice for a lease.
            live.sort_unstable();
            live.dedup();
            self.alarms = live.into();
        }
        if self.checkpoints.len() > bound {
            let leases = &self.leases;
            let mut live: Vec<_> = std::mem::take(&mut self.checkpoints).into_vec();
            live.retain(|Reverse((at, id))| {
                leases.get(id).is_some_and(|l| l.checkpoint == Some(*at))
            });
            live.sort_unstable();
            live.dedup();
            self.checkpoints = live.into();
        }
    }
}
