//! Formats timestamps for log lines, for the names of rotated log files, and as RFC 3339 in UTC.

use std::fmt;
use std::time::SystemTime;

use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

/// A log timestamp in etcd's format: local time in microseconds, and the UTC offset, or `Z` if that
/// is zero.
pub(super) struct Stamp(pub(super) SystemTime);

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_stamp(f, &moment(self.0).to_zoned_datetime(TimeZone::system()))
    }
}

fn moment(time: SystemTime) -> Timestamp {
    Timestamp::try_from(time).unwrap_or(Timestamp::MAX)
}

fn write_stamp(to: &mut impl fmt::Write, moment: &ZonedDateTime) -> fmt::Result {
    let zone = if moment.offset().is_zero() { "Z" } else { "%z" };
    write!(to, "{:.6}{}", moment.datetime(), moment.strftime(zone))
}

/// Formats a time as RFC 3339 in UTC, with nanoseconds.
pub fn rfc3339_nanos(time: SystemTime) -> String {
    format!("{:.9}", moment(time))
}

/// Formats the timestamp in a rotated file's name, in UTC or local time. The names sort
/// chronologically.
pub(super) fn file_stamp(time: SystemTime, is_local: bool) -> String {
    let zone = if is_local { TimeZone::system() } else { TimeZone::UTC };
    moment(time).to_zoned_datetime(zone).strftime("%Y-%m-%dT%H-%M-%S%.3f").to_string()
}

/// Whether `text` has the form of a [`file_stamp`].
pub(super) fn is_file_stamp(text: &str) -> bool {
    const FORM: &[u8] = b"0000-00-00T00-00-00.000";
    text.len() == FORM.len()
        && text.bytes().zip(FORM).all(|(byte, form)| match form {
            b'0' => byte.is_ascii_digit(),
            _ => byte == *form,
        })
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn times_are_written_with_zone() {
        let stamp = |seconds, micros, offset| {
            let moment = Timestamp::new(seconds, 1000 * micros).unwrap();
            let zone = jiff::tz::Offset::from_seconds(offset).unwrap().to_time_zone();
            let mut text = String::new();
            write_stamp(&mut text, &moment.to_zoned_datetime(zone)).expect("a string takes it");
            text
        };
        assert_eq!(stamp(1_136_239_445, 7, -7 * 3600), "2006-01-02T15:04:05.000007-0700");
        assert_eq!(stamp(0, 0, 0), "1970-01-01T00:00:00.000000Z");
        assert_eq!(stamp(951_782_399, 999_999, 0), "2000-02-28T23:59:59.999999Z");
        assert_eq!(stamp(951_782_400, 0, 5 * 3600 + 1800), "2000-02-29T05:30:00.000000+0530");
        assert_eq!(stamp(-1, 0, 0), "1969-12-31T23:59:59.000000Z");
    }

    #[test]
    fn names_of_old_files_have_their_form_and_order() {
        let at = |millis| file_stamp(UNIX_EPOCH + Duration::from_millis(millis), false);
        assert_eq!(at(951_782_400_005), "2000-02-29T00-00-00.005");
        assert!(at(951_782_399_999) < at(951_782_400_000));
        assert!(is_file_stamp(&at(0)) && is_file_stamp(&file_stamp(SystemTime::now(), true)));
        assert!(!is_file_stamp("2000-02-29T00:00:00.005") && !is_file_stamp("other"));
    }

    #[test]
    fn utc_has_nine_digits_behind_the_second() {
        let time = UNIX_EPOCH + Duration::new(1_717_200_000, 250);
        assert_eq!(rfc3339_nanos(time), "2024-06-01T00:00:00.000000250Z");
    }
}
