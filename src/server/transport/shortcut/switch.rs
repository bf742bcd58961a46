//! Decides for each frame of a client whether it belongs to a call that is answered here, or to the HTTP library. It does
//! no I/O.
//!
//! Both sides have to see a sound connection:
//!
//! - *Header blocks* change a table that both ends of a connection share. All blocks are decoded here, and written anew for
//!   the library without the table. Blocks for the client use no table either.
//! - *Streams* begin in the order of their numbers. So a call waits here until it is whole, and goes to the library before
//!   any later stream does. Of a stream that has passed, the library gets every frame.
//! - *The connection's window* is used by both. The library always sees the window of a new connection. What it sends beyond
//!   the client's room waits here. Pings and window updates do not wait, as the client may need them to make room.
//! - *GOAWAY* names the last stream that was served, whoever served it.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf as _, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue};
use rustc_hash::FxHashMap;
use tonic::metadata::MetadataMap;

use super::frames::{self, Frame};
use super::hpack::{self, Decoder, Field};
use super::{Message, Response};
use crate::core::command::ROOM;
use crate::metrics::{CallType, Method};
use crate::transport::grpc::deadline;
use crate::transport::grpc::direct::{self, Direct};
use crate::transport::held::PREFIX;

const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The windows of a connection and of each stream, as long as nobody changes them.
const WINDOW: i64 = 65_535;
const WINDOW_MAX: i64 = (1 << 31) - 1;
/// Bytes that a header block may take from the tables. A request has each entry once, and all entries together are not half
/// as long.
const COPIED_MAX: usize = 8 << 10;
/// Fields of a call that may wait here. The library charges the client for more.
const HEAD_MAX: usize = 4 << 10;
/// About what a frame of the library takes that waits, without a message.
const LATE_BYTES: usize = 128;
/// The longest header block that comes in parts.
const BLOCK_MAX: usize = 1 << 20;
/// Calls that may wait for their message here. Some clients send the heads of all calls first. The guard lets about as many
/// come at a time.
const HELD_MAX: usize = 256;
/// Memory for messages that have come in part. The client gets the room for a message back when the message is whole.
/// So all of them have to fit into the connection's window of 1 MiB, of which the library keeps back up to a third, and
/// this layer up to [`CLAIMED_MAX`]. Ten puts of 64 KiB find room.
const GATHERED_MAX: usize = 650 << 10;
/// After so many looks, the library gets a call whose message still comes. It keeps the call's deadline.
const LOOKS_MAX: u8 = 10;
/// Header blocks that are recognised by their bytes.
const KNOWN_MAX: usize = 4;
/// Bytes of messages after which their sender, the client or the library, is told that it may send as many again.
const CLAIMED_MAX: usize = 32 << 10;
/// Bytes for the client at which answers, and the library, wait until they have left.
pub(super) const OUT_MAX: usize = 64 << 10;

/// The reason in a GOAWAY that is nobody's fault.
const NO_ERROR: [u8; 4] = [0; 4];
/// The last stream in a GOAWAY that only announces the end.
const STREAM_MAX: u32 = (1 << 31) - 1;

/// Settings of HTTP/2.
const HEADER_TABLE_SIZE: u16 = 1;
const INITIAL_WINDOW_SIZE: u16 = 4;

/// `:status: 200`, `content-type: application/grpc`.
const GOOD_HEAD: &[u8] = b"\x88\x0f\x10\x10application/grpc";
/// `grpc-status: 0`.
const GOOD_TRAILERS: &[u8] = b"\0\x0bgrpc-status\x010";
/// `:status: 200`.
const STATUS_OK: u8 = 0x88;
/// A header block that no decoder takes.
const NO_BLOCK: &[u8] = &[0x80];

/// The limits for a client.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The length of the longest message.
    pub message: usize,
    /// The size of the longest list of header fields, as HTTP/2 counts it. The library refuses longer ones.
    pub headers: usize,
    /// Calls that are answered here at a time.
    pub calls: usize,
}

/// The head of a call that can be answered here.
#[derive(Debug)]
pub struct Head {
    pub method: Method,
    /// The fields that say something about the call.
    pub metadata: MetadataMap,
    fields: Vec<Field>,
}

impl Head {
    /// The fields are given back if the library has to judge them.
    fn of(fields: Vec<Field>) -> Result<Self, Vec<Field>> {
        match Self::read(&fields) {
            Some((method, headers)) => {
                Ok(Head { method, metadata: MetadataMap::from_headers(headers), fields })
            }
            None => Err(fields),
        }
    }

