//! Parses queries and forms like Go's `net/http`, with the same errors.

use std::borrow::Cow;

use memchr::{memchr, memchr2};
use smallvec::SmallVec;

type Text<'a> = Cow<'a, [u8]>;

/// The names and values of a form and a query. They are bytes, because a value need not be UTF-8.
#[derive(Default, Debug)]
pub struct Form<'a>(SmallVec<(Text<'a>, Text<'a>), 2>);

impl<'a> Form<'a> {
    /// Parses a form body and a query. Values in the body take precedence.
    ///
    /// # Errors
    /// Go's error text for the body, or else for the query.
    pub fn parse(body: &'a [u8], query: &'a [u8]) -> Result<Self, String> {
        let mut form = Form::default();
        form.add(body)?;
        form.add(query)?;
        Ok(form)
    }

    /// Returns the first value of the parameter `name`.
    pub fn first(&self, name: &str) -> Option<&[u8]> {
        let (_, value) = self.0.iter().find(|(found, _)| **found == *name.as_bytes())?;
        Some(value)
    }

    /// Returns the first value of the parameter `name`, or an empty slice if there is none.
    pub fn value(&self, name: &str) -> &[u8] {
        self.first(name).unwrap_or_default()
    }

    /// Whether every parameter is called `name`.
    pub fn has_only(&self, name: &str) -> bool {
        self.0.iter().all(|(found, _)| **found == *name.as_bytes())
    }

    fn add(&mut self, text: &'a [u8]) -> Result<(), String> {
        let mut error = None;
        let mut rest = text;
        while !rest.is_empty() {
            let pair;
            (pair, rest) = cut(rest, b'&');
            if pair.is_empty() {
                continue;
            }
            if memchr(b';', pair).is_some() {
                // As in Go, this error replaces any earlier one.
                error = Some("invalid semicolon separator in query".to_owned());
                continue;
            }
            let (name, value) = cut(pair, b'=');
            match unescape(name, true).and_then(|name| Ok((name, unescape(value, true)?))) {
                Ok(pair) => self.0.push(pair),
                Err(wrong) => drop(error.get_or_insert(wrong)),
            }
        }
        error.map_or(Ok(()), Err)
    }
}

/// Splits `text` at the first `separator`. If there is none, the second part is empty.
fn cut(text: &[u8], separator: u8) -> (&[u8], &[u8]) {
    memchr(separator, text).map_or((text, &[]), |at| (&text[..at], &text[at + 1..]))
}

/// Decodes percent-encoding. If `plus` is set, also decodes `+` as a space.
///
/// # Errors
/// Go's error text for an invalid escape.
pub fn unescape(text: &[u8], plus: bool) -> Result<Cow<'_, [u8]>, String> {
    if memchr2(b'%', if plus { b'+' } else { b'%' }, text).is_none() {
        return Ok(text.into());
    }
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text;
    while let [first, tail @ ..] = rest {
        rest = tail;
        match first {
            b'+' if plus => out.push(b' '),
            b'%' => {
                let digit = |at: usize| tail.get(at).and_then(|byte| (*byte as char).to_digit(16));
                let (Some(high), Some(low)) = (digit(0), digit(1)) else {
                    let code = [&b"%"[..], &tail[..tail.len().min(2)]].concat();
                    return Err(format!(
                        "invalid URL escape {}",
                        quorate_flags::quote::quoted(&code)
                    ));
                };
                out.push((high * 16 + low) as u8);
                rest = &tail[2..];
            }
            byte => out.push(*byte),
        }
    }
    Ok(out.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_value_counts_and_the_body_comes_first() {
        let form = Form::parse(b"value=a+b&x", b"value=c&x=1&%76=%ff&&y=1=2").unwrap();
        assert_eq!(form.first("value"), Some(&b"a b"[..]));
        assert_eq!(form.first("x"), Some(&b""[..]));
        assert_eq!(form.first("v"), Some(&b"\xff"[..]));
        assert_eq!(form.first("y"), Some(&b"1=2"[..]));
        assert_eq!(form.first("Value"), None);
    }

    #[test]
    fn errors_are_gos() {
        let cases = [
            ("a=%zz", "invalid URL escape \"%zz\""),
            ("a=%", "invalid URL escape \"%\""),
            ("a=%4", "invalid URL escape \"%4\""),
            ("a=%\"x1", "invalid URL escape \"%\\\"x\""),
            ("a=%zz&b=%yy", "invalid URL escape \"%zz\""),
            ("a=%zz&b;c", "invalid semicolon separator in query"),
        ];
        for (text, error) in cases {
            assert_eq!(Form::parse(b"", text.as_bytes()).unwrap_err(), error, "{text}");
            assert_eq!(Form::parse(text.as_bytes(), b"%q").unwrap_err(), error, "{text}");
        }
    }
}
