//! Decides when the leader starts a compaction by itself.

use std::collections::VecDeque;

use crate::types::Uptime;

const HOUR_MS: u64 = 3_600_000;
const REVISION_INTERVAL_MS: u64 = 300_000;

/// The history to keep.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Retention {
    Off,
    /// Keeps the changes of this many milliseconds, at least 1.
    Periodic(u64),
    /// Keeps this many revisions, at least 1.
    Revisions(i64),
}

/// The state of auto-compaction, including its samples of past revisions.
///
/// In periodic mode, the compactor samples the current revision ten times per interval. The
/// interval is the period, but at most an hour. Once per interval, it compacts up to the revision
/// that was current a period ago.
#[derive(Clone, Debug)]
pub struct AutoCompaction {
    retention: Retention,
    noted: VecDeque<i64>,
    next: Option<Uptime>,
    /// The time of the last step that requested a compaction.
    asked: Uptime,
    /// The time of the step that requested the last successful compaction.
    last_success: Uptime,
    /// The minimum time between two successful compactions, in milliseconds.
    between_ms: u64,
    last_compacted: i64,
}

impl AutoCompaction {
    /// A compactor that waits for [`AutoCompaction::start`].
    pub fn new(retention: Retention) -> Self {
        AutoCompaction {
            retention,
            noted: VecDeque::new(),
            next: None,
            asked: Uptime(0),
            last_success: Uptime(0),
            between_ms: 0,
            last_compacted: 0,
        }
    }

    fn interval_ms(period_ms: u64) -> u64 {
        period_ms.min(HOUR_MS)
    }

    fn step_ms(period_ms: u64) -> u64 {
        (Self::interval_ms(period_ms) / 10).max(1)
    }

    /// Starts the clock.
    pub fn start(&mut self, now: Uptime) {
        self.last_success = now;
        self.next = match self.retention {
            Retention::Off => None,
            Retention::Periodic(period_ms) => {
                self.between_ms = period_ms;
                Some(now)
            }
            Retention::Revisions(_) => Some(now.plus_ms(REVISION_INTERVAL_MS)),
        };
    }

    /// The time at which [`AutoCompaction::step`] is due; `None` if there is no next step.
    pub fn next_step(&self) -> Option<Uptime> {
        self.next
    }

    /// Samples the current revision. Returns the revision to compact at, if a compaction is due and
    /// this member is the leader. The caller reports the outcome with [`AutoCompaction::done`].
    pub fn step(&mut self, now: Uptime, revision: i64, leading: bool) -> Option<i64> {
        match self.retention {
            Retention::Off => None,
            Retention::Periodic(period_ms) => {
                let step_ms = Self::step_ms(period_ms);
                self.next = Some(now.plus_ms(step_ms));
                let candidate = self.noted.front().copied();
                self.noted.push_back(revision);
                let window = (period_ms / step_ms + 1) as usize;
                while self.noted.len() > window {
                    self.noted.pop_front();
                }
                // The candidate is the oldest sample from before this step's sample was added.
                let candidate = candidate.filter(|_| leading)?;
                let due = now.since_ms(self.last_success) >= self.between_ms;
                if !due || candidate == self.last_compacted {
                    return None;
                }
                self.between_ms = Self::interval_ms(period_ms);
                self.asked = now;
                Some(candidate)
            }
            Retention::Revisions(keep) => {
                self.next = Some(now.plus_ms(REVISION_INTERVAL_MS));
                let target = revision - keep;
                (leading && target > 0 && target != self.last_compacted).then_some(target)
            }
        }
    }

    /// Records the outcome of a compaction that [`AutoCompaction::step`] requested. A failed
    /// compaction is retried at the next step.
    ///
    /// The interval is measured from the step, not from this call. Steps continue while a
    /// compaction waits for the cluster, so the tenth step would otherwise come a moment too early,
    /// and the next compaction a step late.
    pub fn done(&mut self, at: i64, success: bool) {
        if success {
            self.last_success = self.asked;
            self.last_compacted = at;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs with one revision a second; returns (second, revision compacted at).
    fn run(retention: Retention, seconds: u64) -> Vec<(u64, i64)> {
        let mut auto = AutoCompaction::new(retention);
        let mut compacted = Vec::new();
        auto.start(Uptime(0));
        while let Some(now) = auto.next_step().filter(|at| at.0 <= seconds * 1000) {
            let second = now.0 / 1000;
            if let Some(at) = auto.step(now, second as i64 + 1, true) {
                compacted.push((second, at));
                auto.done(at, true);
            }
        }
        compacted
    }

    #[test]
    fn a_short_period_compacts_every_period_to_a_period_ago() {
        // The oldest of the eleven samples is a period plus one step old: etcd samples the
        // revision, keeps eleven samples, sleeps for a step, then takes the oldest.
        assert_eq!(run(Retention::Periodic(600_000), 1900), [(600, 1), (1200, 541), (1800, 1141)]);
    }

    #[test]
    fn a_long_period_compacts_hourly_to_a_period_ago() {
        let compacted = run(Retention::Periodic(2 * HOUR_MS), 4 * 3600);
        assert_eq!(compacted, [(7200, 1), (10800, 3241), (14400, 6841)]);
    }

    #[test]
    fn revisions_are_counted_every_five_minutes() {
        assert_eq!(run(Retention::Revisions(400), 1000), [(600, 201), (900, 501)]);
        assert_eq!(run(Retention::Off, 1000), []);
    }

    #[test]
    fn a_follower_notes_but_does_not_compact() {
        let mut auto = AutoCompaction::new(Retention::Periodic(1000));
        auto.start(Uptime(0));
        for step in 0..30 {
            assert_eq!(auto.step(Uptime(step * 100), step as i64, false), None);
        }
        assert_eq!(auto.step(Uptime(3000), 30, true), Some(19));
        auto.done(19, false);
        assert_eq!(auto.step(Uptime(3100), 31, true), Some(20), "a failure is tried again");
    }
}
