//! Reads the output of `consul kv export`, and that of Consul's `/v1/kv/?recurse`.

use std::cell::Cell;
use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, Error, IgnoredAny, SeqAccess, Visitor};

use super::item::{Base64, Item, Sink};
use super::text::Text;

/// The flags with which Consul's clients mark the keys of locks and of semaphores. An export has no
/// sessions, so only these show that a key was not meant to last.
const LOCK_FLAGS: [u64; 2] = [0x2ddc_cbc0_58a5_0c18, 0xe0f6_9a2b_aa41_4de0];

#[derive(Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "an object with key, flags and value, as Consul exports it"
)]
struct Row {
    #[serde(alias = "Key")]
    key: String,
    /// `visit_seq` rejects a row without this field. Only `flags` shows that the row comes from
    /// Consul, and therefore that its value is base64-encoded.
    #[serde(alias = "Flags")]
    flags: Option<u64>,
    #[serde(alias = "Value", deserialize_with = "Option::deserialize")]
    value: Option<Base64>,
    /// The session that holds the key as a lock. A session is Consul's equivalent of a lease.
    #[serde(default, rename = "Session")]
    session: String,
    #[serde(default, rename = "namespace", alias = "Namespace")]
    _namespace: IgnoredAny,
    #[serde(default, rename = "partition", alias = "Partition")]
    _partition: IgnoredAny,
    #[serde(default, rename = "CreateIndex")]
    _create_index: IgnoredAny,
    #[serde(default, rename = "ModifyIndex")]
    _modify_index: IgnoredAny,
    #[serde(default, rename = "LockIndex")]
    _lock_index: IgnoredAny,
}

struct Rows<'a, 'b> {
    sink: &'a mut Sink<'b>,
    line: &'a Cell<u64>,
}

impl<'de> Visitor<'de> for Rows<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("a list of keys")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut rows: A) -> Result<(), A::Error> {
        let mut send = |item| (self.sink)(item, self.line.get()).map_err(A::Error::custom);
        while let Some(Row { key, flags, value, session, .. }) = rows.next_element()? {
            let why = "missing field `flags`: a list is read as an export of Consul";
            let flags = flags.ok_or_else(|| A::Error::custom(why))?;
            let is_lock = LOCK_FLAGS.contains(&flags);
            if flags != 0 && !is_lock {
                send(Item::Flags)?;
            }
            let value = value.map(|it| it.0).unwrap_or_default();
            send(Item::pair(key.into(), value, -i64::from(is_lock || !session.is_empty())))?;
        }
        send(Item::Closed)
    }
}

pub fn parse(text: Text<'_>, sink: &mut Sink<'_>) -> Result<(), String> {
    let line = text.line;
    text.whole_json(b'[', |json| json.deserialize_seq(Rows { sink, line }))
}
