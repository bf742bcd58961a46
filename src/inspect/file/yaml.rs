//! One YAML map of keys to values. Every scalar is taken as its literal text, whatever type YAML
//! would give it.
//!
//! The header of an export is a comment, and its end marker is YAML's document end, `...`.

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::iter;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use granit_parser::{ErrorKind, Event, Parser, ScalarStyle, ScanError, Span, Tag};
use quorate_proto::KeyValue;

use super::export::as_text;
use super::item::{Item, Sink, check_guess, message, nested};
use super::text::Text;

pub const HEADER: &str = "# quorate export: ";
/// The limit for the total number of bytes that a file's aliases expand to.
const ALIASED_BYTES_MAX: usize = 64 << 20;
/// YAML needs a `?` before a key of more than 1,024 characters.
const SIMPLE_KEY_BYTES_MAX: usize = 1000;

/// Whether `text` needs no quotes, because other YAML parsers also read it as this string.
fn is_plain(text: &str) -> bool {
    let typed = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];
    text.starts_with(|it: char| it.is_ascii_alphabetic() || it == '/')
        && text.chars().all(|it| it.is_ascii_alphanumeric() || "/._-".contains(it))
        && !typed.iter().any(|word| text.eq_ignore_ascii_case(word))
}

fn scalar(bytes: &[u8]) -> String {
    match as_text(bytes).filter(|text| !text.contains(['\u{fffe}', '\u{ffff}'])) {
        Some(text) if is_plain(text) => text.to_owned(),
        Some(text) => serde_json::Value::from(text).to_string(),
        None => format!("!!binary {}", BASE64_STANDARD.encode(bytes)),
    }
}

/// Formats multi-line text as a block scalar, which diffs line by line. Returns `None` if the text
/// has whitespace that YAML or an editor would drop.
fn block(bytes: &[u8]) -> Option<String> {
    let text = as_text(bytes).filter(|it| !it.contains(['\r', '\u{fffe}', '\u{ffff}']))?;
    let (body, start) = text.strip_suffix('\n').map_or((text, "|-"), |body| (body, "|"));
    let is_safe = body.contains('\n')
        && body.trim() == body
        && body.split('\n').all(|line| line.trim_end() == line);
    let indented = |line: &str| if line.is_empty() { "\n".into() } else { format!("\n  {line}") };
    is_safe.then(|| start.to_owned() + &String::from_iter(body.split('\n').map(indented)))
}

/// Returns the map entry for a key.
pub fn entry(pair: &KeyValue) -> String {
    let (key, value) =
        (scalar(&pair.key), block(&pair.value).unwrap_or_else(|| scalar(&pair.value)));
    match key.len() <= SIMPLE_KEY_BYTES_MAX {
        true => format!("{key}: {value}\n"),
        false => format!("? {key}\n: {value}\n"),
    }
}

fn decoded(text: &str, tag: Option<&Tag>) -> Result<Bytes, String> {
    match tag.map(|tag| tag.suffix_in_namespace("tag:yaml.org,2002:")) {
        Some(Some(name)) if name == "binary" => {
            let text = String::from_iter(text.split_ascii_whitespace());
            let bytes = BASE64_STANDARD.decode(text).map_err(|_| "want base64 behind !!binary")?;
            Ok(bytes.into())
        }
        None => Ok(text.to_owned().into()),
        Some(Some(name)) if ["str", "int", "float", "bool", "null"].contains(&&*name) => {
            Ok(text.to_owned().into())
        }
        Some(_) => Err("a tag has no meaning here: quote a text that begins with !".into()),
    }
}

/// Converts parser events to items. Only scalars that have an anchor are retained.
#[derive(Default)]
struct Entries {
    is_guess: bool,
    is_in_map: bool,
    /// The key whose value comes next, with its line.
    key: Option<(Bytes, u64)>,
    /// The last key that has got its value, with its line.
    previous: Option<(Bytes, u64)>,
    anchors: HashMap<usize, Bytes>,
    aliased_bytes: usize,
}

impl Entries {
    fn take(&mut self, event: Event<'_>, span: Span, sink: &mut Sink<'_>) -> Result<(), String> {
        const NO_MAP: &str = "want one map of keys to values, in lines such as `/app/color: red`";
        let line = span.start.line() as u64;
        let bytes = match event {
            Event::Scalar { style: ScalarStyle::Plain { implicit: true, .. }, .. } => {
                return match &self.key {
                    None if !self.is_in_map => Ok(()),
                    None => Err("the key is empty".into()),
                    Some((key, _)) => Err(format!(
                        "\"{}\" has no value: write \"\" for an empty one, and quote one that \
                         begins with #, & or !",
                        key.escape_ascii()
                    )),
                };
            }
            Event::MappingStart { .. } | Event::SequenceStart { .. } if self.is_in_map => {
                let why = || "a key is a map or a list, and has to be text: quote it".to_owned();
                return Err(self.key.as_ref().map_or_else(why, |(key, _)| nested(key)));
            }
            Event::Scalar { .. } | Event::SequenceStart { .. } if !self.is_in_map => {
                return Err(NO_MAP.into());
            }
            Event::Scalar { value, anchor_id, tag, style, .. } => {
                let is_block =
                    matches!(style, ScalarStyle::Literal { .. } | ScalarStyle::Folded { .. });
                if let Some((key, _)) = self.key.as_ref().filter(|_| is_block && value.is_empty()) {
                    return Err(format!(
                        "the block of \"{}\" has no lines: indent them, or write \"\" for an empty \
                         value, and quote one that begins with | or >",
                        key.escape_ascii()
                    ));
                }
                let bytes = decoded(&value, tag.as_deref())?;
                if anchor_id != 0 {
                    self.anchors.insert(anchor_id, bytes.clone());
                }
                bytes
            }
            Event::Alias { anchor_id, .. } => self.repeated(anchor_id)?,
            Event::MappingStart { .. } | Event::MappingEnd { .. } => {
                self.is_in_map = !self.is_in_map;
                return Ok(());
            }
            // Only an explicit `...` has a non-empty span.
            Event::DocumentEnd { .. } if !span.is_empty() => return sink(Item::End, line),
            _ => return Ok(()),
        };
        if let Some((key, line)) = self.key.clone() {
            sink(Item::pair(key, bytes, 0), line)?;
            self.previous = self.key.take();
            return Ok(());
        }
        if self.is_guess {
            check_guess(&bytes, "yaml")?;
        }
        self.key = Some((bytes, line));
        Ok(())
    }

