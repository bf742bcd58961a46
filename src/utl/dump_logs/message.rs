//! Formats any message of etcd's .proto files as text or JSON, using the descriptors that the
//! server embeds for gRPC reflection.

use std::collections::HashMap;

use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use quorate_flags::quote::{Escapes, quoted_with};
use serde_json::{Map, Value};

/// Replaces passwords and tokens, because people paste this output into bug reports.
const REMOVED: &str = "<value removed>";
const SECRET: [&str; 3] = ["password", "hashedPassword", "simple_token"];
/// The nesting limit for messages, needed because transactions can contain transactions.
const DEPTH_MAX: usize = 100;

/// The message and enum descriptors, by their full names.
pub struct Messages {
    messages: HashMap<String, DescriptorProto>,
    enums: HashMap<String, EnumDescriptorProto>,
}

/// A decoded message with named fields.
#[derive(Clone, PartialEq, Debug)]
pub struct Shown(Vec<Named>);

#[derive(Clone, PartialEq, Debug)]
struct Named {
    name: String,
    is_list: bool,
    field: Field,
}

#[derive(Clone, PartialEq, Debug)]
enum Field {
    /// A number, a boolean or the name of an enum value.
    Word(Value),
    Bytes(Vec<u8>),
    Text(String),
    Message(Shown),
}

impl Messages {
    /// Loads the descriptors of all of etcd's messages.
    ///
    /// # Panics
    /// If the descriptors, which are a constant, do not decode.
    pub fn new() -> Self {
        let files = FileDescriptorSet::decode(quorate_proto::DESCRIPTORS);
        let mut all = Messages { messages: HashMap::new(), enums: HashMap::new() };
        for file in files.expect("the descriptors are a constant").file {
            all.add(&format!(".{}", file.package()), file.message_type, file.enum_type);
        }
        all
    }

    fn add(
        &mut self,
        above: &str,
        messages: Vec<DescriptorProto>,
        enums: Vec<EnumDescriptorProto>,
    ) {
        for described in enums {
            self.enums.insert(format!("{above}.{}", described.name()), described);
        }
        for mut described in messages {
            let name = format!("{above}.{}", described.name());
            let nested = std::mem::take(&mut described.nested_type);
            self.add(&name, nested, std::mem::take(&mut described.enum_type));
            self.messages.insert(name, described);
        }
    }

    /// The names of the fields of a message.
    pub fn fields(&self, name: &str) -> impl Iterator<Item = &str> {
        self.messages
            .get(name)
            .into_iter()
            .flat_map(|message| &message.field)
            .map(|field| field.name())
    }

    /// Decodes a message of the type `name`, such as `.etcdserverpb.InternalRaftRequest`. Returns
    /// `None` if `bytes` are not a valid message of that type.
    pub fn read(&self, name: &str, bytes: &[u8]) -> Option<Shown> {
        self.read_below(name, bytes, 0)
    }

    fn read_below(&self, name: &str, mut bytes: &[u8], depth: usize) -> Option<Shown> {
        let described = self.messages.get(name).filter(|_| depth <= DEPTH_MAX)?;
        let mut fields = Vec::new();
        while !bytes.is_empty() {
            let (number, wire) = decode_key(&mut bytes).ok()?;
            let known = described.field.iter().position(|field| field.number() == number as i32);
            let value = match wire {
                WireType::Varint => Err(decode_varint(&mut bytes).ok()?),
                WireType::LengthDelimited => {
                    let length = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
                    let (value, rest) = bytes.split_at_checked(length)?;
                    bytes = rest;
                    Ok(value)
                }
                // etcd's messages use no other wire type.
                _ => return None,
            };
            let Some(place) = known else { continue };
            let field = &described.field[place];
            match value {
                Ok(bytes) => fields.push((place, self.value(field, bytes, depth)?)),
                Err(0) if !field.proto3_optional() && field.r#type() != Type::Message => {}
                Err(number) => fields.push((place, Field::Word(self.number(field, number)?))),
            }
        }
        // Fields are shown in declaration order, which may differ from the order of their numbers.
        fields.sort_by_key(|(place, _)| *place);
        let named = fields.into_iter().map(|(place, field)| {
            let described = &described.field[place];
            let is_list = described.label() == Label::Repeated;
            Named { name: described.name().to_owned(), is_list, field }
        });
        Some(Shown(named.collect()))
    }

