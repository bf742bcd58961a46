//! Parses a YAML file into JSON values as etcd does. Plain scalars follow YAML 1.1, where `yes` is
//! true and `010` is eight.
//!
//! granit-parser parses the syntax. Its serde layer, serde-saphyr, is not used, because it types
//! scalars differently from etcd: `!unsafe 010` would be a number.

use std::borrow::Cow;
use std::collections::HashMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use granit_parser::{ErrorKind, Event, Parser, ScanError, Span, Tag};
use serde_json::{Map, Number, Value};

/// The maximum nesting depth of maps and lists.
const DEPTH_MAX: usize = 100;
const TOO_DEEP: &str = "too many maps and lists inside each other";
/// The maximum number of values in a file, after aliases are expanded.
const VALUES_MAX: usize = 100_000;
/// The maximum number of [`repair`] calls per file. The file is parsed again after each.
const REPAIRS_MAX: usize = 1000;

/// An error in the encoding, syntax or structure of a YAML file.
#[derive(thiserror::Error, Debug)]
pub enum YamlError {
    #[error("its bytes are no {0} text: save it as UTF-8")]
    Encoding(&'static str),
    #[error("{}, in line {} column {}", .0.info(), .0.marker().line(), .0.marker().col() + 1)]
    Syntax(ScanError),
    #[error("{what}, in line {line} column {column}")]
    Structure { what: &'static str, line: usize, column: usize },
}

/// Decodes a file as UTF-8, or as UTF-16 if it has that byte-order mark, as files saved on Windows
/// do.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, YamlError> {
    match encoding_rs::UTF_8.decode(bytes) {
        (text, _, false) => Ok(text),
        (_, encoding, true) => Err(YamlError::Encoding(encoding.name())),
    }
}

/// Parses the first document of `text`, or returns null if there is none. For a duplicate key, the
/// last value wins.
pub fn parse(text: &str) -> Result<Value, YamlError> {
    let mut text = text.trim_end_matches('\u{feff}').to_owned();
    for _ in 0..REPAIRS_MAX {
        match first_document(&text) {
            Err(YamlError::Syntax(error)) => {
                text = repair(&text, &error).ok_or(YamlError::Syntax(error))?
            }
            parsed => return parsed,
        }
    }
    first_document(&text)
}

/// Returns the text with `error` fixed, if the error is harmless. etcd accepts a comment without a
/// space before it, tab indentation inside brackets, and `\'` in double quotes.
fn repair(text: &str, error: &ScanError) -> Option<String> {
    let (before, after) = text.split_at_checked(error.marker().byte_offset()?)?;
    match error.kind() {
        ErrorKind::CommentNotSeparated => Some(format!("{before} {after}")),
        ErrorKind::UnknownQuotedScalarEscape => {
            // The error points to the opening quote.
            let mut bytes = after.strip_prefix('"')?.bytes().zip(1..);
            loop {
                match bytes.next()? {
                    (b'"', _) => return None,
                    (b'\\', at) if bytes.next()?.0 == b'\'' => {
                        return Some(format!("{before}{}{}", &after[..at], &after[at + 1..]));
                    }
                    _ => {}
                }
            }
        }
        ErrorKind::TabInBlockIndentation => {
            let lines = before.trim_end_matches([' ', '\t']);
            let end = Parser::new_from_str(lines).find_map(Result::err)?;
            let indent = " ".repeat(before.len() - lines.len());
            matches!(end.kind(), ErrorKind::UnclosedFlowCollection { .. })
                .then(|| format!("{lines}{indent}{after}"))
        }
        _ => None,
    }
}

fn first_document(text: &str) -> Result<Value, YamlError> {
    // These options match libyaml, from which etcd's parser derives.
    let options = granit_parser::options! {
        strict_indentation: false,
        bom_inside_document_as_content: true,
        block_scalar_eof_without_line_feed: true,
    };
    let mut builder = Builder::default();
    for event in Parser::new_from_str_with_options(text, options) {
        let (event, span) = event.map_err(YamlError::Syntax)?;
        if matches!(event, Event::DocumentEnd { .. }) {
            break;
        }
        builder.take(event).map_err(|what| {
            let Span { start, .. } = span;
            YamlError::Structure { what, line: start.line(), column: start.col() + 1 }
        })?;
    }
    Ok(builder.root.unwrap_or_default())
}

/// A map or list that has not been closed yet, with its anchor ID or 0.
enum Open {
    List(Vec<Value>, usize),
    Map { map: Map<String, Value>, merged: Map<String, Value>, key: Option<String>, anchor: usize },
}

/// Builds a value from parser events.
#[derive(Default)]
struct Builder {
    open: Vec<Open>,
    anchors: HashMap<usize, Value>,
    values: usize,
    root: Option<Value>,
}

impl Builder {
    fn take(&mut self, event: Event<'_>) -> Result<(), &'static str> {
        match event {
            Event::Scalar { value, style, anchor_id, tag, .. } => {
                self.put(scalar(&value, style.is_plain(), tag.as_deref())?, anchor_id)
            }
            Event::Alias { anchor_id: anchor, .. } => {
                let value = self.anchors.get(&anchor).ok_or("an alias inside its own anchor")?;
                let (values, depth) = size(value);
                self.values += values;
                if self.open.len() + depth > DEPTH_MAX {
                    return Err(TOO_DEEP);
                }
                let value = value.clone();
                self.put(value, 0)
            }
            Event::SequenceStart { anchor_id: anchor, .. } => {
                self.begin(Open::List(Vec::new(), anchor))
            }
            Event::MappingStart { anchor_id: anchor, .. } => {
                self.begin(Open::Map { map: Map::new(), merged: Map::new(), key: None, anchor })
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => match self.open.pop() {
                Some(Open::List(items, anchor)) => self.put(Value::Array(items), anchor),
                Some(Open::Map { map, mut merged, anchor, .. }) => {
                    merged.extend(map);
                    self.put(Value::Object(merged), anchor)
                }
                None => Ok(()),
            },
            _ => Ok(()),
        }
    }

    fn begin(&mut self, open: Open) -> Result<(), &'static str> {
        if self.open.len() == DEPTH_MAX {
            return Err(TOO_DEEP);
        }
        self.open.push(open);
        Ok(())
    }

    fn put(&mut self, value: Value, anchor: usize) -> Result<(), &'static str> {
        self.values += 1;
        if self.values > VALUES_MAX {
            return Err("too many values");
        }
        if anchor != 0 {
            self.anchors.insert(anchor, value.clone());
        }
        match self.open.last_mut() {
            None => self.root = Some(value),
            Some(Open::List(items, _)) => items.push(value),
            Some(Open::Map { map, merged, key, .. }) => match key.take() {
                None => *key = Some(name(value)?),
                Some(key) if key == "<<" => merge(value, merged)?,
                Some(key) => {
                    map.insert(key, value);
                }
            },
        }
        Ok(())
    }
}

/// Applies a merge key (`<<`). If its value is a list of maps, the first map that has a key wins.
fn merge(value: Value, merged: &mut Map<String, Value>) -> Result<(), &'static str> {
    match value {
        Value::Object(map) => {
            for (key, value) in map {
                merged.entry(key).or_insert(value);
            }
            Ok(())
        }
        Value::Array(maps) => maps.into_iter().try_for_each(|map| merge(map, merged)),
        Value::Null => Ok(()),
        _ => Err("`<<` takes a map, or a list of them"),
    }
}

