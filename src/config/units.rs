//! Durations and sizes with units, as a configuration file may write them: `24h`, `512MiB`.

use std::time::Duration;

use quorate_core::limits::size;
use quorate_flags::value::with_days;

use super::duration::{self, GoDuration};

const SECOND: u64 = 1_000_000_000;

/// What the plain number of a setting counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Unit {
    Bytes,
    Mebibytes,
    Nanoseconds,
    Milliseconds,
    Seconds,
    Days,
}

impl Unit {
    /// The unit of the setting `key`, if that is stored as a whole number.
    pub fn of_number(key: &str) -> Option<Unit> {
        Some(match key {
            "heartbeat-interval" | "election-timeout" => Unit::Milliseconds,
            "auth-token-ttl" => Unit::Seconds,
            "audit-log-maxage" => Unit::Days,
            "audit-log-maxsize" | "bootstrap-defrag-threshold-megabytes" => Unit::Mebibytes,
            _ if key.starts_with("proxy-") => Unit::Milliseconds,
            _ if key.ends_with("-bytes") => Unit::Bytes,
            _ => return None,
        })
    }

    pub fn name(self) -> &'static str {
        match self {
            Unit::Bytes => "bytes",
            Unit::Mebibytes => "MiB",
            Unit::Nanoseconds => "nanoseconds",
            Unit::Milliseconds => "milliseconds",
            Unit::Seconds => "seconds",
            Unit::Days => "days",
        }
    }

    pub fn is_time(self) -> bool {
        !matches!(self, Unit::Bytes | Unit::Mebibytes)
    }

    /// One unit, in bytes or nanoseconds.
    fn scale(self) -> i128 {
        i128::from(match self {
            Unit::Bytes | Unit::Nanoseconds => 1,
            Unit::Mebibytes => 1 << 20,
            Unit::Milliseconds => SECOND / 1000,
            Unit::Seconds => SECOND,
            Unit::Days => 86_400 * SECOND,
        })
    }

    /// Converts a text with its own unit to a number of this unit.
    pub fn read(self, text: &str) -> Result<i64, String> {
        let has_unit = text.contains(char::is_alphabetic) || text == "0";
        let (amount, example) = match self.is_time() {
            true => (nanoseconds(text), "a duration with its unit, such as 500ms, 30s, 24h or 7d"),
            false => (size(text).map(i128::from), "a size with its unit, such as 512MiB or 2GB"),
        };
        let amount = amount.filter(|_| has_unit);
        let amount = amount.ok_or_else(|| format!("want {example}, found {text:?}"))?;
        let number = i64::try_from(amount / self.scale()).ok();
        let number = number.filter(|_| amount % self.scale() == 0);
        number.ok_or_else(|| format!("want whole {}, found {text:?}", self.name()))
    }

    /// Writes a number of this unit exactly, in a form that [`Unit::read`] takes.
    pub fn write(self, number: i128) -> String {
        let amount = number * self.scale();
        // Beyond this, the parser of sizes loses digits.
        let most = if self.is_time() { i64::MAX.into() } else { 1 << 53 };
        if !(1..=most).contains(&amount) {
            return number.to_string();
        }
        if self.is_time() {
            let text = GoDuration(amount as i64).to_string();
            return text.replace("m0s", "m").replace("h0m", "h");
        }
        match (amount.trailing_zeros() / 10).min(4) {
            0 => number.to_string(),
            power => format!("{}{}iB", amount >> (10 * power), &"KMGT"[power as usize - 1..][..1]),
        }
    }
}

fn nanoseconds(text: &str) -> Option<i128> {
    let text = text.replace(char::is_whitespace, "");
    let longer = || with_days(&text).filter(|_| !may_mean_months(&text));
    let go = duration::parse(&text).ok().map(|it| it.0.into());
    go.or_else(|| longer().as_ref().map(Duration::as_nanos)?.try_into().ok())
}

/// Whether a duration has the unit `M`, or has `m` together with years.
pub(crate) fn may_mean_months(text: &str) -> bool {
    let mut units = text.split(|char: char| !char.is_alphabetic());
    units.any(|unit| unit == "M" || (unit == "m" && text.contains(['y', 'Y'])))
}

#[cfg(test)]
mod tests {
    use super::Unit::*;

    #[test]
    fn units_are_converted_exactly_or_refused() {
        for (unit, text, number, written) in [
            (Nanoseconds, "24h", 86_400_000_000_000, "24h"),
            (Nanoseconds, "1d 30s", 86_430_000_000_000, "24h30s"),
            (Nanoseconds, "90 m", 5_400_000_000_000, "1h30m"),
            (Milliseconds, "1.5s", 1500, "1.5s"),
            (Milliseconds, "100ms", 100, "100ms"),
            (Seconds, "10m", 600, "10m"),
            (Days, "2w", 14, "336h"),
            (Bytes, "512MiB", 512 << 20, "512MiB"),
            (Bytes, "1.5 Mi", 1_572_864, "1536KiB"),
            (Bytes, "2kB", 2000, "2000"),
            (Mebibytes, "1GiB", 1024, "1GiB"),
        ] {
            assert_eq!(unit.read(text), Ok(number), "{text}");
            assert_eq!(unit.write(number.into()), written);
        }
        for (unit, text) in [
            (Nanoseconds, "30"),
            (Nanoseconds, "6M"),
            (Nanoseconds, "1 day"),
            (Nanoseconds, "400y"),
            (Milliseconds, "1500us"),
            (Bytes, "512"),
            (Bytes, "25%"),
            (Bytes, "1,5GB"),
            (Mebibytes, "100MB"),
        ] {
            assert!(unit.read(text).unwrap_err().ends_with(&format!("found {text:?}")), "{text}");
        }
    }
}
