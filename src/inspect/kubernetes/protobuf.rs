//! Decodes a protobuf object into the JSON that kubectl shows. generator/main.go writes the table
//! of fields, and explains its notation.

use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;

use base64::prelude::{BASE64_STANDARD, Engine};
use jiff::Timestamp;
use prost::encoding::{WireType, decode_key, decode_varint};
use serde::Deserialize;
use serde_json::{Map, Value};

use super::tree::{Budget, from_json, text};

/// The entry of each field of a message, by its number.
type Layout = HashMap<u32, &'static str>;

#[derive(Deserialize)]
struct Schema<'a> {
    #[serde(borrow)]
    kinds: HashMap<&'a str, &'a str>,
    #[serde(borrow)]
    messages: HashMap<&'a str, HashMap<u32, &'a str>>,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    serde_json::from_str(include_str!("schema.json")).expect("the generated table is valid")
});

#[derive(Clone, Copy)]
enum Field<'a> {
    Varint(i64),
    Bytes(&'a [u8]),
    /// It reads as the zero of any type.
    Absent,
}

impl<'a> Field<'a> {
    /// Takes the next field, with its number, from the start of `rest`.
    fn take(rest: &mut &'a [u8]) -> Option<(u32, Self)> {
        let (number, wire_type) = decode_key(rest).ok()?;
        let length = match wire_type {
            WireType::Varint => {
                return Some((number, Field::Varint(decode_varint(rest).ok()? as i64)));
            }
            WireType::ThirtyTwoBit => 4,
            WireType::SixtyFourBit => 8,
            WireType::LengthDelimited => usize::try_from(decode_varint(rest).ok()?).ok()?,
            WireType::StartGroup | WireType::EndGroup => return None,
        };
        Some((number, Field::Bytes(rest.split_off(..length)?)))
    }

    fn bytes(self) -> Option<&'a [u8]> {
        match self {
            Field::Varint(_) => None,
            Field::Bytes(bytes) => Some(bytes),
            Field::Absent => Some(&[]),
        }
    }

    fn integer(self) -> Option<i64> {
        match self {
            Field::Varint(number) => Some(number),
            Field::Bytes(_) => None,
            Field::Absent => Some(0),
        }
    }

    fn text(self) -> Option<String> {
        self.bytes().map(text)
    }

    /// Returns one field of this message. As in protobuf, its last occurrence counts.
    fn part(self, wanted: u32) -> Option<Self> {
        let (mut rest, mut found) = (self.bytes()?, Field::Absent);
        while !rest.is_empty() {
            let (number, field) = Field::take(&mut rest)?;
            if number == wanted {
                found = field;
            }
        }
        Some(found)
    }

    /// Returns all occurrences of each field of this message.
    fn parts(self, budget: &Budget) -> Option<BTreeMap<u32, Vec<Self>>> {
        let (mut rest, mut parts) = (self.bytes()?, BTreeMap::<_, Vec<_>>::new());
        while !rest.is_empty() {
            budget.spend()?;
            let (number, field) = Field::take(&mut rest)?;
            parts.entry(number).or_default().push(field);
        }
        Some(parts)
    }
}

fn time(field: Field, with_micros: bool) -> Option<Value> {
    if field.bytes()?.is_empty() {
        return Some(Value::Null);
    }
    let nanos = i32::try_from(field.part(2)?.integer()?).ok()?;
    let time = Timestamp::new(field.part(1)?.integer()?, nanos).ok()?;
    Some(format!("{time:.*}", if with_micros { 6 } else { 0 }).into())
}

