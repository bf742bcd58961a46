//! The items that the parsers of all file formats produce.

use std::fmt;

use bytes::Bytes;
use quorate_proto::KeyValue;
use serde::Deserialize;

use super::VERSION;
use crate::json::{base64, base64_option};

pub enum Item {
    /// The header of an export.
    Start(Export),
    /// The end marker of an export, or of a file that is written like one.
    End,
    /// The end of a JSON document that contains all its keys, and so cannot be truncated unnoticed.
    Closed,
    Pair(KeyValue),
    /// No key in a response from etcdctl has a value, as with `--keys-only`.
    NoValues,
    /// A response from etcdctl was truncated by `--limit`.
    More,
    /// A Consul key has flags, which etcd cannot store.
    Flags,
}

impl Item {
    pub fn pair(key: Bytes, value: Bytes, lease: i64) -> Item {
        Item::Pair(KeyValue { key, value, lease, ..KeyValue::default() })
    }
}

/// Receives each item with its line number, and returns an error message if the item is invalid.
pub type Sink<'a> = dyn FnMut(Item, u64) -> Result<(), String> + 'a;

#[derive(Deserialize)]
pub struct Base64(#[serde(with = "base64")] pub Bytes);

/// The header of an export.
#[derive(Deserialize)]
#[serde(try_from = "Header")]
pub struct Export {
    pub prefix: Bytes,
    pub restricted: bool,
    /// The cluster ID and the revision. Exports of 0.4.0 and earlier lack the ID.
    pub source: Option<(u64, i64)>,
}

/// Unknown fields are skipped, so that later releases can add some.
#[derive(Deserialize)]
struct Header {
    version: u32,
    #[serde(default)]
    restricted: bool,
    prefix: Option<String>,
    #[serde(default, with = "base64_option")]
    prefix_base64: Option<Bytes>,
    cluster: Option<String>,
    #[serde(default)]
    revision: serde_json::Value,
}

impl TryFrom<Header> for Export {
    type Error = String;

    fn try_from(header: Header) -> Result<Self, String> {
        let Header { version, restricted, prefix, prefix_base64, cluster, revision } = header;
        if version != VERSION {
            return Err(format!(
                "the export has version {version}, and this release reads {VERSION}"
            ));
        }
        let prefix = prefix.map(Bytes::from).or(prefix_base64).ok_or("missing field `prefix`")?;
        let revision = revision.as_i64().or_else(|| revision.as_str()?.parse().ok());
        let source = cluster.map(|id| {
            let source = u64::from_str_radix(&id, 16).ok().zip(revision.filter(|it| *it > 0));
            source.ok_or("the export's cluster is not hexadecimal, or it has no revision")
        });
        Ok(Export { prefix, restricted, source: source.transpose()? })
    }
}

/// Returns a parser's error message without its position, which may be relative to the start of an
/// object.
pub fn message(error: &impl fmt::Display) -> String {
    let text = error.to_string();
    let text = text.rsplit_once(" at line ").map_or(&*text, |(text, _)| text);
    // The message may quote the file, so control characters are replaced to protect the terminal.
    let text: String =
        text.chars().take(400).map(|it| if it.is_control() { '?' } else { it }).collect();
    text.replace("invalid unicode code point", NOT_UTF8)
        .replace("EOF while parsing", "the file is cut off within")
}

pub const NOT_UTF8: &str = "the text is not UTF-8: save the file as UTF-8";

/// Returns the error message for a value that is a map or a list.
pub fn nested(key: &[u8]) -> String {
    format!(
        "the value of \"{}\" is a map or a list, and has to be text: quote it, or give each part \
         a key of its own",
        key.escape_ascii()
    )
}

/// Checks a key of a file that was guessed to be a map. Rejects the field names of an export, which
/// suggest that the file is a mistyped export instead.
pub fn check_guess(key: &[u8], format: &str) -> Result<(), String> {
    let fields = ["key", "key_base64", "value", "value_base64", "kvs"];
    match fields.into_iter().find(|field| key.trim_ascii().eq_ignore_ascii_case(field.as_bytes())) {
        Some(field) => Err(format!(
            "\"{field}\" is a field of an export's lines, but the file begins otherwise. If it is \
             the name of a key, add --format {format}"
        )),
        None => Ok(()),
    }
}