    fn read(fields: &[Field]) -> Option<(Method, HeaderMap)> {
        // A coded value is longer than that.
        if fields.iter().map(Field::size).sum::<usize>() > HEAD_MAX {
            return None;
        }
        let mut headers = HeaderMap::new();
        let (mut method, mut is_post, mut has_scheme, mut is_grpc) = (None, false, false, false);
        let pseudo = fields.iter().take_while(|field| field.name.starts_with(b":")).count();
        let (pseudo, regular) = fields.split_at(pseudo);
        for Field { name, value, .. } in pseudo {
            match &name[..] {
                b":method" if !is_post && value == "POST" => is_post = true,
                b":scheme" if !has_scheme => has_scheme = true,
                b":path" if method.is_none() => {
                    method = Some(Method::from_path(std::str::from_utf8(value).ok()?)?);
                }
                // Nobody reads it.
                b":authority" => {}
                _ => return None,
            }
        }
        for Field { name, value, .. } in regular {
            match &name[..] {
                b"content-type" if value.starts_with(b"application/grpc") => is_grpc = true,
                b"te" if value == "trailers" => {}
                b"user-agent" | b"accept-encoding" | b"grpc-accept-encoding" => {}
                // Here HTTP has rules of its own.
                b"content-type" | b"te" | b"content-length" | b"connection" | b"keep-alive"
                | b"proxy-connection" | b"transfer-encoding" | b"upgrade" => return None,
                name => {
                    let name = HeaderName::from_lowercase(name).ok()?;
                    headers.append(name, HeaderValue::from_maybe_shared(value.clone()).ok()?);
                }
            }
        }
        let method = method.filter(|method| Direct::answers_whole(*method, &headers))?;
        let is_plain = is_post && has_scheme && is_grpc && deadline::malformed(&headers).is_none();
        is_plain.then_some((method, headers))
    }
}

/// A header block, and the state of the table in which it means `head`.
struct Known {
    block: Vec<u8>,
    changes: u64,
    head: Arc<Head>,
}

/// A call to be answered here.
pub(super) struct Call {
    pub(super) stream: u32,
    pub(super) head: Arc<Head>,
    /// With its prefix.
    pub(super) message: Bytes,
}

/// A call that is not whole.
struct Held {
    stream: u32,
    head: Arc<Head>,
    /// What has come of the message, with its prefix.
    data: Vec<u8>,
    /// How many bytes had come at the last look, and the number of looks.
    seen: usize,
    looks: u8,
}

impl Held {
    /// Whether the client sends a single message, and then ends its side.
    fn is_unary(&self) -> bool {
        self.head.method.parts().2 == CallType::Unary
    }
}

/// A call whose answer is not sent to its end.
#[derive(Default)]
struct Open {
    /// How much more the client takes than a new stream's window.
    window: i64,
    answer: Option<Unsent>,
}

enum Unsent {
    /// What is left of a message, and whether the header block before it is written.
    Message { message: Message, has_begun: bool },
    /// The header block of a response without a message.
    Refusal(Vec<u8>),
}

/// A header block that comes in parts.
struct Block {
    stream: u32,
    end: bool,
    bytes: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// So many bytes of the preface have come.
    Preface(usize),
    Frames,
    /// This is another protocol: everything is the library's.
    Off,
    /// The client sends nothing more that makes sense here. The library ends the connection.
    Over,
}

/// The state of a connection between its client and the library.
pub(super) struct Switch {
    stage: Stage,
    /// The beginning of a client's frame that is needed as a whole.
    part: Vec<u8>,
    /// Bytes of the client's frame that go to the library as they come.
    passing: usize,
    /// The client's frame that goes into the message of a held call as it comes, with the length of its rest.
    gathering: Option<Frame>,
    decoder: Decoder,
    known: Vec<Known>,
    block: Option<Block>,
    /// In the order of their streams, which are later than all that the library knows.
    held: VecDeque<Held>,
    open: FxHashMap<u32, Open>,
    /// Streams with an answer that waits for a window, or for room.
    unsent: VecDeque<u32>,
    /// The last stream that the library knows, that was held, and that was called.
    last_passed: u32,
    last_held: u32,
    last_called: u32,
    /// Whether new calls are answered here. Once either side has announced the end, they are not.
    answers: bool,
    limits: Limits,
    /// Bytes that the client takes on this connection, and on a new stream.
    window: i64,
    stream_window: i64,
    /// Bytes of messages that the client has not been given back, and that the library has not.
    claimed: usize,
    owed: usize,
    /// The head of the library's frame that is not complete yet, and the bytes of its frame that follow.
    cut: Vec<u8>,
    writing: usize,
    /// Whether this frame is the last of those that wait.
    is_late: bool,
    /// The library's frames that wait for the client's room, each with as much of its payload as is written.
    late: VecDeque<(Frame, BytesMut)>,
    /// The client has got a part of a header block.
    in_headers: bool,
    /// The library reads nothing more, so the client's pings are answered here. The last call may wait for a lock.
    pub(super) is_left: bool,
    /// The bytes for the client, in their order.
    pub(super) out: Vec<u8>,
    pub(super) calls: Vec<Call>,
    /// Calls that the client has given up.
    pub(super) resets: Vec<u32>,
}

