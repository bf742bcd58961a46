//! Writes one revision of a prefix as JSON Lines.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use quorate_proto::KeyValue;

use super::VERSION;
use crate::reader::Reader;
use crate::{Error, Inspector, Keys};

const CHUNK_BYTES: usize = 64 << 10;

/// What an export has written.
pub struct Exported {
    pub revision: i64,
    pub keys: u64,
    pub restricted: bool,
}

/// Whether editors and terminals leave `letter` alone. JSON escapes tabs and ASCII's line ends.
fn is_text(letter: char) -> bool {
    matches!(letter, '\t' | '\n' | '\r')
        || !(letter.is_control() || matches!(letter, '\u{2028}' | '\u{2029}' | '\u{feff}'))
}

fn field(name: &str, bytes: &[u8]) -> String {
    match str::from_utf8(bytes).ok().filter(|text| text.chars().all(is_text)) {
        Some(text) => format!(r#""{name}":{}"#, serde_json::Value::from(text)),
        None => format!(r#""{name}_base64":"{}""#, BASE64_STANDARD.encode(bytes)),
    }
}

pub(super) fn line(pair: &KeyValue) -> String {
    let lease =
        if pair.lease == 0 { String::new() } else { format!(r#","lease":"{}""#, pair.lease) };
    format!("{{{},{}{lease}}}\n", field("key", &pair.key), field("value", &pair.value))
}

impl Inspector {
    /// Passes the file to `write` in pieces. After an error it lacks its last line, by which an
    /// import notices that it is incomplete.
    pub async fn export<E: From<Error>>(
        &self,
        prefix: &Bytes,
        revision: i64,
        mut write: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<Exported, E> {
        let scope = self.scope(&Keys::Prefix(prefix.clone())).await?;
        let revision = self.resolve(&scope, revision).await?;
        let mut reader = Reader::new(self, scope.readable.0.clone(), revision, !scope.is_quorate());
        let (prefix, mut keys) = (field("prefix", prefix), 0);
        let restricted = if scope.restricted { r#","restricted":true"# } else { "" };
        let header = format!(r#""version":{VERSION},{prefix},"revision":"{revision}"{restricted}"#);
        let mut text = format!("{{\"export\":{{{header}}}}}\n");
        while let Some(pair) = reader.peek().await? {
            text += &line(pair);
            reader.pop();
            keys += 1;
            if text.len() >= CHUNK_BYTES {
                write(std::mem::take(&mut text).as_bytes())?;
            }
        }
        write((text + "{\"end\":true}\n").as_bytes())?;
        Ok(Exported { revision, keys, restricted: scope.restricted })
    }
}
