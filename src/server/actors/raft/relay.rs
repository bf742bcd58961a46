//! Lets the log of a member without others pass entries to the applier, so that their callers do not wait until raft wakes.
//!
//! There, only the sync decides about a commit, and the node knows the entries in advance (`Node::next_commit`). So raft
//! makes their `Apply` while the log writes, and leaves it in a [`Relay`]. The log sends it after the sync.
//!
//! The relay holds only while raft has learned nothing new. So raft empties it before it ticks or drives the node, steps a
//! message, proposes, or hears of the log or the applier. A lock decides who comes first:
//!
//! - Raft: it takes the callers back, and the entries go the usual way, or into the next relay.
//! - The log: raft takes that for `Persisted`, and commits the same entries before it does anything else.
//!
//! Either way, the applier gets what it could have got without a relay, and in the same order.
//!
//! So after it has sent the `Apply`, the log wakes raft only if something waits there. Otherwise raft catches up with its next
//! message or tick.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use actix::Addr;
use parking_lot::Mutex;

use super::{APPLIES_IN_FLIGHT, APPLY_BYTES, RaftActor};
use crate::actors::applier::{Applier, Apply};
use crate::actors::shared::Shared;
use crate::core::types::Index;
use crate::metrics::Metrics;

/// Larger groups go through raft. Their entries share its wake-up, and a second list of them would cost more than it saves.
const RELAYED_MAX: usize = 15;

/// So many entries up to `last` are committed when output `number` is on disk.
#[derive(Clone, Copy)]
pub(super) struct Foreseen {
    number: u64,
    count: usize,
    last: Index,
    /// Whether raft holds requests that it proposes after this output.
    is_awaited: bool,
}

/// Holds an `Apply` until its entries are on disk.
pub struct Relay {
    held: Mutex<Option<(Foreseen, Apply)>>,
    shared: Arc<Shared>,
    applier: Addr<Applier>,
}

impl Relay {
    pub(super) fn new(shared: Arc<Shared>, applier: Addr<Applier>) -> Self {
        Relay { held: Mutex::default(), shared, applier }
    }

    /// All outputs up to `number` are on disk. Sends the `Apply` that has waited for that, if there is one. Answers whether
    /// the caller has to send raft `Persisted`.
    #[must_use]
    pub fn persisted(&self, number: u64) -> bool {
        // Locked until the message is in the mailbox. Otherwise raft's next `Apply` could overtake it.
        let mut held = self.held.lock();
        let Some((foreseen, apply)) = held.take_if(|(foreseen, _)| foreseen.number <= number)
        else {
            return true;
        };
        let view = &self.shared.raft;
        view.persisted.store(foreseen.number, Ordering::Release);
        // Nobody may find more entries applied than committed.
        view.committed.store(foreseen.last.0, Ordering::Release);
        Metrics::global().proposals_committed.set(foreseen.last.0 as f64);
        self.applier.do_send(apply);
        foreseen.is_awaited || !view.proposals.rest()
    }
}

impl RaftActor {
    /// Leaves the entries that the log is writing in the relay, if only their sync is missing.
    pub(super) fn fill_relay(&mut self) {
        let is_next = self.committed.is_empty() && self.applies.len() < APPLIES_IN_FLIGHT;
        // A trace needs raft's time of the commit before the entry is applied.
        if !is_next || self.shared.tracer.is_some() {
            return;
        }
        let Some((number, entries)) = self.node.next_commit(RELAYED_MAX) else { return };
        if entries.iter().map(|entry| entry.data.len()).sum::<usize>() > APPLY_BYTES {
            return;
        }
        let last = Index(entries.last().expect("a commit has entries").index);
        // Reads wait only for the applier, which wakes raft for them.
        let is_awaited = !self.proposals.is_empty() || !self.forwarded.is_empty();
        let foreseen = Foreseen { number, count: entries.len(), last, is_awaited };
        let waiters = std::mem::take(&mut self.waiters);
        let apply = Apply { snapshot: None, entries, waiters, confirm: false };
        assert!(self.foreseen.replace(foreseen).is_none(), "the relay was not emptied");
        *self.relay.held.lock() = Some((foreseen, apply));
    }

    /// Takes back what the relay holds, or catches up with what the log has sent.
    pub(super) fn empty_relay(&mut self) {
        let Some(Foreseen { number, count, last, .. }) = self.foreseen.take() else { return };
        let held = self.relay.held.lock().take();
        if let Some((_, apply)) = held {
            return self.waiters.extend(apply.waiters);
        }
        self.persisted(number);
        while self.node.has_output() {
            let output = self.node.output();
            self.handle(output);
        }
        let committed =
            self.committed.back().map(|entry| (self.committed.len(), Index(entry.index)));
        assert_eq!(committed, Some((count, last)), "the node commits what it has foreseen");
        self.committed.clear();
        self.applies.push_back((last, false));
    }
}