impl Switch {
    /// A new connection.
    pub(super) fn new(limits: Limits) -> Self {
        Switch {
            stage: Stage::Preface(0),
            part: Vec::new(),
            passing: 0,
            gathering: None,
            decoder: Decoder::default(),
            known: Vec::new(),
            block: None,
            held: VecDeque::new(),
            open: FxHashMap::default(),
            unsent: VecDeque::new(),
            last_passed: 0,
            last_held: 0,
            last_called: 0,
            answers: true,
            limits,
            window: WINDOW,
            stream_window: WINDOW,
            claimed: 0,
            owed: 0,
            cut: Vec::new(),
            writing: 0,
            is_late: false,
            late: VecDeque::new(),
            in_headers: false,
            is_left: false,
            out: Vec::new(),
            calls: Vec::new(),
            resets: Vec::new(),
        }
    }

    /// Whether the client still has to get something that the library does not wait for.
    pub(super) fn is_busy(&self) -> bool {
        self.stage == Stage::Frames && !(self.open.is_empty() && self.late.is_empty())
    }

    /// The client sends nothing more that makes sense. As with the library, that ends its calls.
    pub(super) fn end(&mut self) {
        if self.stage == Stage::Frames {
            self.stage = Stage::Over;
        }
        self.resets.extend(self.open.drain().map(|(stream, _)| stream));
        self.unsent.clear();
        self.calls.clear();
    }

    /// Takes bytes of the client. Those for the library are added to `library`.
    pub(super) fn read(&mut self, arrived: &[u8], library: &mut Vec<u8>) {
        if self.part.is_empty() {
            let left = self.read_frames(arrived, library);
            self.part.extend_from_slice(&arrived[arrived.len() - left..]);
        } else {
            let mut bytes = std::mem::take(&mut self.part);
            bytes.extend_from_slice(arrived);
            let left = self.read_frames(&bytes, library);
            self.part = bytes[bytes.len() - left..].to_vec();
        }
    }

    /// Answers how many bytes are left: the beginning of a frame that is needed as a whole.
    fn read_frames(&mut self, mut bytes: &[u8], library: &mut Vec<u8>) -> usize {
        // The place of the last DATA frame in `library`.
        let mut last = 0..0;
        while !bytes.is_empty() {
            match self.stage {
                Stage::Frames => {}
                Stage::Off | Stage::Over => {
                    library.extend_from_slice(bytes);
                    return 0;
                }
                Stage::Preface(seen) => {
                    let taken = bytes.len().min(PREFACE.len() - seen);
                    self.stage = match seen + taken {
                        _ if bytes[..taken] != PREFACE[seen..seen + taken] => Stage::Off,
                        seen if seen == PREFACE.len() => Stage::Frames,
                        seen => Stage::Preface(seen),
                    };
                    library.extend_from_slice(&bytes[..taken]);
                    bytes = &bytes[taken..];
                    continue;
                }
            }
            if self.passing > 0 {
                let (passed, rest) = bytes.split_at(self.passing.min(bytes.len()));
                library.extend_from_slice(passed);
                self.passing -= passed.len();
                bytes = rest;
                continue;
            }
            if let Some(frame) = self.gathering.take() {
                bytes = self.gather(frame, bytes, library);
                continue;
            }
            let Some(frame) = Frame::read(bytes) else { return bytes.len() };
            // While the client sends long messages, its bytes seldom end with a frame.
            self.repay(library);
            self.answers &= frame.kind != frames::GOAWAY;
            if !self.answers {
                // The library closes the connection when it knows of no call.
                self.hand_over(u32::MAX, library);
            }
            if frame.length > frames::PAYLOAD_MAX {
                // The library ends the connection at this frame.
                self.end();
            } else if self.breaks_block(&frame) {
                self.refuse(library);
            } else if (frame.kind, frame.length, frame.flags) == (frames::DATA, 0, 0) {
                // It says nothing, and the library ends a connection after a hundred of them, however long that takes.
                bytes = &bytes[frames::HEAD..];
            } else if self.is_part(&frame, bytes) {
                bytes = self.gather(frame, &bytes[frames::HEAD..], library);
            } else if self.needs(&frame) {
                let Some(whole) = bytes.get(..frames::HEAD + frame.length) else {
                    return bytes.len();
                };
                self.take(&frame, whole, library);
                bytes = &bytes[whole.len()..];
            } else if frame.kind == frames::DATA
                && frame.flags & !frames::END_STREAM == 0
                && let Some(whole) = bytes.get(..frames::HEAD + frame.length)
            {
                pass_data(&frame, whole, &mut last, library);
                bytes = &bytes[whole.len()..];
            } else {
                self.passing = frames::HEAD + frame.length;
            }
        }
        0
    }

