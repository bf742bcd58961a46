//! Formats a line of the audit log: a JSON object whose length is bounded, whatever bytes a client
//! sends.

use std::io::{self, Write};
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_telemetry::logging::rfc3339_nanos;
use serde::Serialize;
use serde_json::ser::{Formatter, Serializer};

/// The maximum number of bytes logged of a key or a name. No user or role name is longer.
pub(super) const TEXT_MAX: usize = 1024;

/// At most `max` bytes from the start of `text`.
pub(super) fn start_of(text: &str, max: usize) -> &str {
    &text[..text.floor_char_boundary(max)]
}

/// The start of a key or a path, which may be any bytes.
#[derive(Default)]
pub(super) struct Excerpt {
    start: Vec<u8>,
    length: usize,
}

impl Excerpt {
    /// Copies the start of `bytes`, because the request's buffer is reused for its raft log entry
    /// or for the next request.
    pub(super) fn of(bytes: &[u8]) -> Self {
        let mut start = &bytes[..bytes.len().min(TEXT_MAX)];
        // Truncating inside a character must not turn valid UTF-8 into binary data, so drop the
        // partial character.
        if start.len() < bytes.len()
            && let Err(error) = std::str::from_utf8(start)
            && error.error_len().is_none()
        {
            start = &start[..error.valid_up_to()];
        }
        Excerpt { start: start.to_vec(), length: bytes.len() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.length == 0
    }
}

/// A line that is being written.
pub(super) struct Line(Vec<u8>);

impl Line {
    /// Begins a line with the fields that all lines have.
    pub(super) fn new(member: &str, service: &str, method: &str) -> Self {
        let mut line = Line(Vec::with_capacity(512));
        line.0.push(b'{');
        line.field("time", &rfc3339_nanos(SystemTime::now()));
        line.text("member", member);
        line.field("op", &format_args!("{service}.{method}"));
        line
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// A copy of this line as it was when it had `len` bytes.
    pub(super) fn copy_start(&self, len: usize) -> Self {
        Line(self.0[..len].to_vec())
    }

    fn separate(&mut self) {
        if !matches!(self.0.last(), Some(b'{' | b'[')) {
            self.0.push(b',');
        }
    }

    fn name(&mut self, name: &str, suffix: &str) {
        self.separate();
        for part in ["\"", name, suffix, "\":"] {
            self.0.extend_from_slice(part.as_bytes());
        }
    }

    fn value(&mut self, value: &(impl Serialize + ?Sized)) {
        let mut serializer = Serializer::with_formatter(&mut self.0, Printable);
        value.serialize(&mut serializer).expect("texts and numbers are JSON");
    }

    /// Adds a field without truncating it. Its length must not be under a client's control.
    pub(super) fn field(&mut self, name: &str, value: &(impl Serialize + ?Sized)) {
        self.name(name, "");
        self.value(value);
    }

    pub(super) fn text(&mut self, name: &str, text: &str) {
        self.field(name, start_of(text, TEXT_MAX));
    }

    /// Adds the field `name`, or `name_base64` if the bytes are not UTF-8. Also adds `name_length`
    /// if they were truncated.
    pub(super) fn bytes(&mut self, name: &str, Excerpt { start, length }: &Excerpt) {
        match std::str::from_utf8(start) {
            Ok(text) => self.field(name, text),
            Err(_) => {
                self.name(name, "_base64");
                self.value(&STANDARD.encode(start));
            }
        }
        if start.len() < *length {
            self.name(name, "_length");
            self.value(length);
        }
    }

    pub(super) fn array(&mut self, name: &str, fill: impl FnOnce(&mut Self)) {
        self.name(name, "");
        self.0.push(b'[');
        fill(self);
        self.0.push(b']');
    }

    /// Adds an item to an array.
    pub(super) fn object(&mut self, fill: impl FnOnce(&mut Self)) {
        self.separate();
        self.0.push(b'{');
        fill(self);
        self.0.push(b'}');
    }

    pub(super) fn end(mut self) -> Vec<u8> {
        self.0.extend_from_slice(b"}\n");
        self.0
    }
}

/// A JSON formatter that also escapes characters that JSON allows, but that could control a
/// terminal, end a line or reverse the text direction.
struct Printable;

impl Formatter for Printable {
    fn write_string_fragment<W: Write + ?Sized>(
        &mut self,
        to: &mut W,
        fragment: &str,
    ) -> io::Result<()> {
        if fragment.bytes().fold(0, u8::max) < 0x7f {
            return to.write_all(fragment.as_bytes());
        }
        fragment.chars().try_for_each(|character| match character as u32 {
            code @ (0x7f..=0x9f | 0x61c | 0x200e | 0x200f | 0x2028..=0x202e | 0x2066..=0x2069) => {
                write!(to, "\\u{code:04x}")
            }
            _ => to.write_all(character.encode_utf8(&mut [0; 4]).as_bytes()),
        })
    }
}
