//! Decides which batches of the storage engine must be durable.
//!
//! The write-ahead log keeps acknowledged writes, so most batches may be buffered. But no batch stays buffered for
//! long, for three reasons. An engine may be unable to reuse space that was freed since its last durable batch. A
//! restart replays everything that was not durable. And if a dead member's files are found without its log, only the
//! durable batches are left. The durable batch comes even without another write, because no other write may follow.

use engine_api::Durability;

use super::types::Uptime;

/// The longest time that anything in the engine is not durable.
pub const DURABLE_AFTER_MS: u64 = 10_000;

/// Knows since when the engine holds more than it keeps.
#[derive(Clone, Copy, Debug)]
pub struct DurabilityPolicy {
    /// The last time at which everything was durable.
    whole: Uptime,
    /// There have been buffered batches since.
    buffered: bool,
}

impl DurabilityPolicy {
    /// Begins at `now`, when everything in the engine is durable.
    pub fn new(now: Uptime) -> Self {
        DurabilityPolicy { whole: now, buffered: false }
    }

    /// A batch goes to the engine now: how durable it has to be. `at_once`: it may not be buffered.
    pub fn cut(&mut self, now: Uptime, at_once: bool) -> Durability {
        if at_once || now.since_ms(self.whole) >= DURABLE_AFTER_MS {
            *self = DurabilityPolicy::new(now);
            return Durability::Durable;
        }
        self.buffered = true;
        Durability::Buffered
    }

    /// The deadline of the next durable batch, which is due even if it is empty; `None` if everything is durable.
    pub fn due(&self) -> Option<Uptime> {
        self.buffered.then(|| self.whole.plus_ms(DURABLE_AFTER_MS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_stays_buffered_for_long() {
        use Durability::{Buffered, Durable};
        let mut batching = DurabilityPolicy::new(Uptime(1_000));
        assert_eq!(batching.due(), None, "an idle engine needs no timer");
        // The time of a batch, whether it must be durable at once, its durability, and the deadline of the next batch.
        for (at, at_once, durability, due) in [
            (1_100, false, Buffered, Some(11_000)),
            (9_000, false, Buffered, Some(11_000)),
            (11_000, false, Durable, None),
            (11_100, false, Buffered, Some(21_000)),
            (12_000, true, Durable, None),
            (90_000, false, Durable, None),
            (90_001, false, Buffered, Some(100_000)),
        ] {
            assert_eq!(batching.cut(Uptime(at), at_once), durability, "at {at}");
            assert_eq!(batching.due(), due.map(Uptime), "after {at}");
        }
    }
}
