//! A JSON writer whose output matches Go's byte for byte, and a reader without a nesting limit.

use std::borrow::Cow;
use std::io::Write;

/// Writes the name of a field. The caller then writes the value and a comma, which [`close`]
/// removes after the last field.
// Once inlined, the name is a constant, so copying it needs no function call.
#[inline]
pub(super) fn name(out: &mut Vec<u8>, name: &str) {
    out.push(b'"');
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b"\":");
}

/// Writes a field with a number.
#[inline]
pub(super) fn number(out: &mut Vec<u8>, field: &str, value: impl itoa::Integer) {
    name(out, field);
    out.extend_from_slice(itoa::Buffer::new().format(value).as_bytes());
    out.push(b',');
}

/// Whether a byte needs no escaping in a JSON string.
pub(super) fn is_plain(byte: u8) -> bool {
    (0x20..0x80).contains(&byte)
        & (byte != b'"')
        & (byte != b'\\')
        & (byte != b'<')
        & (byte != b'>')
        & (byte != b'&')
}

/// Whether none of the bytes need escaping in a JSON string.
pub(super) fn are_plain(text: &[u8]) -> bool {
    // The inner loop has no branch per byte, so that the compiler can vectorise it.
    text.chunks(256).all(|part| part.iter().fold(true, |plain, byte| plain & is_plain(*byte)))
}

/// Writes a field with a string value.
pub(super) fn text(out: &mut Vec<u8>, field: &str, value: &[u8]) {
    name(out, field);
    string(out, value);
    out.push(b',');
}

/// Ends an object or a list.
pub(super) fn close(out: &mut Vec<u8>, end: u8) {
    if out.last() == Some(&b',') {
        out.pop();
    }
    out.push(end);
}

/// Writes a quoted string. Each byte that is not valid UTF-8 becomes `\ufffd`.
pub(super) fn string(out: &mut Vec<u8>, text: &[u8]) {
    out.push(b'"');
    if are_plain(text) {
        out.extend_from_slice(text);
        out.push(b'"');
        return;
    }
    for chunk in text.utf8_chunks() {
        escape(out, chunk.valid());
        for _ in chunk.invalid() {
            out.extend_from_slice(br"\ufffd");
        }
    }
    out.push(b'"');
}

fn escape(out: &mut Vec<u8>, text: &str) {
    let bytes = text.as_bytes();
    // The bytes before `done` are written.
    let mut done = 0;
    for (at, &byte) in bytes.iter().enumerate() {
        let short: &[u8] = match byte {
            b'"' => br#"\""#,
            b'\\' => br"\\",
            b'\n' => br"\n",
            b'\r' => br"\r",
            b'\t' => br"\t",
            0..0x20 | b'<' | b'>' | b'&' => b"",
            // U+2028 and U+2029, which end a line in JavaScript.
            0xe2 if matches!(bytes[at + 1..], [0x80, 0xa8 | 0xa9, ..]) => b"",
            _ => continue,
        };
        out.extend_from_slice(&bytes[done..at]);
        done = at + 1;
        if !short.is_empty() {
            out.extend_from_slice(short);
        } else if byte == 0xe2 {
            write!(out, "\\u20{:x}", bytes[at + 2] - 0x80).expect("a Vec takes everything");
            done = at + 3;
        } else {
            write!(out, "\\u{byte:04x}").expect("a Vec takes everything");
        }
    }
    out.extend_from_slice(&bytes[done..]);
}

/// Returns approximately how many bytes [`string`] writes for `text`.
pub(super) fn length(text: &[u8]) -> u64 {
    if are_plain(text) {
        return text.len() as u64 + 2;
    }
    let escaped = |byte: &u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 2,
        0..0x20 | b'<' | b'>' | b'&' => 6,
        _ => 1,
    };
    let length = |text: &[u8]| text.iter().map(escaped).sum::<u64>();
    if std::str::from_utf8(text).is_ok() {
        return length(text) + 2;
    }
    let chunks = text.utf8_chunks();
    chunks.map(|part| length(part.valid().as_bytes()) + 6 * part.invalid().len() as u64).sum()
}

/// Returns the string that results from parsing the output of [`string`].
pub(super) fn lossy(text: &[u8]) -> String {
    let mut whole = String::with_capacity(text.len());
    for chunk in text.utf8_chunks() {
        whole.push_str(chunk.valid());
        whole.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    whole
}

/// Why the input is not the JSON that was expected.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
#[error("expected {expected} at byte {at}")]
pub struct Malformed {
    pub expected: &'static str,
    pub at: usize,
}

/// Reads values one after the other.
#[derive(Clone)]
pub(super) struct Reader<'a> {
    data: &'a [u8],
    at: usize,
    /// The number of input bytes before `data`, for the positions in errors.
    before: usize,
}

