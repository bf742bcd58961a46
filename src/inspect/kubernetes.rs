//! Tells the kind of an object that kube-apiserver has stored.

use prost::Message;
use quorate_proto::KeyValue;
use serde::Deserialize;

/// Longer than any kind with its group.
const NAME_MAX: usize = 320;

/// The envelope of a value in protobuf, without the object.
#[derive(Message)]
struct Envelope {
    #[prost(message, optional, tag = "1")]
    type_meta: Option<TypeMeta>,
}

#[derive(Message, Deserialize)]
#[serde(rename_all = "camelCase")]
struct TypeMeta {
    #[prost(string, tag = "1")]
    api_version: String,
    #[prost(string, tag = "2")]
    kind: String,
}

/// The kind with its group, as kubectl writes them. `None` if the value is no such object.
pub(crate) fn kind(pair: &KeyValue) -> Option<String> {
    let value = &pair.value[..];
    let name = if value.starts_with(b"k8s:enc:") {
        format!("{} (encrypted)", resource(&pair.key)?)
    } else {
        let TypeMeta { api_version, kind } = match value.strip_prefix(b"k8s\0") {
            Some(envelope) => Envelope::decode(envelope).ok()?.type_meta?,
            // Custom resources are JSON.
            None if value.starts_with(b"{") => serde_json::from_slice(value).ok()?,
            None => return None,
        };
        match api_version.split_once('/') {
            Some((group, _)) => format!("{kind}.{group}"),
            None => kind,
        }
    };
    let is_plain = name.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    (is_plain && (1..=NAME_MAX).contains(&name.len())).then_some(name)
}

/// The resource in a key such as `/registry/secrets/...` or `/registry/example.com/widgets/...`.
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
