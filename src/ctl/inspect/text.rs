//! Formats keys, values and diffs as text. Stored bytes are escaped, even in a pipe, so that they
//! cannot control a terminal or forge a line.

use std::fmt::Write as _;

use bytes::Bytes;
use console::Style;
use icu_normalizer::ComposingNormalizerBorrowed;
use icu_properties::CodePointSetData;
use icu_properties::props::DefaultIgnorableCodePoint;
use imara_diff::{Algorithm, Diff, Hunk, InternedInput};
use quorate_flags::amount::binary_size;
use quorate_inspect::span::shared_length;
use quorate_inspect::{Change, Value};

use super::object_text::{ObjectChange, has_secret};
use crate::failure::Failure;
use crate::output::is_printable;

/// The unchanged lines that a diff shows around a change.
const CONTEXT_LINES: usize = 2;
/// The limits of a preview: characters per line, and lines per value.
const BRIEF_LETTERS: usize = 100;
pub const BRIEF_LINES: usize = 8;
/// The number of characters that a truncated line keeps before its first difference.
const CONTEXT_LETTERS: usize = 40;

pub const MASKED: &str = "Secret: --show-secrets prints it";

/// Whether `letter` is visible, and cannot be confused with another Unicode encoding of the same
/// text.
fn is_visible(previous: char, letter: char) -> bool {
    match letter {
        ' '..='~' => true,
        // The blank Braille pattern.
        '\u{2800}' => false,
        _ => {
            is_printable(letter)
                && !CodePointSetData::new::<DefaultIgnorableCodePoint>().contains(letter)
                && ComposingNormalizerBorrowed::new_nfc()
                    .is_normalized(&format!("{previous}{letter}"))
        }
    }
}

/// Returns `bytes` with `\\` for a backslash, and `\xNN` for a space at either end and for each
/// byte that is not part of a visible character. With `hex`, all bytes are `\xNN`.
pub fn escaped(bytes: &[u8], hex: bool) -> String {
    let text = with_visible_end(escaped_letters(bytes, hex));
    text.strip_prefix(' ').map(|rest| format!(r"\x20{rest}")).unwrap_or(text)
}

fn with_visible_end(text: String) -> String {
    text.strip_suffix(' ').map(|rest| format!(r"{rest}\x20")).unwrap_or(text)
}

