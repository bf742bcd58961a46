//! Writes JSON byte for byte as Go marshals its structs. Zero values are omitted, 64-bit integers
//! and enums are bare numbers, bytes are base64, and HTML's special characters are escaped.
//!
//! `quorate_proto::json` implements the other form, the Protocol Buffers JSON mapping, which the
//! gateway uses.

use std::fmt::Display;
use std::io::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_proto::KeyValueBytes;

use super::Page;

/// A value that is written as a JSON object.
pub trait Members {
    fn members(&self, object: &mut Object<'_>);
}

/// An object that is being written.
pub struct Object<'a> {
    page: &'a mut Page,
    empty: bool,
}

impl Object<'_> {
    /// Appends an object with the fields that `write` writes.
    pub fn write(page: &mut Page, write: impl FnOnce(&mut Object<'_>)) {
        page.bytes.push(b'{');
        let mut object = Object { page, empty: true };
        write(&mut object);
        page.bytes.push(b'}');
    }

    /// Appends `value`.
    pub fn of(page: &mut Page, value: &impl Members) {
        Object::write(page, |object| value.members(object));
    }

    /// Writes a field whose value is appended by `write`.
    pub fn field(&mut self, name: &str, write: impl FnOnce(&mut Page)) {
        if !std::mem::take(&mut self.empty) {
            self.page.bytes.push(b',');
        }
        string(self.page, name);
        self.page.bytes.push(b':');
        write(self.page);
    }

    /// Writes a number or a boolean, even if it is zero or false.
    pub fn always(&mut self, name: &str, value: impl Display) {
        self.field(name, |page| write!(page.bytes, "{value}").expect("a Vec grows"));
    }

    pub fn number<T: Display + Default + PartialEq>(&mut self, name: &str, value: T) {
        if value != T::default() {
            self.always(name, value);
        }
    }

    pub fn flag(&mut self, name: &str, value: bool) {
        if value {
            self.always(name, value);
        }
    }

    pub fn text(&mut self, name: &str, value: &str) {
        if !value.is_empty() {
            self.field(name, |page| string(page, value));
        }
    }

    pub fn texts(&mut self, name: &str, values: &[String]) {
        if !values.is_empty() {
            self.field(name, |page| list(page, values, |page, value| string(page, value)));
        }
    }

    pub fn bytes(&mut self, name: &str, value: &[u8]) {
        if !value.is_empty() {
            self.field(name, |page| base64(page, value));
        }
    }

    pub fn message<T: Members>(&mut self, name: &str, value: Option<&T>) {
        if let Some(value) = value {
            self.field(name, |page| Object::of(page, value));
        }
    }

    pub fn messages<T: Members>(&mut self, name: &str, values: &[T]) {
        if !values.is_empty() {
            self.field(name, |page| list(page, values, |page, value| Object::of(page, value)));
        }
    }

    /// Writes the fields of a key-value pair.
    pub fn pair(&mut self, pair: &KeyValueBytes) {
        match pair.parse() {
            Ok(pair) => {
                self.bytes("key", &pair.key);
                self.number("create_revision", pair.create_revision);
                self.number("mod_revision", pair.mod_revision);
                self.number("version", pair.version);
                self.bytes("value", &pair.value);
                self.number("lease", pair.lease);
            }
            Err(error) => {
                self.page.damage.get_or_insert(error);
            }
        }
    }
}

/// Appends a list.
pub fn list<T>(page: &mut Page, values: &[T], item: impl Fn(&mut Page, &T)) {
    page.bytes.push(b'[');
    for (index, value) in values.iter().enumerate() {
        if index > 0 {
            page.bytes.push(b',');
        }
        item(page, value);
    }
    page.bytes.push(b']');
}

pub fn base64(page: &mut Page, value: &[u8]) {
    write!(page.bytes, "\"{}\"", STANDARD.encode(value)).expect("a Vec grows");
}

pub fn string(page: &mut Page, value: &str) {
    let bytes = &mut page.bytes;
    bytes.push(b'"');
    for letter in value.chars() {
        let written = match letter {
            '"' | '\\' => write!(bytes, "\\{letter}"),
            '\u{8}' => write!(bytes, "\\b"),
            '\u{c}' => write!(bytes, "\\f"),
            '\n' => write!(bytes, "\\n"),
            '\r' => write!(bytes, "\\r"),
            '\t' => write!(bytes, "\\t"),
            '\0'..' ' | '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => {
                write!(bytes, "\\u{:04x}", u32::from(letter))
            }
            _ => write!(bytes, "{letter}"),
        };
        written.expect("a Vec grows");
    }
    bytes.push(b'"');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_string_is_escaped_as_go_does() {
        let mut page = Page::default();
        string(&mut page, "a\"\\\n\u{1}<&>\u{2028}é\u{7f}");
        let wanted = "\"a\\\"\\\\\\n\\u0001\\u003c\\u0026\\u003e\\u2028é\u{7f}\"";
        assert_eq!(String::from_utf8(page.bytes).unwrap(), wanted);
    }

    #[test]
    fn zero_values_are_left_out() {
        let mut page = Page::default();
        Object::write(&mut page, |object| {
            object.number("a", 0);
            object.number("b", u64::MAX);
            object.always("c", 0);
            object.bytes("d", b"");
            object.bytes("e", b"\xff\0");
            object.text("f", "");
            object.flag("g", false);
        });
        assert_eq!(page.bytes, br#"{"b":18446744073709551615,"c":0,"e":"/wA="}"#);
    }
}
