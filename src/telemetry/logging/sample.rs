//! Drops most of the lines that repeat within a second, as zap's sampler does.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use super::LogLevel;

/// In each second, this many lines of a level with the same message are written...
const FIRST: u64 = 100;
/// ...and then every hundredth line.
const EVERY: u64 = 100;
/// The number of counters for each level. A hash of the message picks the counter.
const SLOTS: usize = 1024;

/// Counts the lines of each second.
pub(super) struct Sampler {
    /// The counters by level, then by a hash of the message.
    counters: Box<[[Counter; SLOTS]]>,
}

#[derive(Default)]
struct Counter {
    /// The second of Unix time for which `lines` is counted.
    second: AtomicI64,
    lines: AtomicU64,
}

impl Sampler {
    /// A sampler that has seen no line.
    pub(super) fn new() -> Self {
        let level = |_| std::array::from_fn(|_| Counter::default());
        Sampler { counters: LogLevel::ALL.iter().map(level).collect() }
    }

    /// Counts a line, and returns whether it should be written.
    pub(super) fn passes(&self, level: LogLevel, message: &str, now: SystemTime) -> bool {
        // FNV-1a.
        let hash = message
            .bytes()
            .fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
        let counter = &self.counters[level as usize][hash as usize % SLOTS];
        let second = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() as i64;
        if counter.second.swap(second, Ordering::Relaxed) != second {
            counter.lines.store(0, Ordering::Relaxed);
        }
        let line = counter.lines.fetch_add(1, Ordering::Relaxed) + 1;
        line <= FIRST || (line - FIRST).is_multiple_of(EVERY)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn repeated_lines_are_thinned_out() {
        let sampler = Sampler::new();
        let second = UNIX_EPOCH + Duration::from_secs(1_000);
        let passed = |message: &str, now, lines: u32| {
            (0..lines).filter(|_| sampler.passes(LogLevel::Info, message, now)).count()
        };
        assert_eq!(passed("a", second, 350), 102);
        assert_eq!(passed("b", second, 50), 50);
        assert!(sampler.passes(LogLevel::Warn, "a", second));
        assert_eq!(passed("a", second + Duration::from_secs(1), 350), 102);
    }
}
