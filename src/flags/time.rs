//! Parses and formats points in time for people.

use jiff::fmt::temporal::Pieces;
use jiff::tz::{Offset, TimeZone};
use jiff::{Span, Timestamp, civil};

/// Milliseconds since 1970.
pub type UnixMs = i64;

/// How far a time may be ahead of this machine's clock. A later one was probably given in the wrong
/// zone.
pub const AHEAD_MS: i64 = 60_000;

/// The system's time.
pub fn now() -> UnixMs {
    Timestamp::now().as_millisecond()
}

/// Parses a time. If it has no zone, this machine's zone is used.
pub fn parse(text: &str) -> Result<UnixMs, String> {
    let zone = TimeZone::try_system().or_else(|_| match std::env::var_os("TZ") {
        // This happens in a container without zone files, for example.
        None => Ok(TimeZone::UTC),
        Some(name) => zone_named(&name.to_string_lossy()).ok_or(format!(
            "TZ={} is no time zone that this machine knows: correct it, or add UTC or an offset such as +01:00 to the time",
            name.display()
        )),
    });
    parse_at(text, Timestamp::now(), zone).map(Timestamp::as_millisecond)
}

/// As [`parse`], but refuses a time in the future.
pub fn parse_past(text: &str) -> Result<UnixMs, String> {
    let (time, now) = (parse(text)?, now());
    if time > now + AHEAD_MS {
        let (time, now) = (local(time), local(now));
        return Err(format!("{time} is in the future, as it is {now}: check the time zone"));
    }
    Ok(time)
}

const FORMS: &str = "want a time such as \"2026-12-24 18:00\", \"2026-12-24 18:00 UTC\", 2026-12-24T18:00:00+01:00, \
                     \"18:00\", \"yesterday 6:00 PM\", \"Dec 24 18:00:00\", @1798131600 or \"10m ago\"";
const MONTHS: &str =
    "january february march april may june july august september october november december";
const WEEKDAYS: &str = "monday tuesday wednesday thursday friday saturday sunday";

/// This machine's zone, or why it is not known.
type LocalZone = Result<TimeZone, String>;

fn parse_at(text: &str, now: Timestamp, local: LocalZone) -> Result<Timestamp, String> {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let lower = text.to_lowercase();
    if lower == "now" {
        return Ok(now);
    }
    if let Some(seconds) = text.strip_prefix('@') {
        let seconds = seconds.parse::<f64>().ok().filter(|it| it.is_finite());
        let read =
            seconds.and_then(|it| Timestamp::from_millisecond((it * 1e3).round() as i64).ok());
        return read.ok_or_else(|| "want seconds since 1970, such as @1798131600".to_owned());
    }
    // The zones America/Chicago and America/Santiago also end in "ago".
    if let Some(ago) = lower.strip_suffix("ago").or_else(|| lower.strip_prefix('-'))
        && !ago.contains('/')
    {
        if text.split(|char: char| !char.is_alphabetic()).any(|unit| unit == "M") {
            return Err("M may mean minutes or months: write min or mo".to_owned());
        }
        let span = ago.trim().parse::<Span>().ok().filter(|span| !span.is_negative());
        let now = now.to_zoned_datetime(local.unwrap_or(TimeZone::UTC));
        return Ok(span.and_then(|span| now.checked_sub(span).ok()).ok_or(FORMS)?.timestamp());
    }
    let mut typed = Typed::default();
    let joined = lower.replace("a.m.", "am").replace("p.m.", "pm");
    let mut words = joined.split(' ').zip(text.split(' ')).peekable();
    while let Some((word, as_typed)) = words.next() {
        let half = words.next_if(|(next, _)| matches!(*next, "am" | "pm")).unwrap_or_default().0;
        typed.add(&format!("{}{half}", word.trim_end_matches(',')), as_typed).ok_or(FORMS)?;
    }
    typed.timestamp(now, local)
}

/// The components of a time. They may come in any order, because `date`, journalctl and Go each use
/// a different one.
#[derive(Default)]
struct Typed<'a> {
    date: Option<civil::Date>,
    days_ago: Option<i8>,
    year: Option<i16>,
    month: Option<i8>,
    day: Option<i8>,
    weekday: Option<i8>,
    time: Option<civil::Time>,
    offset: Option<Offset>,
    zone: Option<TimeZone>,
    /// A zone abbreviation, such as CET.
    abbreviation: Option<&'a str>,
}

/// Sets `field`, or returns `None` if it already has a different value.
fn set<T: PartialEq>(field: &mut Option<T>, value: T) -> Option<()> {
    field.as_ref().is_none_or(|old| *old == value).then(|| *field = Some(value))
}

