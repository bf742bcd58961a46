//! Checks a write against the limits on storage.
//!
//! The ledger lags a little behind the store, and a put does not know the size of the value that it
//! replaces. Far from a limit, neither matters. Near a limit, the caller must first let the ledger
//! catch up and look up the old sizes.

use std::sync::Arc;

use quorate_core::limits::{Growth, Measure, Put, REVISION_BYTES, Tally};
use quorate_core::mvcc::Snapshot;
use smallvec::SmallVec;
use tonic::Status;

use super::policy::StorageLimit;
use super::{ActiveRule, Limiter, Policy};

/// A write is near a limit if it leaves fewer bytes than this below the limit. Far from a limit, an
/// overwrite reserves its full size, which is an overestimate. This margin keeps the overestimate
/// from causing another write to be refused.
const NEAR_BYTES: f64 = (16 << 20) as f64;

struct Reserved {
    active: Arc<ActiveRule>,
    measure: Measure,
    name: Box<[u8]>,
    amount: u64,
}

/// The quota that a write reserves until it is applied or has failed.
#[derive(Default)]
pub struct StorageReservation(SmallVec<Reserved, 1>);

impl StorageReservation {
    fn add(&mut self, limit: &StorageLimit, Growth { name, amount, .. }: Growth<'_>) {
        let (active, measure) = (limit.active.clone(), limit.scope.measure);
        self.0.push(Reserved { active, measure, name: name.into(), amount });
    }
}

impl Drop for StorageReservation {
    fn drop(&mut self) {
        for Reserved { active, measure, name, amount } in &self.0 {
            active.reservations(*measure).lock().release(name, *amount);
        }
    }
}

impl Policy {
    /// Whether a limit of `measure` counts `key`.
    pub fn counts(&self, key: &[u8], measure: Measure) -> bool {
        let mut scopes = self.storage.iter().map(|limit| &limit.scope);
        scopes.any(|scope| scope.measure == measure && scope.name_of(key).is_some())
    }
}

impl Limiter {
    /// Whether the ledger covers all limits of `policy`, and all changes of `store`.
    pub fn has_counted(&self, policy: &Policy, store: &Snapshot) -> bool {
        let ledger = &self.counted.load().ledger;
        ledger.revision() >= store.revision()
            && !ledger.is_outdated(store)
            && policy.storage.iter().all(|limit| ledger.tally(&limit.scope).is_some())
    }

    /// Reserves quota for `puts` if they are far from all limits, even assuming that every change
    /// missing from the ledger was in their directory. Returns `None` otherwise.
    pub fn reserve_far(&self, policy: &Policy, puts: &[Put<'_>]) -> Option<StorageReservation> {
        let (counted, written) = (self.counted.load(), self.written());
        let mut reservation = StorageReservation::default();
        for limit in &policy.storage {
            let measure = limit.scope.measure;
            let keys = written.keys - counted.written.keys;
            let bytes = written.bytes - counted.written.bytes;
            let margin = match measure {
                Measure::Keys => keys as f64,
                Measure::History => (bytes + keys * REVISION_BYTES) as f64 + NEAR_BYTES,
                _ => bytes as f64 + NEAR_BYTES,
            };
            for growth in limit.scope.growth(puts) {
                let tally =
                    counted.ledger.tally(&limit.scope).filter(|it| it.counts(growth.name))?;
                let mut reservations = limit.active.reservations(measure).lock();
                if reservations.use_after(tally, growth) + margin > limit.max
                    || reservations.is_busy(tally, limit.max, growth.name)
                {
                    return None;
                }
                reservations.reserve(growth.name, growth.amount);
                reservation.add(limit, growth);
            }
        }
        Some(reservation)
    }

    /// Whether `puts` should wait until fewer bytes are in flight under one of their limits.
    pub fn is_busy(&self, policy: &Policy, puts: &[Put<'_>]) -> bool {
        let counted = self.counted.load();
        policy.storage.iter().filter(|limit| limit.active.enforces()).any(|limit| {
            let Some(tally) = counted.ledger.tally(&limit.scope) else { return false };
            let reservations = limit.active.reservations(limit.scope.measure).lock();
            let growth = limit.scope.growth(puts);
            growth.iter().any(|it| reservations.is_busy(tally, limit.max, it.name))
        })
    }

    /// Reserves quota for `puts`, whose old sizes are known, or refuses them.
    pub fn reserve_near(
        &self,
        policy: &Policy,
        puts: &[Put<'_>],
        is_txn: bool,
    ) -> Result<StorageReservation, Status> {
        let counted = self.counted.load();
        let mut reservation = StorageReservation::default();
        for limit in &policy.storage {
            for growth in limit.scope.growth(puts) {
                let tally = counted.ledger.tally(&limit.scope).cloned();
                let tally = tally.unwrap_or_else(|| Tally::new(limit.scope.clone()));
                let mut reservations = limit.active.reservations(limit.scope.measure).lock();
                match reservations.judge(&tally, limit.max, growth, is_txn) {
                    Ok(()) => {
                        reservations.reserve(growth.name, growth.amount);
                        reservation.add(limit, growth);
                    }
                    Err(excess) => {
                        drop(reservations);
                        limit.active.exceeded(growth.name, excess)?;
                    }
                }
            }
        }
        Ok(reservation)
    }
}
