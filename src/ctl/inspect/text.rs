//! Keys, values and their differences as text. No stored byte can steer a terminal or forge a line, also in a pipe.

use std::fmt::Write as _;
use std::time::Duration;

use bytes::Bytes;
use console::Style;
use quorate_inspect::{Change, Value};
use similar::{ChangeTag, TextDiff};

use crate::failure::Failure;
use crate::output::is_printable;
use crate::values::size;

/// After this time, a comparison of lines settles for a longer result.
const DIFF_TIME: Duration = Duration::from_secs(1);
/// The letters of a line in a preview, and the lines of a value.
const BRIEF_LETTERS: usize = 100;
const BRIEF_LINES: usize = 8;

/// `bytes` with `\\` for a backslash, and `\xNN` for each byte that is not part of a visible letter. With `hex`, none is.
pub fn escaped(bytes: &[u8], hex: bool) -> String {
    let mut text = String::new();
    let codes = |text: &mut String, bytes: &[u8]| {
        bytes.iter().for_each(|byte| write!(text, "\\x{byte:02x}").expect("a String grows"));
    };
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match letter {
                '\\' if !hex => text.push_str(r"\\"),
                _ if !hex && (matches!(letter, ' '..='~') || is_printable(letter)) => {
                    text.push(letter)
                }
                _ => codes(&mut text, letter.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        codes(&mut text, chunk.invalid());
    }
    text
}

/// The reverse of [`escaped`].
pub fn unescaped(text: &[u8]) -> Result<Bytes, Failure> {
    quorate_flags::value::unescaped(text).map(Bytes::from).map_err(Failure::arguments)
}

/// `1 key`, `2 keys`.
pub fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn shortened(mut line: String) -> String {
    if let Some((end, _)) = line.char_indices().nth(BRIEF_LETTERS) {
        line.replace_range(end.., "...");
    }
    line
}

/// The beginning of a value, on one line.
pub fn preview(value: &Value, hex: bool) -> String {
    let start = &value.value[..value.value.len().min(4 * BRIEF_LETTERS)];
    let is_cut = (start.len() as u64) < value.value_bytes;
    shortened(escaped(start, hex) + if is_cut { "..." } else { "" })
}

/// Size and lease.
pub fn described(value_bytes: u64, lease: i64) -> String {
    match lease {
        0 => size(value_bytes),
        lease => format!("{}, lease {lease:016x}", size(value_bytes)),
    }
}

/// How much of the values a difference shows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    KeysOnly,
    Brief,
    Full,
}

/// Writes changes: a line for the key, and below it the lines of its value that differ.
#[derive(Clone, Copy)]
pub struct DiffWriter {
    pub detail: Detail,
    pub hex: bool,
    pub coloured: bool,
}

fn as_text(side: Option<&Value>) -> Option<&str> {
    let bytes = side.map_or(&[][..], |side| &side.value);
    str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'))
}

/// The lines that differ with two lines around them, each with its sign.
fn line_diff(before: &str, after: &str) -> Vec<(char, String)> {
    // A text that ends with a line end has an empty last line, so that this difference shows.
    let [before, after] = [before, after].map(|text| match text {
        "" => Vec::new(),
        text => text.split('\n').collect(),
    });
    let diff = TextDiff::configure().timeout(DIFF_TIME).diff_slices(&before, &after);
    let mut lines = Vec::new();
    for group in diff.grouped_ops(2) {
        if !lines.is_empty() {
            lines.push(('.', "..".to_owned()));
        }
        for change in group.iter().flat_map(|op| diff.iter_changes(op)) {
            let sign = match change.tag() {
                ChangeTag::Equal => ' ',
                ChangeTag::Delete => '-',
                ChangeTag::Insert => '+',
            };
            let parts = change.value().split('\t').map(|part| escaped(part.as_bytes(), false));
            lines.push((sign, parts.collect::<Vec<_>>().join("\t")));
        }
    }
    lines
}

impl DiffWriter {
    fn line(self, to: &mut String, sign: char, line: String) {
        let style = match sign {
            '+' => Style::new().green(),
            '-' => Style::new().red(),
            '~' => Style::new().yellow(),
            _ => Style::new(),
        };
        writeln!(to, "{}", style.force_styling(self.coloured).apply_to(line))
            .expect("a String grows");
    }

    pub fn write(self, to: &mut String, change: &Change) {
        let sides = [change.before.as_ref(), change.after.as_ref()];
        let sign = match sides {
            [None, _] => '+',
            [_, None] => '-',
            _ => '~',
        };
        let about = sides.iter().flatten().map(|side| described(side.value_bytes, side.lease));
        let (key, about) = (escaped(&change.key, self.hex), about.collect::<Vec<_>>().join(" -> "));
        let lines = match sides.map(as_text) {
            _ if self.detail == Detail::KeysOnly => {
                return self.line(to, sign, format!("{sign} {key}"));
            }
            _ if self.hex => {
                let signed = ['-', '+'].into_iter().zip(sides);
                signed
                    .filter_map(|(sign, side)| Some((sign, escaped(&side?.value, true))))
                    .collect()
            }
            [Some(before), Some(after)] => line_diff(before, after),
            _ => return self.line(to, sign, format!("{sign} {key}  ({about}, binary)")),
        };
        self.line(to, sign, format!("{sign} {key}  ({about})"));
        let is_brief = self.detail == Detail::Brief;
        for (number, (sign, line)) in lines.into_iter().enumerate() {
            if is_brief && number == BRIEF_LINES {
                return to.push_str("    ...\n");
            }
            self.line(
                to,
                sign,
                format!("    {sign}{}", if is_brief { shortened(line) } else { line }),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_key_is_one_harmless_line_that_can_be_typed_again() {
        let key = [b"a\"\\x41 \x1b[2J\n\xff", "é\u{9b}\u{202e}".as_bytes()].concat();
        assert_eq!(escaped(&key, false), r#"a"\\x41 \x1b[2J\x0a\xffé\xc2\x9b\xe2\x80\xae"#);
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..1000 {
            let key: Vec<u8> = (0..8).map(|_| random.u8(..)).collect();
            let text = escaped(&key, random.bool());
            assert!(!text.contains(char::is_control), "{text:?}");
            assert_eq!(unescaped(text.as_bytes()).unwrap(), key);
        }
        for wrong in [r"\", r"\n", r"\x4", r"\x+4"] {
            assert!(unescaped(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_last_line_end_and_a_carriage_return_are_differences() {
        let signed = |before, after| -> Vec<String> {
            line_diff(before, after).iter().map(|(sign, line)| format!("{sign}{line}")).collect()
        };
        assert_eq!(signed("a", "a\n"), [" a", "+"]);
        assert_eq!(signed("a\r\nb", "a\nb"), [r"-a\x0d", "+a", " b"]);
        assert_eq!(signed("", "\ta"), ["+\ta"]);
    }
}
