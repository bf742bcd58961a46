//! The active limit rules and their usage (docs/limits.md), shared with the transport threads that
//! check calls against them. A rule counts usage per *name*: a directory, user or address.
//!
//! `actors/limits/` decides which rules are in force, and counts the stored keys. `requests.rs`
//! enforces block rules and rate limits, `writes.rs` storage limits, and `watches.rs` the limit on
//! open watches. `report.rs` reports the usage of each limit, and `leases.rs` knows who keeps each
//! lease alive. Without rules, a call only loads the empty [`Policy`].

mod leases;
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
pub use self::watches::{Arrival, Holder, WatchTicket};
pub use self::writes::StorageReservation;

/// The storage usage that the prefix counter last published.
#[derive(Default)]
pub struct Counted {
    pub ledger: Ledger,
    /// The part of [`Limiter::written`] that `ledger` is known to include.
    pub written: Cost,
}

#[derive(Default)]
pub struct Limiter {
    policy: ArcSwap<Policy>,
    pub counted: ArcSwap<Counted>,
    written_keys: AtomicU64,
    written_bytes: AtomicU64,
    /// All open watches. The policy changes only under this lock, so a closing watch decrements
    /// exactly the counts that include it.
    watches: Mutex<Slab<watches::OpenWatch>>,
    leases: Mutex<leases::LeaseHolders>,
}

impl Limiter {
    pub fn policy(&self) -> Guard<Arc<Policy>> {
        self.policy.load()
    }

    /// Activates `policy`. Its new rules start by counting the watches that are already open.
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

    /// Records writes that the applier has published. The totals bound how far the ledger lags
    /// behind.
    pub fn note_written(&self, written: Cost) {
        self.written_keys.fetch_add(written.keys, Ordering::Release);
        self.written_bytes.fetch_add(written.bytes, Ordering::Release);
    }

    /// Returns the number of changes, and the bytes put, since the member started.
    pub fn written(&self) -> Cost {
        let [keys, bytes] =
            [&self.written_keys, &self.written_bytes].map(|sum| sum.load(Ordering::Acquire));
        Cost { keys, bytes }
    }
}
