//! Decodes messages from JSON.

use std::borrow::Cow;

use base64::Engine;
use base64::alphabet;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;

use super::{Error, Json};

/// The maximum nesting depth of messages, counting the outermost. A receiver's protobuf decoder
/// rejects anything deeper. The limit also bounds the stack usage of every recursive traversal of a
/// message.
pub const MESSAGES_MAX: usize = 101;

/// A cursor over JSON input.
pub struct Input<'a> {
    text: &'a str,
    at: usize,
    /// The current nesting depth of messages.
    depth: usize,
}

/// The type of a JSON value, as determined by its first byte.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Token {
    Object,
    Array,
    Text,
    Number,
    True,
    False,
    Null,
    /// Not the start of a value.
    Other,
}

impl<'a> Input<'a> {
    pub(super) fn new(text: &'a [u8]) -> Result<Self, Error> {
        match std::str::from_utf8(text) {
            Ok(text) => Ok(Input { text, at: 0, depth: 0 }),
            Err(error) => {
                let known = std::str::from_utf8(&text[..error.valid_up_to()]).unwrap_or_default();
                // The input is known to be valid JSON, so the bad byte is inside a string. The
                // error points to the start of that string.
                let escaped = |at: usize| {
                    known[..at].bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1
                };
                let mut quotes = known.rmatch_indices('"').map(|(at, _)| at);
                let string = quotes.find(|at| !escaped(*at)).unwrap_or_default();
                let input = Input { text: known, at: string, depth: 0 };
                Err(input.syntax(string, "invalid UTF-8 in string"))
            }
        }
    }

    /// Returns an error for a value at offset `at` that is invalid for its field.
    fn wrong(&self, at: usize, what: &str) -> Error {
        Error::new(format!("proto: {}: {what}", self.place(at)))
    }

    /// Returns a syntax error at offset `at`.
    fn syntax(&self, at: usize, what: &str) -> Error {
        Error::new(format!("proto: syntax error {}: {what}", self.place(at)))
    }

    fn place(&self, at: usize) -> String {
        let before = &self.text[..at];
        let line = before.matches('\n').count() + 1;
        let column = before.rsplit('\n').next().map_or(0, |last| last.chars().count()) + 1;
        format!("(line {line}:{column})")
    }

    fn unexpected(&self) -> Error {
        let token = self.token_text();
        self.syntax(self.at, &format!("unexpected token {token}"))
    }

