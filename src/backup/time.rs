//! Moments as people type and read them.

use std::fmt;

use jiff::fmt::temporal::Pieces;
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp, ZonedDateTime, civil};
use quorate_core::backup::{Point, UnixMs};

/// The system's time.
pub fn now() -> UnixMs {
    Timestamp::now().as_millisecond()
}

/// Reads a time. Without a zone of its own, it is in that of this machine.
///
/// # Errors
/// What is wrong, and the forms that are known.
pub fn parse(text: &str) -> Result<UnixMs, String> {
    parse_at(text, &ZonedDateTime::now())
}

fn parse_at(text: &str, now: &ZonedDateTime) -> Result<UnixMs, String> {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let lower = text.to_lowercase();
    let unknown = || {
        "want a time such as \"2026-12-24 18:00\", \"2026-12-24 18:00 UTC\", 2026-12-24T18:00:00+01:00, \
         \"18:00\" or \"10m ago\""
            .to_owned()
    };
    if lower == "now" {
        return Ok(now.timestamp().as_millisecond());
    }
    if let Some(ago) = lower.strip_suffix("ago").or_else(|| lower.strip_prefix('-')) {
        let span = ago.trim().parse::<Span>().ok().filter(|span| !span.is_negative());
        let then = span.and_then(|span| now.checked_sub(span).ok()).ok_or_else(unknown)?;
        return Ok(then.timestamp().as_millisecond());
    }
    // A last word may be the zone, or an offset as `date` and `Shown` print it.
    let (text, zone) = match text.rsplit_once(' ') {
        Some((rest, offset)) if offset.starts_with(['+', '-']) => (format!("{rest}{offset}"), None),
        Some((rest, name)) if name.starts_with(char::is_alphabetic) => {
            (rest.to_owned(), Some(zone_named(name)?))
        }
        _ => (text, None),
    };
    let zone = zone.unwrap_or_else(|| now.time_zone().clone());
    let today = now.with_time_zone(zone.clone()).date();
    let text = match text.split_once(':') {
        Some((hour, _)) if hour.len() <= 2 => {
            format!("{today}T{:0>2}{}", hour, &text[hour.len()..])
        }
        _ => text,
    };
    let pieces = Pieces::parse(&text).map_err(|_| unknown())?;
    let time = pieces.date().to_datetime(pieces.time().unwrap_or(civil::Time::midnight()));
    let zone = match pieces.to_numeric_offset() {
        Some(offset) => TimeZone::fixed(offset),
        None => pieces.to_time_zone().map_err(|error| error.to_string())?.unwrap_or(zone),
    };
    let found = zone.to_ambiguous_timestamp(time).unambiguous();
    found.map(Timestamp::as_millisecond).map_err(|_| {
        format!("clocks were changed around {time}: add the offset from UTC, such as +01:00")
    })
}

fn zone_named(name: &str) -> Result<TimeZone, String> {
    if ["utc", "gmt", "z"].contains(&&*name.to_lowercase()) {
        return Ok(TimeZone::UTC);
    }
    // The zone CET has summer time, but people mean +01:00 by it.
    let zone = TimeZone::get(name).ok().filter(|_| name.contains('/'));
    zone.ok_or_else(|| {
        format!("time zone {name:?} is not known: want UTC, an offset such as +01:00, or a name such as Europe/Berlin")
    })
}

/// A time in this machine's zone, in a form that [`parse`] reads.
pub fn local(time: UnixMs) -> String {
    formatted(time, TimeZone::system(), "%F %T%.3f %:z")
}

/// A time in UTC, for programs.
pub fn rfc3339(time: UnixMs) -> String {
    formatted(time, TimeZone::UTC, "%FT%T%.3fZ")
}

fn formatted(time: UnixMs, zone: TimeZone, form: &str) -> String {
    match Timestamp::from_millisecond(time) {
        Ok(time) => time.to_zoned_datetime(zone).strftime(form).to_string(),
        Err(_) => format!("{time} ms after 1970"),
    }
}

/// A point with its time, zone and revision.
pub struct Shown(pub Point);

impl fmt::Display for Shown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, revision {}", local(self.0.time), self.0.revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<String, String> {
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let now = "2026-12-24T19:00:00Z".parse::<Timestamp>().unwrap().to_zoned_datetime(berlin);
        parse_at(text, &now).map(rfc3339)
    }

    #[test]
    fn times_are_read_as_people_type_them() {
        for text in [
            "2026-12-24 18:00",
            " 2026-12-24  18:00:00 ",
            "2026-12-24T18:00",
            "2026-12-24t17:00:00z",
            "2026-12-24T17:00:00.000Z",
            "2026-12-24T12:00:00-05:00",
            "2026-12-24 18:00:00.000 +01:00",
            "2026-12-24 18:00:00 +0100",
            "2026-12-24 17:00 utc",
            "18:00",
            "17:00 UTC",
            "2h ago",
            "2 Hours ago",
            "1h59m60s ago",
            "120 min ago",
            "-2h",
        ] {
            assert_eq!(read(text).as_deref(), Ok("2026-12-24T17:00:00.000Z"), "{text}");
        }
        for (text, time) in [
            ("2026-12-24", "2026-12-23T23:00:00.000Z"),
            ("9:30", "2026-12-24T08:30:00.000Z"),
            ("3d ago", "2026-12-21T19:00:00.000Z"),
            ("now", "2026-12-24T19:00:00.000Z"),
        ] {
            assert_eq!(read(text).as_deref(), Ok(time), "{text}");
        }
        assert_eq!(parse(&local(1_798_131_600_123)), Ok(1_798_131_600_123));
    }

    #[test]
    fn a_doubtful_time_is_refused() {
        for (text, why) in [
            ("2026-10-25 02:30", "clocks were changed"),
            ("2026-03-29 02:30", "clocks were changed"),
            ("2026-12-24 18:00 CET", "time zone \"CET\" is not known"),
            ("24.12.2026", "want a time such as"),
            ("10m", "want a time such as"),
            ("ago", "want a time such as"),
            ("", "want a time such as"),
        ] {
            assert!(read(text).is_err_and(|error| error.contains(why)), "{text}: {:?}", read(text));
        }
    }
}