impl<'a> Reader<'a> {
    pub fn new(data: &'a [u8]) -> Self {
        Reader { data, at: 0, before: 0 }
    }

    /// Returns this reader for data that starts `before` bytes into the input.
    pub fn behind(self, before: usize) -> Self {
        Reader { before, ..self }
    }

    /// How many bytes were read.
    pub fn done(&self) -> usize {
        self.at
    }

    /// Whether everything was read.
    pub fn has_ended(&self) -> bool {
        self.at == self.data.len()
    }

    /// The error for a value of the wrong type.
    pub fn error(&self, expected: &'static str) -> Malformed {
        Malformed { expected, at: self.before + self.at }
    }

    /// Skips white space, and returns the next byte without consuming it.
    fn peek(&mut self) -> Option<u8> {
        loop {
            let next = *self.data.get(self.at)?;
            if !next.is_ascii_whitespace() {
                return Some(next);
            }
            self.at += 1;
        }
    }

    /// Returns the position of the closing quote of the string whose content starts at `from`, and
    /// whether the string has escapes. Returns `None` if it is unterminated.
    fn end_of_text(&self, from: usize) -> Option<(usize, bool)> {
        let (mut at, mut has_escapes) = (from, false);
        loop {
            at += memchr::memchr2(b'"', b'\\', self.data.get(at..)?)?;
            if self.data[at] == b'"' {
                return Some((at, has_escapes));
            }
            has_escapes = true;
            at += 2;
        }
    }

    /// Reads `byte` if it comes next.
    pub fn eat(&mut self, byte: u8) -> bool {
        let next = self.peek() == Some(byte);
        self.at += usize::from(next);
        next
    }

    /// Reads `text` if exactly this comes next.
    pub fn eat_text(&mut self, text: &[u8]) -> Option<()> {
        self.data[self.at..].starts_with(text).then(|| self.at += text.len())
    }

    /// Reads `text` in quotes if exactly this comes next.
    pub fn eat_string(&mut self, text: &str) -> Option<()> {
        let rest = self.data[self.at..].strip_prefix(b"\"")?.strip_prefix(text.as_bytes())?;
        rest.starts_with(b"\"").then(|| self.at += text.len() + 2)
    }

