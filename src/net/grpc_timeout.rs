//! Parses and formats the `grpc-timeout` header.

use std::time::Duration;

use http::HeaderValue;

/// Eight digits and the unit.
const LENGTH_MAX: usize = 9;

/// Reads the value of the header.
///
/// # Errors
/// If the value is malformed. The messages match grpc-go's.
pub fn parse(value: &[u8]) -> Result<Duration, String> {
    let text = || format!("\"{}\"", value.escape_ascii());
    let (digits, unit) = match value {
        [] | [_] => return Err(format!("transport: timeout string is too short: {}", text())),
        _ if value.len() > LENGTH_MAX => {
            return Err(format!("transport: timeout string is too long: {}", text()));
        }
        [digits @ .., unit] => (digits, unit),
    };
    let of_unit: fn(u64) -> Duration = match unit {
        b'H' => |n| Duration::from_secs(n * 3600),
        b'M' => |n| Duration::from_secs(n * 60),
        b'S' => Duration::from_secs,
        b'm' => Duration::from_millis,
        b'u' => Duration::from_micros,
        b'n' => Duration::from_nanos,
        _ => return Err(format!("transport: timeout unit is not recognized: {}", text())),
    };
    // At most eight digits, so nothing overflows.
    let number = digits.iter().try_fold(0, |sum: u64, digit| {
        digit.is_ascii_digit().then(|| sum * 10 + u64::from(digit - b'0'))
    });
    number.map(of_unit).ok_or_else(|| {
        let digits = digits.escape_ascii();
        format!("strconv.ParseUint: parsing \"{digits}\": invalid syntax")
    })
}

/// Formats a timeout as a header value, rounding up. The timeout must not exceed what [`parse`] can
/// return.
pub fn encode(timeout: Duration) -> HeaderValue {
    let units = [('u', 1), ('m', 1_000), ('S', 1_000_000), ('H', 3_600_000_000)];
    let text = |(unit, micros)| format!("{}{unit}", timeout.as_micros().div_ceil(micros));
    let text = units.into_iter().map(text).find(|text| text.len() <= LENGTH_MAX);
    text.and_then(|text| text.parse().ok()).expect("eight digits hold the hours of any timeout")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_have_up_to_eight_digits_and_a_unit() {
        for (text, expected) in [
            ("1H", Duration::from_secs(3600)),
            ("2M", Duration::from_secs(120)),
            ("3S", Duration::from_secs(3)),
            ("4999937u", Duration::from_micros(4_999_937)),
            ("250m", Duration::from_millis(250)),
            ("0n", Duration::ZERO),
            ("00000007n", Duration::from_nanos(7)),
            ("99999999H", Duration::from_secs(99_999_999 * 3600)),
        ] {
            assert_eq!(parse(text.as_bytes()), Ok(expected), "{text}");
        }
        for (text, error) in [
            ("", "transport: timeout string is too short: \"\""),
            ("S", "transport: timeout string is too short: \"S\""),
            ("123456789S", "transport: timeout string is too long: \"123456789S\""),
            ("12", "transport: timeout unit is not recognized: \"12\""),
            ("1s", "transport: timeout unit is not recognized: \"1s\""),
            ("-1S", "strconv.ParseUint: parsing \"-1\": invalid syntax"),
            ("1.5S", "strconv.ParseUint: parsing \"1.5\": invalid syntax"),
        ] {
            assert_eq!(parse(text.as_bytes()), Err(error.to_string()), "{text}");
        }
    }
}
