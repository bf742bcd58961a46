//! The rules in force and their use (docs/limits.md), for the transport threads that judge calls.
//!
//! `actors/limits/` decides which rules are in force, and counts the stored keys. `requests.rs`
//! judges blocks and rates, `writes.rs` storage, and `watches.rs` open watches. `report.rs` tells the
//! use of each limit. Without rules, a call only loads the empty [`Policy`].

mod policy;
mod report;
mod requests;
mod watches;
mod writes;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;
use quorate_core::admission::Cost;
use quorate_core::limits::Ledger;
use slab::Slab;

pub use self::policy::{ActiveRule, Origin, Outcome, Policy};
pub use self::report::LimitUse;
pub use self::requests::{Receipt, Turn};
pub use self::watches::{Holder, WatchTicket};
pub use self::writes::StorageReservation;

/// The ledger, as the prefix counter has last published it.
#[derive(Default)]
pub struct Counted {
    pub ledger: Ledger,
    /// The part of [`Limiter::written`] that it surely includes.
    pub written: Cost,
}

#[derive(Default)]
pub struct Limiter {
    policy: ArcSwap<Policy>,
    pub counted: ArcSwap<Counted>,
    written_keys: AtomicU64,
    written_bytes: AtomicU64,
    /// All open watches. The policy changes only under this lock, so each watch is taken from the
    /// counts that it was added to.
    watches: Mutex<Slab<watches::OpenWatch>>,
}

impl Limiter {
    pub fn policy(&self) -> Guard<Arc<Policy>> {
        self.policy.load()
    }

    /// Puts `policy` in force. Its new rules begin with the watches that are open.
    pub fn set_policy(&self, policy: Policy) {
        let open = self.watches.lock();
        let before = self.policy.load();
        for active in policy.rules() {
            if !before.rules().iter().any(|known| Arc::ptr_eq(known, active)) {
                active.count_watches(open.iter().map(|(_, watch)| watch));
            }
        }
        self.policy.store(Arc::new(policy));
    }

    /// Adds changes that the applier has published. They bound how far the ledger is behind.
    pub fn note_written(&self, written: Cost) {
        self.written_keys.fetch_add(written.keys, Ordering::Release);
        self.written_bytes.fetch_add(written.bytes, Ordering::Release);
    }

    /// The changes, and the bytes of the puts, since the member has started.
    pub fn written(&self) -> Cost {
        let [keys, bytes] =
            [&self.written_keys, &self.written_bytes].map(|sum| sum.load(Ordering::Acquire));
        Cost { keys, bytes }
    }
}
