//! Remembers the client that last granted or renewed each lease through this member, so that an
//! operator can find and revoke the leases of a blocked client.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use quorate_core::limits::Client;
use quorate_core::types::LeaseId;
use rustc_hash::FxHashSet;

use super::{Holder, Limiter};

/// The entries that are checked for each new lease. With two, the check overtakes the new ones, so
/// the table stays within a small multiple of the leases that exist.
const SWEEP_STEP: usize = 2;
const VISIT_CHUNK: usize = 1024;

#[derive(Default)]
pub(super) struct LeaseHolders {
    by_lease: BTreeMap<i64, Arc<Holder>>,
    /// One copy of each client in `by_lease`.
    holders: FxHashSet<Arc<Holder>>,
    /// The lease that was checked last.
    swept: Option<i64>,
}

impl LeaseHolders {
    fn after(&self, id: Option<i64>) -> impl Iterator<Item = (&i64, &Arc<Holder>)> {
        self.by_lease.range((id.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
    }

    fn remove(&mut self, id: i64) {
        let Some(holder) = self.by_lease.remove(&id) else { return };
        // The other reference is that of `holders`.
        if Arc::strong_count(&holder) == 2 {
            self.holders.remove(&holder);
        }
    }

    /// Leases end through any member, or by expiry, so their entries are found by checking.
    fn sweep(&mut self, exists: impl Fn(LeaseId) -> bool) {
        for _ in 0..SWEEP_STEP {
            let next = self.after(self.swept).next().map(|(id, _)| *id);
            self.swept = next;
            if let Some(id) = next.filter(|id| !exists(LeaseId(*id))) {
                self.remove(id);
            }
        }
    }
}

impl Limiter {
    /// Records that `client` has granted or renewed a lease.
    pub fn note_lease(&self, id: LeaseId, client: Client<'_>, exists: impl Fn(LeaseId) -> bool) {
        let mut leases = self.leases.lock();
        if leases.by_lease.get(&id.0).is_some_and(|known| known.client() == client) {
            return;
        }
        leases.remove(id.0);
        leases.sweep(exists);
        let new = Holder::new(client);
        let holder = leases.holders.get(&new).cloned().unwrap_or(new);
        leases.holders.insert(holder.clone());
        leases.by_lease.insert(id.0, holder);
    }

    /// Calls `visit` with each recorded lease and its client. Some of the leases may have ended.
    pub fn visit_leases(&self, mut visit: impl FnMut(Client<'_>, LeaseId)) {
        let mut last = None;
        // Renewals need this lock too, so hold it only for one chunk at a time.
        loop {
            let leases = self.leases.lock();
            let from = last.take();
            for (id, holder) in leases.after(from).take(VISIT_CHUNK) {
                visit(holder.client(), LeaseId(*id));
                last = Some(*id);
            }
            if last.is_none() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ended_leases_and_their_clients_are_forgotten() {
        let limiter = Limiter::default();
        let kept = 2 * VISIT_CHUNK as i64;
        for id in 1..100_000 {
            let user = if id <= kept { "lasting".to_owned() } else { format!("u{id}") };
            let client = Client { user: &user, address: None };
            limiter.note_lease(LeaseId(id), client, |lease| lease.0 <= kept);
        }
        limiter.note_lease(LeaseId(1), Client { user: "next", address: None }, |it| it.0 <= kept);
        let (mut all, mut lasting) = (0, 0);
        limiter.visit_leases(|client, _| {
            all += 1;
            lasting += i64::from(client.user == "lasting");
        });
        assert_eq!(lasting, kept - 1);
        assert!(all <= 3 * kept, "{all} entries");
        assert_eq!(limiter.leases.lock().holders.len() as i64, all - lasting + 1);
    }
}
