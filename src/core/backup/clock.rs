//! The time that retention goes by. A wrong date must not delete anything.

use serde::{Deserialize, Serialize};

use super::{DAY, UnixMs};

/// Advances with the running time, and is never ahead of the system's clock. It follows a forward jump of that clock
/// once the jump has lasted for a whole probation of 24 hours, so after one to two days.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RetentionClock {
    trusted: UnixMs,
    /// The lowest reading of this probation, advanced by the running time since.
    candidate: UnixMs,
    probation_ms: i64,
}

impl RetentionClock {
    /// `last` is the last time in the history.
    pub fn new(last: UnixMs, now: UnixMs) -> Self {
        RetentionClock { trusted: last.min(now), candidate: now, probation_ms: 0 }
    }

    /// The clock after `running_ms`, when the system's clock reads `now`.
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

/// The clock as retention has stored it, so that it outlasts a leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClockRecord {
    /// By the system's clock of the member that has written it.
    pub time: UnixMs,
    pub clock: RetentionClock,
}

/// The time that a change of leaders may take.
const HAND_OVER_MS: i64 = 60_000;

impl ClockRecord {
    /// The clock of a member that takes over at `now`, if a record is written every `interval_ms`. A
    /// longer time since this one is a stop of the cluster, or a jump of the system's clock.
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

    /// The first hour at which retention is ahead of the true time, if the system is 30 days ahead during `wrong`.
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
