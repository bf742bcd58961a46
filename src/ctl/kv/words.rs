//! Lines of `txn` and `watch -i`, split into words.

use std::ffi::OsString;

use crate::failure::{Exit, Failure};
use crate::values::argument;

/// Splits a line at whitespace. Single-quoted text is taken literally, and double-quoted text may
/// contain Go escapes.
///
/// # Errors
/// If an escape is invalid.
pub fn split(line: &[u8]) -> Result<Vec<OsString>, Failure> {
    let mut words = Vec::new();
    let mut at = 0;
    while let Some(&first) = line.get(at) {
        let rest = &line[at..];
        match first {
            b'"' => match quoted_len(rest) {
                Some(len) => {
                    let word = unquote(&rest[..len]).map_err(|why| {
                        let text = String::from_utf8_lossy(&rest[..len]);
                        Failure::new(Exit::Input, format!("{text}: {why}"))
                    })?;
                    words.push(argument(word));
                    at += len;
                }
                // An unclosed quote is skipped, as in etcdctl.
                None => at += 1,
            },
            b'\'' => match rest[1..].iter().position(|&byte| byte == b'\'') {
                Some(len) => {
                    words.push(argument(rest[1..=len].to_vec()));
                    at += len + 2;
                }
                None => at += 1,
            },
            _ if first.is_ascii_whitespace() => at += 1,
            _ => {
                let len = rest.iter().position(u8::is_ascii_whitespace).unwrap_or(rest.len());
                words.push(argument(rest[..len].to_vec()));
                at += len;
            }
        }
    }
    Ok(words)
}

/// Returns the length of the double-quoted string at the start of `text`, including its quotes.
pub fn quoted_len(text: &[u8]) -> Option<usize> {
    let mut escaped = false;
    for (index, &byte) in text.iter().enumerate().skip(1) {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = true,
            b'"' => return Some(index + 1),
            _ => {}
        }
    }
    None
}

/// Unquotes a double-quoted string by Go's rules.
pub fn unquote(quoted: &[u8]) -> Result<Vec<u8>, String> {
    let inner = quoted.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\""));
    let mut rest = inner.ok_or("not in double quotes")?;
    let mut bytes = Vec::with_capacity(rest.len());
    while let [first, after @ ..] = rest {
        if *first != b'\\' {
            bytes.push(*first);
            rest = after;
            continue;
        }
        let [letter, after @ ..] = after else { return Err("\\ stands at the end".to_owned()) };
        let number = |digits: &[u8], radix: u32, len: usize| {
            let digits = digits.get(..len).and_then(|digits| str::from_utf8(digits).ok());
            let digits = digits.filter(|text| text.bytes().all(|byte| byte.is_ascii_hexdigit()));
            digits
                .and_then(|digits| u32::from_str_radix(digits, radix).ok())
                .ok_or_else(|| format!("\\{} has too few digits", char::from(*letter)))
        };
        let simple = match letter {
            b'a' => Some(0x07),
            b'b' => Some(0x08),
            b'f' => Some(0x0c),
            b'n' => Some(b'\n'),
            b'r' => Some(b'\r'),
            b't' => Some(b'\t'),
            b'v' => Some(0x0b),
            b'\\' | b'"' => Some(*letter),
            _ => None,
        };
        rest = match letter {
            _ if let Some(byte) = simple => {
                bytes.push(byte);
                after
            }
            b'x' => {
                bytes.push(number(after, 16, 2)? as u8);
                &after[2..]
            }
            b'0'..=b'7' => {
                let digits = [&[*letter][..], after].concat();
                let value = number(&digits, 8, 3)?;
                bytes.push(u8::try_from(value).map_err(|_| "\\ with a number above 377")?);
                &after[2..]
            }
            b'u' | b'U' => {
                let len = if *letter == b'u' { 4 } else { 8 };
                let letter = char::from_u32(number(after, 16, len)?).ok_or("no such character")?;
                bytes.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes());
                &after[len..]
            }
            _ => return Err(format!("\\{} is no escape", char::from(*letter))),
        };
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_split_as_etcdctl_does() {
        for (line, wanted) in [
            (r#"put key1 "overwrote key1""#, &["put", "key1", "overwrote key1"][..]),
            (r#"put 'a "b"' "c\"d\x41\101\u00e9" "#, &["put", "a \"b\"", "c\"dAAé"]),
            ("  get   --prefix a\"b ", &["get", "--prefix", "a\"b"]),
            ("put k ''", &["put", "k", ""]),
            ("put \"a", &["put", "a"]),
            ("", &[]),
        ] {
            assert_eq!(split(line.as_bytes()).unwrap(), wanted, "{line}");
        }
        let words = split(b"put \"\\xff\" \xfe").unwrap();
        assert_eq!(words[1], argument(vec![0xff]));
        assert_eq!(words[2], argument(vec![0xfe]));
    }

    #[test]
    fn wrong_escapes_are_named() {
        for (text, wanted) in [
            (r#""\q""#, "\\q is no escape"),
            (r#""\x1""#, "\\x has too few digits"),
            (r#""\u12""#, "\\u has too few digits"),
            (r#""\777""#, "\\ with a number above 377"),
            (r#""\ud800""#, "no such character"),
        ] {
            assert_eq!(unquote(text.as_bytes()).unwrap_err(), wanted, "{text}");
        }
        assert_eq!(split(br#"put a "\q""#).unwrap_err().code, 3);
    }
}
