//! The clock that retention uses. A wrong system date must not cause deletions.

use serde::{Deserialize, Serialize};

use super::{DAY, UnixMs};

/// A clock that advances with the member's running time, and is never ahead of the system clock. It
/// follows a forward jump of the system clock only once the jump has persisted for a full probation
/// period of 24 hours, which takes one to two days.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RetentionClock {
    trusted: UnixMs,
    /// The lowest system time seen in this probation period, plus the running time since then.
    candidate: UnixMs,
    probation_ms: i64,
}

impl RetentionClock {
    /// Creates a clock. `last` is the latest time recorded in the history.
    pub fn new(last: UnixMs, now: UnixMs) -> Self {
        RetentionClock { trusted: last.min(now), candidate: now, probation_ms: 0 }
    }

    /// Returns the clock after `running_ms` more of running time, when the system clock reads
    /// `now`.
    #[must_use]
    pub fn advanced(self, running_ms: i64, now: UnixMs) -> Self {
        let advance = |time: UnixMs| time.saturating_add(running_ms).min(now);
        let (trusted, candidate) = (advance(self.trusted), advance(self.candidate));
        match self.probation_ms.saturating_add(running_ms) {
            DAY.. => RetentionClock::new(candidate, now),
            probation_ms => RetentionClock { trusted, candidate, probation_ms },
        }
    }

    pub fn time(self) -> UnixMs {
        self.trusted
    }
}

/// The stored form of the retention clock, which lets it survive a leader change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClockRecord {
    /// When the record was written, by the writer's system clock.
    pub time: UnixMs,
    pub clock: RetentionClock,
}

/// The time that a leader change may take.
const HAND_OVER_MS: i64 = 60_000;

impl ClockRecord {
    /// Returns the clock for a member that takes over at `now`, given that a record is written
    /// every `interval_ms`. A longer time since this record is not counted, because it means that
    /// the cluster was down or the system clock jumped.
    pub fn resumed(self, interval_ms: i64, now: UnixMs) -> RetentionClock {
        let since = now.saturating_sub(self.time);
        let is_plausible = (0..=interval_ms + HAND_OVER_MS).contains(&since);
        self.clock.advanced(if is_plausible { since } else { 0 }, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = DAY / 24;

    /// Returns the first hour at which the retention clock is ahead of the true time, if the system
    /// clock is 30 days ahead during the hours `wrong`.
    fn first_hour_ahead(wrong: std::ops::Range<i64>) -> Option<i64> {
        let system = |hour| hour * HOUR + if wrong.contains(&hour) { 30 * DAY } else { 0 };
        let mut clock = RetentionClock::new(0, system(0));
        (1..200).find(|&hour| {
            clock = clock.advanced(HOUR, system(hour));
            assert!(clock.time() >= hour * HOUR, "retention stands still at hour {hour}");
            clock.time() > hour * HOUR
        })
    }

    #[test]
    fn a_jump_counts_only_after_a_day_of_running_time() {
        for from in 0..50 {
            assert_eq!(first_hour_ahead(from..from + 24), None, "from hour {from}");
            let delay = first_hour_ahead(from..200).unwrap() - from;
            assert!((24..48).contains(&delay), "{delay} hours after hour {from}");
        }
    }

    #[test]
    fn a_history_from_the_future_does_not_set_the_clock() {
        assert_eq!(RetentionClock::new(30 * DAY, 5).advanced(HOUR, 9).time(), 9);
    }
}
