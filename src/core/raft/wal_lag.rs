//! Measures how far a member's WAL is behind the quorum: the time from a commit until this member
//! has synced it. Clients do not notice such a slow disk, so it has to be reported to the operator.

use std::collections::VecDeque;

use crate::types::{Index, Uptime};

/// Samples expire after this long.
const WINDOW_MS: u64 = 10_000;
/// With fewer samples, one pause of the disk would decide the median.
const SAMPLES_MIN: usize = 3;

#[derive(Default)]
pub struct WalLag {
    /// The commit index of the last sample.
    sampled: Index,
    /// The time since which `sampled` has been waiting for the WAL.
    waiting_since: Option<Uptime>,
    /// Whether a sample has begun in this tick. One sample per tick is enough.
    has_sampled: bool,
    /// The end time of each sample, and its lag in milliseconds.
    samples: VecDeque<(Uptime, u64)>,
}

impl WalLag {
    /// Starts or finishes a sample. Call this whenever either index may have moved.
    pub fn observe(&mut self, committed: Index, synced: Index, now: impl Fn() -> Uptime) {
        if self.waiting_since.is_none() && !self.has_sampled && committed > self.sampled {
            (self.sampled, self.waiting_since, self.has_sampled) = (committed, Some(now()), true);
        }
        if let Some(since) = self.waiting_since.take_if(|_| synced >= self.sampled) {
            let now = now();
            self.samples.push_back((now, now.since_ms(since)));
        }
    }

    /// Returns the median of the recent samples, in milliseconds. It is 0 for a member that is
    /// usually part of the quorum, and for an idle one.
    pub fn tick(&mut self, now: Uptime) -> u64 {
        self.has_sampled = false;
        let is_old = |(ended, _): &(Uptime, u64)| now.since_ms(*ended) > WINDOW_MS;
        // A very slow disk yields too few samples per window, so some old ones are kept unless the
        // member is idle.
        let is_idle = self.waiting_since.is_none() && self.samples.back().is_none_or(is_old);
        let kept = if is_idle { 0 } else { SAMPLES_MIN };
        while self.samples.len() > kept && self.samples.pop_front_if(|it| is_old(it)).is_some() {}
        if self.samples.len() < SAMPLES_MIN {
            return 0;
        }
        let mut lags = Vec::from_iter(self.samples.iter().map(|(_, lag)| *lag));
        *lags.select_nth_unstable((self.samples.len() - 1) / 2).1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Commits one entry a second, and syncs each after its delay. Returns the lag after `idle_ms`.
    fn lag_after(delays_ms: &[u64], idle_ms: u64) -> u64 {
        let mut lag = WalLag::default();
        for (index, delay) in (1..).zip(delays_ms) {
            lag.tick(Uptime(index * 1000));
            lag.observe(Index(index), Index(index - 1), || Uptime(index * 1000));
            lag.observe(Index(index), Index(index), || Uptime(index * 1000 + delay));
        }
        lag.tick(Uptime((delays_ms.len() as u64 + 1) * 1000 + idle_ms))
    }

    #[test]
    fn a_disk_that_is_always_late_shows_even_under_few_writes() {
        assert_eq!(lag_after(&[100, 120, 110], 0), 110);
    }

    #[test]
    fn a_lag_that_is_longer_than_the_window_shows() {
        let mut lag = WalLag::default();
        for index in 1..=3 {
            lag.observe(Index(index), Index(index - 1), || Uptime(index * 20_000));
            lag.tick(Uptime(index * 20_000 + 15_000));
            lag.observe(Index(index), Index(index), || Uptime(index * 20_000 + 20_000));
        }
        assert_eq!(lag.tick(Uptime(80_000)), 20_000);
    }

    #[test]
    fn single_pauses_and_old_samples_do_not_count() {
        assert_eq!(lag_after(&[900], 0), 0);
        assert_eq!(lag_after(&[0, 900, 0, 900, 0], 0), 0);
        assert_eq!(lag_after(&[100, 120, 110], WINDOW_MS), 0);
    }
}
