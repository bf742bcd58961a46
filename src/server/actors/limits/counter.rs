//! The prefix counter. Maintains the ledger, which holds the usage that counts against the limits
//! on storage.
//!
//! - in: `CatchUp` from the rule keeper, and from writes that are near a limit (member/limits.rs)
//! - out: the ledger to the shared limiter
//!
//! The counter reads the MVCC history itself, so the write path sends it nothing. The counter pins
//! the revision that it has reached, and recounts from scratch only if that history is lost, for
//! example to a raft snapshot. It has its own thread, because it reads the engine. Without storage
//! limits the counter is idle.

use std::sync::Arc;
use std::time::Duration;

use actix::prelude::*;
use quorate_core::admission::Cost;
use quorate_core::limits::Ledger;
use quorate_core::mvcc::{ReadMode, ValueReader};
use tokio::sync::oneshot;

use crate::state::limiter::{Counted, Policy};
use crate::state::shared::{RevisionPin, Shared};

/// The interval between reads of the history, unless a write requests one earlier.
const INTERVAL: Duration = Duration::from_millis(100);
/// The mailbox capacity. Each message comes from an open call, which proceeds without a reply if
/// the mailbox is full.
pub const MAILBOX: usize = 4096;

/// Requests a ledger that has the current rules and all changes up to `revision`.
#[derive(Message)]
#[rtype(result = "()")]
pub struct CatchUp {
    pub revision: i64,
    pub reply: Option<oneshot::Sender<()>>,
}

/// Owns the ledger.
pub struct PrefixCounter {
    shared: Arc<Shared>,
    policy: Arc<Policy>,
    ledger: Ledger,
    written: Cost,
    /// `None` while there is nothing to count.
    pin: Option<RevisionPin>,
    is_scheduled: bool,
}

impl PrefixCounter {
    pub fn new(shared: Arc<Shared>) -> Self {
        PrefixCounter {
            shared,
            policy: Arc::default(),
            ledger: Ledger::default(),
            written: Cost::default(),
            pin: None,
            is_scheduled: false,
        }
    }

    fn has_current_rules(&self) -> bool {
        Arc::ptr_eq(&self.policy, &self.shared.limiter.policy())
    }

    /// Does a slice of work, and publishes the ledger. Returns whether work remains.
    pub(super) fn step(&mut self) -> bool {
        if !self.has_current_rules() {
            self.policy = Arc::clone(&self.shared.limiter.policy());
            self.ledger.set_scopes(self.policy.scopes());
        }
        let has_more = if self.ledger.is_empty() || self.shared.exit.failed() {
            self.pin = None;
            false
        } else {
            self.count()
        };
        let counted = Counted { ledger: self.ledger.clone(), written: self.written };
        self.shared.limiter.counted.store(Arc::new(counted));
        has_more
    }

    fn count(&mut self) -> bool {
        let shared = &self.shared;
        let kept = self.pin.take().filter(RevisionPin::holds);
        let is_new = kept.is_none();
        // The order matters: the state has to be at least as new as the pin and as `written`.
        let pin = kept.unwrap_or_else(|| shared.pins.pin());
        let written = shared.limiter.written();
        let state = shared.published.load_full();
        let revision = state.store.revision();
        if is_new {
            self.ledger.restart(revision);
            pin.narrow(revision);
        }
        if !self.ledger.is_current(&state.store) {
            let values = ValueReader::new(&*state.engine).with_cache(&*state.value_cache);
            let stepped = self.ledger.step(&state.store, &values.in_mode(ReadMode::KeepCache));
            if !pin.holds() {
                self.ledger.restart(revision);
                return true;
            }
            if let Err(error) = stepped {
                shared.exit.engine_failed("prefix counter", &error);
                return false;
            }
            pin.narrow(self.ledger.revision());
        }
        if self.ledger.revision() == revision {
            self.written = written;
        }
        self.pin = Some(pin);
        !self.ledger.is_current(&state.store)
    }

    fn schedule(&mut self, has_more: bool, ctx: &mut Context<Self>) {
        if self.is_scheduled || (!has_more && self.pin.is_none()) {
            return;
        }
        self.is_scheduled = true;
        let pause = async move {
            // Yield between two slices, so that the mailbox is served.
            if has_more {
                tokio::task::yield_now().await
            } else {
                tokio::time::sleep(INTERVAL).await
            }
        };
        ctx.spawn(pause.into_actor(self).map(|(), this, ctx| {
            this.is_scheduled = false;
            let has_more = this.step();
            this.schedule(has_more, ctx);
        }));
    }
}

impl Actor for PrefixCounter {
    type Context = Context<Self>;
}

impl Handler<CatchUp> for PrefixCounter {
    type Result = ();

    fn handle(&mut self, CatchUp { revision, reply }: CatchUp, ctx: &mut Context<Self>) {
        let is_outdated = self.ledger.is_outdated(&self.shared.published.load().store);
        let mut has_more = (is_outdated || !self.has_current_rules()) && self.step();
        while self.ledger.revision() < revision {
            has_more = self.step();
            if !has_more {
                break;
            }
        }
        if let Some(reply) = reply {
            crate::actors::answer(reply, ());
        }
        self.schedule(has_more, ctx);
    }
}