    /// Words an error of the parser so that it names the key and the cure.
    fn explained(&self, error: &ScanError) -> String {
        const LAYOUT: &str = "write each entry as `KEY: VALUE`, align the keys, and indent the \
                              further lines of a value with spaces";
        let line = error.marker().line() as u64;
        match (error.kind(), self.key.as_ref().or(self.previous.as_ref())) {
            (
                ErrorKind::InvalidQuotedScalarIndent
                | ErrorKind::UnclosedQuotedScalar
                | ErrorKind::DocumentIndicatorInQuotedScalar,
                Some((key, first)),
            ) if self.key.is_some() => format!(
                "line {first}: the value of \"{}\" opens a quote that its line does not close: \
                 close it, or indent the lines that continue the value",
                key.escape_ascii()
            ),
            // The parser names the line on which the text before the tab begins.
            (ErrorKind::TabInPlainScalar, _) => {
                format!("line {line}: a tab indents the next line: {LAYOUT}")
            }
            (kind, Some((key, first)))
                if *first == line && *kind != ErrorKind::InvalidIndentation =>
            {
                format!(
                    "line {line}: YAML does not take the value of \"{}\" as text: put all of it in \
                     single quotes, and double those within",
                    key.escape_ascii()
                )
            }
            _ => format!("line {line}: {}: {LAYOUT}", message(&error.info())),
        }
    }

    fn repeated(&mut self, anchor: usize) -> Result<Bytes, String> {
        let bytes =
            self.anchors.get(&anchor).ok_or("an alias has to stand for text, not for a map")?;
        self.aliased_bytes += bytes.len();
        if self.aliased_bytes > ALIASED_BYTES_MAX {
            return Err(format!("aliases repeat more than {} MiB", ALIASED_BYTES_MAX >> 20));
        }
        Ok(bytes.clone())
    }
}

/// Scans the raw lines for export headers, because the parser drops comments.
#[derive(Default)]
struct Headers {
    /// The current line, buffered for as long as it could be a header.
    text: String,
    is_other: bool,
    /// The line number and JSON text of each header found.
    found: VecDeque<(u64, String)>,
}

impl Headers {
    fn read(&mut self, letter: char, line: u64) {
        if matches!(letter, '\n' | '\r') {
            self.found.extend(self.text.strip_prefix(HEADER).map(|json| (line, json.to_owned())));
            self.text.clear();
            self.is_other = false;
        } else if !self.is_other && letter != '\u{feff}' {
            self.text.push(letter);
            self.is_other = !HEADER.starts_with(&self.text) && !self.text.starts_with(HEADER);
        }
    }
}

/// Passes the items of the file to `sink`. `is_guess` is set if the format was detected rather than
/// given by the user.
pub fn parse(mut text: Text<'_>, is_guess: bool, sink: &mut Sink<'_>) -> Result<(), String> {
    let mut entries = Entries { is_guess, ..Entries::default() };
    let (failure, headers) = (RefCell::new(None), RefCell::new(Headers::default()));
    let letters = iter::from_fn(|| {
        let why = match text.next_char() {
            // A file that a crash has left unfinished may end in zeros.
            Ok(Some('\0')) => "the file has a zero byte, and has to be text".to_owned(),
            Ok(letter) => {
                headers.borrow_mut().read(letter.unwrap_or('\n'), text.line.get());
                return letter;
            }
            Err(error) => error.to_string(),
        };
        failure.replace(Some(format!("line {}: {why}", text.line.get())));
        None
    });
    // Otherwise a quote that is not closed takes in the entries up to the next quote.
    let options = granit_parser::options! { strict_indentation: true };
    for event in Parser::new_from_iter_with_options(letters.fuse(), options) {
        // Check for a read error first, because the parser sees such an error as EOF.
        failure.take().map_or(Ok(()), Err)?;
        let (event, span) = event.map_err(|error| entries.explained(&error))?;
        // The parser reads ahead, so a header is held back until the first event after its line.
        let is_passed = |(line, _): &mut (u64, String)| {
            *line < span.start.line() as u64 || matches!(event, Event::StreamEnd { .. })
        };
        while let Some((line, json)) = headers.borrow_mut().found.pop_front_if(is_passed) {
            let header =
                serde_json::from_str(&json).map_err(|why| format!("the header: {}", message(&why)));
            header
                .and_then(|it| sink(Item::Start(it), line))
                .map_err(|why| format!("line {line}: {why}"))?;
            entries.is_guess = false;
        }
        entries.take(event, span, sink).map_err(|why| {
            let line = entries.key.as_ref().map_or(span.start.line() as u64, |(_, line)| *line);
            format!("line {line}: {why}")
        })?;
    }
    Ok(())
}
