//! The open watches of both APIs, for `max-watches` and `quorate ctl top`.
//!
//! `max-watches` counts on each member, but a failover moves watchers from one member to another,
//! and their clients do not try twice. So a watcher that resumes is served up to the limit of all
//! members together. Beyond that it waits for room, and only a bounded number of them may wait.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use quorate_core::limits::{Client, Excess, Measure, NAMES_MAX};
use slab::Slab;
use tonic::Status;

use super::{ActiveRule, Limiter, Outcome};

const VISIT_CHUNK: usize = 1024;
/// The most watchers that wait for room under one name.
const WAITING_MAX: u64 = 1000;

/// How `max-watches` treats a watcher.
#[derive(Clone, Copy)]
pub enum Arrival {
    /// It is counted, but never refused.
    Exempt,
    New,
    /// It has a start revision, so it may come from another of the cluster's `voters`.
    Resumed {
        voters: usize,
    },
}

#[derive(Clone, Copy, Default)]
pub(super) struct WatchCount {
    served: u64,
    waiting: u64,
}

impl WatchCount {
    pub(super) fn open(self) -> u64 {
        self.served + self.waiting
    }

    fn of(&mut self, watch: &OpenWatch) -> &mut u64 {
        if watch.waits { &mut self.waiting } else { &mut self.served }
    }
}

/// The client of a watch or a lease.
#[derive(PartialEq, Eq, Hash, Debug)]
pub struct Holder {
    user: Box<str>,
    address: Option<IpAddr>,
}

impl Holder {
    pub fn new(Client { user, address }: Client<'_>) -> Arc<Self> {
        Arc::new(Holder { user: user.into(), address })
    }

    pub fn client(&self) -> Client<'_> {
        Client { user: &self.user, address: self.address }
    }
}

#[derive(Clone)]
pub(super) struct OpenWatch {
    holder: Arc<Holder>,
    key: Bytes,
    waits: bool,
}

/// A watch counts as open until this is dropped.
pub struct WatchTicket {
    limiter: Arc<Limiter>,
    slot: usize,
    /// The number of voters, while the watch waits for room.
    waiting_among: Option<usize>,
}

impl ActiveRule {
    fn name_of_watch<'w>(&self, watch: &'w OpenWatch) -> Option<Cow<'w, [u8]>> {
        self.rule.max(Measure::Watches)?;
        self.rule.name_of(watch.holder.client(), Some(&watch.key))
    }

    pub(super) fn count_watches<'w>(&self, open: impl Iterator<Item = &'w OpenWatch>) {
        if self.rule.max(Measure::Watches).is_some() {
            let mut counts = self.watches.lock();
            for watch in open {
                if let Some(name) = self.name_of_watch(watch) {
                    *counts.entry(name.into()).or_default().of(watch) += 1;
                }
            }
        }
    }

    fn uncount_watch(&self, watch: &OpenWatch) {
        let Some(name) = self.name_of_watch(watch) else { return };
        let mut counts = self.watches.lock();
        let count = counts.get_mut(&*name).expect("each rule counts all open watches");
        *count.of(watch) -= 1;
        if count.open() == 0 {
            counts.remove(&*name);
        }
    }

    fn watches_of(&self, name: &[u8]) -> WatchCount {
        self.watches.lock().get(name).copied().unwrap_or_default()
    }

    /// Whether a watcher that resumes can be served.
    fn has_headroom(&self, watch: &OpenWatch, voters: usize) -> bool {
        let limit = self.name_of_watch(watch).zip(self.rule.max(Measure::Watches));
        limit.is_none_or(|(name, max)| (self.watches_of(&name).served as f64) < max * voters as f64)
    }

    /// Returns whether the watch has to wait for room.
    fn admit_watch(&self, watch: &OpenWatch, arrival: Arrival) -> Result<bool, Status> {
        let Some(name) = self.name_of_watch(watch) else { return Ok(false) };
        let count = self.watches_of(&name);
        let is_full = self.rule.max(Measure::Watches).is_some_and(|max| count.open() as f64 >= max);
        let excess = match arrival {
            Arrival::Resumed { voters } if self.has_headroom(watch, voters) => return Ok(false),
            Arrival::Resumed { .. } if count.waiting < WAITING_MAX => {
                self.count(Outcome::Delayed);
                return Ok(self.enforces());
            }
            Arrival::Resumed { .. } => Excess::Over(Measure::Watches),
            Arrival::New if is_full => Excess::Over(Measure::Watches),
            Arrival::New if count.open() == 0 && self.watches.lock().len() >= NAMES_MAX => {
                Excess::TooManyNames
            }
            Arrival::New | Arrival::Exempt => return Ok(false),
        };
        self.exceeded(&name, excess).map(|()| false)
    }
}

impl Limiter {
    /// Registers a watch, unless a rule refuses it.
    pub fn open_watch(
        self: &Arc<Self>,
        holder: Arc<Holder>,
        key: Bytes,
        arrival: Arrival,
    ) -> Result<WatchTicket, Status> {
        let mut watch = OpenWatch { holder, key, waits: false };
        let mut open = self.watches.lock();
        let policy = self.policy();
        for active in policy.rules() {
            watch.waits |= active.admit_watch(&watch, arrival)?;
        }
        policy.rules().iter().for_each(|active| active.count_watches([&watch].into_iter()));
        let waiting_among = match arrival {
            Arrival::Resumed { voters } if watch.waits => Some(voters),
            _ => None,
        };
        Ok(WatchTicket { limiter: self.clone(), slot: open.insert(watch), waiting_among })
    }

    /// Calls `visit` with the client and the first key of each open watch.
    pub fn visit_watches(&self, mut visit: impl FnMut(Client<'_>, &[u8])) {
        // The watch hub needs this lock too, so hold it only to copy one chunk at a time.
        let slots = self.watches.lock().capacity();
        for from in (0..slots).step_by(VISIT_CHUNK) {
            let open = self.watches.lock();
            let chunk = Vec::from_iter(
                (from..from + VISIT_CHUNK).filter_map(|slot| open.get(slot).cloned()),
            );
            drop(open);
            chunk.iter().for_each(|watch| visit(watch.holder.client(), &watch.key));
        }
    }
}

impl WatchTicket {
    /// Returns whether the watch is served. One that waits takes the room that has become free.
    pub fn take_room(&mut self) -> bool {
        let Some(voters) = self.waiting_among else { return true };
        let mut open = self.limiter.watches.lock();
        let (policy, watch) = (self.limiter.policy(), &mut open[self.slot]);
        if policy.rules().iter().any(|it| it.enforces() && !it.has_headroom(watch, voters)) {
            return false;
        }
        policy.rules().iter().for_each(|active| active.uncount_watch(watch));
        watch.waits = false;
        policy.rules().iter().for_each(|active| active.count_watches([&*watch].into_iter()));
        self.waiting_among = None;
        true
    }
}

impl Drop for WatchTicket {
    fn drop(&mut self) {
        let mut open = self.limiter.watches.lock();
        let watch = open.remove(self.slot);
        if open.is_empty() {
            *open = Slab::new();
        }
        self.limiter.policy().rules().iter().for_each(|active| active.uncount_watch(&watch));
    }
}
