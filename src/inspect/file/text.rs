//! Decodes a text file from UTF-8 or UTF-16, and counts its lines.

use std::cell::Cell;
use std::fmt;
use std::io::{self, BufReader, Chain, Cursor, Read};
use std::iter::Peekable;

use encoding_rs_rw::{DecodingReader, MalformedError};
use serde_json::de::IoRead;

use super::item::{NOT_UTF8, message};

type JsonReader<'t, 'a> = serde_json::Deserializer<IoRead<Chain<&'t [u8], &'t mut Text<'a>>>>;

type Source<'a> = Box<dyn Iterator<Item = io::Result<u8>> + 'a>;

/// The number of bytes that are used to detect the format.
const HEAD_BYTES: usize = 64 << 10;

pub struct Text<'a> {
    bytes: Peekable<Source<'a>>,
    /// The line of the byte that was read last.
    pub line: &'a Cell<u64>,
    /// A copy of the first bytes, for format detection. They are still to be read from `bytes`.
    head: Vec<u8>,
    last: u8,
}

fn invalid(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

impl<'a> Text<'a> {
    pub fn new(mut input: impl Read + 'a, line: &'a Cell<u64>) -> io::Result<Self> {
        let mut head = Vec::new();
        input.by_ref().take(4).read_to_end(&mut head)?;
        match head[..] {
            [0x1f, 0x8b, ..] | [0x28, 0xb5, 0x2f, 0xfd] | [b'P', b'K', 3, 4] => {
                return Err(invalid("the file is compressed: unpack it first"));
            }
            [0, ..] | [_, 0, ..] | [_, _, 0, 0] => {
                let what = "the file is binary, UTF-32, or UTF-16 without a byte-order mark";
                return Err(invalid(&format!("{what}: save it as UTF-8")));
            }
            _ => {}
        }
        // The empty end keeps the decoder from asking a terminal for a second EOF.
        let input = BufReader::new(Cursor::new(head).chain(input).chain(io::empty()));
        let text = DecodingReader::new(input, encoding_rs::UTF_8.new_decoder());
        let mut bytes = BufReader::new(text).bytes().map(|byte| {
            byte.map_err(|it| {
                MalformedError::wrapped_in(&it).map(|_| invalid(NOT_UTF8)).unwrap_or(it)
            })
        });
        // An error is deferred until the reader reaches it, so that it gets the right line number.
        let (mut head, mut failure) = (Vec::new(), None);
        for byte in bytes.by_ref().take(HEAD_BYTES) {
            match byte {
                Ok(byte) => head.push(byte),
                Err(error) => {
                    failure = Some(Err(error));
                    break;
                }
            }
        }
        let is_whole = head.len() < HEAD_BYTES;
        // Do not read again after EOF, because a terminal would wait for a second EOF.
        let rest = (!is_whole).then_some(bytes).into_iter().flatten();
        let bytes: Source = Box::new(head.clone().into_iter().map(Ok).chain(failure).chain(rest));
        Ok(Text { bytes: bytes.peekable(), line, head, last: 0 })
    }

    /// Returns the start of the file, without leading whitespace and byte-order marks.
    pub fn head(&self) -> &[u8] {
        let mut head = self.head.trim_ascii_start();
        while let Some(rest) = head.strip_prefix("\u{feff}".as_bytes()) {
            head = rest.trim_ascii_start();
        }
        head
    }

    pub fn next_char(&mut self) -> io::Result<Option<char>> {
        let Some(first) = self.next_byte()? else { return Ok(None) };
        let (mut bytes, len) = ([first, 0, 0, 0], first.leading_ones().clamp(1, 4) as usize);
        for byte in &mut bytes[1..len] {
            *byte = self.bytes.next().transpose()?.unwrap_or(0);
        }
        let text = str::from_utf8(&bytes[..len]).map_err(|_| invalid(NOT_UTF8))?;
        Ok(text.chars().next())
    }

    /// Reads a file that is a single JSON document, which must start with `opening`.
    pub fn whole_json(
        mut self,
        opening: u8,
        read: impl FnOnce(&mut JsonReader<'_, 'a>) -> serde_json::Result<()>,
    ) -> Result<(), String> {
        let (line, opening) = (self.line, [opening]);
        let placed = |why: &dyn fmt::Display| format!("line {}: {}", line.get(), message(&why));
        if self.next_visible().map_err(|why| placed(&why))? != Some(opening[0]) {
            return Err(placed(&format_args!(
                "the file has to begin with '{}'",
                opening.escape_ascii()
            )));
        }
        let mut json = serde_json::Deserializer::from_reader(opening.chain(&mut self));
        read(&mut json).map_err(|why| placed(&why))?;
        match self.next_visible().map_err(|why| placed(&why))? {
            Some(_) => Err(placed(&"the file goes on behind the end of its JSON text")),
            None => Ok(()),
        }
    }

    fn next_byte(&mut self) -> io::Result<Option<u8>> {
        let Some(byte) = self.bytes.next() else { return Ok(None) };
        // Malformed text has a line too.
        let seen = *byte.as_ref().unwrap_or(&b'?');
        if self.last == b'\n' || self.last == b'\r' && seen != b'\n' {
            self.line.set(self.line.get() + 1);
        }
        self.last = seen;
        byte.map(Some)
    }

    /// Returns the next byte that is neither whitespace nor part of a byte-order mark. Concatenated
    /// files have such marks in the middle.
    pub fn next_visible(&mut self) -> io::Result<Option<u8>> {
        loop {
            let byte = self.next_byte()?;
            let mut takes =
                |wanted| self.bytes.next_if(|it| it.as_ref().ok() == Some(&wanted)).is_some();
            let is_mark = byte == Some(0xef) && takes(0xbb) && takes(0xbf);
            if !is_mark && !byte.is_some_and(|byte| byte.is_ascii_whitespace()) {
                return Ok(byte);
            }
        }
    }
}

/// Reads one byte at a time, so that the line number is exact.
impl Read for Text<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(first) = buffer.first_mut() else { return Ok(0) };
        let Some(byte) = self.next_byte()? else { return Ok(0) };
        *first = byte;
        Ok(1)
    }
}