impl<'a> Typed<'a> {
    /// Adds one word, given in lower case and as typed. Returns `None` if it is not understood.
    fn add(&mut self, word: &str, as_typed: &'a str) -> Option<()> {
        let among = |names: &str| {
            let found = names
                .split(' ')
                .zip(1..)
                .find(|(name, _)| word.len() >= 3 && name.starts_with(word));
            found.map(|(_, number)| number)
        };
        let is_number = word.bytes().all(|byte| byte.is_ascii_digit());
        match (word, among(MONTHS), among(WEEKDAYS)) {
            ("today", ..) => set(&mut self.days_ago, 0),
            ("yesterday", ..) => set(&mut self.days_ago, 1),
            (_, Some(month), _) => set(&mut self.month, month),
            (_, _, Some(weekday)) => set(&mut self.weekday, weekday),
            // Go appends its monotonic clock reading, which is ignored.
            _ if word.starts_with("m=") => Some(()),
            // ISO 8601 allows a time without colons.
            _ if is_number && self.date.is_some() => set(&mut self.time, word.parse().ok()?),
            _ if is_number && word.len() <= 2 => set(&mut self.day, word.parse().ok()?),
            _ if is_number && word.len() == 4 => set(&mut self.year, word.parse().ok()?),
            _ if word.starts_with(char::is_alphabetic) => match zone_named(as_typed) {
                Some(zone) => set(&mut self.zone, zone),
                None => set(&mut self.abbreviation, as_typed),
            },
            _ => self.add_digits(word),
        }
    }

    /// Adds a date, a time of day, an offset, or all three as in RFC 3339.
    fn add_digits(&mut self, word: &str) -> Option<()> {
        if let Ok(pieces) = Pieces::parse(word) {
            set(&mut self.date, pieces.date())?;
            pieces.time().map_or(Some(()), |time| set(&mut self.time, time))?;
            return self.add_zone(&pieces);
        }
        if word.starts_with(['+', '-']) {
            return self.add_zone(&Pieces::parse(&format!("2000-01-01T00:00{word}")).ok()?);
        }
        let (hour, rest) = word.split_at(word.find(|char: char| !char.is_ascii_digit())?);
        let (hour, rest) =
            match (hour.parse::<u8>().ok()?, rest.strip_suffix("am"), rest.strip_suffix("pm")) {
                (hour @ 1..=12, Some(rest), _) => (hour % 12, rest),
                (hour @ 1..=12, _, Some(rest)) => (hour % 12 + 12, rest),
                // A colon is required, or 12-24 would parse as noon with an offset.
                (hour, None, None) if rest.starts_with(':') => (hour, rest),
                _ => return None,
            };
        let text = format!("2000-01-01T{hour:02}{rest}");
        let pieces = Pieces::parse(&text).ok()?;
        set(&mut self.time, pieces.time()?)?;
        self.add_zone(&pieces)
    }

    fn add_zone(&mut self, pieces: &Pieces<'_>) -> Option<()> {
        match (pieces.to_numeric_offset(), pieces.to_time_zone()) {
            (Some(offset), _) => set(&mut self.offset, offset),
            (None, Ok(Some(zone))) => set(&mut self.zone, zone),
            (None, zone) => zone.ok().map(drop),
        }
    }

    fn date(&self, today: civil::Date) -> Option<civil::Date> {
        match (self.date, self.days_ago, (self.year, self.month, self.day)) {
            (Some(date), None, (None, None, None)) => Some(date),
            (None, Some(days), (None, None, None)) => {
                today.checked_sub(Span::new().days(days)).ok()
            }
            (None, None, (None, None, None)) => self.time.map(|_| today),
            (None, None, (year, Some(month), Some(day))) => {
                // Without a year, a later month is in the previous year, like the journal's "Dec
                // 24" in January.
                let latest = today.year() - i16::from(month > today.month());
                civil::Date::new(year.unwrap_or(latest), month, day).ok()
            }
            _ => None,
        }
    }

    fn timestamp(&self, now: Timestamp, local: LocalZone) -> Result<Timestamp, String> {
        let zone = self.offset.map(TimeZone::fixed).or(self.zone.clone()).map_or(local, Ok)?;
        let date = self.date(now.to_zoned_datetime(zone.clone()).date()).ok_or(FORMS)?;
        if self.weekday.is_some_and(|day| day != date.weekday().to_monday_one_offset()) {
            return Err(format!("{date} is a {:?}: give the date that you mean", date.weekday()));
        }
        let time = date.to_datetime(self.time.unwrap_or(civil::Time::midnight()));
        let found = || zone.to_ambiguous_timestamp(time);
        // Go prints a zone abbreviation after the offset.
        let is_redundant =
            |name: &&str| self.offset.is_some() && name.bytes().all(|it| it.is_ascii_uppercase());
        let Some(name) = self.abbreviation.filter(|name| !is_redundant(name)) else {
            return found().unambiguous().map_err(|_| {
                format!(
                    "clocks were changed around {time}: add the offset from UTC, such as +01:00"
                )
            });
        };
        // CST and IST each name several zones, so an abbreviation counts only if it is this
        // machine's.
        let fits = |at: &Timestamp| {
            zone.to_offset_info(*at).abbreviation().eq_ignore_ascii_case(name)
                && zone.to_datetime(*at) == time
        };
        [found().earlier(), found().later()].into_iter().flatten().find(fits).ok_or_else(|| {
            format!("time zone {name:?} is not known: want UTC, an offset such as +01:00, or a name such as Europe/Berlin")
        })
    }
}

