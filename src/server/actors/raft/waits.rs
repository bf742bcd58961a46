//! How long a thread waits for a processor.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Duration;

/// The waits of a thread, as Linux counts them. Where it does not, there are none.
#[derive(Default)]
pub struct Waits {
    counts: Option<File>,
    /// The nanoseconds of all waits, and their number, at the last look.
    seen: (u64, u64),
    /// The length of each wait if there are no `counts`.
    steady: Duration,
}

impl Waits {
    /// The waits of the thread that calls this.
    pub fn of_this_thread() -> Self {
        Waits { counts: File::open("/proc/thread-self/schedstat").ok(), ..Waits::default() }
    }

    /// Waits that always take so long. A simulated life must not depend on the machine.
    pub fn steady(steady: Duration) -> Self {
        Waits { steady, ..Waits::default() }
    }

    /// The average of the waits since the last look.
    pub(super) fn look(&mut self) -> Duration {
        let mut text = [0; 80];
        let Some(counts) = &self.counts else { return self.steady };
        let Ok(length) = counts.read_at(&mut text, 0) else { return Duration::ZERO };
        let Some(now) = parse(&text[..length]) else { return Duration::ZERO };
        let before = std::mem::replace(&mut self.seen, now);
        let (waited, times) = (now.0.saturating_sub(before.0), now.1.saturating_sub(before.1));
        Duration::from_nanos(waited.checked_div(times).unwrap_or(0))
    }
}

/// The nanoseconds of all waits, and how often the thread has got a processor. Its time on processors stands before them.
fn parse(text: &[u8]) -> Option<(u64, u64)> {
    let mut fields = std::str::from_utf8(text).ok()?.split_ascii_whitespace().skip(1);
    Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_are_an_average_since_the_last_look() {
        let file = tempfile::tempfile().unwrap();
        let mut waits = Waits { counts: Some(file.try_clone().unwrap()), ..Waits::default() };
        assert_eq!(waits.look(), Duration::ZERO, "an empty file");
        for (line, average) in [("9 3000 3\n", 1000), ("9 3000 3\n", 0), ("9 8000 5\n", 2500)] {
            file.set_len(0).unwrap();
            file.write_all_at(line.as_bytes(), 0).unwrap();
            assert_eq!(waits.look(), Duration::from_nanos(average), "{line}");
        }
        assert_eq!(Waits::default().look(), Duration::ZERO);
        assert_eq!(Waits::steady(Duration::MAX).look(), Duration::MAX);
    }

    #[test]
    fn linux_counts_the_waits_of_a_thread() {
        let mut waits = Waits::of_this_thread();
        waits.look();
        assert!(waits.counts.is_none() || waits.seen.1 > 0, "this thread has never run");
    }
}
