//! Parses booleans, numbers and lists.

use std::time::Duration;

/// Go's error message for a well-formed number that is too large.
pub const OUT_OF_RANGE: &str = "value out of range";

/// Parses a boolean with the spellings that Go accepts.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Parses an unsigned integer with Go's prefixes (`0x`, `0o`, `0b`, a leading 0 for octal) and
/// underscores.
pub fn parse_uint(text: &str) -> Result<u64, String> {
    let (digits, radix) = match text.as_bytes() {
        [b'0', b'x' | b'X', ..] => (&text[2..], 16),
        [b'0', b'o' | b'O', ..] => (&text[2..], 8),
        [b'0', b'b' | b'B', ..] => (&text[2..], 2),
        [b'0', _, ..] => (&text[1..], 8),
        _ => (text, 10),
    };
    let prefixed = digits.len() != text.len();
    let mut plain = String::with_capacity(digits.len());
    let mut after_digit = prefixed;
    for c in digits.chars() {
        match c {
            // An underscore is only allowed between digits or after a prefix.
            '_' if after_digit => after_digit = false,
            _ if c.is_digit(radix) => {
                plain.push(c);
                after_digit = true;
            }
            _ => return Err("parse error".to_owned()),
        }
    }
    if plain.is_empty() || !after_digit {
        return Err("parse error".to_owned());
    }
    u64::from_str_radix(&plain, radix).map_err(|_| OUT_OF_RANGE.to_owned())
}

/// [`parse_uint`] with a sign.
pub fn parse_int(text: &str) -> Result<i64, String> {
    let out_of_range = || OUT_OF_RANGE.to_owned();
    match text.as_bytes().first() {
        Some(b'-') => {
            let number = parse_uint(&text[1..])?;
            0_i64.checked_sub_unsigned(number).ok_or_else(out_of_range)
        }
        Some(b'+') => i64::try_from(parse_uint(&text[1..])?).map_err(|_| out_of_range()),
        _ => i64::try_from(parse_uint(text)?).map_err(|_| out_of_range()),
    }
}

/// Wraps [`parse_bool`] as a value parser for a flag.
///
/// # Errors
/// If the text is not a boolean.
pub fn boolean(text: &str) -> Result<bool, String> {
    parse_bool(text).ok_or_else(|| "want true or false".to_owned())
}

/// # Errors
/// If the text is not a duration, or is negative.
pub fn duration(text: &str) -> Result<Duration, String> {
    crate::duration::parse(text)?.to_std().ok_or_else(|| format!("{text} is negative"))
}

/// Parses a Go duration that may also start with years (of 365 days), weeks and days.
pub fn with_days(text: &str) -> Option<Duration> {
    let text = text.trim().to_lowercase();
    let go = |text: &str| duration(text).ok();
    let (mut sum, mut rest) = (Duration::ZERO, &*text);
    for (unit, hours) in [('y', 365 * 24), ('w', 7 * 24), ('d', 24)] {
        if let Some((count, after)) = rest.split_once(unit) {
            sum = sum.checked_add(go(&format!("{count}h"))?.checked_mul(hours)?)?;
            if after.is_empty() {
                return Some(sum);
            }
            rest = after;
        }
    }
    sum.checked_add(go(rest)?)
}

/// Parses a message size limit. A negative number becomes 0, which stands for the default.
///
/// # Errors
/// If the text is not a number.
pub fn size_limit(text: &str) -> Result<usize, String> {
    let bytes = parse_uint(text).or_else(|_| parse_int(text).map(|n| n.max(0).unsigned_abs()))?;
    Ok(usize::try_from(bytes).unwrap_or(usize::MAX))
}

/// `value`, or `default` if it is zero or empty.
pub fn or_default<T: Default + PartialEq>(value: T, default: T) -> T {
    if value == T::default() { default } else { value }
}

/// Splits a comma-separated list, trims each entry and skips empty ones.
pub fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|entry| !entry.is_empty())
}

/// Decodes a key that is given with `--escaped`.
pub fn unescaped(mut text: &[u8]) -> Result<Vec<u8>, &'static str> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16).map(|digit| digit as u8);
    let wrong = r"with --escaped, a backslash begins \\ or \xNN";
    let mut bytes = Vec::new();
    loop {
        let byte;
        (byte, text) = match text {
            [] => return Ok(bytes),
            [b'\\', b'\\', rest @ ..] => (b'\\', rest),
            [b'\\', b'x', high, low, rest @ ..] => {
                let (high, low) = digit(high).zip(digit(low)).ok_or(wrong)?;
                (high << 4 | low, rest)
            }
            [b'\\', ..] => return Err(wrong),
            [byte, rest @ ..] => (*byte, rest),
        };
        bytes.push(byte);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_the_forms_of_go() {
        for (text, number) in [
            ("0", Ok(0)),
            ("10", Ok(10)),
            ("0x10", Ok(16)),
            ("0b11", Ok(3)),
            ("0o17", Ok(15)),
            ("017", Ok(15)),
            ("0x_ff", Ok(255)),
            ("18446744073709551615", Ok(u64::MAX)),
            ("18446744073709551616", Err("value out of range")),
            ("1_000", Ok(1000)),
            ("_1", Err("parse error")),
            ("1__0", Err("parse error")),
            ("", Err("parse error")),
            ("0x", Err("parse error")),
            ("0x1_", Err("parse error")),
            ("-1", Err("parse error")),
            ("1.5", Err("parse error")),
            ("08", Err("parse error")),
        ] {
            assert_eq!(parse_uint(text), number.map_err(str::to_owned), "{text}");
        }
        assert_eq!(parse_int("-9223372036854775808"), Ok(i64::MIN));
        assert_eq!(parse_int("-9223372036854775809"), Err(OUT_OF_RANGE.to_owned()));
        assert_eq!(parse_int("+5"), Ok(5));
    }

    #[test]
    fn a_negative_size_limit_is_zero() {
        assert_eq!(["-1", "0", "0x10"].map(size_limit), [Ok(0), Ok(0), Ok(16)]);
    }
}