    /// Whether the frame comes in the middle of another stream's header block.
    fn breaks_block(&self, frame: &Frame) -> bool {
        match &self.block {
            Some(block) => frame.kind != frames::CONTINUATION || frame.stream != block.stream,
            None => frame.kind == frames::CONTINUATION,
        }
    }

    fn needs(&self, frame: &Frame) -> bool {
        match frame.kind {
            frames::HEADERS
            | frames::CONTINUATION
            | frames::RST_STREAM
            | frames::SETTINGS
            | frames::WINDOW_UPDATE => true,
            frames::DATA => frame.stream > self.last_passed,
            frames::PING => self.is_left,
            _ => false,
        }
    }

    /// The place of a stream among the held calls.
    fn place(&self, stream: u32) -> Option<usize> {
        self.held.binary_search_by_key(&stream, |held| held.stream).ok()
    }

    fn take(&mut self, frame: &Frame, whole: &[u8], library: &mut Vec<u8>) {
        let (payload, stream) = (&whole[frames::HEAD..], frame.stream);
        match frame.kind {
            frames::DATA => self.take_data(whole, library),
            frames::HEADERS => match frame.content(payload) {
                Some(block) if frame.has(frames::END_HEADERS) => {
                    self.take_block(stream, frame.has(frames::END_STREAM), block, library);
                }
                Some(block) => {
                    let end = frame.has(frames::END_STREAM);
                    self.block = Some(Block { stream, end, bytes: block.to_vec() });
                }
                None => self.refuse(library),
            },
            frames::CONTINUATION => {
                let Some(mut block) = self.block.take() else { return self.refuse(library) };
                block.bytes.extend_from_slice(payload);
                if frame.has(frames::END_HEADERS) {
                    self.take_block(stream, block.end, &block.bytes, library);
                } else if block.bytes.len() > BLOCK_MAX {
                    self.refuse(library);
                } else {
                    self.block = Some(block);
                }
            }
            frames::PING if payload.len() == 8 && !frame.has(frames::ACK) => {
                frames::write(frames::PING, frames::ACK, 0, payload, &mut self.out);
            }
            frames::WINDOW_UPDATE if payload.len() == 4 => self.take_window(whole, stream, library),
            frames::RST_STREAM if payload.len() == 4 && stream > 0 => {
                if let Some(at) = self.place(stream) {
                    let data = self.held.remove(at).map_or(0, |held| held.data.len());
                    self.claim(data);
                } else if self.open.remove(&stream).is_some() {
                    self.resets.push(stream);
                } else if stream <= self.last_passed || stream > self.last_held {
                    library.extend_from_slice(whole);
                }
            }
            _ => {
                if frame.kind == frames::SETTINGS && !frame.has(frames::ACK) {
                    self.take_settings(payload);
                }
                library.extend_from_slice(whole);
            }
        }
    }

    /// Has the library end the connection, because the header blocks are not to be understood.
    fn refuse(&mut self, library: &mut Vec<u8>) {
        let stream = self.last_passed.max(self.last_held) + 2;
        frames::write_headers(true, stream | 1, NO_BLOCK, library);
        self.end();
    }

    fn take_settings(&mut self, payload: &[u8]) {
        for setting in payload.as_chunks::<6>().0 {
            let [k0, k1, value @ ..] = *setting;
            let value = u32::from_be_bytes(value);
            match u16::from_be_bytes([k0, k1]) {
                INITIAL_WINDOW_SIZE => self.stream_window = i64::from(value),
                // The next header block has to tell the client that the table is smaller. The library does that.
                HEADER_TABLE_SIZE if value < 4096 => self.limits.calls = 0,
                _ => {}
            }
        }
    }

