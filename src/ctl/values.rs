//! Parses and formats the values of flags and arguments as Go's tools do.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use bytes::Bytes;
pub use quorate_flags::duration::GoDuration;
pub use quorate_flags::number::size;
pub use quorate_flags::value::duration;

use crate::failure::Failure;

/// Returns Go's `strconv` error for an invalid number. Scripts match on it.
fn no_number(function: &str, text: &str, is_digits: bool) -> String {
    let why = if is_digits { "value out of range" } else { "invalid syntax" };
    format!("strconv.{function}: parsing {}: {why}", crate::output::quoted(text.as_bytes()))
}

fn has_only_digits(text: &str, radix: u32) -> bool {
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    !digits.is_empty() && digits.chars().all(|digit| digit.is_digit(radix))
}

/// # Errors
/// Go's error message, if `text` is not a valid number.
pub fn signed(text: &OsStr, radix: u32) -> Result<i64, String> {
    let text = text.to_string_lossy();
    i64::from_str_radix(&text, radix)
        .map_err(|_| no_number("ParseInt", &text, has_only_digits(&text, radix)))
}

pub fn unsigned(text: &OsStr, radix: u32) -> Result<u64, String> {
    let text = text.to_string_lossy();
    let digits = has_only_digits(&text, radix) && !text.starts_with(['-', '+']);
    let number = if digits { u64::from_str_radix(&text, radix).ok() } else { None };
    number.ok_or_else(|| no_number("ParseUint", &text, digits))
}

/// Returns the arguments of a command that takes at most `max`. Empty words behind them are left
/// out, because they come from unset shell variables and say nothing.
pub fn at_most<T: AsRef<OsStr>>(max: usize, words: &[T]) -> Result<&[T], Failure> {
    let (taken, rest) = words.split_at(max.min(words.len()));
    let Some(word) = rest.iter().map(T::as_ref).find(|word| !word.is_empty()) else {
        return Ok(taken);
    };
    let hint = match max {
        _ if word.to_str().is_some_and(|word| ["true", "false"].contains(&word)) => {
            format!("a boolean flag takes its value after =, as in --flag={}", word.display())
        }
        0 => "the command takes only flags, and --endpoints names the servers".to_owned(),
        _ => "put quotes around a key or value that has spaces".to_owned(),
    };
    Err(Failure::arguments(format!("unexpected argument {word:?}")).hint(hint))
}

/// Returns the raw bytes of an argument, because keys and values need not be UTF-8.
pub fn bytes(argument: &OsStr) -> Bytes {
    Bytes::copy_from_slice(argument.as_bytes())
}

/// Converts raw bytes to an argument.
pub fn argument(bytes: Vec<u8>) -> OsString {
    OsString::from_vec(bytes)
}

/// Returns the `range_end` for the keys with `prefix`. A single zero byte means an open-ended
/// range.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    quorate_inspect::span::Span::prefix(prefix).range_end()
}

/// Warns if pruning `prefix` covers more than one directory.
pub fn warn_of_pruned(prefix: &[u8]) {
    match prefix {
        [] => crate::output::tell("Warning: --prune covers all keys of the store."),
        [.., b'/'] => {}
        _ => crate::output::tell(format_args!(
            "Warning: --prune covers every key that begins with {0}, and not only those below {0}/.",
            prefix.escape_ascii()
        )),
    }
}

/// Warns if replacing the prefix `old` by `new` doubles or drops the separator.
pub fn warn_of_separators(old: &[u8], new: &[u8]) {
    if !old.is_empty() && !new.is_empty() && old.ends_with(b"/") != new.ends_with(b"/") {
        let rest = if old.ends_with(b"/") { "x" } else { "/x" };
        let [old, new] = [old, new].map(<[u8]>::escape_ascii);
        crate::output::tell(format_args!(
            "Warning: only one of the two prefixes ends in /, so {old}{rest} becomes {new}{rest}."
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_refused_in_the_words_of_go() {
        assert_eq!(signed("7b".as_ref(), 16), Ok(0x7b));
        assert_eq!(signed("-1".as_ref(), 10), Ok(-1));
        assert_eq!(unsigned("ffffffffffffffff".as_ref(), 16), Ok(u64::MAX));
        let error = unsigned("zz".as_ref(), 16).unwrap_err();
        assert_eq!(error, r#"strconv.ParseUint: parsing "zz": invalid syntax"#);
        assert!(unsigned("-1".as_ref(), 16).unwrap_err().ends_with("invalid syntax"));
        assert!(unsigned("+1".as_ref(), 16).unwrap_err().ends_with("invalid syntax"));
        let error = signed("9223372036854775808".as_ref(), 10).unwrap_err();
        assert!(error.ends_with(r#""9223372036854775808": value out of range"#), "{error}");
    }

    #[test]
    fn a_prefix_ends_before_the_next() {
        assert_eq!(prefix_end(b"ab"), &b"ac"[..]);
        assert_eq!(prefix_end(b"a\xff\xff"), &b"b"[..]);
        assert_eq!(prefix_end(b"\xff"), &b"\0"[..]);
        assert_eq!(prefix_end(b""), &b"\0"[..]);
    }

    #[test]
    fn sizes_have_two_or_three_digits() {
        let sizes = [0, 9, 10, 999, 1000, 20480, 82_854_982, 2_147_483_648, 999_999];
        let texts =
            ["0 B", "9 B", "10 B", "999 B", "1.0 kB", "20 kB", "83 MB", "2.1 GB", "1000 kB"];
        assert_eq!(sizes.map(size), texts);
    }
}
