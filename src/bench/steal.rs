//! Measures steal time, during which a virtual CPU is runnable but the host runs something else.
//!
//! Steal time can delay each thread wake-up by milliseconds, in any server. So reports show it next
//! to the latencies.

use std::fs;
use std::ops::AddAssign;

/// The time of all CPUs, in ticks of the kernel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ticks {
    pub stolen: u64,
    pub all: u64,
}

impl Ticks {
    /// Returns the ticks since boot, or `None` if `/proc/stat` is unavailable.
    pub fn now() -> Option<Self> {
        Self::parse(&fs::read_to_string("/proc/stat").ok()?)
    }

    fn parse(stat: &str) -> Option<Self> {
        let fields = stat.lines().next()?.strip_prefix("cpu ")?.split_ascii_whitespace();
        // The later fields are guest time, which the first two fields already include.
        let times: Vec<u64> =
            fields.take(8).map(|time| time.parse().ok()).collect::<Option<_>>()?;
        Some(Ticks { stolen: *times.get(7)?, all: times.iter().sum() })
    }

    /// Returns the ticks between two readings. The result is zero if either is unknown, or if the
    /// counters went backwards, as after a migration to another host.
    pub fn between(before: Option<Self>, after: Option<Self>) -> Self {
        let passed = before.zip(after).and_then(|(before, after)| {
            let stolen = after.stolen.checked_sub(before.stolen)?;
            Some(Ticks { stolen, all: after.all.checked_sub(before.all)? })
        });
        passed.unwrap_or_default()
    }

    /// `None` if no tick was counted.
    pub fn stolen_percent(self) -> Option<f64> {
        (self.all > 0).then(|| 100.0 * self.stolen as f64 / self.all as f64)
    }
}

impl AddAssign for Ticks {
    fn add_assign(&mut self, other: Self) {
        self.stolen += other.stolen;
        self.all += other.all;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn percent(before: &str, after: &str) -> Option<f64> {
        Ticks::between(Ticks::parse(before), Ticks::parse(after)).stolen_percent()
    }

    const BEFORE: &str = "cpu  100 0 100 100 0 0 0 50 70 0\ncpu0 1 1 1 1 1 1 1 1 1 1\n";
    const AFTER: &str = "cpu  150 1 130 200 4 2 3 60 99 1\ncpu0 2 2 2 2 2 2 2 2 2 2\n";

    #[test]
    fn steal_time_is_a_share_of_the_time_of_all_cpus() {
        assert_eq!(percent(BEFORE, AFTER), Some(5.0));
        assert!(Ticks::now().is_some());
    }

    #[test]
    fn doubtful_counts_give_no_figure() {
        for before in [AFTER, "", "cpu  1 2 3 4", "cpu  1 2 3 x 5 6 7 8", "cpu  0 0 0 0 0 0 0 61"] {
            assert_eq!(percent(before, AFTER), None, "{before}");
        }
    }
}
