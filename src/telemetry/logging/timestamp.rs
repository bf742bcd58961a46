//! Formats timestamps for log lines, for the names of rotated log files, and as RFC 3339 in UTC.

use std::fmt;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::SystemTime;

use time::{OffsetDateTime, UtcOffset};

/// A log timestamp in etcd's format: local time in microseconds, and the UTC offset, or `Z` if that
/// is zero.
pub(super) struct Stamp(pub(super) SystemTime);

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_stamp(f, local(self.0))
    }
}

fn write_stamp(to: &mut impl fmt::Write, moment: OffsetDateTime) -> fmt::Result {
    let (hour, minute, second, micros) = moment.to_hms_micro();
    write!(to, "{}T{hour:02}:{minute:02}:{second:02}.{micros:06}", moment.date())?;
    let offset = moment.offset();
    if offset.is_utc() {
        return to.write_char('Z');
    }
    let sign = if offset.is_negative() { '-' } else { '+' };
    let (hours, minutes, _) = offset.as_hms();
    write!(to, "{sign}{:02}{:02}", hours.unsigned_abs(), minutes.unsigned_abs())
}

/// Formats a time as RFC 3339 in UTC, with nanoseconds.
pub fn rfc3339_nanos(time: SystemTime) -> String {
    let moment = OffsetDateTime::from(time);
    let (hour, minute, second, nanos) = moment.to_hms_nano();
    format!("{}T{hour:02}:{minute:02}:{second:02}.{nanos:09}Z", moment.date())
}

/// Formats the timestamp in a rotated file's name, in UTC or local time. The names sort
/// chronologically.
pub(super) fn file_stamp(time: SystemTime, is_local: bool) -> String {
    let moment = if is_local { local(time) } else { time.into() };
    let (hour, minute, second, millis) = moment.to_hms_milli();
    format!("{}T{hour:02}-{minute:02}-{second:02}.{millis:03}", moment.date())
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

/// Converts a time to this machine's time zone.
fn local(time: SystemTime) -> OffsetDateTime {
    let moment = OffsetDateTime::from(time);
    moment.to_offset(local_offset(moment.unix_timestamp()))
}

/// Returns the local UTC offset at the given Unix time.
///
/// The `time` crate refuses to look up the offset in a multi-threaded process, because another
/// thread might change the environment concurrently. No thread of a member changes the environment.
fn local_offset(unix_seconds: i64) -> UtcOffset {
    /// Time zones change their offset only on quarter-hour boundaries.
    const QUARTER: i64 = 900;
    /// Caches the last lookup: its quarter-hour since 1970 and its offset, packed into one word.
    static LAST: AtomicI64 = AtomicI64::new(i64::MIN);
    const OFFSET_BITS: u32 = 24;

    let quarter = unix_seconds.div_euclid(QUARTER);
    let last = LAST.load(Ordering::Relaxed);
    let offset = if last != i64::MIN && last >> OFFSET_BITS == quarter {
        // The low bits hold the offset with its sign.
        last << (64 - OFFSET_BITS) >> (64 - OFFSET_BITS)
    } else {
        let offset = ask_local_offset(unix_seconds);
        LAST.store(quarter << OFFSET_BITS | offset & ((1 << OFFSET_BITS) - 1), Ordering::Relaxed);
        offset
    };
    // Every zone is less than a day from UTC.
    i32::try_from(offset)
        .ok()
        .and_then(|offset| UtcOffset::from_whole_seconds(offset).ok())
        .unwrap_or(UtcOffset::UTC)
}

/// Gets the offset from the C library, which reads the zone from `TZ` or `/etc/localtime`.
fn ask_local_offset(unix_seconds: i64) -> i64 {
    // SAFETY: `tm` holds only integers and a pointer, so all zeros is a valid value.
    let mut local: nix::libc::tm = unsafe { std::mem::zeroed() };
    // SAFETY: both pointers refer to valid values that outlive the call.
    let answer = unsafe { nix::libc::localtime_r(&raw const unix_seconds, &raw mut local) };
    if answer.is_null() { 0 } else { local.tm_gmtoff }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn times_are_written_with_zone() {
        let stamp = |seconds, micros, offset| {
            let moment =
                OffsetDateTime::from_unix_timestamp(seconds).expect("a year of four digits");
            let moment = moment + Duration::from_micros(micros);
            let offset = UtcOffset::from_whole_seconds(offset).expect("less than a day");
            let mut text = String::new();
            write_stamp(&mut text, moment.to_offset(offset)).expect("a string takes it");
            text
        };
        assert_eq!(stamp(1_136_239_445, 7, -7 * 3600), "2006-01-02T15:04:05.000007-0700");
        assert_eq!(stamp(0, 0, 0), "1970-01-01T00:00:00.000000Z");
        assert_eq!(stamp(951_782_399, 999_999, 0), "2000-02-28T23:59:59.999999Z");
        assert_eq!(stamp(951_782_400, 0, 5 * 3600 + 1800), "2000-02-29T05:30:00.000000+0530");
        assert_eq!(stamp(-1, 0, 0), "1969-12-31T23:59:59.000000Z");
    }

    #[test]
    fn the_offset_is_the_same_from_the_system_and_from_memory() {
        let asked = ask_local_offset(1_700_000_000);
        let offsets = [1_700_000_000, 1_700_000_001].map(|at| local_offset(at).whole_seconds());
        assert_eq!(offsets.map(i64::from), [asked; 2]);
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
