//! Fuzzes the decoders of Kubernetes' objects, which a member runs on its clients' values.

use quorate_inspect::kubernetes::{
    changed_fields, decode, is_marked, is_namespace, is_object, is_opaque, is_secret, kind, uid,
};
use quorate_proto::KeyValue;
use serde_json::Value;

use super::heap::bounded;

const KEY: &[u8] = b"/registry/namespaces/a";
const FRAME: &[u8] = b"\0k8s";

fn pair(value: &[u8]) -> KeyValue {
    KeyValue { key: KEY.into(), value: value.to_vec().into(), ..KeyValue::default() }
}

/// Runs every decoder. Returns the object, and all else that they have found.
fn read(value: &[u8]) -> (Option<Value>, impl PartialEq + std::fmt::Debug + use<>) {
    let object = decode(KEY, value);
    if let Some(object) = &object {
        assert!(is_object(KEY, value) && object["kind"].is_string());
        assert!(changed_fields(object, object).is_empty());
        assert!(!changed_fields(&Value::Object(Default::default()), object).is_empty());
    }
    let kind = kind(&pair(value));
    assert!(kind.iter().flat_map(|kind| kind.chars()).all(|it| it.is_ascii() && !it.is_control()));
    let flags = [is_marked(KEY, value), is_namespace(KEY, value), is_secret(KEY, value)];
    (object, (kind, uid(value), flags, is_opaque(value)))
}

fn framed(algorithm: u8, body: &[u8]) -> Vec<u8> {
    let head = [FRAME, &[algorithm]].concat();
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&head), body);
    [&head, &checksum.to_le_bytes()[..], body].concat()
}

/// No value makes a decoder panic, and a frame changes nothing about the object within it.
pub fn kubernetes(data: &[u8]) {
    let (plain, stored) = (read(data), read(&framed(0, data)));
    if plain.0.is_some() && !data.starts_with(FRAME) {
        assert_eq!(plain, stored);
    }
    // As the length and the DEFLATE stream of a compressed object.
    let compressed = framed(1, data);
    read(&compressed);
    // A member looks for the kind of any value, so that has to be cheap.
    for value in [data, &compressed] {
        let pair = pair(value);
        bounded(value, 64, || kind(&pair));
    }
}
