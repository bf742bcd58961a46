//! Reads JSON and Kubernetes' CBOR into a tree of bounded size.

use std::cell::Cell;
use std::fmt;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Deserialize;
use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor,
};
use serde_json::{Map, Value};

/// The maximum number of values in an object. A few stored bytes can become a map of 600, and a
/// member decodes for its console, so this bounds the memory to about 64 MiB.
const VALUES_MAX: usize = 100_000;
/// Kubernetes writes text as byte strings, and marks real bytes with the tag "show as base64".
const BASE64_TAG: u64 = 22;

/// The number of values that an object may still have.
pub(super) struct Budget(Cell<usize>);

impl Budget {
    pub fn new() -> Self {
        Budget(Cell::new(VALUES_MAX))
    }

    pub fn spend(&self) -> Option<()> {
        self.0.get().checked_sub(1).map(|left| self.0.set(left))
    }
}

/// Returns bytes as text, or in base64 if they are not UTF-8.
pub(super) fn text(bytes: &[u8]) -> String {
    str::from_utf8(bytes).map_or_else(|_| BASE64_STANDARD.encode(bytes), str::to_owned)
}

pub(super) fn from_json(bytes: &[u8], budget: &Budget) -> Option<Value> {
    let mut from = serde_json::Deserializer::from_slice(bytes);
    let value = Node { budget, is_binary: false }.deserialize(&mut from).ok()?;
    from.end().ok().map(|()| value)
}

pub(super) fn from_cbor(bytes: &[u8]) -> Option<Value> {
    // ciborium takes no seed, and its own `Value` allocates whatever length a map declares.
    struct Root(Value);
    impl<'de> Deserialize<'de> for Root {
        fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            Node { budget: &Budget::new(), is_binary: false }.deserialize(from).map(Root)
        }
    }
    // The depth is that which serde_json allows.
    ciborium::de::from_reader_with_recursion_limit(bytes, 128).ok().map(|Root(value)| value)
}

#[derive(Clone, Copy)]
struct Node<'a> {
    budget: &'a Budget,
    is_binary: bool,
}

impl<'de> DeserializeSeed<'de> for Node<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Value, D::Error> {
        self.budget.spend().ok_or_else(|| Error::custom("too many values"))?;
        from.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Node<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("a value that JSON has")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Value, E> {
        Ok(if self.is_binary { BASE64_STANDARD.encode(bytes) } else { text(bytes) }.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<Value, A::Error> {
        std::iter::from_fn(|| from.next_element_seed(self).transpose()).collect()
    }

    fn visit_map<A: MapAccess<'de>>(self, mut from: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        while let Some(name) = from.next_key_seed(self)? {
            let Value::String(name) = name else { return Err(Error::custom("a name is no text")) };
            map.insert(name, from.next_value_seed(self)?);
        }
        Ok(map.into())
    }

    /// ciborium presents a tag as an enum variant with the tag's number and its content.
    fn visit_enum<A: EnumAccess<'de>>(self, from: A) -> Result<Value, A::Error> {
        from.variant::<String>()?.1.tuple_variant(2, Tagged(self))
    }
}

struct Tagged<'a>(Node<'a>);

impl<'de> Visitor<'de> for Tagged<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("a tag and its content")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<Value, A::Error> {
        let is_binary = from.next_element()? == Some(BASE64_TAG);
        let content = from.next_element_seed(Node { is_binary, ..self.0 })?;
        content.ok_or_else(|| Error::custom("a tag has no content"))
    }
}