    /// Returns the next token for an error message: a complete scalar, or otherwise its first
    /// character.
    fn token_text(&self) -> &'a str {
        let rest = &self.text[self.at..];
        match self.token() {
            Token::Text => {
                let mut copy = Input { text: self.text, at: self.at, depth: 0 };
                copy.skip();
                &self.text[self.at..copy.at]
            }
            Token::Object | Token::Array | Token::Other => {
                let end = rest.chars().next().map_or(0, char::len_utf8);
                &rest[..end]
            }
            _ => &rest[..rest.find(ends_scalar).unwrap_or(rest.len())],
        }
    }

    fn byte(&self) -> Option<u8> {
        self.text.as_bytes().get(self.at).copied()
    }

    fn space(&mut self) {
        while let Some(b' ' | b'\t' | b'\r' | b'\n') = self.byte() {
            self.at += 1;
        }
    }

    /// Returns the type of the token at the cursor. The caller must have skipped white space.
    fn token(&self) -> Token {
        match self.byte() {
            Some(b'{') => Token::Object,
            Some(b'[') => Token::Array,
            Some(b'"') => Token::Text,
            Some(b'-' | b'0'..=b'9') => Token::Number,
            Some(b't') => Token::True,
            Some(b'f') => Token::False,
            Some(b'n') => Token::Null,
            _ => Token::Other,
        }
    }

    /// Consumes the punctuation `byte`, or fails if something else is next.
    fn take(&mut self, byte: u8) -> Result<(), Error> {
        self.space();
        if self.byte() != Some(byte) {
            return Err(self.unexpected());
        }
        self.at += 1;
        Ok(())
    }

    /// Consumes `byte` if it is next, and returns whether it was.
    fn takes(&mut self, byte: u8) -> bool {
        self.space();
        let found = self.byte() == Some(byte);
        self.at += usize::from(found);
        found
    }

    /// Skips a value of any depth.
    fn skip(&mut self) {
        let mut scanner = super::Scanner::default();
        let rest = &self.text.as_bytes()[self.at..];
        self.at += match scanner.feed(rest) {
            Ok(Some(end)) => end,
            // The input is known to be valid JSON, so this must be a number at its very end.
            Ok(None) | Err(_) => rest.len(),
        };
    }

    /// Reads an object into a message.
    ///
    /// # Errors
    /// If the object is invalid. The error includes the position.
    pub fn object<T: Json>(&mut self, message: &mut T) -> Result<(), Error> {
        self.fields(&mut |name, seen, input| message.field(name, seen, input))
    }

    /// Reads an object, calling `field` for each field as for [`Json::field`]. Not generic, so that
    /// it is compiled only once for all messages.
    fn fields(
        &mut self,
        field: &mut dyn FnMut(&str, &mut u64, &mut Input<'_>) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        self.space();
        if self.token() != Token::Object {
            return Err(self.unexpected());
        }
        if self.depth == MESSAGES_MAX {
            return Err(self.wrong(self.at, "exceeded max recursion depth"));
        }
        self.depth += 1;
        self.at += 1;
        let mut seen = 0;
        if !self.takes(b'}') {
            loop {
                self.space();
                let start = self.at;
                if self.token() != Token::Text {
                    return Err(self.unexpected());
                }
                let name = self.text()?;
                self.take(b':')?;
                self.space();
                // A field that is `null` counts as absent, but repeating its name is still an
                // error.
                if !field(&name, &mut seen, self).map_err(|error| self.named(error, start))? {
                    self.skip();
                }
                if !self.takes(b',') {
                    break;
                }
            }
            self.take(b'}')?;
        }
        self.depth -= 1;
        Ok(())
    }

    /// Adds the position `at` to an error that has none.
    fn named(&self, error: Error, at: usize) -> Error {
        if error.needs_place { self.wrong(at, error.text.as_str()) } else { error }
    }

    /// Marks field `index` as seen. Returns true if its value is next, or skips a `null` and
    /// returns false.
    ///
    /// # Errors
    /// If the field is a duplicate.
    pub fn first(&mut self, seen: &mut u64, index: u32, name: &str) -> Result<bool, Error> {
        let bit = 1 << index;
        if *seen & bit != 0 {
            return Err(Error::placeless(format!("duplicate field {name:?}")));
        }
        *seen |= bit;
        if self.token() == Token::Null {
            self.skip();
            return Ok(false);
        }
        Ok(true)
    }

    /// Checks that no other member of a oneof is set. `oneof` is its full name.
    ///
    /// # Errors
    /// If another member is set.
    pub fn alone(&self, set: bool, oneof: &str, name: &str) -> Result<(), Error> {
        if set {
            let what = format!("error parsing {name:?}, oneof {oneof} is already set");
            return Err(Error::placeless(what));
        }
        Ok(())
    }

    /// Reads a nested message.
    ///
    /// # Errors
    /// If the message is invalid. The error includes the position.
    pub fn message<T: Json>(&mut self, message: &mut T) -> Result<(), Error> {
        message.read(self)
    }

    /// Reads an array, calling `item` for each element.
    ///
    /// # Errors
    /// If the array is invalid. The error includes the position.
    pub fn list(
        &mut self,
        mut item: impl FnMut(&mut Self) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.take(b'[')?;
        if self.takes(b']') {
            return Ok(());
        }
        loop {
            self.space();
            item(self)?;
            if !self.takes(b',') {
                return self.take(b']');
            }
        }
    }

    fn invalid(&self, at: usize, kind: &str, name: &str) -> Error {
        let shown = Input { text: self.text, at, depth: 0 };
        let (name, value) = (lower_camel(name), shown.token_text());
        self.wrong(at, &format!("invalid value for {kind} field {name}: {value}"))
    }

    /// # Errors
    /// If the value is not a boolean.
    pub fn boolean(&mut self, name: &str) -> Result<bool, Error> {
        let at = self.at;
        let value = match self.token() {
            Token::True => true,
            Token::False => false,
            _ => return Err(self.invalid(at, "bool", name)),
        };
        self.skip();
        Ok(value)
    }

    /// # Errors
    /// If the value is not an integer, or out of range.
    pub fn int64(&mut self, name: &str) -> Result<i64, Error> {
        self.integer("int64", name)
    }

    /// # Errors
    /// If the value is not an integer, or out of range.
    pub fn uint64(&mut self, name: &str) -> Result<u64, Error> {
        self.integer("uint64", name)
    }

    /// # Errors
    /// If the value is not an integer, or out of range.
    pub fn uint32(&mut self, name: &str) -> Result<u32, Error> {
        self.integer("uint32", name)
    }

    /// Reads a number, or a string that holds one.
    fn integer<T: TryFrom<i128>>(&mut self, kind: &str, name: &str) -> Result<T, Error> {
        let at = self.at;
        let text = match self.token() {
            Token::Number => {
                self.skip();
                Cow::Borrowed(&self.text[at..self.at])
            }
            Token::Text => self.text()?,
            _ => return Err(self.invalid(at, kind, name)),
        };
        let value = integer(&text).and_then(|value| T::try_from(value).ok());
        value.ok_or_else(|| self.invalid(at, kind, name))
    }

    /// # Errors
    /// If the value is not a base64 string.
    pub fn bytes(&mut self, name: &str) -> Result<Bytes, Error> {
        let at = self.at;
        if self.token() != Token::Text {
            return Err(self.invalid(at, "bytes", name));
        }
        let text = self.text()?;
        match from_base64(text.as_bytes()) {
            Some(bytes) => Ok(bytes.into()),
            None => Err(self.invalid(at, "bytes", name)),
        }
    }

    /// # Errors
    /// If the value is not a string.
    pub fn string(&mut self, name: &str) -> Result<String, Error> {
        match self.token() {
            Token::Text => self.text().map(Cow::into_owned),
            _ => Err(self.invalid(self.at, "string", name)),
        }
    }

    /// Reads an enum value. Returns `None` for an unknown name, which a newer client may send.
    ///
    /// # Errors
    /// If the value is neither a name nor a number.
    pub fn enumeration(&mut self, name: &str, names: &[(&str, i32)]) -> Result<Option<i32>, Error> {
        let at = self.at;
        match self.token() {
            Token::Text => {
                let text = self.text()?;
                Ok(names.iter().find(|(name, _)| *name == text).map(|(_, number)| *number))
            }
            Token::Number => self.integer("enum", name).map(Some),
            _ => Err(self.invalid(at, "enum", name)),
        }
    }

    /// Reads the string at the cursor.
    fn text(&mut self) -> Result<Cow<'a, str>, Error> {
        let start = self.at + 1;
        let bytes = self.text.as_bytes();
        let find = |from: usize| {
            let found = bytes[from..].iter().position(|b| matches!(b, b'"' | b'\\'));
            found.map(|run| from + run).ok_or_else(|| self.unexpected())
        };
        let mut end = find(start)?;
        if bytes[end] == b'"' {
            self.at = end + 1;
            return Ok(Cow::Borrowed(&self.text[start..end]));
        }
        let mut out = String::with_capacity(end - start + 16);
        let mut from = start;
        while bytes[end] != b'"' {
            out.push_str(&self.text[from..end]);
            let escape = bytes.get(end + 1);
            from = end + 2;
            match escape {
                Some(b'b') => out.push('\u{8}'),
                Some(b'f') => out.push('\u{c}'),
                Some(b'n') => out.push('\n'),
                Some(b'r') => out.push('\r'),
                Some(b't') => out.push('\t'),
                Some(letter @ (b'"' | b'\\' | b'/')) => out.push(char::from(*letter)),
                Some(b'u') => {
                    let (letter, length) = unicode(&bytes[end..])
                        .ok_or_else(|| self.wrong(end, "invalid escape code in a string"))?;
                    out.push(letter);
                    from = end + length;
                }
                _ => return Err(self.wrong(end, "invalid escape code in a string")),
            }
            end = find(from)?;
        }
        out.push_str(&self.text[from..end]);
        self.at = end + 1;
        Ok(Cow::Owned(out))
    }
}