/// How many values `value` consists of, and how deep its maps and lists are nested.
fn size(value: &Value) -> (usize, usize) {
    let add = |(values, depth): (usize, usize), inner| {
        let (more, deep) = size(inner);
        (values + more, depth.max(deep + 1))
    };
    match value {
        Value::Array(items) => items.iter().fold((1, 1), add),
        Value::Object(map) => map.values().fold((1, 1), add),
        _ => (1, 0),
    }
}

/// Converts a value to a map key.
fn name(value: Value) -> Result<String, &'static str> {
    match value {
        Value::String(text) => Ok(text),
        Value::Number(_) | Value::Bool(_) => Ok(value.to_string()),
        _ => Err("a key that is no text"),
    }
}

/// Converts a scalar to a value. It is a string if it is quoted, or has a tag that etcd does not
/// know.
fn scalar(text: &str, plain: bool, tag: Option<&Tag>) -> Result<Value, &'static str> {
    let Some(tag) = tag else { return Ok(if plain { resolve(text) } else { text.into() }) };
    Ok(match tag.suffix_in_namespace("tag:yaml.org,2002:").as_deref() {
        Some("bool" | "int" | "float" | "null") => resolve(text),
        Some("binary") => {
            let bytes = BASE64_STANDARD.decode(text.split_whitespace().collect::<String>());
            String::from_utf8_lossy(&bytes.map_err(|_| "`!!binary` takes base64")?).into()
        }
        _ => text.into(),
    })
}

fn resolve(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => {
            Value::Bool(true)
        }
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => {
            Value::Bool(false)
        }
        _ => number(text).map_or_else(|| text.into(), Value::Number),
    }
}