fn zone_named(name: &str) -> Option<TimeZone> {
    if ["utc", "etc/utc", "gmt", "z"].contains(&&*name.to_lowercase()) {
        return Some(TimeZone::UTC);
    }
    // Only names with a slash are looked up. The zone database's CET has summer time, but people
    // mean +01:00 by it.
    name.contains('/').then(|| TimeZone::get(name).ok())?
}

/// Formats a time in this machine's zone, in a form that [`parse`] accepts.
pub fn local(time: UnixMs) -> String {
    formatted(time, TimeZone::system(), "%F %T%.3f %:z")
}

/// Like [`local`], but truncated to seconds.
pub fn local_seconds(time: UnixMs) -> String {
    formatted(time, TimeZone::system(), "%F %T %:z")
}

/// Formats a time as RFC 3339 in UTC.
pub fn rfc3339(time: UnixMs) -> String {
    formatted(time, TimeZone::UTC, "%FT%T%.3fZ")
}

fn formatted(time: UnixMs, zone: TimeZone, form: &str) -> String {
    match Timestamp::from_millisecond(time) {
        Ok(time) => time.to_zoned_datetime(zone).strftime(form).to_string(),
        Err(_) => format!("{time} ms after 1970"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<String, String> {
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let now = "2026-12-24T19:00:00Z".parse::<Timestamp>().unwrap();
        parse_at(text, now, Ok(berlin)).map(|it| rfc3339(it.as_millisecond()))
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
            "2026-12-24 1800",
            "6:00 PM",
            "6pm",
            "today 6 p.m.",
            "2026-12-24 5:00pm UTC",
            "@1798131600",
            "Thu Dec 24 18:00:00 CET 2026",
            "Thu Dec 24 05:00:00 PM UTC 2026",
            "Thu 24 Dec 2026 06:00:00 PM CET",
            "Thu Dec 24 20:00:00 +03 2026",
            "Thu, 24 Dec 2026 18:00:00 +0100",
            "2026-12-24T18:00:00,000000000+01:00",
            "December 24, 2026 18:00",
            "Dec 24 18:00:00.000000",
            "Thu 2026-12-24 18:00:00 CET",
            "2026-12-24 12:00:00 -0500 EST m=+0.25",
        ] {
            assert_eq!(read(text).as_deref(), Ok("2026-12-24T17:00:00.000Z"), "{text}");
        }
        for (text, time) in [
            ("2026-12-24", "2026-12-23T23:00:00.000Z"),
            ("9:30", "2026-12-24T08:30:00.000Z"),
            ("2026-12-24 9:30", "2026-12-24T08:30:00.000Z"),
            ("yesterday 18:00", "2026-12-23T17:00:00.000Z"),
            ("12:30 AM", "2026-12-23T23:30:00.000Z"),
            ("12:30 PM", "2026-12-24T11:30:00.000Z"),
            ("@1798131600.25", "2026-12-24T17:00:00.250Z"),
            ("Sun Oct 25 02:30:00 CEST 2026", "2026-10-25T00:30:00.000Z"),
            ("Sun Oct 25 02:30:00 CET 2026", "2026-10-25T01:30:00.000Z"),
            ("3d ago", "2026-12-21T19:00:00.000Z"),
            ("now", "2026-12-24T19:00:00.000Z"),
        ] {
            assert_eq!(read(text).as_deref(), Ok(time), "{text}");
        }
        assert_eq!(parse(&local(1_798_131_600_123)), Ok(1_798_131_600_123));
    }

    #[test]
    fn an_unknown_local_zone_matters_only_to_a_time_without_a_zone() {
        let now: Timestamp = "2027-01-01T00:00:00Z".parse().unwrap();
        let read = |text| parse_at(text, now, Err("bad TZ".to_owned())).map(Timestamp::as_second);
        assert_eq!(read("2026-12-24 18:00"), Err("bad TZ".to_owned()));
        for text in ["Dec 24 17:00 UTC", "2026-12-24 18:00 +01:00", "@1798131600", "175h ago"] {
            assert_eq!(read(text), Ok(1_798_131_600), "{text}");
        }
    }

    #[test]
    fn a_doubtful_time_is_refused() {
        for (text, why) in [
            ("2026-10-25 02:30", "clocks were changed"),
            ("2026-03-29 02:30", "clocks were changed"),
            ("2026-12-24 18:00 CST", "time zone \"CST\" is not known"),
            ("2026-07-01 18:00 CET", "time zone \"CET\" is not known"),
            ("Mon 18:00", "is a Thursday"),
            ("1M ago", "minutes or months"),
            ("@1798131600000", "seconds since 1970"),
            ("18:00 PM", "want a time such as"),
            ("17:00 18:00", "want a time such as"),
            ("yesterday 2026-12-24", "want a time such as"),
            ("12-24", "want a time such as"),
            ("24.12.2026", "want a time such as"),
            ("10m", "want a time such as"),
            ("ago", "want a time such as"),
            ("", "want a time such as"),
        ] {
            assert!(read(text).is_err_and(|error| error.contains(why)), "{text}: {:?}", read(text));
        }
    }
}
