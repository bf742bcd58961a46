//! gRPC message framing: a one-byte compression flag, a four-byte big-endian length, and the
//! message.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;

/// A response that violates the protocol.
#[derive(thiserror::Error, Debug, PartialEq, Eq, Clone, Copy)]
#[error("malformed reply: {0}")]
pub struct Malformed(pub &'static str);

/// The length of a frame header.
pub const HEADER: usize = 5;

/// Larger responses are rejected. No etcd setting allows a unary response or an event list of this
/// size.
pub(super) const REPLY_BYTES_MAX: usize = 512 << 20;

/// Appends a frame to `buf`. `write` appends the message.
pub fn frame(buf: &mut BytesMut, write: impl FnOnce(&mut BytesMut)) {
    let start = buf.len();
    buf.put_bytes(0, HEADER);
    write(buf);
    let len = buf.len() - start - HEADER;
    let len = u32::try_from(len).expect("a request is far below 4 GiB");
    buf[start + 1..start + HEADER].copy_from_slice(&len.to_be_bytes());
}

/// Encodes `request` as a frame.
pub fn encoded(request: &impl Message) -> Bytes {
    let mut buf = BytesMut::with_capacity(HEADER + request.encoded_len());
    frame(&mut buf, |buf| request.encode(buf).expect("the buffer grows"));
    buf.freeze()
}

/// Decodes a message whose frame header has been removed.
pub fn decoded<R: Message + Default>(message: Bytes) -> Result<R, Malformed> {
    R::decode(message).map_err(|_| Malformed("not the message expected"))
}

/// Returns the length of the first frame in `buf`, including its header, or `None` if the frame is
/// incomplete.
pub fn split(buf: &[u8]) -> Result<Option<usize>, Malformed> {
    let Some(header) = buf.first_chunk::<HEADER>() else { return Ok(None) };
    let [compressed, len @ ..] = *header;
    if compressed != 0 {
        return Err(Malformed("compressed, which was not offered"));
    }
    let len = u32::from_be_bytes(len) as usize;
    if len > REPLY_BYTES_MAX {
        return Err(Malformed("longer than 512 MiB"));
    }
    Ok(Some(HEADER + len).filter(|&len| len <= buf.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_is_taken_only_whole() {
        assert_eq!(split(&[0, 0, 0, 0]), Ok(None));
        assert_eq!(split(&[0, 0, 0, 0, 2, 9]), Ok(None));
        assert_eq!(split(&[0, 0, 0, 0, 2, 9, 9, 7]), Ok(Some(7)));
        assert!(split(&[1, 0, 0, 0, 0]).is_err());
        assert!(split(&[0, 0xff, 0, 0, 0]).is_err());
    }
}
