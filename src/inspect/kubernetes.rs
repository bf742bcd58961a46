//! Recognises the objects that kube-apiserver has stored as protobuf, JSON or CBOR.

use prost::Message;
use quorate_proto::KeyValue;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer};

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
    match value.strip_prefix(PROTOBUF) {
        Some(envelope) => Envelope::decode(envelope).ok()?.type_meta,
        None => decoded(value),
    }
}

pub(crate) fn is_encrypted(value: &[u8]) -> bool {
    value.starts_with(b"k8s:enc:")
}

pub(crate) fn uid(value: &[u8]) -> Option<String> {
    match value.strip_prefix(PROTOBUF) {
        Some(envelope) => ProtobufValue::decode(envelope).ok()?.object?.metadata?.uid,
        None => Some(decoded::<Object>(value)?.metadata.uid?.0),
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
        || is_encrypted(value)
        || type_meta(value).is_some() && (is_in_registry || uid(value).is_some())
}

/// Whether the value is a Secret. The key is checked too, so that a corrupt Secret is still
/// recognised.
pub fn is_secret(key: &[u8], value: &[u8]) -> bool {
    key.starts_with(b"/registry/secrets/") || type_meta(value).is_some_and(|it| it.kind == "Secret")
}

/// Whether the value is an object with a `deletionTimestamp`.
pub(crate) fn is_marked(key: &[u8], value: &[u8]) -> bool {
    if let Some(envelope) = value.strip_prefix(PROTOBUF) {
        let metadata = ProtobufValue::decode(envelope).ok().and_then(|it| it.object?.metadata);
        return metadata.is_some_and(|it| it.deletion_timestamp.is_some());
    }
    decoded::<Object>(value).is_some_and(|it| it.metadata.deletion_timestamp.is_some())
        && is_object(key, value)
}

/// Returns the kind with its group, as kubectl writes them, or `None` if the value is not a
/// Kubernetes object.
pub(crate) fn kind(pair: &KeyValue) -> Option<String> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mark_of_deletion_is_found_in_each_encoding_and_only_in_the_metadata() {
        let cbor = |metadata: &[u8]| {
            [CBOR, b"\xa3\x44kind\x41W\x4aapiVersion\x44a/v1\x48metadata", metadata].concat()
        };
        let json = |rest: &str| format!(r#"{{"apiVersion":"v1","kind":"W",{rest}}}"#).into_bytes();
        for (value, marked) in [
            (b"k8s\0\x12\x06\n\x04\x4a\x02\x08\x01".to_vec(), true),
            (b"k8s\0\x12\x06\n\x04\x42\x02\x08\x01".to_vec(), false),
            (cbor(b"\xa1\x51deletionTimestamp\x41t"), true),
            (cbor(b"\xa0"), false),
            (json(r#""metadata":{"uid":"u","deletionTimestamp":"t"}"#), true),
            (json(r#""metadata":{"uid":"u","deletionTimestamp":null}"#), false),
            (json(r#""metadata":{"uid":"u"},"spec":{"deletionTimestamp":"t"}"#), false),
        ] {
            let found = (is_object(b"k", &value), is_marked(b"k", &value));
            assert_eq!(found, (true, marked), "{}", value.escape_ascii());
        }
        let pair = KeyValue { value: cbor(b"\xa0").into(), ..Default::default() };
        assert_eq!(kind(&pair).unwrap(), "W.a");
        assert!(!is_object(b"k", &json(r#""metadata":{}"#)));
        let too_deep = cbor(&[0x81; 100_000]);
        assert!(is_object(b"/registry/w", &too_deep) && !is_object(b"k", &too_deep));
    }

    #[test]
    fn kinds_come_from_protobuf_from_json_and_from_the_keys_of_encrypted_values() {
        let of = |key: &'static str, value: &'static [u8]| {
            kind(&KeyValue { key: key.into(), value: value.into(), ..Default::default() })
        };
        assert_eq!(of("k", b"k8s\0\n\x09\n\x02v1\x12\x03Pod\x12\x01x").unwrap(), "Pod");
        let custom = br#"{"apiVersion":"a.io/v1","spec":{"kind":"No"},"kind":"Widget"}"#;
        assert_eq!(of("k", custom).unwrap(), "Widget.a.io");
        let sealed = b"k8s:enc:aescbc:v1:key:\xff";
        assert_eq!(of("/registry/secrets/a/b", sealed).unwrap(), "secrets (encrypted)");
        assert_eq!(of("/registry/a.io/widgets/b", sealed).unwrap(), "widgets.a.io (encrypted)");
        for other in [&b""[..], b"k8s\0", b"k8s\0\n\x7f", br#"{"kind":"dog"}"#, b"{", b"text"] {
            assert_eq!(of("k", other), None);
        }
    }
}
