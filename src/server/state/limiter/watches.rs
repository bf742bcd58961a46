//! The open watches of both APIs, for `max-watches` and `quorate ctl top`.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use quorate_core::limits::{Client, Excess, Measure, NAMES_MAX};
use slab::Slab;
use tonic::Status;

use super::{ActiveRule, Limiter};

const VISIT_CHUNK: usize = 1024;

/// The client of a watch.
#[derive(PartialEq, Eq, Debug)]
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
}

/// A watch counts as open until this is dropped.
pub struct WatchTicket {
    limiter: Arc<Limiter>,
    slot: usize,
}

impl ActiveRule {
    fn name_of_watch<'w>(&self, watch: &'w OpenWatch) -> Option<Cow<'w, [u8]>> {
        self.rule.max(Measure::Watches)?;
        self.rule.name_of(watch.holder.client(), Some(&watch.key))
    }

    pub(super) fn count_watches<'w>(&self, open: impl Iterator<Item = &'w OpenWatch>) {
        if self.rule.max(Measure::Watches).is_some() {
            let mut counts = self.watches.lock();
            for name in open.filter_map(|watch| self.name_of_watch(watch)) {
                *counts.entry(name.into()).or_default() += 1;
            }
        }
    }

    fn admit_watch(&self, watch: &OpenWatch) -> Result<(), Status> {
        let Some(name) = self.name_of_watch(watch) else { return Ok(()) };
        let (open, names) = {
            let counts = self.watches.lock();
            (counts.get(&*name).copied().unwrap_or(0), counts.len())
        };
        if self.rule.max(Measure::Watches).is_some_and(|max| open as f64 >= max) {
            self.exceeded(&name, Excess::Over(Measure::Watches))
        } else if open == 0 && names >= NAMES_MAX {
            self.exceeded(&name, Excess::TooManyNames)
        } else {
            Ok(())
        }
    }
}

impl Limiter {
    /// Registers a new watch. Rules can refuse it only if `is_limited` is set.
    pub fn open_watch(
        self: &Arc<Self>,
        holder: Arc<Holder>,
        key: Bytes,
        is_limited: bool,
    ) -> Result<WatchTicket, Status> {
        let watch = OpenWatch { holder, key };
        let mut open = self.watches.lock();
        let policy = self.policy();
        if is_limited {
            policy.rules().iter().try_for_each(|active| active.admit_watch(&watch))?;
        }
        policy.rules().iter().for_each(|active| active.count_watches([&watch].into_iter()));
        Ok(WatchTicket { limiter: self.clone(), slot: open.insert(watch) })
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

impl Drop for WatchTicket {
    fn drop(&mut self) {
        let mut open = self.limiter.watches.lock();
        let watch = open.remove(self.slot);
        if open.is_empty() {
            *open = Slab::new();
        }
        for active in self.limiter.policy().rules() {
            let Some(name) = active.name_of_watch(&watch) else { continue };
            let mut counts = active.watches.lock();
            match counts.get_mut(&*name) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(counts.remove(&*name)),
            }
        }
    }
}
