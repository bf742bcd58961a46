//! Parses and formats the times of a backup.

use std::fmt;

use quorate_core::backup::Point;
pub use quorate_flags::time::{AHEAD_MS, local, now, parse, parse_past, rfc3339};

/// Displays a point as its local time, zone and revision.
pub struct Shown(pub Point);

impl fmt::Display for Shown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, revision {}", local(self.0.time), self.0.revision)
    }
}
