//! Tests the recognition and the decoding of objects in all their stored forms.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use super::frame::tests::forms;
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
        for value in forms(&value) {
            let found = (is_object(b"k", &value), is_marked(b"k", &value), is_opaque(&value));
            assert_eq!(found, (true, marked, false), "{}", value.escape_ascii());
        }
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

#[test]
fn the_fixtures_of_kubernetes_decode_to_its_own_json_in_each_form() {
    let samples: serde_json::Map<String, Value> =
        serde_json::from_str(include_str!("samples.json")).unwrap();
    assert!(samples.contains_key("core.v1.Secret"));
    for (name, sample) in samples {
        let stored = BASE64_STANDARD.decode(sample["stored"].as_str().unwrap()).unwrap();
        for value in [stored, sample["json"].to_string().into()].iter().flat_map(|it| forms(it)) {
            assert_eq!(decode(b"k", &value).as_ref(), Some(&sample["json"]), "{name}");
            assert_eq!(is_secret(b"k", &value), name == "core.v1.Secret");
            assert_eq!(uid(&value).unwrap(), "uidValue");
        }
    }
}

#[test]
fn an_unknown_kind_shows_its_metadata_and_other_fields_by_number() {
    let value = b"k8s\0\n\x09\n\x04a/v9\x12\x01W\x12\x0d\n\x03\n\x01w\x12\x04blue\x18\x07";
    let object = json!({
        "apiVersion": "a/v9", "kind": "W", "metadata": {"name": "w"},
        "field 2": "blue", "field 3": 7,
    });
    assert_eq!(decode(b"k", value), Some(object));
    assert_eq!(decode(b"k", &value[..value.len() - 1]), None);
}

#[test]
fn cbor_has_text_in_byte_strings_and_bytes_behind_a_tag() {
    let value = b"\xd9\xd9\xf7\xa4\x44data\xa1\x41p\xd6\x47hunter2\x44kind\x46Secret\
        \x4aapiVersion\x42v1\x41n\x84\x20\xf6\xf5\xf9\x3e\x00";
    let object = json!({
        "apiVersion": "v1", "kind": "Secret", "data": {"p": "aHVudGVyMg=="},
        "n": [-1, null, true, 1.5],
    });
    assert_eq!(decode(b"k", value), Some(object));
    assert_eq!(decode(b"k", b"\xd9\xd9\xf7\xa1\x41a\x01"), None);
}

#[test]
fn an_object_that_would_exhaust_memory_or_the_stack_is_not_decoded() {
    let cbor = |field: &[u8]| [CBOR, b"\xa3\x44kind\x41W\x4aapiVersion\x41v\x41x", field].concat();
    let json = |count| format!(r#"{{"apiVersion":"v","kind":"W","x":[{}0]}}"#, "0,".repeat(count));
    let protobuf = |count: usize| {
        let mut value = b"k8s\0\n\x03\x12\x01W\x12".to_vec();
        prost::encoding::encode_varint(2 * count as u64, &mut value);
        [value, b"\x10\0".repeat(count)].concat()
    };
    for small in [cbor(b"\x81\0"), json(9).into(), protobuf(9)] {
        assert!(decode(b"/registry/w", &small).is_some(), "{}", small.escape_ascii());
    }
    for large in [
        cbor(b"\xbb\x0f\xff\xff\xff\xff\xff\xff\xff"),
        cbor(&[0x81; 100_000]),
        cbor(&[0xd6; 100_000]),
        json(100_000).into(),
        protobuf(100_001),
    ] {
        assert!(is_object(b"/registry/w", &large) && decode(b"/registry/w", &large).is_none());
    }
}

#[test]
fn a_frame_that_cannot_be_read_is_an_object_that_cannot_be_checked() {
    let value = b"\0k8s\x01damaged";
    assert!(is_object(b"k", value) && is_opaque(value) && decode(b"k", value).is_none());
    assert!(!is_object(b"k", b"\0other") && !is_opaque(b"\0other"));
}