    fn take_window(&mut self, whole: &[u8], stream: u32, library: &mut Vec<u8>) {
        let [.., b0, b1, b2, b3] = *whole else { return };
        let more = u32::from_be_bytes([b0, b1, b2, b3]) & 0x7fff_ffff;
        if stream == 0 && more > 0 {
            self.window += i64::from(more);
            if self.window > WINDOW_MAX {
                // The library ends the connection, as this is too much for it too.
                frames::write_window(0, WINDOW_MAX as usize, library);
                frames::write_window(0, WINDOW_MAX as usize, library);
            }
        } else if let Some(open) = self.open.get_mut(&stream) {
            open.window += i64::from(more);
        } else {
            if self.place(stream).is_some() {
                self.hand_over(stream, library);
            }
            if stream <= self.last_passed || stream > self.last_held {
                library.extend_from_slice(whole);
            }
        }
    }

    fn take_data(&mut self, whole: &[u8], library: &mut Vec<u8>) {
        let Some(frame) = Frame::read(whole) else { return };
        let Some(at) = self.place(frame.stream) else {
            // Its stream never began, or has ended: the library tells the client.
            return library.extend_from_slice(whole);
        };
        let (may_answer, length_max) = (self.may_answer(), self.limits.message);
        // A client of a stream may wait for the answer before it ends its side.
        let is_unary = self.held[at].is_unary();
        let data = &mut self.held[at].data;
        let is_whole = direct::message_of(data, length_max).is_some();
        if frame.length == 0 && frame.has(frames::END_STREAM) && is_whole {
            // Some clients end their side in a frame of its own.
            return self.end_message(at, library);
        }
        let content = frame.content(&whole[frames::HEAD..]);
        let content = content.filter(|_| may_answer && data.is_empty());
        match content.filter(|bytes| direct::message_of(bytes, length_max).is_some()) {
            Some(message) if frame.has(frames::END_STREAM) => {
                self.call(at, Bytes::copy_from_slice(message), frame.length);
            }
            // The library would not give back the room for padding that it does not get.
            Some(message) if is_unary && message.len() == frame.length => {
                *data = message.to_vec();
            }
            _ => {
                self.hand_over(frame.stream, library);
                library.extend_from_slice(whole);
            }
        }
    }

    /// Whether a call that is whole now is answered here.
    fn may_answer(&self) -> bool {
        self.answers && self.open.len() < self.limits.calls
    }

    /// Lets the held call at this place begin. `bytes` of the client's window have brought its message.
    fn call(&mut self, at: usize, message: Bytes, bytes: usize) {
        if let Some(Held { stream, head, .. }) = self.held.remove(at) {
            self.last_called = self.last_called.max(stream);
            self.open.insert(stream, Open::default());
            self.calls.push(Call { stream, head, message });
        }
        self.claim(bytes);
    }

    /// Whether the frame that `bytes` begin with has a part of a held call's message, and not all of it.
    fn is_part(&mut self, frame: &Frame, bytes: &[u8]) -> bool {
        let is_plain = frame.kind == frames::DATA && frame.flags & !frames::END_STREAM == 0;
        if !is_plain || frame.length == 0 || !self.may_answer() {
            return false;
        }
        let Some(at) = self.place(frame.stream).filter(|at| self.held[*at].is_unary()) else {
            return false;
        };
        let come = self.held[at].data.len();
        let begin = if come == 0 { &bytes[frames::HEAD..] } else { &self.held[at].data[..] };
        let Ok(Some(length)) = direct::length_of(begin, self.limits.message) else { return false };
        let (sum, whole) = (come + frame.length, PREFIX + length);
        let ends = frame.has(frames::END_STREAM);
        if come > 0 {
            return sum == whole || (sum < whole && !ends);
        }
        if ends || sum >= whole || frame.length < PREFIX {
            return false;
        }
        let gathered: usize = self.held.iter().map(|held| held.data.capacity()).sum();
        let has_room = gathered + whole <= GATHERED_MAX;
        if has_room {
            // A put becomes its log entry in this memory.
            self.held[at].data.reserve_exact(whole + ROOM);
        }
        has_room
    }

