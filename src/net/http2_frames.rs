//! Finds the HTTP/2 frames in the bytes of a connection, for the layers below hyper.

/// The largest payload that hyper accepts.
pub const PAYLOAD_MAX: usize = 1 << 14;

/// The length of a frame's header.
pub const HEADER_BYTES: usize = 9;

pub const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PING: u8 = 6;
pub const GOAWAY: u8 = 7;
pub const WINDOW_UPDATE: u8 = 8;
pub const CONTINUATION: u8 = 9;
/// A flag of DATA and HEADERS. On PING and SETTINGS, the same bit means ACK.
pub const END_STREAM: u8 = 1;
pub const ACK: u8 = 1;
pub const END_HEADERS: u8 = 4;
pub const PADDED: u8 = 8;

/// A frame's header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Frame {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
}

impl Frame {
    /// Returns the header and the length of the payload.
    pub fn parse(header: [u8; HEADER_BYTES]) -> (Frame, u32) {
        let [l0, l1, l2, kind, flags, s0, s1, s2, s3] = header;
        let stream = u32::from_be_bytes([s0, s1, s2, s3]) & 0x7fff_ffff;
        (Frame { kind, flags, stream }, u32::from_be_bytes([0, l0, l1, l2]))
    }

    /// Returns whether the header block is unfinished, so that only CONTINUATION may follow.
    pub fn leaves_block_open(self) -> bool {
        matches!(self.kind, HEADERS | CONTINUATION) && self.flags & END_HEADERS == 0
    }
}

/// Tracks the frame boundaries in one direction of a connection, however the bytes are split.
#[derive(Clone, Default)]
pub struct Frames {
    header: [u8; 9],
    filled: u8,
    /// Bytes of the current frame's payload still to come.
    pub payload: u32,
    /// The sum of the lengths of all DATA frames.
    pub data_bytes: u64,
}

impl Frames {
    /// Whether the next byte begins a frame.
    pub fn at_boundary(&self) -> bool {
        self.filled == 0 && self.payload == 0
    }

    /// Returns the bytes left in the current payload, or else in the current frame header.
    pub fn rest(&self) -> usize {
        if self.payload > 0 { self.payload as usize } else { 9 - usize::from(self.filled) }
    }

    /// Consumes bytes up to the end of the next frame header, and returns their count and the
    /// frame. If `bytes` complete no header, consumes them all and returns no frame.
    pub fn next(&mut self, bytes: &[u8]) -> (usize, Option<Frame>) {
        let mut at = 0;
        while at < bytes.len() {
            let take = self.rest().min(bytes.len() - at);
            let taken = &bytes[at..at + take];
            at += take;
            if self.payload > 0 {
                self.payload -= take as u32;
                continue;
            }
            let filled = usize::from(self.filled);
            self.header[filled..filled + take].copy_from_slice(taken);
            self.filled += take as u8;
            if self.filled == 9 {
                self.filled = 0;
                let (frame, length) = Frame::parse(self.header);
                self.payload = length;
                if frame.kind == DATA {
                    self.data_bytes += u64::from(self.payload);
                }
                return (at, Some(frame));
            }
        }
        (at, None)
    }

    /// Calls `frame` for each frame header in `bytes`, with the part of its payload that `bytes`
    /// contain.
    pub fn feed(&mut self, mut bytes: &[u8], mut frame: impl FnMut(Frame, &[u8])) {
        while let (taken, Some(found)) = self.next(bytes) {
            bytes = &bytes[taken..];
            frame(found, &bytes[..bytes.len().min(self.payload as usize)]);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// Not known yet. Holds the number of bytes of the HTTP/2 preface received so far.
    Unknown(usize),
    Http1,
    Http2,
}

impl Protocol {
    /// Updates the detected protocol from the client's next bytes. Returns how many of them were
    /// compared with the preface.
    pub fn detect(&mut self, bytes: &[u8]) -> usize {
        let Protocol::Unknown(seen) = *self else { return 0 };
        let expected = &PREFACE[seen..];
        let take = expected.len().min(bytes.len());
        *self = if bytes[..take] != expected[..take] {
            Protocol::Http1
        } else if take == expected.len() {
            Protocol::Http2
        } else {
            Protocol::Unknown(seen + take)
        };
        take
    }
}

/// Encodes a frame.
pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Reads the increment of a WINDOW_UPDATE frame, even if it is split across reads or writes.
#[derive(Default)]
pub struct Increment {
    value: u32,
    missing: usize,
}

impl Increment {
    /// Starts reading from `bytes`, which follow the frame's header. Returns the increment if it is
    /// complete.
    pub fn begin(&mut self, bytes: &[u8]) -> Option<u32> {
        self.missing = size_of::<u32>();
        self.resume(bytes)
    }

    /// Continues with the connection's next `bytes`. Returns the increment if they complete one.
    pub fn resume(&mut self, bytes: &[u8]) -> Option<u32> {
        let bytes = &bytes[..bytes.len().min(self.missing)];
        self.value = bytes.iter().fold(self.value, |value, &byte| (value << 8) | u32::from(byte));
        self.missing -= bytes.len();
        (self.missing == 0 && !bytes.is_empty()).then_some(self.value & 0x7fff_ffff)
    }
}