    /// Reads a quoted string if one comes next and none of its bytes need escaping.
    pub fn eat_plain(&mut self) -> Option<&'a [u8]> {
        let rest = self.data[self.at..].strip_prefix(b"\"")?;
        let text = &rest[..memchr::memchr(b'"', rest)?];
        are_plain(text).then(|| self.at += text.len() + 2)?;
        Some(text)
    }

    /// Reads a number if digits come next.
    pub fn eat_digits(&mut self) -> Option<u64> {
        let (begin, mut number) = (self.at, 0_u64);
        while let Some(digit @ b'0'..=b'9') = self.data.get(self.at).copied() {
            number = number.checked_mul(10)?.checked_add(u64::from(digit - b'0'))?;
            self.at += 1;
        }
        (self.at > begin).then_some(number)
    }

    /// Reads the start of an object.
    ///
    /// # Errors
    /// If no object comes next.
    pub fn object(&mut self) -> Result<(), Malformed> {
        if self.eat(b'{') { Ok(()) } else { Err(self.error("an object")) }
    }

    /// The name of the next field of an object; `None` at the object's end, which is read too.
    /// `first` says whether no field has been read yet.
    ///
    /// # Errors
    /// If neither a field nor the object's end comes next.
    pub fn field(&mut self, first: &mut bool) -> Result<Option<Cow<'a, str>>, Malformed> {
        if self.eat(b'}') {
            return Ok(None);
        }
        if !std::mem::take(first) && !self.eat(b',') {
            return Err(self.error("a comma or the end of the object"));
        }
        let name = self.string()?;
        if self.eat(b':') { Ok(Some(name)) } else { Err(self.error("a colon")) }
    }

    /// # Errors
    /// If no string comes next.
    pub fn string(&mut self) -> Result<Cow<'a, str>, Malformed> {
        if self.peek() != Some(b'"') {
            return Err(self.error("a text"));
        }
        let begin = self.at;
        let Some((end, has_escapes)) = self.end_of_text(begin + 1) else {
            self.at = self.data.len();
            return Err(self.error("the end of a value"));
        };
        self.at = end + 1;
        let text = if has_escapes {
            serde_json::from_slice(&self.data[begin..=end]).ok().map(Cow::Owned)
        } else {
            std::str::from_utf8(&self.data[begin + 1..end]).ok().map(Cow::Borrowed)
        };
        text.ok_or_else(|| self.error("a valid text before this"))
    }

    /// # Errors
    /// If no number from 0 to 2^64 - 1 comes next.
    pub fn number(&mut self) -> Result<u64, Malformed> {
        let raw = self.value()?;
        let number = std::str::from_utf8(raw).ok().and_then(|digits| digits.parse().ok());
        number.ok_or_else(|| self.error("a number before this"))
    }

    /// Returns the raw bytes of the next value of any type. This only finds the value's end, and
    /// does not validate it.
    ///
    /// # Errors
    /// If the input ends before the value does.
    pub fn value(&mut self) -> Result<&'a [u8], Malformed> {
        let first = self.peek().ok_or_else(|| self.error("a value"))?;
        let start = self.at;
        let (mut at, mut open) = (start, 0_usize);
        while let Some(&byte) = self.data.get(at) {
            let has_ended = match byte {
                b'"' => {
                    let Some((end, _)) = self.end_of_text(at + 1) else { break };
                    at = end;
                    open == 0
                }
                b'{' | b'[' => {
                    open += 1;
                    false
                }
                // A number or a literal ends at the next delimiter of the enclosing object or
                // array.
                b'}' | b']' | b',' if open == 0 => {
                    self.at = at;
                    let word = self.data[start..at].trim_ascii_end();
                    return if word.is_empty() { Err(self.error("a value")) } else { Ok(word) };
                }
                b'}' | b']' => {
                    open -= 1;
                    open == 0
                }
                _ => false,
            };
            at += 1;
            if has_ended {
                self.at = at;
                return Ok(&self.data[start..at]);
            }
        }
        self.at = self.data.len();
        let is_word = !matches!(first, b'"' | b'{' | b'[');
        if is_word {
            Ok(self.data[start..].trim_ascii_end())
        } else {
            Err(self.error("the end of a value"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_written_as_go_writes_them() {
        let mut out = Vec::new();
        string(
            &mut out,
            b"a\"\\\n\r\t\x08\x0c\x7f<>&\xe2\x80\xa8\xe2\x80\xa9\xe2\x80\xaa\xff\xe2\x82z",
        );
        let expected = "\"a\\\"\\\\\\n\\r\\t\\u0008\\u000c\u{7f}\\u003c\\u003e\\u0026\\u2028\\u2029\u{202a}\\ufffd\\ufffd\\ufffdz\"";
        assert_eq!(String::from_utf8(out).unwrap(), expected);
        for text in [&b"a\"\\\n\r\t\x08<>&"[..], b"\xe2\x82z\xff", "äö".as_bytes()] {
            let mut out = Vec::new();
            string(&mut out, text);
            assert!(out.len().abs_diff(length(text) as usize) <= 2, "{text:?}");
        }
        assert_eq!(lossy(b"\xe2\x82z"), "\u{fffd}\u{fffd}z");
    }

    #[test]
    fn a_byte_that_is_not_plain_is_found_anywhere() {
        let mut text = vec![b'x'; 600];
        assert!(are_plain(&text) && are_plain(b""));
        for at in [0, 255, 256, 599] {
            for byte in [0, 0x1f, b'"', b'\\', b'<', b'>', b'&', 0x80, 0xff] {
                text[at] = byte;
                assert!(!are_plain(&text), "{byte} at {at}");
            }
            text[at] = 0x7f;
        }
        assert!(are_plain(&text));
    }

    #[test]
    fn values_are_read_one_by_one() {
        let text = br#" {"a" : [1,{"b":"]}\""}], "n":12 ,"s":"\u003cx","t":"y", "w":null} "#;
        let mut reader = Reader::new(text);
        let mut first = true;
        reader.object().unwrap();
        assert_eq!(reader.field(&mut first).unwrap().as_deref(), Some("a"));
        assert_eq!(reader.value(), Ok(&br#"[1,{"b":"]}\""}]"#[..]));
        assert_eq!(reader.field(&mut first).unwrap().as_deref(), Some("n"));
        assert_eq!(reader.value(), Ok(&b"12"[..]));
        for value in ["<x", "y"] {
            reader.field(&mut first).unwrap();
            assert_eq!(reader.string().unwrap(), value);
        }
        reader.field(&mut first).unwrap();
        assert_eq!(reader.value(), Ok(&b"null"[..]));
        assert_eq!(reader.field(&mut first), Ok(None));
    }

    #[test]
    fn what_is_cut_off_is_refused() {
        let text = br#"{"a":{"b":["x\"",1]}}"#;
        for end in 0..text.len() {
            assert!(Reader::new(&text[..end]).value().is_err(), "cut at {end}");
        }
        assert_eq!(Reader::new(text).value(), Ok(&text[..]));
        assert_eq!(Reader::new(b" x").object(), Err(Malformed { expected: "an object", at: 1 }));
        assert_eq!(
            Reader::new(b"-1").number(),
            Err(Malformed { expected: "a number before this", at: 2 })
        );
    }
}
