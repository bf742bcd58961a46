//! The frames of HTTP/2.

/// What an HTTP/2 client sends first.
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const SETTINGS: u8 = 4;
pub const PING: u8 = 6;
pub const WINDOW_UPDATE: u8 = 8;
/// The flag of a stream's last frame. Of settings and pings, it marks the answer.
pub const END: u8 = 1;
const END_HEADERS: u8 = 4;

pub fn frame(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, content: &[u8]) {
    out.extend(&(content.len() as u32).to_be_bytes()[1..]);
    out.extend([kind, flags]);
    out.extend(stream.to_be_bytes());
    out.extend(content);
}

/// What comes before the first response of a call.
pub fn head(out: &mut Vec<u8>, stream: u32) {
    frame(out, HEADERS, END_HEADERS, stream, b"\x88\x0f\x10\x10application/grpc");
}

/// The whole answer to a call with a single response.
pub fn reply(out: &mut Vec<u8>, stream: u32, response: &[u8]) {
    head(out, stream);
    frame(out, DATA, 0, stream, response);
    frame(out, HEADERS, END_HEADERS | END, stream, b"\x00\x0bgrpc-status\x010");
}