pub fn escaped_letters(bytes: &[u8], hex: bool) -> String {
    let mut text = String::new();
    let codes = |text: &mut String, bytes: &[u8]| {
        bytes.iter().for_each(|byte| write!(text, "\\x{byte:02x}").expect("a String grows"));
    };
    for chunk in bytes.utf8_chunks() {
        let letters = chunk.valid().chars();
        for (previous, letter) in std::iter::once(' ').chain(letters.clone()).zip(letters) {
            match letter {
                '\\' if !hex => text.push_str(r"\\"),
                _ if !hex && is_visible(previous, letter) => text.push(letter),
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

/// Truncates a long line to the part around its first difference from `other`.
pub fn shortened(line: &str, other: Option<&str>) -> String {
    let shared = other
        .filter(|other| *other != line)
        .map_or(0, |other| line.chars().zip(other.chars()).take_while(|(a, b)| a == b).count());
    let is_long = |line: &str| line.chars().nth(BRIEF_LETTERS).is_some();
    let is_far =
        shared + CONTEXT_LETTERS > BRIEF_LETTERS && (is_long(line) || other.is_some_and(is_long));
    let mut letters = line.chars().skip(if is_far { shared - CONTEXT_LETTERS } else { 0 });
    let kept: String = letters.by_ref().take(BRIEF_LETTERS).collect();
    let dots = |is_cut| if is_cut { "..." } else { "" };
    format!("{}{kept}{}", dots(is_far), dots(letters.next().is_some()))
}

/// Returns a value on one line, truncated to the part around its first difference from `other`.
pub fn preview(value: &Value, other: Option<&Value>, hex: bool) -> String {
    // This is more than a line can show. Escaping megabytes for each row would be slow.
    const REACH: usize = 8 * BRIEF_LETTERS;
    let other = other.filter(|other| other.value != value.value);
    let shared = other.map_or(0, |other| shared_length(&value.value, &other.value));
    let near = |it: &Value| {
        escaped(&it.value[shared.saturating_sub(REACH)..it.value.len().min(shared + REACH)], hex)
    };
    shortened(&near(value), other.map(near).as_deref())
}

/// Returns the added line that pairs with the removed line `at`, or vice versa.
pub fn counterpart(lines: &[(char, String)], at: usize) -> Option<&str> {
    let start =
        lines[..=at].iter().rposition(|it| !matches!(it.0, '-' | '+')).map_or(0, |it| it + 1);
    let block = lines[start..].iter().take_while(|it| matches!(it.0, '-' | '+'));
    let place = lines.get(start..at)?.iter().filter(|it| it.0 == lines[at].0).count();
    block.filter(|it| it.0 != lines[at].0).nth(place).map(|it| &*it.1)
}

/// Formats a value's size, and its lease if it has one.
pub fn described(value_bytes: u64, lease: i64) -> String {
    match lease {
        0 => binary_size(value_bytes),
        lease => format!("{}, lease {lease:016x}", binary_size(value_bytes)),
    }
}

/// How much of the values a diff shows.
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
    pub show_secrets: bool,
    pub coloured: bool,
}

fn as_text(side: Option<&Value>) -> Option<&str> {
    let bytes = side.map_or(&[][..], |side| &side.value);
    str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'))
}

/// Returns the changed lines with two lines of context, each with its diff sign.
pub fn line_diff(before: &str, after: &str) -> Vec<(char, String)> {
    // `split` yields an empty last line after a trailing newline, so that adding or removing one
    // shows in the diff.
    let [before, after] = [before, after].map(|text| match text {
        "" => Vec::new(),
        text => text.split('\n').collect(),
    });
    let mut input = InternedInput::<&str>::default();
    input.update_before(before.iter().copied());
    input.update_after(after.iter().copied());
    // Its heuristics give up a minimal result where that would take long.
    let hunks = Vec::from_iter(Diff::compute(Algorithm::Myers, &input).hunks());
    let span = |range: &std::ops::Range<u32>| range.start as usize..range.end as usize;
    let is_near =
        |a: &Hunk, b: &Hunk| (b.before.start - a.before.end) as usize <= 2 * CONTEXT_LINES;
    let mut lines = Vec::new();
    let mut add = |sign, texts: &[&str]| {
        lines.extend(texts.iter().map(|text| {
            let parts = text.split('\t').map(|part| escaped_letters(part.as_bytes(), false));
            (sign, with_visible_end(parts.collect::<Vec<_>>().join("\t")))
        }));
    };
    for (number, group) in hunks.chunk_by(is_near).enumerate() {
        if number > 0 {
            add('.', &[".."]);
        }
        let mut next = span(&group[0].before).start.saturating_sub(CONTEXT_LINES);
        for hunk in group {
            let removed = span(&hunk.before);
            add(' ', &before[next..removed.start]);
            next = removed.end;
            add('-', &before[removed]);
            add('+', &after[span(&hunk.after)]);
        }
        add(' ', &before[next..before.len().min(next + CONTEXT_LINES)]);
    }
    lines
}

impl DiffWriter {
    pub fn line(self, to: &mut String, sign: char, line: String) {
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
        if self.detail == Detail::KeysOnly {
            return self.line(to, sign, format!("{sign} {key}"));
        }
        let texts = sides.map(as_text);
        // An object in JSON that is added or deleted is readable as it is.
        if (sign == '~' || texts.contains(&None))
            && let Some(object) = ObjectChange::of(&change.key, sides, self)
        {
            let label = object.label().unwrap_or("JSON");
            self.line(to, sign, format!("{sign} {key}  ({about}, {label})"));
            return object.write(to, "    ");
        }
        let lines = match texts {
            _ if !self.show_secrets && has_secret(&change.key, sides) => {
                return self.line(to, sign, format!("{sign} {key}  ({about}, {MASKED})"));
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
        // In a brief diff, long runs of removed lines are truncated to leave room for the added
        // lines.
        let shares = is_brief && lines.len() > BRIEF_LINES && lines.iter().any(|it| it.0 == '+');
        let (mut shown, mut removed) = (0, 0);
        for (number, (sign, line)) in lines.iter().enumerate() {
            removed = if *sign == '-' { removed + 1 } else { 0 };
            if shares && removed >= BRIEF_LINES / 2 {
                if removed == BRIEF_LINES / 2 {
                    to.push_str("    ...\n");
                }
                continue;
            }
            shown += 1;
            if is_brief && shown > BRIEF_LINES {
                return to.push_str("    ...\n");
            }
            let line = if is_brief { &shortened(line, counterpart(&lines, number)) } else { line };
            self.line(to, *sign, format!("    {sign}{line}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_would_look_equal_are_escaped() {
        let keys = ["a b", " a ", "a\u{fe0f}", "a\u{3164}", "e\u{301}", "é"];
        let shown = ["a b", r"\x20a\x20", r"a\xef\xb8\x8f", r"a\xe3\x85\xa4", r"e\xcc\x81", "é"];
        assert_eq!(keys.map(|key| escaped(key.as_bytes(), false)), shown);
        assert_eq!(escaped("\u{304b}\u{3099}".as_bytes(), false), "\u{304b}\\xe3\\x82\\x99");
    }

    #[test]
    fn a_shortened_line_shows_its_difference_wherever_it_is() {
        for at in 0..300 {
            let line = |word| format!("same\n{}{word}{}", "é".repeat(at), "x".repeat(300 - at));
            let lines = line_diff(&line("old"), &line("new"));
            for (number, word) in ["same", "old", "new"].into_iter().enumerate() {
                let short = shortened(&lines[number].1, counterpart(&lines, number));
                assert!(
                    short.contains(word) && short.chars().count() <= BRIEF_LETTERS + 6,
                    "{short}"
                );
            }
        }
    }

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
