//! How revisions and values are encoded in the storage engine.

use bytes::{BufMut, Bytes};
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint,
    encoded_len_varint, skip_field,
};
use quorate_proto::KeyValueBytes;

use super::arena::Arena;
use crate::types::Revision;

/// The length of a revision key, which consists of the main revision, `_`, and the sub revision.
pub const REVISION_BYTES: usize = 17;
/// The byte that follows a revision key to mark a tombstone.
pub const TOMBSTONE_MARK: u8 = b't';

/// The key under which a change is stored: 17 bytes, 18 for a tombstone.
pub fn revision_key(revision: Revision, tombstone: bool) -> Bytes {
    let (key, length) = revision_bytes(revision, tombstone);
    Bytes::copy_from_slice(&key[..length])
}

/// Like [`revision_key`], but allocates from `arena`.
pub(super) fn revision_key_in(arena: &mut Arena, revision: Revision, tombstone: bool) -> Bytes {
    let (key, length) = revision_bytes(revision, tombstone);
    arena.fill(length, |to| to.put_slice(&key[..length]))
}

/// Returns a buffer with the revision key, and the key's length.
fn revision_bytes(revision: Revision, tombstone: bool) -> ([u8; REVISION_BYTES + 1], usize) {
    let mut key = [0; REVISION_BYTES + 1];
    key[..8].copy_from_slice(&revision.main.to_be_bytes());
    key[8] = b'_';
    key[9..17].copy_from_slice(&revision.sub.to_be_bytes());
    key[17] = TOMBSTONE_MARK;
    (key, REVISION_BYTES + usize::from(tombstone))
}

/// Parses a revision key. Returns the revision, and whether the key marks a tombstone.
pub fn parse_revision_key(key: &[u8]) -> Option<(Revision, bool)> {
    let tombstone = match key.len() {
        REVISION_BYTES => false,
        n if n == REVISION_BYTES + 1 && key[REVISION_BYTES] == TOMBSTONE_MARK => true,
        _ => return None,
    };
    if key[8] != b'_' {
        return None;
    }
    let main = i64::from_be_bytes(key[..8].try_into().ok()?);
    let sub = i64::from_be_bytes(key[9..17].try_into().ok()?);
    Some((Revision { main, sub }, tombstone))
}

/// The fields of a stored `KeyValue`, borrowed from its encoding.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct KeyValueRef<'a> {
    pub key: &'a [u8],
    pub create_revision: i64,
    pub mod_revision: i64,
    pub version: i64,
    pub value: &'a [u8],
    pub lease: i64,
}

impl KeyValueRef<'_> {
    /// Produces the same bytes as encoding a `KeyValue`. Building a `KeyValue` would need clones of
    /// `Bytes`, which cost more than the encoding itself.
    pub fn encode(&self) -> KeyValueBytes {
        let mut bytes = Vec::with_capacity(self.encoded_len());
        self.write(&mut bytes);
        KeyValueBytes(bytes.into())
    }

    /// Like [`KeyValueRef::encode`], but allocates from `arena`.
    pub(super) fn encode_in(&self, arena: &mut Arena) -> KeyValueBytes {
        KeyValueBytes(arena.fill(self.encoded_len(), |to| self.write(to)))
    }

    fn encoded_len(&self) -> usize {
        let KeyValueRef { key, create_revision, mod_revision, version, value, lease } = *self;
        let number = |number: i64| match number {
            0 => 0,
            _ => 1 + encoded_len_varint(number as u64),
        };
        let part = |part: &[u8]| number(part.len() as i64) + part.len();
        let numbers = number(create_revision) + number(mod_revision) + number(version);
        numbers + number(lease) + part(key) + part(value)
    }

    fn write(&self, to: &mut impl BufMut) {
        put_bytes(1, self.key, to);
        put_number(2, self.create_revision, to);
        put_number(3, self.mod_revision, to);
        put_number(4, self.version, to);
        put_bytes(5, self.value, to);
        put_number(6, self.lease, to);
    }
}

fn put_bytes(tag: u32, field: &[u8], to: &mut impl BufMut) {
    if !field.is_empty() {
        encode_key(tag, WireType::LengthDelimited, to);
        encode_varint(field.len() as u64, to);
        to.put_slice(field);
    }
}

fn put_number(tag: u32, field: i64, to: &mut impl BufMut) {
    if field != 0 {
        encode_key(tag, WireType::Varint, to);
        encode_varint(field as u64, to);
    }
}

