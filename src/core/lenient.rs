//! Reads the protobuf that etcd writes into its log and its database, and that prost refuses.
//!
//! etcd passes on what a client sent: unknown fields of any shape, known numbers with another wire
//! type, and up to 3.6 also strings that are not UTF-8. It ignores the former, and takes the latter
//! as bytes. Here such a string becomes its [`escaped`] form.

use std::borrow::Cow;

use bytes::{Buf, Bytes};
use prost::Message;
use prost::encoding::encode_varint;

/// Begins an escaped string. Unicode reserves this code point for a program's internal use.
const ESCAPE: char = '\u{ffff}';

/// Returns `bytes` as a string. Bytes that are not UTF-8 become a mark and hexadecimal digits.
pub fn escaped(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => bytes.iter().fold(ESCAPE.to_string(), |text, byte| text + &format!("{byte:02x}")),
    }
}

/// The inverse of [`escaped`].
pub fn unescaped(text: &str) -> Cow<'_, [u8]> {
    let bytes = text.strip_prefix(ESCAPE).and_then(|digits| {
        let byte = |at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
        (0..digits.len()).step_by(2).map(byte).collect::<Option<Vec<u8>>>()
    });
    bytes.filter(|bytes| escaped(bytes) == text).map_or(text.as_bytes().into(), Cow::Owned)
}

/// Decodes a message whose type does not contain itself. `None` if its fields cannot be told apart.
pub fn decode<M: Message + Default>(data: &Bytes) -> Option<M> {
    M::decode(data.clone()).ok().or_else(|| {
        let cleaned = clean(data.clone(), &|field| M::decode(field).is_ok())?;
        M::decode(Bytes::from(cleaned)).ok()
    })
}

/// Returns the fields of a message that `accepts` takes, after escaping its strings.
fn clean(mut data: Bytes, accepts: &dyn Fn(&[u8]) -> bool) -> Option<Vec<u8>> {
    let mut cleaned = Vec::new();
    while !data.is_empty() {
        let field = Field::take(&mut data)?;
        let accepts_content = |content: &[u8]| accepts(&field.with(content));
        match &field.content {
            _ if accepts(&field.whole) => cleaned.extend_from_slice(&field.whole),
            // A zero byte is a valid string, and no valid message.
            Some(text) if accepts_content(&[0]) => {
                cleaned.extend(field.with(escaped(text).as_bytes()));
            }
            Some(message) if accepts_content(&[]) => {
                cleaned.extend(field.with(&clean(message.clone(), &accepts_content)?));
            }
            _ => {}
        }
    }
    Some(cleaned)
}

/// One field of an encoded message.
pub struct Field {
    pub number: u64,
    /// The field with its key.
    pub whole: Bytes,
    /// The value, if the field is length-delimited.
    pub content: Option<Bytes>,
}

impl Field {
    /// Takes the first field of `data`. A group counts as one field, however deep it is.
    pub fn take(data: &mut Bytes) -> Option<Field> {
        let mut rest = &data[..];
        let key = varint(&mut &*rest)?;
        let (mut groups, mut length) = (0_usize, 0);
        loop {
            match varint(&mut rest)? & 7 {
                0 => _ = varint(&mut rest)?,
                1 => rest = rest.get(8..)?,
                2 => {
                    length = usize::try_from(varint(&mut rest)?).ok()?;
                    rest = rest.get(length..)?;
                }
                3 => groups += 1,
                4 => groups = groups.checked_sub(1)?,
                5 => rest = rest.get(4..)?,
                _ => return None,
            }
            if groups == 0 {
                break;
            }
        }
        let whole = data.split_to(data.len() - rest.len());
        let content = (key & 7 == 2).then(|| whole.slice(whole.len() - length..));
        Some(Field { number: key >> 3, whole, content })
    }

    /// Encodes a length-delimited field with this number.
    fn with(&self, content: &[u8]) -> Vec<u8> {
        let mut field = Vec::with_capacity(content.len() + 20);
        encode_varint(self.number << 3 | 2, &mut field);
        encode_varint(content.len() as u64, &mut field);
        field.extend_from_slice(content);
        field
    }
}

/// Takes a number of up to ten bytes. Unlike prost, etcd ignores the bits that overflow.
fn varint(data: &mut &[u8]) -> Option<u64> {
    let length = data.iter().take(10).position(|byte| *byte < 0x80)? + 1;
    let number =
        data[..length].iter().rev().fold(0, |high, byte| high << 7 | u64::from(byte & 0x7f));
    data.advance(length);
    Some(number)
}

#[cfg(test)]
mod tests {
    use quorate_proto::authpb::Permission;
    use quorate_proto::etcdserverpb as pb;

    use super::*;

    #[test]
    fn fields_that_etcd_ignores_are_left_out_at_any_level() {
        let deep_group = [[0x7b; 500], [0x7c; 500]].concat();
        let ignored: [&[u8]; 5] = [
            &deep_group,
            // The number of the key and of the name, with another wire type.
            &[0x15, 1, 2, 3, 4],
            // A varint of 70 bits, a field number of 39 bits, and a group that ends as another.
            &[0x78, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f],
            &[0xf8, 0xff, 0xff, 0xff, 0xff, 0x7f, 1],
            &[0x7b, 0x74],
        ];
        let perm = Permission { perm_type: 2, key: "k".into(), range_end: "l".into() };
        for field in ignored {
            let inner = [field, &perm.encode_to_vec()].concat();
            let mut data = [b"\x0a\x01r", field, b"\x12"].concat();
            encode_varint(inner.len() as u64, &mut data);
            let data = Bytes::from([data, inner].concat());
            assert!(pb::AuthRoleGrantPermissionRequest::decode(data.clone()).is_err());
            let grant =
                pb::AuthRoleGrantPermissionRequest { name: "r".into(), perm: Some(perm.clone()) };
            assert_eq!(decode(&data), Some(grant));
        }
    }

    #[test]
    fn a_string_keeps_its_bytes() {
        let data = Bytes::from_static(b"\x0a\x02a\xff\x12\x02pw");
        let add: pb::AuthUserAddRequest = decode(&data).unwrap();
        assert_eq!((&*unescaped(&add.name), &*add.password), (&b"a\xff"[..], "pw"));
        for text in ["", "é", "\u{ffff}", "\u{ffff}61", "\u{ffff}f", "\u{ffff}FF", "\u{ffff}é"] {
            assert_eq!(unescaped(text), text.as_bytes());
        }
    }

    #[test]
    fn a_message_that_is_cut_is_refused() {
        for data in [&b"\x0a\x05ab"[..], b"\x7b", b"\x7c", b"\x78\x80", b"\x0f"] {
            assert_eq!(decode::<pb::PutRequest>(&Bytes::from_static(data)), None);
        }
    }
}
