//! Quotes and escapes bytes as Go's tools do.

use std::fmt::Write;

use icu_properties::CodePointMapData;
use icu_properties::props::{GeneralCategory, GeneralCategoryGroup};

/// The escapes for characters that cannot be printed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Escapes {
    /// `\a`, `\x00`, `\u200b`: a value in a line of its own.
    Go,
    /// `\n`, `\x00`: a field of a message.
    Message,
    /// `\n`, `\000`: a record of the WAL.
    Octal,
}

/// Quotes `bytes` as Go's `%q` does.
pub fn quoted(bytes: &[u8]) -> String {
    quoted_with(bytes, Escapes::Go)
}

pub fn quoted_with(bytes: &[u8], escapes: Escapes) -> String {
    let mut text = String::with_capacity(bytes.len() + 2);
    text.push('"');
    for chunk in bytes.utf8_chunks() {
        for char in chunk.valid().chars() {
            push(&mut text, char, escapes);
        }
        for byte in chunk.invalid() {
            push_byte(&mut text, *byte, escapes);
        }
    }
    text.push('"');
    text
}

fn push(text: &mut String, char: char, escapes: Escapes) {
    let short = match char {
        '"' => "\\\"",
        '\\' => "\\\\",
        '\n' => "\\n",
        '\r' => "\\r",
        '\t' => "\\t",
        '\x07' if escapes == Escapes::Go => "\\a",
        '\x08' if escapes == Escapes::Go => "\\b",
        '\x0b' if escapes == Escapes::Go => "\\v",
        '\x0c' if escapes == Escapes::Go => "\\f",
        ' '..='~' => return text.push(char),
        _ => "",
    };
    if !short.is_empty() {
        return text.push_str(short);
    }
    let mut buffer = [0; 4];
    let bytes = char.encode_utf8(&mut buffer).as_bytes();
    match escapes {
        Escapes::Octal => bytes.iter().for_each(|byte| push_byte(text, *byte, escapes)),
        _ if char.is_ascii() => push_byte(text, bytes[0], escapes),
        _ if is_printable(char) || escapes == Escapes::Message => text.push(char),
        _ if u32::from(char) < 0x1_0000 => {
            write!(text, "\\u{:04x}", u32::from(char)).expect("a String grows");
        }
        _ => write!(text, "\\U{:08x}", u32::from(char)).expect("a String grows"),
    }
}

fn push_byte(text: &mut String, byte: u8, escapes: Escapes) {
    match escapes {
        Escapes::Octal => write!(text, "\\{byte:03o}"),
        _ => write!(text, "\\x{byte:02x}"),
    }
    .expect("a String grows");
}

/// Whether Go considers `letter` printable: letters, marks, numbers, punctuation, symbols and the
/// space.
pub fn is_printable(letter: char) -> bool {
    const HIDDEN: GeneralCategoryGroup =
        GeneralCategoryGroup::Other.union(GeneralCategoryGroup::Separator);
    letter == ' ' || !HIDDEN.contains(CodePointMapData::<GeneralCategory>::new().get(letter))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_quoted_as_go_does() {
        // etcdctl 3.7.1 prints these texts for these values.
        for (bytes, wanted) in [
            (&b"plain 'text'"[..], r#""plain 'text'""#),
            (b"\xff\x01\"\\", r#""\xff\x01\"\\""#),
            ("é\u{2028}\u{a0}\u{301}".as_bytes(), "\"é\\u2028\\u00a0\u{301}\""),
            (b"\x07\x08\x0c\n\r\t\x0b\x7f\x1b\0", r#""\a\b\f\n\r\t\v\x7f\x1b\x00""#),
            ("\u{10ffff}\u{1f600}\u{85}".as_bytes(), "\"\\U0010ffff\u{1f600}\\u0085\""),
        ] {
            assert_eq!(quoted(bytes), wanted);
        }
    }

    #[test]
    fn each_form_has_its_escapes() {
        for (bytes, escapes, text) in [
            (&b"a\"\\\n\x07\x00\xff"[..], Escapes::Go, r#""a\"\\\n\a\x00\xff""#),
            ("é\u{200b}日".as_bytes(), Escapes::Go, r#""é\u200b日""#),
            (b"\x07\x00\t", Escapes::Message, r#""\x07\x00\t""#),
            ("\u{7f}é".as_bytes(), Escapes::Octal, r#""\177\303\251""#),
        ] {
            assert_eq!(quoted_with(bytes, escapes), text);
        }
    }
}
