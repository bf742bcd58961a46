//! The content of a file.

use std::fmt;
use std::ops::Deref;

use triomphe::ThinArc;

use super::json::{self, Malformed, Reader};

/// The content of a file. Clones share the bytes.
///
/// Replies, events and snapshots write a value as JSON, and each write accounts for the size of
/// that JSON. A header therefore caches whether the value needs no escaping, so that it need not be
/// scanned again. The header also holds the length, so that a value takes a single word in a leaf
/// of the tree.
#[derive(Clone, PartialEq, Eq)]
pub struct Value(ThinArc<bool, u8>);

impl Value {
    fn new(bytes: &[u8], is_plain: bool) -> Self {
        Value(ThinArc::from_header_and_slice(is_plain, bytes))
    }

    /// Reads a JSON string.
    pub(super) fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        match reader.eat_plain() {
            Some(bytes) => Ok(Value::new(bytes, true)),
            None => Ok(reader.string()?.as_bytes().into()),
        }
    }

    fn is_plain(&self) -> bool {
        self.0.header.header
    }

    /// Writes a JSON field with this value.
    pub(super) fn write(&self, out: &mut Vec<u8>, field: &str) {
        if !self.is_plain() {
            return json::text(out, field, self);
        }
        json::name(out, field);
        out.push(b'"');
        out.extend_from_slice(self);
        out.extend_from_slice(b"\",");
    }

    /// The approximate size of the value as JSON, in bytes.
    pub(super) fn text_bytes(&self) -> u64 {
        if self.is_plain() { self.len() as u64 + 2 } else { json::length(self) }
    }
}

impl From<&[u8]> for Value {
    fn from(bytes: &[u8]) -> Self {
        Value::new(bytes, json::are_plain(bytes))
    }
}

impl Default for Value {
    fn default() -> Self {
        Value::from(&b""[..])
    }
}

impl Deref for Value {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0.slice
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_written_and_counted_like_any_other_text() {
        let texts = (0..=u8::MAX).map(|byte| vec![b'a', byte]).chain([Vec::new()]);
        for text in texts {
            let value = Value::from(&text[..]);
            assert_eq!(*value, text);
            let (mut written, mut expected) = (Vec::new(), Vec::new());
            value.write(&mut written, "value");
            json::text(&mut expected, "value", &text);
            assert_eq!(written, expected);
            assert_eq!(value.text_bytes(), json::length(&text));
        }
    }

    #[test]
    fn a_value_is_read_like_any_other_text() {
        let texts = (0..=u8::MAX).map(|byte| vec![b'"', b'a', byte, b'"', b'"']);
        let others =
            [&b"\"\""[..], b"\"a", b"a\"", b" \"a\"", br#""\u003c""#, "\"\u{e4}\"".as_bytes()];
        for text in texts.chain(others.map(Vec::from)) {
            let (mut reader, mut other) = (Reader::new(&text), Reader::new(&text));
            let expected = other.string().map(|text| Value::from(text.as_bytes()));
            assert_eq!((Value::read(&mut reader), reader.done()), (expected, other.done()));
        }
    }
}
