//! A streaming parser for JSON Lines and for the output of `etcdctl get -w json`.
//!
//! Unknown fields are errors. Both formats have `key` and `value`, but only etcdctl's are base64,
//! so a lenient parser could confuse the two.

use std::cell::Cell;
use std::collections::HashSet;
use std::fmt;
use std::io::Read;

use bytes::Bytes;
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::item::{Base64, Item, Sink, message};
use super::text::Text;
use crate::json::base64;

/// The fields with which an object of these formats can begin.
pub const FIELDS: [&str; 11] = [
    "key",
    "key_base64",
    "value",
    "value_base64",
    "lease",
    "export",
    "end",
    "header",
    "kvs",
    "more",
    "count",
];

/// A lease ID, which only serves to show that a key had a lease. Tools write it as a number, or as
/// a decimal or hexadecimal string.
#[derive(Deserialize)]
#[serde(untagged, expecting = "want the ID of a lease")]
enum Lease {
    Exact(i64),
    Rounded(f64),
    Text(String),
}

impl Lease {
    /// Returns the ID, or -1 if it is not known exactly. That is safe, because the ID is only
    /// compared and never attached.
    fn id(self) -> i64 {
        match self {
            Lease::Exact(id) => id,
            Lease::Rounded(id) => -i64::from(id != 0.0),
            Lease::Text(text) => text.parse().unwrap_or(-1),
        }
    }
}

/// An element of etcdctl's `kvs`. etcdctl omits empty fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Row {
    key: Base64,
    #[serde(default, with = "base64")]
    value: Bytes,
    lease: Option<Lease>,
    #[serde(default, rename = "create_revision")]
    _create_revision: IgnoredAny,
    #[serde(default, rename = "mod_revision")]
    _mod_revision: IgnoredAny,
    #[serde(default, rename = "version")]
    _version: IgnoredAny,
}

struct Output<'a, 'b> {
    sink: &'a mut Sink<'b>,
    line: &'a Cell<u64>,
}

impl Output<'_, '_> {
    fn send<E: Error>(&mut self, item: Item) -> Result<(), E> {
        (self.sink)(item, self.line.get()).map_err(E::custom)
    }

    fn pair<E: Error>(&mut self, key: Bytes, value: Bytes, lease: Option<Lease>) -> Result<(), E> {
        self.send(Item::pair(key, value, lease.map_or(0, Lease::id)))
    }
}

/// etcdctl's `kvs`. The entire list is on one line, so its elements are streamed one by one.
struct Rows<'a, 'b, 'c>(&'a mut Output<'b, 'c>);

impl<'de> DeserializeSeed<'de> for Rows<'_, '_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        from.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for Rows<'_, '_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("a list of keys")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut rows: A) -> Result<(), A::Error> {
        let (mut count, mut has_values) = (0_u64, false);
        loop {
            let placed = |error: A::Error| {
                A::Error::custom(format!("element {} of \"kvs\": {}", count + 1, message(&error)))
            };
            let Some(row) = rows.next_element::<Row>().map_err(placed)? else { break };
            has_values |= !row.value.is_empty();
            self.0.pair(row.key.0, row.value, row.lease).map_err(placed)?;
            count += 1;
        }
        if count > 0 && !has_values { self.0.send(Item::NoValues) } else { Ok(()) }
    }
}

/// An object at the top level of the file.
impl<'de> Visitor<'de> for Output<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<(), A::Error> {
        let (mut key, mut value, mut lease, mut seen) = (None, None, None, HashSet::new());
        while let Some(name) = map.next_key::<String>()? {
            if let Some(name) = seen.replace(name.trim_end_matches("_base64").to_owned()) {
                return Err(A::Error::custom(format!("the {name} is given twice")));
            }
            match &*name {
                "key" => key = Some(map.next_value::<String>()?.into()),
                "key_base64" => key = Some(map.next_value::<Base64>()?.0),
                "value" => value = Some(map.next_value::<String>()?.into()),
                "value_base64" => value = Some(map.next_value::<Base64>()?.0),
                "lease" => lease = map.next_value()?,
                "export" => self.send(Item::Start(map.next_value()?))?,
                "kvs" => map.next_value_seed(Rows(&mut self))?,
                "end" | "more" => {
                    if map.next_value()? {
                        self.send(if name == "end" { Item::End } else { Item::More })?;
                    }
                }
                "header" | "count" => _ = map.next_value::<IgnoredAny>()?,
                "create_revision" | "mod_revision" | "version" => {
                    let why =
                        "this is a single element of etcdctl's \"kvs\": import its whole output";
                    return Err(A::Error::custom(why));
                }
                _ => {
                    let known = &["key", "key_base64", "value", "value_base64", "lease"];
                    return Err(A::Error::unknown_field(&name, known));
                }
            }
        }
        let is_frame = ["export", "end", "kvs", "header"].iter().any(|name| seen.contains(*name));
        match (key, value) {
            (Some(key), Some(value)) => self.pair(key, value, lease),
            (Some(_), None) => Err(A::Error::missing_field("value")),
            (None, None) if seen.contains("kvs") => self.send(Item::Closed),
            (None, None) if is_frame => Ok(()),
            (None, _) => Err(A::Error::missing_field("key")),
        }
    }
}

/// Passes the items of a file to `sink`. Errors include the line number.
pub fn parse(mut text: Text<'_>, sink: &mut Sink<'_>) -> Result<(), String> {
    let line = text.line;
    while let Some(byte) =
        text.next_visible().map_err(|why| format!("line {}: {why}", line.get()))?
    {
        let first = line.get();
        if byte != b'{' {
            return Err(format!(
                "line {first}: found '{}' where a JSON object has to begin, as `ctl export` and \
                 `etcdctl get -w json` write it",
                byte.escape_ascii()
            ));
        }
        let mut json = serde_json::Deserializer::from_reader(b"{".chain(&mut text));
        json.deserialize_map(Output { sink, line }).map_err(|error| match line.get() {
            last if last == first => format!("line {first}: {}", message(&error)),
            last => format!("line {last}, in the object from line {first}: {}", message(&error)),
        })?;
    }
    Ok(())
}
