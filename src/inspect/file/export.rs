//! Exports a prefix at one revision to a file.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use quorate_proto::KeyValue;

use super::{Format, VERSION, json_map, yaml};
use crate::reader::Reader;
use crate::{Error, Inspector, Keys};

const CHUNK_BYTES: usize = 64 << 10;

/// What an export has written.
pub struct Exported {
    pub revision: i64,
    pub keys: u64,
    /// The number of leased keys that were omitted, because the map formats cannot represent
    /// leases.
    pub leased: u64,
    pub restricted: bool,
}

/// Whether `letter` passes through editors and terminals unchanged. Tabs and ASCII line endings are
/// allowed because JSON escapes them.
fn is_text(letter: char) -> bool {
    matches!(letter, '\t' | '\n' | '\r')
        || !(letter.is_control() || matches!(letter, '\u{2028}' | '\u{2029}' | '\u{feff}'))
}

pub(super) fn as_text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| text.chars().all(is_text))
}

pub(super) fn field(name: &str, bytes: &[u8]) -> String {
    match as_text(bytes) {
        Some(text) => format!(r#""{name}":{}"#, serde_json::Value::from(text)),
        None => format!(r#""{name}_base64":"{}""#, BASE64_STANDARD.encode(bytes)),
    }
}

fn line(pair: &KeyValue) -> String {
    let lease =
        if pair.lease == 0 { String::new() } else { format!(r#","lease":"{}""#, pair.lease) };
    format!("{{{},{}{lease}}}\n", field("key", &pair.key), field("value", &pair.value))
}

impl Format {
    /// Returns the start of a file. `header` is a JSON object.
    pub(super) fn beginning(self, header: &str) -> String {
        match self {
            Format::Lines => format!("{{\"export\":{header}}}\n"),
            Format::Yaml => format!("{}{header}\n---\n", yaml::HEADER),
            Format::Json => format!("{{\n  \"\": {header}"),
        }
    }

    pub(super) fn entry(self, pair: &KeyValue) -> String {
        match self {
            Format::Lines => line(pair),
            Format::Yaml => yaml::entry(pair),
            Format::Json => format!(",\n  {}", json_map::entry(pair)),
        }
    }

    pub(super) fn end(self) -> &'static str {
        match self {
            Format::Lines => "{\"end\":true}\n",
            Format::Yaml => "...\n",
            Format::Json => "\n}\n",
        }
    }
}

impl Inspector {
    /// Passes the file to `write` in chunks. After an error the end marker is missing, so an import
    /// detects that the file is incomplete.
    pub async fn export<E: From<Error>>(
        &self,
        prefix: &Bytes,
        revision: i64,
        format: Format,
        mut write: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<Exported, E> {
        let scope = self.scope(&Keys::Prefix(prefix.clone())).await?;
        let revision = self.resolve(&scope, revision).await?;
        let mut reader = Reader::new(self, scope.readable.0.clone(), revision, !scope.is_quorate());
        let (prefix, cluster) = (field("prefix", prefix), scope.cluster);
        let restricted = if scope.restricted { r#","restricted":true"# } else { "" };
        let mut text = format.beginning(&format!(
            r#"{{"version":{VERSION},{prefix},"revision":"{revision}","cluster":"{cluster:x}"{restricted}}}"#
        ));
        let mut done = Exported { revision, keys: 0, leased: 0, restricted: scope.restricted };
        while let Some(pair) = reader.peek().await? {
            if pair.lease == 0 || format == Format::Lines {
                text += &format.entry(pair);
                done.keys += 1;
            } else {
                done.leased += 1;
            }
            reader.pop();
            if text.len() >= CHUNK_BYTES {
                write(std::mem::take(&mut text).as_bytes())?;
            }
        }
        write((text + format.end()).as_bytes())?;
        Ok(done)
    }
}