    /// Adds as much of a frame as has come to the message of a held call. Answers the bytes behind the frame.
    fn gather<'b>(&mut self, mut frame: Frame, bytes: &'b [u8], library: &mut Vec<u8>) -> &'b [u8] {
        let (part, rest) = bytes.split_at(frame.length.min(bytes.len()));
        frame.length -= part.len();
        // Calls are handed over and given up only between two frames.
        if let Some(at) = self.place(frame.stream) {
            self.held[at].data.extend_from_slice(part);
            if frame.length == 0 && frame.has(frames::END_STREAM) {
                self.end_message(at, library);
            }
        }
        self.gathering = (frame.length > 0).then_some(frame);
        rest
    }

    /// The client has ended its side of the held call at this place, whose message is whole.
    fn end_message(&mut self, at: usize, library: &mut Vec<u8>) {
        if self.may_answer() {
            let message = Bytes::from(std::mem::take(&mut self.held[at].data));
            let length = message.len();
            self.call(at, message, length);
        } else {
            let stream = self.held[at].stream;
            self.hand_over(stream, library);
            frames::write(frames::DATA, frames::END_STREAM, stream, &[], library);
        }
    }

    /// The client has sent so many bytes that the library does not know of.
    fn claim(&mut self, bytes: usize) {
        self.claimed += bytes;
        self.give_back();
    }

    fn give_back(&mut self) {
        if self.claimed >= CLAIMED_MAX && self.may_insert() {
            frames::write_window(0, std::mem::take(&mut self.claimed), &mut self.out);
        }
    }

    /// Tells the library that it may send as much again as has left. Answers whether there was reason to.
    pub(super) fn repay(&mut self, library: &mut Vec<u8>) -> bool {
        let is_due = self.owed >= CLAIMED_MAX && self.passing == 0;
        if is_due {
            frames::write_window(0, std::mem::take(&mut self.owed), library);
        }
        is_due
    }

    fn take_block(&mut self, stream: u32, end: bool, block: &[u8], library: &mut Vec<u8>) {
        // The library ends the connection at a stream of an even number, which only servers begin.
        let is_new = stream % 2 == 1 && stream > self.last_passed.max(self.last_held);
        let may_hold = is_new && !end && self.answers;
        let changes = self.decoder.changes();
        let known = |known: &&Known| known.changes == changes && known.block == block;
        if may_hold && let Some(Known { head, .. }) = self.known.iter().find(known) {
            let head = head.clone();
            return self.hold(stream, head, library);
        }
        let Ok(mut fields) = self.decoder.decode(block, self.limits.headers) else {
            return self.refuse(library);
        };
        // The library gets a copy of each field. A few bytes of the client could make it hold megabytes.
        let text = fields.iter().map(|field| field.name.len() + field.value.len());
        if text.sum::<usize>() > COPIED_MAX + 2 * block.len() {
            return self.refuse(library);
        }
        if may_hold {
            match Head::of(fields) {
                Ok(head) => {
                    let head = Arc::new(head);
                    if self.decoder.changes() == changes {
                        if self.known.len() == KNOWN_MAX {
                            self.known.remove(0);
                        }
                        self.known.push(Known {
                            block: block.to_vec(),
                            changes,
                            head: head.clone(),
                        });
                    }
                    return self.hold(stream, head, library);
                }
                Err(back) => fields = back,
            }
        }
        self.hand_over(stream, library);
        pass_headers(stream, end, &fields, library);
        self.last_passed = self.last_passed.max(stream);
    }

    fn hold(&mut self, stream: u32, head: Arc<Head>, library: &mut Vec<u8>) {
        if self.held.len() == HELD_MAX {
            self.hand_over(self.held[0].stream, library);
        }
        self.held.push_back(Held { stream, head, data: Vec::new(), seen: 0, looks: 0 });
        self.last_held = stream;
    }

    /// Whether calls wait for their message, and the library could take them now: it has got whole frames.
    pub(super) fn may_hand_over(&self) -> bool {
        self.passing == 0 && self.gathering.is_none() && !self.held.is_empty()
    }

    /// Looks how much of their messages the held calls have.
    pub(super) fn look(&mut self) {
        for held in &mut self.held {
            held.seen = held.data.len();
            held.looks = held.looks.saturating_add(1);
        }
    }

    /// Gives the library the held calls that have got nothing since the last look, or that take too long. The calls
    /// before them go along.
    pub(super) fn hand_over_late(&mut self, library: &mut Vec<u8>) {
        let is_late = |held: &&Held| {
            held.looks >= LOOKS_MAX || (held.looks > 0 && held.data.len() == held.seen)
        };
        let last = self.held.iter().rfind(is_late).map(|held| held.stream);
        if let Some(stream) = last {
            self.hand_over(stream, library);
        }
    }

    /// Gives the held calls up to `stream` to the library.
    pub(super) fn hand_over(&mut self, stream: u32, library: &mut Vec<u8>) {
        while let Some(held) = self.held.pop_front_if(|held| held.stream <= stream) {
            pass_headers(held.stream, false, &held.head.fields, library);
            for part in held.data.chunks(frames::PAYLOAD_MAX) {
                frames::write(frames::DATA, 0, held.stream, part, library);
            }
            self.last_passed = held.stream;
        }
    }

    /// Takes bytes that the library writes.
    pub(super) fn write(&mut self, mut bytes: &[u8]) {
        if !matches!(self.stage, Stage::Frames | Stage::Over) {
            return self.out.extend_from_slice(bytes);
        }
        while !bytes.is_empty() {
            let wanted = match self.writing {
                0 => self.head_length() - self.cut.len(),
                rest => rest,
            };
            let (part, rest) = bytes.split_at(wanted.min(bytes.len()));
            bytes = rest;
            if self.writing == 0 {
                self.cut.extend_from_slice(part);
                if self.cut.len() == self.head_length() {
                    self.begin();
                }
                continue;
            }
            self.writing -= part.len();
            match self.late.back_mut() {
                Some((_, payload)) if self.is_late => payload.extend_from_slice(part),
                _ => self.out.extend_from_slice(part),
            }
        }
    }

    /// The length of the library's next head. Of GOAWAY, the last stream and the reason belong to it.
    fn head_length(&self) -> usize {
        match self.cut.get(frames::KIND) {
            Some(&frames::GOAWAY) => frames::HEAD + 8,
            _ => frames::HEAD,
        }
    }

    /// Lets the library's frame begin whose head is complete.
    fn begin(&mut self) {
        let Some(frame) = Frame::read(&self.cut) else { return };
        if frame.kind == frames::GOAWAY {
            // From now on the library gets all calls, so it knows when the last has come.
            let is_sudden = std::mem::replace(&mut self.answers, false);
            if let Some((last, reason)) = self.cut[frames::HEAD..].split_first_chunk_mut::<4>() {
                let stream = u32::from_be_bytes(*last) & STREAM_MAX;
                *last = stream.max(self.last_called).to_be_bytes();
                if *reason != NO_ERROR || (is_sudden && stream < STREAM_MAX) {
                    // The client has broken a rule of HTTP/2, or has not answered a ping in time.
                    self.end();
                }
            }
        }
        self.is_late = match frame.kind {
            frames::DATA => {
                let is_first = self.late.is_empty() && self.unsent.is_empty();
                !is_first || frame.length as i64 > self.window
            }
            frames::HEADERS | frames::CONTINUATION | frames::RST_STREAM => !self.late.is_empty(),
            _ => self.in_headers,
        };
        self.writing = frame.length + frames::HEAD - self.cut.len();
        if self.is_late {
            self.late.push_back((frame, BytesMut::from(&self.cut[frames::HEAD..])));
            self.cut.clear();
        } else {
            self.out.append(&mut self.cut);
            self.leaves(&frame);
        }
    }

    /// A frame of the library goes to the client.
    fn leaves(&mut self, frame: &Frame) {
        match frame.kind {
            frames::DATA => {
                self.window -= frame.length as i64;
                self.owed += frame.length;
            }
            frames::HEADERS | frames::CONTINUATION => {
                self.in_headers = !frame.has(frames::END_HEADERS);
            }
            _ => {}
        }
    }

    /// Whether the client has got whole frames of the library.
    fn is_between(&self) -> bool {
        self.writing == 0 || self.is_late
    }

    /// Whether a frame may be written here, between two frames of the library.
    fn may_insert(&self) -> bool {
        self.is_between() && !self.in_headers
    }

    /// Puts the library's frames that wait into `out`, but leaves the client room for `spared` bytes.
    fn send_late(&mut self, spared: i64) {
        while self.is_between()
            && (self.out.len() < OUT_MAX || self.in_headers)
            && let Some((frame, payload)) = self.late.front_mut()
            && payload.len() == frame.length
        {
            let room = (self.window - spared).max(0) as usize;
            let mut part = *frame;
            if part.kind == frames::DATA && part.length > room {
                if room == 0 {
                    return;
                }
                (part.length, part.flags) = (room, 0);
            }
            let bytes = payload.split_to(part.length);
            frame.length -= part.length;
            if frame.length == 0 {
                self.late.pop_front();
            }
            frames::write(part.kind, part.flags, part.stream, &bytes, &mut self.out);
            self.leaves(&part);
        }
    }

    /// How many frames of the library wait.
    pub(super) fn late(&self) -> usize {
        self.late.len()
    }

    /// Answers a call. The client may have given it up.
    pub(super) fn answer(&mut self, stream: u32, answer: Response) {
        let Some(open) = self.open.get_mut(&stream) else { return };
        open.answer = Some(match answer {
            Ok(message) => Unsent::Message { message, has_begun: false },
            Err(headers) => {
                let mut block = vec![STATUS_OK];
                for (name, value) in &headers {
                    hpack::write(name.as_str().as_bytes(), value.as_bytes(), &mut block);
                }
                Unsent::Refusal(block)
            }
        });
        self.unsent.push_back(stream);
    }

    /// Puts into `out` what waits, as far as the client takes it and there is room.
    pub(super) fn send(&mut self) {
        self.give_back();
        // Neither answers nor the library's messages have to wait until there are no others.
        self.send_late(if self.unsent.is_empty() { 0 } else { self.window / 2 });
        for _ in 0..self.unsent.len() {
            if self.out.len() >= OUT_MAX || !self.may_insert() {
                return;
            }
            let Some(stream) = self.unsent.pop_front() else { return };
            if !self.send_answer(stream) {
                self.unsent.push_back(stream);
            }
        }
        self.send_late(0);
    }

    /// About how many bytes wait and are not in `out`. Answers do not count, as they are charged to the client already.
    pub(super) fn waiting(&self) -> usize {
        let block = self.block.as_ref().map_or(0, |block| block.bytes.len());
        let held = self.held.iter().map(|held| HEAD_MAX + held.data.capacity());
        // Their messages fit into the window of a new connection. Nobody counts them: there may be thousands of frames.
        let late = match self.late.len() {
            0 => 0,
            count => WINDOW as usize + count * LATE_BYTES,
        };
        self.part.len() + block + held.sum::<usize>() + late
    }

    /// Answers whether nothing is left of the answer.
    fn send_answer(&mut self, stream: u32) -> bool {
        let Some(Open { window, answer: Some(answer) }) = self.open.get_mut(&stream) else {
            return true;
        };
        match answer {
            Unsent::Refusal(block) => frames::write_headers(true, stream, block, &mut self.out),
            Unsent::Message { message, has_begun } => {
                let rest = &mut message.part;
                if !std::mem::replace(has_begun, true) {
                    frames::write_headers(false, stream, GOOD_HEAD, &mut self.out);
                }
                while rest.has_remaining() {
                    let taken = self.window.min(self.stream_window + *window).max(0) as usize;
                    let length = rest.remaining().min(frames::PAYLOAD_MAX).min(taken);
                    if length == 0 || self.out.len() >= OUT_MAX {
                        return false;
                    }
                    frames::write(frames::DATA, 0, stream, &rest.chunk()[..length], &mut self.out);
                    rest.advance(length);
                    *window -= length as i64;
                    self.window -= length as i64;
                }
                frames::write_headers(true, stream, GOOD_TRAILERS, &mut self.out);
            }
        }
        self.open.remove(&stream);
        true
    }
}

