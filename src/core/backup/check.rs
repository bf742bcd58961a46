//! What the cluster remembers between checks of its backup, and how much a check may download.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::clock::RetentionClock;
use super::layout::SnapshotName;
use super::{DAY, EntryId, UnixMs};

/// An object whose checksums were right.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reading {
    pub bytes: u64,
    pub time: UnixMs,
    /// For an object of the log: the entry before its first, and its last.
    pub entries: Option<(EntryId, EntryId)>,
}

/// By the objects' names within their history.
pub type Readings = BTreeMap<String, Reading>;

/// A check that has found no flaw. It is stored, so that the rotation outlasts a leader.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CheckRecord {
    pub time: UnixMs,
    /// Each object was written or read at this time or later.
    pub checksums_since: UnixMs,
    pub snapshot: SnapshotName,
    /// The last entry that could be restored.
    pub index: u64,
    /// The flaws that were found in this history before.
    pub flaws: u64,
    /// The snapshots with a bad part, the newest first. Retention must not rely on them, and sizes need not show it.
    pub damaged: Vec<SnapshotName>,
    /// Release 0.4.0 needs it, and has stored it only here.
    pub clock: RetentionClock,
    pub readings: Readings,
}

/// Spreads a daily number of bytes over the checks. An object is read whole, so it may leave a debt.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    daily_bytes: i128,
    /// In bytes times [`DAY`], so that short intervals lose nothing by rounding.
    credit: i128,
}

/// Credit is saved up for an hour at most.
const SAVED_MS: i128 = DAY as i128 / 24;

impl Budget {
    pub fn new(daily_bytes: u64) -> Self {
        let daily_bytes = daily_bytes.into();
        Budget { daily_bytes, credit: daily_bytes * SAVED_MS }
    }

    pub fn earn(&mut self, running_ms: i64) {
        let credit = self.credit.saturating_add(self.daily_bytes * i128::from(running_ms));
        self.credit = credit.min(self.daily_bytes * SAVED_MS);
    }

    pub fn has_credit(&self) -> bool {
        self.credit > 0
    }

    pub fn spend(&mut self, bytes: u64) {
        self.credit -= i128::from(bytes) * i128::from(DAY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ten_days_of_checks_read_ten_budgets() {
        for (daily, checks, object) in [(2400, 24, 7), (2400, 24, 5000), (50, 8640, 1), (0, 24, 1)]
        {
            let (mut budget, mut read) = (Budget::new(daily), 0);
            for _ in 0..10 * checks {
                budget.earn(DAY / checks);
                while budget.has_credit() {
                    budget.spend(object);
                    read += object;
                }
            }
            assert!(
                (10 * daily..10 * daily + daily.div_ceil(24) + object).contains(&read),
                "{read}"
            );
        }
    }
}
