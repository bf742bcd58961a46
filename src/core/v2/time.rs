//! Wall-clock times, as stored in the raft log and in snapshots.

use std::borrow::Cow;
use std::fmt;
use std::num::NonZeroI64;

const SECOND: i64 = 1_000_000_000;
/// Go's zero time, which means no expiry in a snapshot.
pub(super) const NEVER: &str = "0001-01-01T00:00:00Z";

/// A wall-clock time: nanoseconds since 1970 in UTC.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Timestamp(pub i64);

/// The time at which a node expires.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Deadline(NonZeroI64);

impl Deadline {
    /// The deadline in a log entry; `None` for 0, which stands for no deadline.
    pub fn new(unix_nanos: i64) -> Option<Self> {
        NonZeroI64::new(unix_nanos).map(Deadline)
    }

    /// Returns the deadline `seconds` after `now`, which the member that receives a request
    /// proposes.
    ///
    /// It wraps around at 64 bits, as etcd's does.
    pub fn after(now: Timestamp, seconds: u64) -> Option<Self> {
        Self::new(now.0.wrapping_add((seconds as i64).wrapping_mul(SECOND)))
    }

    /// Returns the deadline as a timestamp.
    pub fn moment(self) -> Timestamp {
        Timestamp(self.0.get())
    }

    /// The seconds from `now` to the deadline. Rounds up before the deadline, and towards 0 after
    /// the deadline.
    pub fn seconds_left(self, now: Timestamp) -> i64 {
        let left = self.0.get().saturating_sub(now.0);
        left / SECOND + i64::from(left % SECOND > 0)
    }

    /// Parses a deadline from a snapshot. Returns `None` if the node has no deadline.
    ///
    /// # Errors
    /// If `text` is not an RFC 3339 time.
    pub(super) fn parse(text: &str) -> Result<Option<Self>, ParseTimeError> {
        if text == NEVER { Ok(None) } else { parse(text).map(Self::new).ok_or(ParseTimeError) }
    }
}

/// The error for a string that is not an RFC 3339 time.
#[derive(Debug)]
pub(super) struct ParseTimeError;

/// RFC 3339 in UTC, to the nanosecond, without trailing zeros.
impl fmt::Display for Deadline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let moment = jiff::Timestamp::from_nanosecond(self.0.get().into());
        write!(f, "{}", moment.expect("64 bits of nanoseconds are some 292 years"))
    }
}

/// Formats a deadline for a snapshot.
pub(super) fn expire_time(deadline: Option<Deadline>) -> Cow<'static, str> {
    deadline.map_or(Cow::Borrowed(NEVER), |deadline| deadline.to_string().into())
}

/// Parses a time as nanoseconds since 1970, clamped to the range of an `i64`.
fn parse(text: &str) -> Option<i64> {
    let nanos = text.parse::<jiff::Timestamp>().ok()?.as_nanosecond();
    Some(nanos.clamp(i64::MIN.into(), i64::MAX.into()) as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deadline(text: &str) -> Deadline {
        Deadline::parse(text).unwrap().unwrap()
    }

    #[test]
    fn times_are_written_and_read() {
        let cases = [
            (1_795_188_819_325_988_873, "2026-11-20T15:33:39.325988873Z"),
            (1_795_188_819_325_900_000, "2026-11-20T15:33:39.3259Z"),
            (951_782_400_000_000_000, "2000-02-29T00:00:00Z"),
            (-1, "1969-12-31T23:59:59.999999999Z"),
            (i64::MAX, "2262-04-11T23:47:16.854775807Z"),
            (i64::MIN, "1677-09-21T00:12:43.145224192Z"),
        ];
        for (nanos, text) in cases {
            assert_eq!(Deadline::new(nanos).unwrap().to_string(), text);
            assert_eq!(deadline(text).moment(), Timestamp(nanos));
        }
    }

    #[test]
    fn zones_count_and_never_is_no_deadline() {
        let utc = deadline("2026-11-20T15:33:39.5Z");
        assert_eq!(deadline("2026-11-20T16:33:39.5+01:00"), utc);
        assert_eq!(deadline("2026-11-20T10:03:39.5-05:30"), utc);
        assert_eq!(deadline("9999-01-01T00:00:00Z").moment(), Timestamp(i64::MAX));
        assert!(matches!(Deadline::parse(&expire_time(None)), Ok(None)));
        for bad in [
            "",
            "x",
            "2026-11-20",
            "2026-13-20T15:33:39Z",
            "2026-02-29T15:33:39Z",
            "2026-11-20T15:33:39",
            "2026-11-20T15:33:39+0",
        ] {
            assert!(Deadline::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn seconds_left_are_rounded_up() {
        let deadline = Deadline::new(10 * SECOND).unwrap();
        let cases = [
            (0, 10),
            (1, 10),
            (SECOND, 9),
            (10 * SECOND, 0),
            (10 * SECOND + 1, 0),
            (12 * SECOND, -2),
        ];
        for (now, left) in cases {
            assert_eq!(deadline.seconds_left(Timestamp(now)), left, "{now}");
        }
        // TTLs that overflow 64 bits wrap around, here to one second ago and to before 1970.
        let now = Timestamp(1_795_188_819 * SECOND);
        assert_eq!(Deadline::after(now, u64::MAX).unwrap().seconds_left(now), -1);
        assert!(Deadline::after(now, 8_000_000_000).unwrap().moment() < Timestamp(0));
    }
}
