//! Recognises the objects that kube-apiserver has stored as protobuf, JSON or CBOR, compressed or
//! not. Recognition reads only the few fields that it needs, so it also works for an object that is
//! too large to [`decode`].

mod fields;
mod frame;
mod namespace;
mod protobuf;
#[cfg(test)]
mod tests;
mod tree;

use prost::Message;
use quorate_proto::KeyValue;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer};

pub use self::fields::{FieldChange, changed_fields};
pub(crate) use self::frame::inflated_bytes;
use self::frame::unpacked;
pub(crate) use self::namespace::Filled;
pub use self::namespace::is_namespace;

const PROTOBUF: &[u8] = b"k8s\0";
/// The tag "self-described CBOR".
const CBOR: &[u8] = b"\xd9\xd9\xf7";
/// An upper bound for the length of a kind with its group.
const NAME_MAX: usize = 320;

/// The envelope of a protobuf value, without the object.
#[derive(Message)]
struct Envelope {
    #[prost(message, optional, tag = "1")]
    type_meta: Option<TypeMeta>,
}

#[derive(Message, Deserialize)]
#[serde(rename_all = "camelCase")]
struct TypeMeta {
    #[prost(string, tag = "1")]
    #[serde(deserialize_with = "text")]
    api_version: String,
    #[prost(string, tag = "2")]
    #[serde(deserialize_with = "text")]
    kind: String,
}

/// The same envelope, with only the fields that lead to the object's UID and `deletionTimestamp`.
#[derive(Message)]
struct ProtobufValue {
    #[prost(message, optional, tag = "2")]
    object: Option<ProtobufObject>,
}

#[derive(Message)]
struct ProtobufObject {
    #[prost(message, optional, tag = "1")]
    metadata: Option<ProtobufMetadata>,
}

#[derive(Message)]
struct ProtobufMetadata {
    #[prost(string, optional, tag = "5")]
    uid: Option<String>,
    #[prost(bytes = "vec", optional, tag = "9")]
    deletion_timestamp: Option<Vec<u8>>,
}

#[derive(Deserialize)]
struct Object {
    metadata: Metadata,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    uid: Option<Uid>,
    deletion_timestamp: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(transparent)]
struct Uid(#[serde(deserialize_with = "text")] String);

/// Deserialises a string or a byte string, because Kubernetes encodes strings in CBOR as byte
/// strings.
fn text<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    struct Text;
    impl serde::de::Visitor<'_> for Text {
        type Value = String;

        fn expecting(&self, f: &mut std::fmt::Formatter) -> std::fmt::Result {
            f.write_str("a string")
        }

        fn visit_str<E>(self, text: &str) -> Result<String, E> {
            Ok(text.into())
        }

        fn visit_bytes<E>(self, bytes: &[u8]) -> Result<String, E> {
            Ok(String::from_utf8_lossy(bytes).into())
        }
    }
    from.deserialize_any(Text)
}

/// Reads a value in JSON or CBOR.
fn decoded<T: DeserializeOwned>(value: &[u8]) -> Option<T> {
    match value.strip_prefix(CBOR) {
        Some(cbor) => ciborium::from_reader(cbor).ok(),
        None if value.trim_ascii_start().starts_with(b"{") => serde_json::from_slice(value).ok(),
        None => None,
    }
}

fn type_meta(value: &[u8]) -> Option<TypeMeta> {
    let value = unpacked(value)?;
    match value.strip_prefix(PROTOBUF) {
        Some(envelope) => Envelope::decode(envelope).ok()?.type_meta,
        None => decoded(&value),
    }
}

fn is_encrypted(value: &[u8]) -> bool {
    value.starts_with(b"k8s:enc:")
}

/// Whether the value is encrypted, or compressed in a way that cannot be read.
pub fn is_opaque(value: &[u8]) -> bool {
    is_encrypted(value) || unpacked(value).is_none()
}

pub fn uid(value: &[u8]) -> Option<String> {
    let value = unpacked(value)?;
    match value.strip_prefix(PROTOBUF) {
        Some(envelope) => ProtobufValue::decode(envelope).ok()?.object?.metadata?.uid,
        None => Some(decoded::<Object>(&value)?.metadata.uid?.0),
    }
}

/// Whether kube-apiserver owns the value. A manifest stored by an application is told apart by
/// having no UID.
pub fn is_object(key: &[u8], value: &[u8]) -> bool {
    let is_in_registry = key.starts_with(b"/registry/");
    if value.starts_with(CBOR) {
        return is_in_registry || type_meta(value).is_some();
    }
    value.starts_with(PROTOBUF)
        || value.starts_with(frame::MAGIC)
        || is_encrypted(value)
        || type_meta(value).is_some() && (is_in_registry || uid(value).is_some())
}

/// Returns an object as kubectl shows it. Returns `None` if the value is no object, or is
/// encrypted, damaged or too large.
pub fn decode(key: &[u8], value: &[u8]) -> Option<serde_json::Value> {
    if !is_object(key, value) {
        return None;
    }
    let value = unpacked(value)?;
    let object = match (value.strip_prefix(PROTOBUF), value.strip_prefix(CBOR)) {
        (Some(envelope), _) => protobuf::decode(envelope),
        (_, Some(cbor)) => tree::from_cbor(cbor),
        _ => tree::from_json(&value, &tree::Budget::new()),
    };
    object.filter(|it| it["kind"].as_str().is_some_and(|kind| !kind.is_empty()))
}

/// Whether the value is a Secret. The key is checked too, so that a corrupt Secret is still
/// recognised.
pub fn is_secret(key: &[u8], value: &[u8]) -> bool {
    key.starts_with(b"/registry/secrets/") || type_meta(value).is_some_and(|it| it.kind == "Secret")
}

/// Whether the value is an object with a `deletionTimestamp`.
pub fn is_marked(key: &[u8], value: &[u8]) -> bool {
    let Some(object) = unpacked(value) else { return false };
    if let Some(envelope) = object.strip_prefix(PROTOBUF) {
        let metadata = ProtobufValue::decode(envelope).ok().and_then(|it| it.object?.metadata);
        return metadata.is_some_and(|it| it.deletion_timestamp.is_some());
    }
    decoded::<Object>(&object).is_some_and(|it| it.metadata.deletion_timestamp.is_some())
        && is_object(key, value)
}

/// Returns the kind with its group, as kubectl writes them, or `None` if the value is not a
/// Kubernetes object.
pub fn kind(pair: &KeyValue) -> Option<String> {
    let value = &pair.value[..];
    let name = if is_encrypted(value) {
        format!("{} (encrypted)", resource(&pair.key)?)
    } else {
        let TypeMeta { api_version, kind } = type_meta(value)?;
        match api_version.split_once('/') {
            Some((group, _)) => format!("{kind}.{group}"),
            None => kind,
        }
    };
    let is_plain = name.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    (is_plain && (1..=NAME_MAX).contains(&name.len())).then_some(name)
}

/// Extracts the resource from a key such as `/registry/secrets/...` or
/// `/registry/example.com/widgets/...`.
fn resource(key: &[u8]) -> Option<String> {
    let mut parts = str::from_utf8(key).ok()?.trim_start_matches('/').split('/').skip(1);
    match parts.next()? {
        group if group.contains('.') => Some(format!("{}.{group}", parts.next()?)),
        resource => Some(resource.to_owned()),
    }
}