/// Gives a whole DATA frame without padding to the library. If it follows the frame at `last`, and both are of the same
/// stream, they become a single frame.
///
/// If some two thousand short frames wait for a service, the library takes the client for an attacker and ends the
/// connection. But a client that keeps leases alive sends a short frame for each, and repeats them all twice a second
/// until it gets answers.
fn pass_data(frame: &Frame, whole: &[u8], last: &mut Range<usize>, library: &mut Vec<u8>) {
    if last.end == library.len()
        && let Some(before) = Frame::read(&library[last.clone()])
        && before.stream == frame.stream
        && !before.has(frames::END_STREAM)
        && before.length + frame.length <= frames::PAYLOAD_MAX
    {
        let [_, length @ ..] = ((before.length + frame.length) as u32).to_be_bytes();
        library[last.start..][..length.len()].copy_from_slice(&length);
        library[last.start + frames::FLAGS] |= frame.flags;
        library.extend_from_slice(&whole[frames::HEAD..]);
    } else {
        last.start = library.len();
        library.extend_from_slice(whole);
    }
    last.end = library.len();
}

/// Writes a header block for the library.
fn pass_headers(stream: u32, end: bool, fields: &[Field], library: &mut Vec<u8>) {
    let mut block = Vec::with_capacity(256);
    for field in fields {
        field.write(&mut block);
    }
    frames::write_headers(end, stream, &block, library);
}

#[cfg(test)]
mod tests;