/// Parses a number: decimal, with a `0x`, `0o` or `0b` prefix, octal with a leading `0`, or a
/// float. `_` may separate digits.
fn number(text: &str) -> Option<Number> {
    if !text.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.')) {
        return None;
    }
    let digits = text.replace('_', "");
    let (sign, magnitude) = match digits.strip_prefix(['-', '+']) {
        Some(rest) if digits.starts_with('-') => ("-", rest),
        Some(rest) => ("", rest),
        None => ("", digits.as_str()),
    };
    let (radix, whole) = match magnitude.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &magnitude[2..]),
        [b'0', b'o' | b'O', ..] => (8, &magnitude[2..]),
        [b'0', b'b' | b'B', ..] => (2, &magnitude[2..]),
        [b'0', _, ..] => (8, &magnitude[1..]),
        _ => (10, magnitude),
    };
    if whole.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        if let Ok(number) = i64::from_str_radix(&format!("{sign}{whole}"), radix) {
            return Some(number.into());
        }
        if let (true, Ok(number)) = (sign.is_empty(), u64::from_str_radix(whole, radix)) {
            return Some(number.into());
        }
    }
    // Rust also parses words such as `inf` and `nan` as numbers, but in YAML they are strings.
    let fraction =
        magnitude.bytes().all(|b| matches!(b, b'0'..=b'9' | b'.' | b'e' | b'E' | b'+' | b'-'));
    digits.parse().ok().filter(|_| fraction).and_then(Number::from_f64)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn plain_scalars_mean_what_they_mean_to_etcd() {
        for (text, value) in [
            ("yes", json!(true)),
            ("Off", json!(false)),
            ("~", json!(null)),
            ("10000", json!(10000)),
            ("010000", json!(4096)),
            ("0o17", json!(15)),
            ("0x1F", json!(31)),
            ("-0b11", json!(-3)),
            ("1_000", json!(1000)),
            ("+7", json!(7)),
            ("8e9", json!(8e9)),
            ("-.5", json!(-0.5)),
            ("08", json!(8.0)),
            ("18446744073709551615", json!(u64::MAX)),
            ("nan", json!("nan")),
            ("-inf", json!("-inf")),
            ("1.2.3", json!("1.2.3")),
            ("127.0.0.1:2379", json!("127.0.0.1:2379")),
            ("10m", json!("10m")),
            ("-", json!([null])),
            ("'010'", json!("010")),
            ("\"yes\"", json!("yes")),
            ("!!str 12", json!("12")),
            ("!!int '12'", json!(12)),
        ] {
            assert_eq!(parse(text).expect(text), value, "{text}");
        }
    }

    #[test]
    fn maps_lists_anchors_and_merges_are_put_together() {
        let text =
            "a: &x {k: 1, l: [1, two]}\nb: *x\nc:\n  <<: *x\n  k: 2\nk: old\nk: new\n1: one\n";
        let inner = json!({"k": 1, "l": [1, "two"]});
        let merged = json!({"k": 2, "l": [1, "two"]});
        let expected = json!({"a": inner, "b": inner, "c": merged, "k": "new", "1": "one"});
        assert_eq!(parse(text).expect("YAML"), expected);
        assert_eq!(parse("# nothing\n\n").expect("YAML"), Value::Null);
        assert_eq!(parse("a: 1\n---\nb: 2\n").expect("YAML"), json!({"a": 1}));
    }

    #[test]
    fn an_error_says_where() {
        for (text, message) in [
            ("a: 1\nb: [", "in line 2 column 4"),
            ("a: 1\n\tb: 2", "found a tab, in line"),
            ("{[1]: 2}", "a key that is no text, in line 1 column 4"),
        ] {
            let error = parse(text).expect_err(text).to_string();
            assert!(error.contains(message), "{text:?}: {error}");
        }
    }

    #[test]
    fn a_small_file_cannot_grow_without_bound() {
        let mut text = "a0: &a0 [1, 1, 1, 1, 1, 1, 1, 1, 1, 1]\n".to_owned();
        for i in 1..20 {
            let items = vec![format!("*a{}", i - 1); 10].join(", ");
            text += &format!("a{i}: &a{i} [{items}]\n");
        }
        assert!(parse(&text).expect_err("too large").to_string().contains("too many values"));
        let deep = |levels| format!("{}{}", "[".repeat(levels), "]".repeat(levels));
        let nested = format!("a: &a {0}\nb: [*a]\nc: &c [*a]", deep(DEPTH_MAX - 1));
        for text in [deep(DEPTH_MAX + 1), nested] {
            assert!(parse(&text).expect_err("too deep").to_string().contains(TOO_DEEP));
        }
        // The parser has a limit of its own.
        parse(&deep(10_000)).expect_err("too deep");
    }

    #[test]
    fn files_are_read_as_editors_save_them() {
        let text = "name: größe\r\n";
        let utf16 = |mark: [u8; 2], bytes: fn(u16) -> [u8; 2]| {
            mark.into_iter().chain(text.encode_utf16().flat_map(bytes)).collect::<Vec<u8>>()
        };
        for bytes in [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            utf16([0xff, 0xfe], u16::to_le_bytes),
            utf16([0xfe, 0xff], u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).expect("text"), text);
        }
        let latin = decode(b"name: gr\xf6\xdfe").expect_err("Latin-1").to_string();
        assert_eq!(latin, "its bytes are no UTF-8 text: save it as UTF-8");
    }
}
