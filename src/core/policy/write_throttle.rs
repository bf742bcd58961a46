//! Slows the applier down while the storage engine falls behind.
//!
//! If the applier only stopped at a hard limit, it would stay at that limit, and callers would wait
//! out each long commit. Instead the applier pauses after each group of entries, and the pause
//! grows with the bytes that are waiting for the engine. The applier then matches the engine's
//! average speed, and leaves headroom for the changes that arrive during a long commit.

use std::time::Duration;

/// Smaller batches are not timed, because their duration says little about the engine's throughput.
const TIMED_BYTES_MIN: usize = 1 << 20;
/// The weight of the latest batch in the moving averages.
const WEIGHT: f64 = 1.0 / 8.0;

/// Estimates the engine's throughput, and derives the applier's pauses from it.
#[derive(Clone, Copy, Default, Debug)]
pub struct WriteThrottle {
    /// Moving averages of the duration and size of large batches.
    seconds: f64,
    bytes: f64,
}

impl WriteThrottle {
    /// Records that the engine took this long to commit a batch of this many bytes.
    pub fn committed(&mut self, bytes: usize, took: Duration) {
        if bytes >= TIMED_BYTES_MIN {
            self.seconds += (took.as_secs_f64() - self.seconds) * WEIGHT;
            self.bytes += (bytes as f64 - self.bytes) * WEIGHT;
        }
    }

    /// Returns the pause after a group of entries that changed `changed` bytes, while `waiting`
    /// bytes wait for the engine. There is no pause up to a quarter of `limit`. At half of `limit`,
    /// the applier runs as fast as the engine.
    pub fn pause(&self, changed: usize, waiting: usize, limit: usize) -> Duration {
        let quarter = limit / 4;
        if waiting <= quarter || self.bytes == 0.0 {
            return Duration::ZERO;
        }
        let behind = (waiting - quarter) as f64 / quarter as f64;
        Duration::from_secs_f64(changed as f64 * self.seconds / self.bytes * behind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn the_pause_grows_with_the_change_and_with_what_waits() {
        let mut throttle = WriteThrottle::default();
        throttle.committed(MIB - 1, Duration::from_secs(9));
        assert_eq!(
            throttle.pause(MIB, 64 * MIB, 64 * MIB),
            Duration::ZERO,
            "the speed is not known"
        );
        throttle.committed(4 * MIB, Duration::from_secs(1));
        // In MiB, MiB and milliseconds.
        for (changed, waiting, pause) in [
            (1, 0, 0),
            (1, 16, 0),
            (1, 24, 125),
            (1, 32, 250),
            (2, 32, 500),
            (1, 64, 750),
            (0, 64, 0),
        ] {
            let found = throttle.pause(changed * MIB, waiting * MIB, 64 * MIB);
            assert_eq!(found, Duration::from_millis(pause), "{changed} MiB, and {waiting} wait");
        }
    }

    /// Clients always have another group of 4 MiB ready. Every twentieth commit takes five times as
    /// long as the others.
    #[test]
    fn long_commits_do_not_stop_the_applier_whatever_the_speed_of_the_engine() {
        const GROUP: usize = 4 * MIB;
        for commit in [10, 30, 500] {
            let mut throttle = WriteThrottle::default();
            let (mut waiting, mut applied_at, mut began, mut commits) = (GROUP, 0, 0, 0);
            for now in 1..400 * commit {
                let took = if commits % 20 == 19 { 5 * commit } else { commit };
                if now - began == took {
                    throttle.committed(GROUP, Duration::from_millis(took));
                    (waiting, began, commits) = (waiting - GROUP, now, commits + 1);
                }
                let since = Duration::from_millis(now - applied_at);
                if waiting < 64 * MIB && since >= throttle.pause(GROUP, waiting, 64 * MIB) {
                    (waiting, applied_at) = (waiting + GROUP, now);
                }
                assert!(waiting > 0, "the engine has nothing to do");
                if commits > 40 {
                    assert!(waiting < 64 * MIB, "the applier has reached its limit");
                    assert!(since.as_millis() < 5 * u128::from(commit) / 2, "a pause of {since:?}");
                }
            }
        }
    }
}
