//! The backoff between attempts to reach a registry.

use std::time::Duration;

use tokio::time::sleep;

/// The unit of the backoff, which is shorter in tests.
const UNIT: Duration = if cfg!(test) { Duration::from_millis(1) } else { Duration::from_secs(1) };
const DOUBLINGS_MAX: u32 = 8;

/// Exponential backoff of 2, 4, 8 ... up to 256 s. A success resets it.
#[derive(Default)]
pub(crate) struct Retry {
    failures: u32,
}

impl Retry {
    pub(crate) fn succeeded(&mut self) {
        self.failures = 0;
    }

    pub(crate) async fn pause(&mut self, registry: &str, reason: &str) {
        let pause = self.next();
        tracing::warn!(
            registry,
            reason,
            backoff = ?pause,
            "retry connecting to discovery service"
        );
        sleep(pause).await;
    }

    fn next(&mut self) -> Duration {
        self.failures = (self.failures + 1).min(DOUBLINGS_MAX);
        UNIT * (1 << self.failures)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_a_limit_and_begin_anew() {
        let mut retry = Retry::default();
        let pauses: Vec<u32> = (0..10).map(|_| (retry.next().as_millis()) as u32).collect();
        assert_eq!(pauses, [2, 4, 8, 16, 32, 64, 128, 256, 256, 256]);
        retry.succeeded();
        assert_eq!(retry.next(), UNIT * 2);
    }
}
