//! Reports the usage of each limit, for `quorate ctl limit list` and the metrics.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::limits::{Measure, NAMES_MAX, Tally, share};

use super::{ActiveRule, Limiter, Policy};

const NAMES_SHOWN: usize = 10;

pub struct LimitUse {
    pub measure: Measure,
    pub max: f64,
    /// The directories, users or addresses with the highest usage, in descending order.
    pub fullest: Vec<(Vec<u8>, f64)>,
    /// Whether a scan is still running, so that the usage is incomplete.
    pub is_counting: bool,
    pub has_all_names: bool,
}

impl LimitUse {
    fn of<'n>(measure: Measure, max: f64, names: impl Iterator<Item = (&'n [u8], f64)>) -> Self {
        let mut all = Vec::from_iter(names.filter(|(_, used)| *used > 0.0));
        all.sort_by(|a, b| b.1.total_cmp(&a.1));
        let fullest = all.iter().take(NAMES_SHOWN).map(|(name, used)| (name.to_vec(), *used));
        let has_all_names = all.len() >= NAMES_MAX;
        LimitUse { measure, max, fullest: fullest.collect(), is_counting: false, has_all_names }
    }

    /// Returns the highest usage as a fraction of the limit.
    pub fn share(&self) -> f64 {
        self.fullest.first().map_or(0.0, |(_, used)| share(*used, self.max))
    }
}

impl Limiter {
    /// Returns the usage of each limit of `active`, a rule of `policy`. Also frees state that the
    /// rule no longer needs.
    pub fn uses(&self, policy: &Policy, active: &Arc<ActiveRule>, now: Duration) -> Vec<LimitUse> {
        let counted = self.counted.load();
        let of_storage = |measure, max| {
            let mut own = policy.storage.iter().filter(|limit| Arc::ptr_eq(&limit.active, active));
            let scope = &own.find(|limit| limit.scope.measure == measure)?.scope;
            let tally: &Tally = counted.ledger.tally(scope)?;
            if tally.is_complete() {
                active.reservations(measure).lock().tidy(tally, max);
            }
            let used =
                LimitUse::of(measure, max, tally.sums().map(|(name, sum)| (name, sum as f64)));
            Some(LimitUse {
                is_counting: !tally.is_complete(),
                has_all_names: tally.is_full(),
                ..used
            })
        };
        let of_limit = |(measure, max): (Measure, f64)| match measure {
            Measure::Bytes | Measure::Keys | Measure::History => of_storage(measure, max)
                .unwrap_or_else(|| LimitUse {
                    is_counting: true,
                    ..LimitUse::of(measure, max, std::iter::empty())
                }),
            Measure::Watches => {
                let counts = active.watches.lock();
                LimitUse::of(
                    measure,
                    max,
                    counts.iter().map(|(name, count)| (&**name, count.open() as f64)),
                )
            }
            // A rate limit evicts idle names to make room, so the size of its table does not show
            // that it is full.
            _ => LimitUse {
                has_all_names: false,
                ..LimitUse::of(measure, max, active.buckets.lock().rates(now, measure))
            },
        };
        active.rule.limits().map(of_limit).collect()
    }
}
