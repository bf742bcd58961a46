//! The clocks of a member: the time since its start, and the date.

use tokio::time::Instant;

use super::Shared;
use crate::core::types::Uptime;
use crate::core::v2::Timestamp;

/// The system's time now.
pub fn system_time() -> Timestamp {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    Timestamp(since.map_or(0, |since| i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)))
}

impl Shared {
    /// The time since the start of the member, for the core.
    pub fn now(&self) -> Uptime {
        Uptime(self.started.elapsed().as_millis() as u64)
    }

    /// Seconds since 1970. This clock counts from the system's time at the start of the member.
    pub fn unix_s(&self) -> u64 {
        (self.started_unix_ms + self.now().0) / 1000
    }

    /// The time for the deadlines of the v2 API. It follows the system's clock also when this clock is set, as it does
    /// on the other members.
    pub fn moment(&self) -> Timestamp {
        match self.has_system_clock {
            true => system_time(),
            false => Timestamp(self.started().0 + self.started.elapsed().as_nanos() as i64),
        }
    }

    /// [`Shared::moment`] in milliseconds since 1970.
    pub fn unix_ms(&self) -> i64 {
        self.moment().0 / 1_000_000
    }

    /// When the member started.
    pub fn started(&self) -> Timestamp {
        Timestamp(self.started_unix_ms as i64 * 1_000_000)
    }

    /// The time of [`Shared::now`] at `at`.
    pub fn uptime_at(&self, at: Instant) -> Uptime {
        Uptime(at.saturating_duration_since(self.started).as_millis() as u64)
    }
}
