//! Unpacks the frames in which Kubernetes 1.38 and later store compressed objects (KEP-6264).
//!
//! A frame has the magic, one byte for the algorithm, a little-endian CRC-32C of all its other
//! bytes, and a body. Encryption at rest wraps the frame, so an encrypted value never shows one.

use std::borrow::Cow;
use std::io::Read;

use flate2::bufread::DeflateDecoder;
use prost::encoding::decode_varint;

pub(super) const MAGIC: &[u8] = b"\0k8s";
/// The body is the object itself.
const STORED: u8 = 0;
/// The body is the object's length as a varint, and a raw DEFLATE stream.
const DEFLATE: u8 = 1;
/// Kubernetes neither compresses nor inflates a larger object.
const INFLATED_MAX: usize = 1472 << 10;

/// Returns a frame's algorithm, checksum and body.
fn parts(value: &[u8]) -> Option<(u8, u32, &[u8])> {
    let (&[algorithm, checksum @ ..], body) =
        value.strip_prefix(MAGIC)?.split_first_chunk::<5>()?;
    Some((algorithm, u32::from_le_bytes(checksum), body))
}

/// Returns the declared length of a compressed object, if it is within the bound, and its stream.
fn deflated(value: &[u8]) -> Option<(usize, &[u8])> {
    let (DEFLATE, _, mut body) = parts(value)? else { return None };
    let length = usize::try_from(decode_varint(&mut body).ok()?).ok()?;
    (length <= INFLATED_MAX).then_some((length, body))
}

/// Returns the number of bytes that [`unpacked`] may have to inflate.
pub(crate) fn inflated_bytes(value: &[u8]) -> usize {
    deflated(value).map_or(0, |(length, _)| length)
}

/// Returns the content of a frame, or any other value as it is. Returns `None` for a frame that is
/// damaged or too large, or has an unknown algorithm.
pub(super) fn unpacked(value: &[u8]) -> Option<Cow<'_, [u8]>> {
    if !value.starts_with(MAGIC) {
        return Some(value.into());
    }
    let (algorithm, checksum, body) = parts(value)?;
    if crc32c::crc32c_append(crc32c::crc32c(&value[..=MAGIC.len()]), body) != checksum {
        return None;
    }
    if algorithm == STORED {
        return Some(body.into());
    }
    let (length, stream) = deflated(value)?;
    let (mut decoder, mut object) = (DeflateDecoder::new(stream), Vec::new());
    // One more byte reveals a stream that is longer than it declares.
    decoder.by_ref().take(length as u64 + 1).read_to_end(&mut object).ok()?;
    (object.len() == length && decoder.get_ref().is_empty()).then_some(object.into())
}

#[cfg(test)]
pub(super) mod tests {
    use flate2::Compression;
    use flate2::bufread::DeflateEncoder;

    use super::*;

    fn sealed(algorithm: u8, body: &[u8]) -> Vec<u8> {
        let checksum = crc32c::crc32c(&[MAGIC, &[algorithm], body].concat());
        [MAGIC, &[algorithm], &checksum.to_le_bytes(), body].concat()
    }

    fn body(declared: usize, object: &[u8]) -> Vec<u8> {
        let mut body = Vec::new();
        prost::encoding::encode_varint(declared as u64, &mut body);
        DeflateEncoder::new(object, Compression::fast()).read_to_end(&mut body).unwrap();
        body
    }

    /// Returns an object in each form in which it may be stored.
    pub fn forms(object: &[u8]) -> [Vec<u8>; 3] {
        [object.to_vec(), sealed(STORED, object), sealed(DEFLATE, &body(object.len(), object))]
    }

    /// The frames are from `TestDecodesPinnedFrames` of k8s.io/apiserver 0.38.
    #[test]
    fn the_frames_that_kubernetes_writes_are_unpacked() {
        assert_eq!(*unpacked(b"\0k8s\0\x51\xbe\x28\x0ehello").unwrap(), *b"hello");
        let deflated = b"\0k8s\x01\x3c\x0c\x8d\x99\x80\x01\xbc\xc7\xb1\x09\x00\x30\x08\x04\xc0\x55\
            \xb2\x40\xc8\x4e\xc1\xaf\x44\x14\x5e\x0b\xb7\x77\x0b\xcb\xd3\xfa\xb8\x6c\x26\xec\x85\
            \xcb\xd9\xf6\x04\x00\x00\xff\xff";
        assert_eq!(unpacked(deflated).unwrap(), b"kube-system/pod ".repeat(8));
        assert_eq!(inflated_bytes(deflated), 128);
    }

    #[test]
    fn only_an_intact_frame_within_the_bound_is_unpacked() {
        let large = vec![b'x'; INFLATED_MAX + 1];
        for form in forms(&large[1..]) {
            assert!(unpacked(&form).unwrap()[..] == large[1..]);
        }
        let whole = body(6, b"object");
        let mut flipped = sealed(STORED, b"object");
        flipped[10] ^= 1;
        for (fault, frame) in [
            ("checksum", flipped),
            ("no header", MAGIC.to_vec()),
            ("algorithm", sealed(2, &whole)),
            ("too large", sealed(DEFLATE, &body(large.len(), &large))),
            ("longer than declared", sealed(DEFLATE, &body(6, &large))),
            ("shorter than declared", sealed(DEFLATE, &body(7, b"object"))),
            ("cut off", sealed(DEFLATE, &whole[..whole.len() - 1])),
            ("trailing byte", sealed(DEFLATE, &[&whole[..], b"x"].concat())),
        ] {
            assert!(unpacked(&frame).is_none(), "{fault}");
        }
    }
}
