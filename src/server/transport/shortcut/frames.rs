//! HTTP/2 frames (RFC 9113).

pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
pub(super) const PING: u8 = 6;
pub(super) const GOAWAY: u8 = 7;
pub(super) const WINDOW_UPDATE: u8 = 8;
pub(super) const CONTINUATION: u8 = 9;

/// A flag of DATA and HEADERS. The same bit marks the answer to SETTINGS and PING.
pub(super) const END_STREAM: u8 = 1;
pub(super) const ACK: u8 = 1;
pub(super) const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
const PRIORITY: u8 = 32;

/// The length of a frame's head, and where the kind and the flags are in it.
pub(super) const HEAD: usize = 9;
pub(super) const KIND: usize = 3;
pub(super) const FLAGS: usize = 4;
/// The longest payload that either side may send, unless the other side allows more.
pub(super) const PAYLOAD_MAX: usize = 1 << 14;

/// The head of a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Frame {
    pub(super) length: usize,
    pub(super) kind: u8,
    pub(super) flags: u8,
    pub(super) stream: u32,
}

impl Frame {
    /// The head that `bytes` begin with. `None` if it is not complete.
    pub(super) fn read(bytes: &[u8]) -> Option<Self> {
        let [l0, l1, l2, kind, flags, stream @ ..] = *bytes.first_chunk::<HEAD>()?;
        let length = u32::from_be_bytes([0, l0, l1, l2]) as usize;
        Some(Frame { length, kind, flags, stream: u32::from_be_bytes(stream) & 0x7fff_ffff })
    }

    pub(super) fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// The content of DATA or HEADERS, without padding and priority. `None` if the payload is too short for them.
    pub(super) fn content<'a>(&self, mut payload: &'a [u8]) -> Option<&'a [u8]> {
        if self.has(PADDED) {
            let (padding, rest) = payload.split_first()?;
            payload = rest.get(..rest.len().checked_sub(usize::from(*padding))?)?;
        }
        if self.kind == HEADERS && self.has(PRIORITY) {
            payload = payload.get(5..)?;
        }
        Some(payload)
    }
}

/// Writes a frame. The payload is no longer than [`PAYLOAD_MAX`].
pub(super) fn write(kind: u8, flags: u8, stream: u32, payload: &[u8], out: &mut Vec<u8>) {
    let [_, length @ ..] = (payload.len() as u32).to_be_bytes();
    out.extend_from_slice(&length);
    out.extend_from_slice(&[kind, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
    out.extend_from_slice(payload);
}

/// Writes a header block in as many frames as it takes.
pub(super) fn write_headers(end: bool, stream: u32, block: &[u8], out: &mut Vec<u8>) {
    let (first, mut rest) = block.split_at(block.len().min(PAYLOAD_MAX));
    let ends = |rest: &[u8]| if rest.is_empty() { END_HEADERS } else { 0 };
    write(HEADERS, ends(rest) | if end { END_STREAM } else { 0 }, stream, first, out);
    while !rest.is_empty() {
        let part;
        (part, rest) = rest.split_at(rest.len().min(PAYLOAD_MAX));
        write(CONTINUATION, ends(rest), stream, part, out);
    }
}

/// Allows `bytes` more on a stream; on the connection if `stream` is 0.
pub(super) fn write_window(stream: u32, bytes: usize, out: &mut Vec<u8>) {
    write(WINDOW_UPDATE, 0, stream, &(bytes as u32).to_be_bytes(), out);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_read_back_and_long_blocks_are_cut() {
        let mut out = Vec::new();
        write(DATA, END_STREAM, 7, b"message", &mut out);
        let frame = Frame::read(&out).unwrap();
        assert_eq!(frame, Frame { length: 7, kind: DATA, flags: END_STREAM, stream: 7 });
        assert_eq!(Frame::read(&out[..8]), None);
        out.clear();
        write_headers(true, 5, &[9; 2 * PAYLOAD_MAX + 1], &mut out);
        let mut frames = Vec::new();
        let mut rest = &out[..];
        while let Some(frame) = Frame::read(rest) {
            frames.push((frame.kind, frame.flags, frame.length));
            rest = &rest[HEAD + frame.length..];
        }
        let whole = PAYLOAD_MAX;
        let expected =
            [(HEADERS, END_STREAM, whole), (CONTINUATION, 0, whole), (CONTINUATION, 4, 1)];
        assert_eq!((frames, rest), (expected.to_vec(), &[][..]));
    }

    #[test]
    fn padding_and_priority_are_left_out() {
        let frame = |kind, flags| Frame { length: 0, kind, flags, stream: 1 };
        assert_eq!(frame(DATA, PADDED).content(b"\x02abcd"), Some(&b"ab"[..]));
        assert_eq!(frame(DATA, PADDED).content(b"\x05abcd"), None);
        assert_eq!(frame(DATA, PADDED).content(b""), None);
        assert_eq!(frame(HEADERS, PADDED | PRIORITY).content(b"\x01PPPPPab"), Some(&b"a"[..]));
        assert_eq!(frame(HEADERS, PRIORITY).content(b"PPPP"), None);
        assert_eq!(frame(DATA, 0).content(b"abcd"), Some(&b"abcd"[..]));
    }
}