fn single(of_type: &str, field: Field, budget: &Budget) -> Option<Value> {
    Some(match of_type {
        "string" => field.text()?.into(),
        "bytes" => BASE64_STANDARD.encode(field.bytes()?).into(),
        "int" => field.integer()?.into(),
        "bool" => (field.integer()? != 0).into(),
        "Time" => time(field, false)?,
        "MicroTime" => time(field, true)?,
        "Duration" => format!("{}s", field.part(1)?.integer()? as f64 / 1e9).into(),
        "Quantity" => field.part(1)?.text()?.into(),
        "IntOrString" if field.part(1)?.integer()? == 0 => field.part(2)?.integer()?.into(),
        "IntOrString" => field.part(3)?.text()?.into(),
        "FieldsV1" | "RawExtension" => match field.part(1)?.bytes()? {
            [] => Value::Null,
            raw => from_json(raw, budget).unwrap_or_else(|| text(raw).into()),
        },
        _ => match of_type.strip_prefix('=') {
            Some(item) => list(item, &field.parts(budget)?.remove(&1).unwrap_or_default(), budget)?,
            None => message(SCHEMA.messages.get(of_type)?, field, budget)?.into(),
        },
    })
}

fn list(of_type: &str, fields: &[Field], budget: &Budget) -> Option<Value> {
    fields.iter().map(|field| single(of_type, *field, budget)).collect()
}

fn repeated(of_type: &str, fields: &[Field], budget: &Budget) -> Option<Value> {
    if let Some(item) = of_type.strip_prefix("[]") {
        list(item, fields, budget)
    } else if let Some(item) = of_type.strip_prefix("{}") {
        let entry = |it: &Field| Some((it.part(1)?.text()?, single(item, it.part(2)?, budget)?));
        fields.iter().map(entry).collect()
    } else {
        single(of_type, *fields.last()?, budget)
    }
}

/// Shows a field that a newer Kubernetes has written.
fn unknown(fields: &[Field]) -> Value {
    let guess = |field: &Field| field.integer().map_or_else(|| field.text().into(), Value::from);
    match fields {
        [field] => guess(field),
        _ => fields.iter().map(guess).collect(),
    }
}

/// The table has no recursive message, so its depth bounds this recursion.
fn message(layout: &Layout, field: Field, budget: &Budget) -> Option<Map<String, Value>> {
    let mut object = Map::new();
    for (number, fields) in field.parts(budget)? {
        let Some(entry) = layout.get(&number) else {
            object.insert(format!("field {number}"), unknown(&fields));
            continue;
        };
        let mut words = entry.split(' ');
        let (name, of_type, omits_zero) = (words.next()?, words.next()?, words.next().is_some());
        match repeated(of_type, &fields, budget)? {
            Value::Object(inlined) if name.is_empty() => object.extend(inlined),
            zero if omits_zero && (zero.is_null() || zero == "" || zero == 0 || zero == false) => {}
            value => drop(object.insert(name.to_owned(), value)),
        }
    }
    Some(object)
}

/// Decodes the envelope that follows the magic. Returns `None` if it is damaged or too large.
pub(super) fn decode(envelope: &[u8]) -> Option<Value> {
    let envelope = Field::Bytes(envelope);
    let type_meta = envelope.part(1)?;
    let (api_version, kind) = (type_meta.part(1)?.text()?, type_meta.part(2)?.text()?);
    // A kind that the table lacks still has its metadata in field 1.
    let other = Layout::from([(1, "metadata meta.ObjectMeta")]);
    let name = SCHEMA.kinds.get(&*format!("{api_version} {kind}"));
    let layout = name.and_then(|name| SCHEMA.messages.get(name)).unwrap_or(&other);
    let mut object = message(layout, envelope.part(2)?, &Budget::new())?;
    object.insert("apiVersion".into(), api_version.into());
    object.insert("kind".into(), kind.into());
    Some(object.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_has_a_rule_for_each_type_and_no_recursive_message() {
        fn check(name: &str, depth: usize) {
            assert!(depth < 32, "{name} contains itself");
            for entry in SCHEMA.messages[name].values() {
                let of_type = entry.split(' ').nth(1).unwrap();
                let of_type = of_type.trim_start_matches(['[', ']', '{', '}', '=']);
                assert!(single(of_type, Field::Absent, &Budget::new()).is_some(), "{entry}");
                if SCHEMA.messages.contains_key(of_type) {
                    check(of_type, depth + 1);
                }
            }
        }
        SCHEMA.kinds.values().for_each(|name| check(name, 0));
    }
}
