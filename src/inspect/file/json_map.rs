//! One JSON object that maps keys to values.
//!
//! The header of an export is stored under the empty name, which is never a valid key. An entry
//! whose key or value is not text has an object as its value.

use std::cell::Cell;
use std::fmt;

use bytes::Bytes;
use quorate_proto::KeyValue;
use serde::Deserialize;
use serde::de::{Deserializer, Error, MapAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

use super::export::{as_text, field};
use super::item::{Base64, Item, Sink, check_guess, message, nested};
use super::text::Text;

/// Returns the entry of a key, without a separator.
pub fn entry(KeyValue { key, value, .. }: &KeyValue) -> String {
    match (as_text(key), as_text(value)) {
        (Some(key), Some(value)) => format!("{}: {}", Value::from(key), Value::from(value)),
        (Some(key), None) => format!("{}: {{{}}}", Value::from(key), field("value", value)),
        (None, _) => {
            let name = Value::from(key.escape_ascii().to_string());
            format!("{name}: {{{},{}}}", field("key", key), field("value", value))
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Encoded {
    key_base64: Option<Base64>,
    value: Option<String>,
    value_base64: Option<Base64>,
}

fn decoded(name: String, json: &str) -> Result<(Bytes, Bytes), String> {
    let refusal = nested(name.as_bytes());
    if !json.contains("_base64\"") {
        return Err(refusal);
    }
    let Encoded { key_base64, value, value_base64 } =
        serde_json::from_str(json).map_err(|error| message(&error))?;
    let value = match (value, value_base64) {
        (None, Some(value)) => value.0,
        (Some(value), None) if key_base64.is_some() => value.into(),
        _ => return Err(refusal),
    };
    match key_base64 {
        Some(Base64(key)) if key.escape_ascii().to_string() == name => Ok((key, value)),
        Some(Base64(key)) => Err(format!(
            "key_base64 is \"{}\", and the entry has another name: change both or neither",
            key.escape_ascii()
        )),
        None => Ok((name.into(), value)),
    }
}

/// Converts an entry to an item. Numbers, `true`, `false` and `null` keep their literal text.
fn pair(name: String, json: &str) -> Result<Item, String> {
    let (key, value) = match json.as_bytes()[0] {
        b'"' => {
            let text: String = serde_json::from_str(json).map_err(|error| message(&error))?;
            (name.into(), text.into())
        }
        b'{' => decoded(name, json)?,
        b'[' => return Err(nested(name.as_bytes())),
        _ => (name.into(), json.to_owned().into()),
    };
    Ok(Item::pair(key, value, 0))
}

struct Entries<'a, 'b> {
    sink: &'a mut Sink<'b>,
    line: &'a Cell<u64>,
    is_guess: bool,
    /// The error for an invalid entry, with the line number of the entry's name. The error is
    /// stored here because the parser reads further before failing.
    refused: &'a mut Option<String>,
}

impl<'de> Visitor<'de> for Entries<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("a map of keys to values")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<(), A::Error> {
        while let Some(name) = map.next_key::<String>()? {
            let (line, json) = (self.line.get(), map.next_value::<Box<RawValue>>()?);
            let item = if name.is_empty() && json.get().starts_with('{') {
                self.is_guess = false;
                serde_json::from_str(json.get()).map(Item::Start).map_err(|error| message(&error))
            } else if self.is_guess {
                check_guess(name.as_bytes(), "json").and_then(|()| pair(name, json.get()))
            } else {
                pair(name, json.get())
            };
            item.and_then(|item| (self.sink)(item, line)).map_err(|why| {
                *self.refused = Some(format!("line {line}: {why}"));
                A::Error::custom(why)
            })?;
        }
        (self.sink)(Item::End, self.line.get()).map_err(A::Error::custom)
    }
}

/// Passes the items of the file to `sink`. `is_guess` is set if the format was detected rather than
/// given by the user.
pub fn parse(text: Text<'_>, is_guess: bool, sink: &mut Sink<'_>) -> Result<(), String> {
    let (line, mut refused) = (text.line, None);
    let entries = Entries { sink, line, is_guess, refused: &mut refused };
    text.whole_json(b'{', |json| json.deserialize_map(entries)).map_err(|it| refused.unwrap_or(it))
}