/// Returns the `lowerCamelCase` name of a field, which errors use however the input spelled it.
fn lower_camel(name: &str) -> String {
    let mut parts = name.split('_');
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let mut letters = part.chars();
        out.extend(letters.next().map(|first| first.to_ascii_uppercase()));
        out.push_str(letters.as_str());
    }
    out
}

fn ends_scalar(letter: char) -> bool {
    matches!(letter, ' ' | '\t' | '\r' | '\n' | ',' | ']' | '}' | ':')
}

/// Decodes the `\u` escape at the start of `bytes`. Returns the character and the length of the
/// escape.
fn unicode(bytes: &[u8]) -> Option<(char, usize)> {
    let unit = |at: usize| {
        let digits = bytes.get(at..at + 6)?.strip_prefix(b"\\u")?;
        u32::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
    };
    let first = unit(0)?;
    if let Some(letter) = char::from_u32(first) {
        return Some((letter, 6));
    }
    let second = unit(6)?;
    if !(0xd800..0xdc00).contains(&first) || !(0xdc00..0xe000).contains(&second) {
        return None;
    }
    char::from_u32(0x10000 + ((first - 0xd800) << 10) + (second - 0xdc00)).map(|c| (c, 12))
}

/// Parses a JSON number with an integer value. It may have a zero fraction and an exponent.
fn integer(text: &str) -> Option<i128> {
    let (negative, text) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text),
    };
    let (mantissa, exponent) = match text.find(['e', 'E']) {
        Some(at) => {
            let exponent = &text[at + 1..];
            let digits = exponent.strip_prefix(['+', '-']).unwrap_or(exponent);
            if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
                return None;
            }
            (&text[..at], exponent.strip_prefix('+').unwrap_or(exponent).parse::<i32>().ok()?)
        }
        None => (text, 0),
    };
    let (whole, fraction) = match mantissa.split_once('.') {
        Some((_, "")) => return None,
        Some(parts) => parts,
        None => (mantissa, ""),
    };
    let leading_zero = whole.len() > 1 && whole.starts_with('0');
    let plain = |digits: &str| digits.bytes().all(|b| b.is_ascii_digit());
    if whole.is_empty() || leading_zero || !plain(whole) || !plain(fraction) {
        return None;
    }
    // `point` is the number of digits before the decimal point once the exponent is applied.
    let point = i64::try_from(whole.len()).ok()? + i64::from(exponent);
    let digits = || whole.bytes().chain(fraction.bytes());
    let point = usize::try_from(point.max(0)).ok()?;
    if digits().skip(point).any(|digit| digit != b'0') {
        return None;
    }
    let mut value = digits()
        .take(point)
        .try_fold(0i128, |sum, digit| sum.checked_mul(10)?.checked_add(i128::from(digit - b'0')))?;
    for _ in whole.len() + fraction.len()..point {
        if value == 0 {
            break;
        }
        value = value.checked_mul(10)?;
    }
    Some(if negative { -value } else { value })
}

