//! The state that is kept between checks of a backup, and the download budget of a check.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::clock::RetentionClock;
use super::layout::SnapshotName;
use super::{DAY, EntryId, UnixMs};

/// A record of an object that was read with valid checksums.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reading {
    pub bytes: u64,
    pub time: UnixMs,
    /// For a log object: the entry that precedes its first entry, and its last entry.
    pub entries: Option<(EntryId, EntryId)>,
}

/// The readings, by the object's name within its history.
pub type Readings = BTreeMap<String, Reading>;

/// The record of a check that found no flaw. It is stored, so that the next leader continues the
/// rotation through the objects.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CheckRecord {
    pub time: UnixMs,
    /// Each object was written or read at this time or later.
    pub checksums_since: UnixMs,
    pub snapshot: SnapshotName,
    /// The last entry that could be restored.
    pub index: u64,
    /// A time at which the cluster had acknowledged no write after that entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub complete_at: Option<UnixMs>,
    /// The number of flaws that earlier checks found in this history.
    pub flaws: u64,
    /// The snapshots with a damaged part, newest first. Retention must not rely on them, and object
    /// sizes may not reveal the damage.
    pub damaged: Vec<SnapshotName>,
    /// Release 0.7.0 requires this field, and a backup of 0.4.0 has the clock only here.
    pub clock: RetentionClock,
    pub readings: Readings,
}

/// Spreads a daily download budget over the checks. Objects are read in full, so the credit may go
/// negative.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    daily_bytes: i128,
    /// In bytes times [`DAY`], so that short intervals lose nothing by rounding.
    credit: i128,
}

/// At most an hour's worth of credit accumulates.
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