    fn value(&self, field: &FieldDescriptorProto, bytes: &[u8], depth: usize) -> Option<Field> {
        Some(match field.r#type() {
            _ if SECRET.contains(&field.name()) && !bytes.is_empty() => {
                Field::Text(REMOVED.to_owned())
            }
            Type::Message => {
                Field::Message(self.read_below(field.type_name(), bytes, depth + 1)?)
            }
            Type::String => Field::Text(std::str::from_utf8(bytes).ok()?.to_owned()),
            Type::Bytes => Field::Bytes(bytes.to_vec()),
            // A packed repeated field of numbers.
            _ => {
                let mut rest = bytes;
                let mut numbers = Vec::new();
                while !rest.is_empty() {
                    numbers.push(self.number(field, decode_varint(&mut rest).ok()?)?);
                }
                Field::Word(Value::Array(numbers))
            }
        })
    }

    fn number(&self, field: &FieldDescriptorProto, number: u64) -> Option<Value> {
        Some(match field.r#type() {
            Type::Bool => (number != 0).into(),
            Type::Int32 | Type::Int64 => (number as i64).into(),
            Type::Uint32 | Type::Uint64 => number.into(),
            Type::Enum => {
                let described = self.enums.get(field.type_name())?;
                let number = number as i32;
                match described.value.iter().find(|value| value.number() == number) {
                    Some(value) => value.name().into(),
                    None => number.into(),
                }
            }
            _ => return None,
        })
    }
}

impl Shown {
    /// The names of the fields that are set.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|named| &*named.name)
    }

    /// Formats the message as text, such as `ID:5 put:{key:"a" value:"b"}`.
    pub fn text(&self) -> String {
        let fields = self.0.iter().map(|Named { name, field, .. }| match field {
            Field::Word(Value::String(word)) => format!("{name}:{word}"),
            Field::Word(value) => format!("{name}:{value}"),
            Field::Bytes(bytes) => format!("{name}:{}", quoted_with(bytes, Escapes::Message)),
            Field::Text(text) => {
                format!("{name}:{}", quoted_with(text.as_bytes(), Escapes::Message))
            }
            Field::Message(message) => format!("{name}:{{{}}}", message.text()),
        });
        fields.collect::<Vec<_>>().join(" ")
    }

    /// Formats the message as a JSON object, with bytes in base64.
    pub fn json(&self) -> Value {
        use base64::Engine;
        let mut object = Map::new();
        for Named { name, is_list, field } in &self.0 {
            let value = match field {
                Field::Word(value) => value.clone(),
                Field::Bytes(bytes) => {
                    base64::engine::general_purpose::STANDARD.encode(bytes).into()
                }
                Field::Text(text) => text.clone().into(),
                Field::Message(message) => message.json(),
            };
            match object.get_mut(name) {
                Some(Value::Array(values)) => values.push(value),
                _ if *is_list => {
                    object.insert(name.clone(), Value::Array(vec![value]));
                }
                _ => {
                    object.insert(name.clone(), value);
                }
            }
        }
        Value::Object(object)
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::etcdserverpb as pb;

    use super::*;

    #[test]
    fn a_request_is_shown_with_its_names_and_without_passwords() {
        let messages = Messages::new();
        let show = |request: &pb::InternalRaftRequest| {
            messages.read(".etcdserverpb.InternalRaftRequest", &request.encode_to_vec()).unwrap()
        };
        let put = pb::PutRequest {
            key: "a\n".into(),
            value: vec![0xff].into(),
            lease: -1,
            ..Default::default()
        };
        let request = pb::InternalRaftRequest {
            header: Some(pb::RequestHeader { id: 7, ..Default::default() }),
            put: Some(put),
            ..Default::default()
        };
        let shown = show(&request);
        assert_eq!(shown.text(), r#"header:{ID:7} put:{key:"a\n" value:"\xff" lease:-1}"#);
        assert!(shown.names().eq(["header", "put"]));
        let json = r#"{"header":{"ID":7},"put":{"key":"YQo=","value":"/w==","lease":-1}}"#;
        assert_eq!(shown.json(), serde_json::from_str::<Value>(json).unwrap());

        let (name, password) = ("u".to_owned(), "secret".to_owned());
        let add = pb::AuthUserAddRequest { name, password, ..Default::default() };
        let request = pb::InternalRaftRequest { auth_user_add: Some(add), ..Default::default() };
        let text = show(&request).text();
        assert_eq!(text, r#"auth_user_add:{name:"u" password:"<value removed>"}"#);
        assert_eq!(messages.read(".etcdserverpb.InternalRaftRequest", b"\x0a"), None);
    }
}
