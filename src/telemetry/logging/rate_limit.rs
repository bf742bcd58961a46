//! Rate-limits log lines that could otherwise repeat many times a second.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A rate limiter for one log line.
pub struct Seldom {
    pause: Duration,
    last: Mutex<Option<Instant>>,
}

impl Seldom {
    /// Allows the line immediately, and then at most once per `pause`.
    pub const fn every(pause: Duration) -> Self {
        Seldom { pause, last: Mutex::new(None) }
    }

    /// Whether the line should be logged. If so, starts a new pause.
    pub fn is_due(&self) -> bool {
        let now = Instant::now();
        let mut last = self.last.lock();
        let due = last.is_none_or(|last| now.duration_since(last) >= self.pause);
        if due {
            *last = Some(now);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_due_at_once_and_then_after_its_pause() {
        let seldom = Seldom::every(Duration::from_secs(3600));
        assert_eq!([seldom.is_due(), seldom.is_due(), seldom.is_due()], [true, false, false]);
        let always = Seldom::every(Duration::ZERO);
        assert_eq!([always.is_due(), always.is_due()], [true, true]);
    }
}
