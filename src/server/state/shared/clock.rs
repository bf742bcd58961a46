//! A member's clocks: monotonic uptime, and wall-clock time.

use quorate_core::types::Uptime;
use quorate_core::v2::Timestamp;
use tokio::time::Instant;

use super::Shared;

pub fn system_time() -> Timestamp {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    Timestamp(since.map_or(0, |since| i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)))
}

impl Shared {
    /// Returns the member's uptime, which is the clock that the core uses.
    pub fn now(&self) -> Uptime {
        Uptime(self.started.elapsed().as_millis() as u64)
    }

    /// Returns Unix time in seconds. It is the start time plus the uptime, so it never jumps.
    pub fn unix_s(&self) -> u64 {
        (self.started_unix_ms + self.now().0) / 1000
    }

    /// Returns wall-clock time, for v2 TTLs. It follows adjustments of the system clock, to stay
    /// comparable between members.
    pub fn moment(&self) -> Timestamp {
        match self.has_system_clock {
            true => system_time(),
            false => Timestamp(self.started().0 + self.started.elapsed().as_nanos() as i64),
        }
    }

    /// Returns [`Shared::moment`] as Unix time in milliseconds.
    pub fn unix_ms(&self) -> i64 {
        self.moment().0 / 1_000_000
    }

    /// When the member started.
    pub fn started(&self) -> Timestamp {
        Timestamp(self.started_unix_ms as i64 * 1_000_000)
    }

    /// Converts `at` to the clock of [`Shared::now`].
    pub fn uptime_at(&self, at: Instant) -> Uptime {
        Uptime(at.saturating_duration_since(self.started).as_millis() as u64)
    }
}