/// Decodes standard or URL-safe base64, with or without padding.
fn from_base64(text: &[u8]) -> Option<Vec<u8>> {
    const fn engine(alphabet: &alphabet::Alphabet, padded: bool) -> GeneralPurpose {
        let padding = match padded {
            true => DecodePaddingMode::RequireCanonical,
            false => DecodePaddingMode::RequireNone,
        };
        let config = GeneralPurposeConfig::new()
            .with_decode_allow_trailing_bits(true)
            .with_decode_padding_mode(padding);
        GeneralPurpose::new(alphabet, config)
    }
    const STANDARD: [GeneralPurpose; 2] =
        [engine(&alphabet::STANDARD, false), engine(&alphabet::STANDARD, true)];
    const URL_SAFE: [GeneralPurpose; 2] =
        [engine(&alphabet::URL_SAFE, false), engine(&alphabet::URL_SAFE, true)];
    let padded = usize::from(text.len() % 4 == 0);
    let decode = |text: &[u8]| match STANDARD[padded].decode(text) {
        Ok(bytes) => Some(bytes),
        Err(_) if text.iter().any(|b| matches!(b, b'-' | b'_')) => {
            URL_SAFE[padded].decode(text).ok()
        }
        Err(_) => None,
    };
    decode(text).or_else(|| {
        // The input may contain line breaks, as in MIME.
        let broken = |b: &u8| matches!(b, b'\r' | b'\n');
        if !text.iter().any(broken) {
            return None;
        }
        let whole: Vec<u8> = text.iter().copied().filter(|b| !broken(b)).collect();
        decode(&whole)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_integers_in_any_spelling() {
        for (text, value) in [
            ("0", Some(0)),
            ("-0", Some(0)),
            ("12", Some(12)),
            ("1e3", Some(1000)),
            ("1E+3", Some(1000)),
            ("1.5e1", Some(15)),
            ("100.00", Some(100)),
            ("10e-1", Some(1)),
            ("-9223372036854775808", Some(i128::from(i64::MIN))),
            ("0e999999999", Some(0)),
            ("1e999999999", None),
            ("1.5", None),
            ("1e-1", None),
            ("01", None),
            ("", None),
            ("-", None),
            ("+1", None),
            ("1.", None),
            (".5", None),
            ("1e", None),
            ("1e+-1", None),
            ("0x1", None),
            (" 1", None),
        ] {
            assert_eq!(integer(text), value, "{text:?}");
        }
    }

    #[test]
    fn base64_comes_in_both_alphabets_with_or_without_padding() {
        for (text, bytes) in [
            ("", Some(&b""[..])),
            ("+/8=", Some(&[0xfb, 0xff])),
            ("-_8=", Some(&[0xfb, 0xff])),
            ("+/8", Some(&[0xfb, 0xff])),
            ("-_8", Some(&[0xfb, 0xff])),
            ("YW\nJj", Some(b"abc")),
            ("YR==", Some(b"a")),
            ("+_8=", None),
            ("YQ=", None),
            ("Y", None),
            ("YQ==YQ==", None),
            ("a b=", None),
        ] {
            assert_eq!(from_base64(text.as_bytes()).as_deref(), bytes, "{text:?}");
        }
    }
}
