//! Parses a YAML file into JSON values as etcd does. Plain scalars follow YAML 1.1, where `yes` is
//! true and `010` is eight.
//!
//! granit-parser parses the syntax. Its serde layer, serde-saphyr, is not used, because it types
//! scalars differently from etcd: `!unsafe 010` would be a number.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use granit_parser::{ErrorKind, Event, Parser, ScanError, Span, Tag};
use serde_json::{Number, Value};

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

/// A part of a document, with what its [`Value`] loses: lines, repeated keys, and the typed text.
#[derive(Clone, Default, Debug)]
pub(crate) struct Node {
    pub shape: Shape,
    pub line: usize,
    pub has_anchor: bool,
}

#[derive(Clone, Debug)]
pub(crate) enum Shape {
    /// A value, and its text in the file.
    Scalar(Value, String),
    List(Vec<Node>),
    /// The entries in the order of the file, after those that `<<` adds.
    Map(Vec<Entry>),
}

impl Default for Shape {
    fn default() -> Self {
        Shape::Scalar(Value::Null, String::new())
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub key: String,
    pub line: usize,
    pub value: Node,
}

impl Node {
    /// For a repeated key, the last value wins.
    pub fn value(&self) -> Value {
        match &self.shape {
            Shape::Scalar(value, _) => value.clone(),
            Shape::List(items) => items.iter().map(Node::value).collect(),
            Shape::Map(entries) => entries.iter().map(|it| (&*it.key, it.value.value())).collect(),
        }
    }

    /// The entries of a map. Other nodes have none.
    pub fn entries(&self) -> &[Entry] {
        if let Shape::Map(entries) = &self.shape { entries } else { &[] }
    }

    /// How many values this consists of, and how deep its maps and lists are nested.
    fn size(&self) -> (usize, usize) {
        let add = |(values, depth): (usize, usize), inner: &Node| {
            let (more, deep) = inner.size();
            (values + more, depth.max(deep + 1))
        };
        match &self.shape {
            Shape::Scalar(..) => (1, 0),
            Shape::List(items) => items.iter().fold((1, 1), add),
            Shape::Map(entries) => entries.iter().map(|it| &it.value).fold((1, 1), add),
        }
    }
}

/// Parses the first document of `text`, or returns null if there is none. For a duplicate key, the
/// last value wins.
pub fn parse(text: &str) -> Result<Value, YamlError> {
    Ok(documents(text)?.first().map(Node::value).unwrap_or_default())
}

/// Parses all documents. etcd reads only the first, so an error in a later one merely ends that.
pub(crate) fn documents(text: &str) -> Result<Vec<Node>, YamlError> {
    let mut text = text.trim_end_matches('\u{feff}').to_owned();
    for _ in 0..REPAIRS_MAX {
        match build(&text) {
            Err(YamlError::Syntax(error)) => {
                text = repair(&text, &error).ok_or(YamlError::Syntax(error))?
            }
            parsed => return parsed,
        }
    }
    build(&text)
}

/// Writes `text` as a scalar that reads back as the same text, as a value of a map in block style.
pub fn scalar_of(text: &str) -> String {
    let is_plain = text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '/')
        && text.bytes().all(|it| it.is_ascii_alphanumeric() || b"_./:=,@+-[]".contains(&it))
        && !text.ends_with(':')
        && resolve(text).is_string();
    if is_plain { text.to_owned() } else { quoted(text) }
}