/// Decodes a stored `KeyValue` without copying. Returns `None` if it is malformed.
pub fn peek(mut value: &[u8]) -> Option<KeyValueRef<'_>> {
    let mut stored = KeyValueRef::default();
    while !value.is_empty() {
        match decode_key(&mut value).ok()? {
            (tag, WireType::Varint) => {
                let n = decode_varint(&mut value).ok()? as i64;
                match tag {
                    2 => stored.create_revision = n,
                    3 => stored.mod_revision = n,
                    4 => stored.version = n,
                    6 => stored.lease = n,
                    _ => {}
                }
            }
            (tag, WireType::LengthDelimited) => {
                let len = usize::try_from(decode_varint(&mut value).ok()?).ok()?;
                let (body, rest) = value.split_at_checked(len)?;
                match tag {
                    1 => stored.key = body,
                    5 => stored.value = body,
                    _ => {}
                }
                value = rest;
            }
            (tag, wire_type) => {
                skip_field(wire_type, tag, &mut value, DecodeContext::default()).ok()?;
            }
        }
    }
    Some(stored)
}

/// The encoded forms of a deletion. They share one buffer: `key` is a slice of `stored`, which is a
/// slice of `event`.
pub(super) struct Tombstone {
    pub key: Bytes,
    /// The value under the revision key: a `KeyValue` with only the key.
    pub stored: KeyValueBytes,
    /// What watchers receive: see [`tombstone_event`].
    pub event: KeyValueBytes,
}

impl Tombstone {
    pub fn encode_in(arena: &mut Arena, key: &[u8], main: i64) -> Self {
        let stored = KeyValueRef { key, ..KeyValueRef::default() };
        let event = KeyValueRef { mod_revision: main, ..stored }.encode_in(arena);
        let end = stored.encoded_len();
        Tombstone {
            key: event.0.slice(end - key.len()..end),
            stored: KeyValueBytes(event.0.slice(..end)),
            event,
        }
    }
}

/// Encodes the `KeyValue` of a delete event, which has only the key and `mod_revision`.
pub fn tombstone_event(key: &[u8], main: i64) -> KeyValueBytes {
    KeyValueRef { key, mod_revision: main, ..KeyValueRef::default() }.encode()
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use quorate_proto::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn revision_keys_sort_as_revisions_do_and_read_back() {
        let mut previous = Bytes::new();
        for main in [1, 2, 255, 256, i64::MAX] {
            for sub in [0, 1, 300] {
                let revision = Revision { main, sub };
                for tombstone in [false, true] {
                    let key = revision_key(revision, tombstone);
                    assert_eq!(parse_revision_key(&key), Some((revision, tombstone)));
                    assert!(key > previous);
                    previous = key;
                }
            }
        }
    }

    #[test]
    fn a_message_is_read_and_written_as_its_type_does_it() {
        let kv = KeyValue {
            key: "key".into(),
            create_revision: 300,
            mod_revision: 301,
            version: 2,
            value: vec![9; 1000].into(),
            lease: -5,
        };
        let bytes = kv.encode_to_vec();
        let expected = KeyValueRef {
            key: b"key",
            create_revision: 300,
            mod_revision: 301,
            version: 2,
            value: &[9; 1000],
            lease: -5,
        };
        assert_eq!(peek(&bytes), Some(expected));
        assert_eq!(expected.encode().0, bytes);
        assert_eq!(expected.encode_in(&mut Arena::default()).0, bytes);
        assert_eq!(peek(&[]), Some(KeyValueRef::default()));
        assert!(KeyValueRef::default().encode().0.is_empty());
        assert_eq!(peek(&bytes[..bytes.len() - 20]), None);
    }

    #[test]
    fn the_parts_of_a_tombstone_are_whole_messages() {
        for length in [0, 1, 127, 128, 5000] {
            let kv = KeyValue { key: vec![7; length].into(), ..KeyValue::default() };
            let tombstone = Tombstone::encode_in(&mut Arena::default(), &kv.key, 300);
            assert_eq!(tombstone.key, kv.key);
            assert_eq!(tombstone.stored.0, kv.encode_to_vec());
            assert_eq!(tombstone.event.0, KeyValue { mod_revision: 300, ..kv }.encode_to_vec());
        }
    }

    #[test]
    fn foreign_keys_are_refused() {
        let good = revision_key(Revision { main: 3, sub: 0 }, true);
        assert_eq!(parse_revision_key(&good[..16]), None);
        assert_eq!(parse_revision_key(b"0123456789012345678"), None);
        let mut wrong_mark = good.to_vec();
        wrong_mark[17] = b'x';
        assert_eq!(parse_revision_key(&wrong_mark), None);
    }
}