/// Writes `text` in double quotes.
pub fn quoted(text: &str) -> String {
    let escaped = text.chars().map(|c| match c {
        '"' | '\\' => format!("\\{c}"),
        _ if c.is_control() || "\u{2028}\u{2029}\u{feff}\u{fffe}\u{ffff}".contains(c) => {
            format!("\\u{:04x}", u32::from(c))
        }
        _ => c.to_string(),
    });
    format!("\"{}\"", String::from_iter(escaped))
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

fn build(text: &str) -> Result<Vec<Node>, YamlError> {
    // These options match libyaml, from which etcd's parser derives.
    let options = granit_parser::options! {
        strict_indentation: false,
        bom_inside_document_as_content: true,
        block_scalar_eof_without_line_feed: true,
    };
    let (mut builder, mut is_first) = (Builder::default(), true);
    for event in Parser::new_from_str_with_options(text, options) {
        let taken = event.map_err(YamlError::Syntax).and_then(|(event, Span { start, .. })| {
            is_first &= !matches!(event, Event::DocumentEnd { .. });
            let (line, column) = (start.line(), start.col() + 1);
            builder.take(event, line).map_err(|what| YamlError::Structure { what, line, column })
        });
        match taken {
            Ok(()) => {}
            Err(error) if is_first => return Err(error),
            Err(_) => break,
        }
    }
    while !builder.open.is_empty() && builder.end().is_ok() {}
    Ok(builder.documents)
}

/// A map or list that has not been closed yet.
struct Open {
    node: Node,
    /// Its anchor ID, or 0.
    anchor: usize,
    /// The key that awaits its value, and its line.
    key: Option<(String, usize)>,
    merged: Vec<Entry>,
}

/// Builds documents from parser events.
#[derive(Default)]
struct Builder {
    open: Vec<Open>,
    anchors: HashMap<usize, Node>,
    values: usize,
    documents: Vec<Node>,
}

impl Builder {
    fn take(&mut self, event: Event<'_>, line: usize) -> Result<(), &'static str> {
        let node = |shape| Node { shape, line, has_anchor: false };
        match event {
            Event::Scalar { value: text, style, anchor_id, tag, .. } => {
                let value = scalar(&text, style.is_plain(), tag.as_deref())?;
                self.put(node(Shape::Scalar(value, text.to_string())), anchor_id)
            }
            Event::Alias { anchor_id: anchor, .. } => {
                let node = self.anchors.get(&anchor).ok_or("an alias inside its own anchor")?;
                let (values, depth) = node.size();
                self.values += values;
                if self.open.len() + depth > DEPTH_MAX {
                    return Err(TOO_DEEP);
                }
                let node = node.clone();
                self.put(node, 0)
            }
            Event::SequenceStart { anchor_id, .. } => {
                self.begin(node(Shape::List(Vec::new())), anchor_id)
            }
            Event::MappingStart { anchor_id, .. } => {
                self.begin(node(Shape::Map(Vec::new())), anchor_id)
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => self.end(),
            _ => Ok(()),
        }
    }

    fn begin(&mut self, node: Node, anchor: usize) -> Result<(), &'static str> {
        if self.open.len() == DEPTH_MAX {
            return Err(TOO_DEEP);
        }
        self.open.push(Open { node, anchor, key: None, merged: Vec::new() });
        Ok(())
    }

    fn end(&mut self) -> Result<(), &'static str> {
        let Some(Open { mut node, anchor, mut merged, .. }) = self.open.pop() else {
            return Ok(());
        };
        if let Shape::Map(entries) = &mut node.shape {
            // The map's own keys win, and then the first merged map that has a key.
            let mut seen = HashSet::<String>::from_iter(entries.iter().map(|it| it.key.clone()));
            merged.retain(|it| seen.insert(it.key.clone()));
            entries.splice(..0, merged);
        }
        self.put(node, anchor)
    }

    fn put(&mut self, mut node: Node, anchor: usize) -> Result<(), &'static str> {
        self.values += 1;
        if self.values > VALUES_MAX {
            return Err("too many values");
        }
        if anchor != 0 {
            self.anchors.insert(anchor, node.clone());
            node.has_anchor = true;
        }
        let Some(open) = self.open.last_mut() else {
            self.documents.push(node);
            return Ok(());
        };
        match (&mut open.node.shape, open.key.take()) {
            (Shape::List(items), _) => items.push(node),
            (_, None) => open.key = Some((name(node.value())?, node.line)),
            (_, Some((key, _))) if key == "<<" => merge(node, &mut open.merged)?,
            (Shape::Map(entries), Some((key, line))) => {
                entries.push(Entry { key, line, value: node });
            }
            (Shape::Scalar(..), _) => unreachable!("only maps and lists are opened"),
        }
        Ok(())
    }
}

/// Collects the entries of a merge key (`<<`), those that take precedence first.
fn merge(node: Node, merged: &mut Vec<Entry>) -> Result<(), &'static str> {
    match node.shape {
        Shape::Map(entries) => merged.extend(entries.into_iter().rev()),
        Shape::List(maps) => return maps.into_iter().try_for_each(|map| merge(map, merged)),
        Shape::Scalar(Value::Null, _) => {}
        Shape::Scalar(..) => return Err("`<<` takes a map, or a list of them"),
    }
    Ok(())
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
    fn written_text_reads_back() {
        for text in
            ["", "01", "no", "~", "a: b", "a #b", "*", "x:", "[::1]", "\"\\\n\u{85}\u{feff}ö"]
        {
            assert_eq!(parse(&format!("k: {}", scalar_of(text))).unwrap(), json!({ "k": text }));
        }
        assert_eq!(scalar_of("a=https://[::1]:1,b=http://b:2"), "a=https://[::1]:1,b=http://b:2");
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
