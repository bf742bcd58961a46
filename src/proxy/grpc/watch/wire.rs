//! Parses and builds watch responses at the protobuf wire level.
//!
//! The events of a response are the same for every watcher that gets it. So a response is split
//! into its fields rather than decoded, and the encoded events are forwarded unchanged after a
//! header and each watcher's ID.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};
use quorate_client::frame;

/// Field numbers of `WatchResponse`.
mod field {
    pub const HEADER: u32 = 1;
    pub const WATCH_ID: u32 = 2;
    pub const CREATED: u32 = 3;
    pub const CANCELED: u32 = 4;
    pub const COMPACT_REVISION: u32 = 5;
    pub const CANCEL_REASON: u32 = 6;
    pub const FRAGMENT: u32 = 7;
    pub const EVENTS: u32 = 11;
}

/// Events up to this length are copied into the header's buffer, because one chunk is cheaper to
/// send than two.
const COPIED_MAX: usize = 4 << 10;

/// The bytes are not a valid `WatchResponse`.
#[derive(thiserror::Error, Debug, Clone, Copy, PartialEq, Eq)]
#[error("a watch response cannot be read")]
pub struct MalformedResponse;

/// An iterator over the fields of a protobuf message and their byte ranges.
struct Fields<'a> {
    message: &'a [u8],
    at: usize,
}

enum Value {
    Number(u64),
    /// The value's byte range in the message.
    Bytes(Range<usize>),
}

impl Iterator for Fields<'_> {
    /// The field number, the byte range of the entire field, and its value.
    type Item = Result<(u32, Range<usize>, Value), MalformedResponse>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.at >= self.message.len() {
            return None;
        }
        let field = self.read();
        if field.is_err() {
            self.at = self.message.len();
        }
        Some(field)
    }
}

impl<'a> Fields<'a> {
    fn of(message: &'a [u8]) -> Self {
        Fields { message, at: 0 }
    }

    fn read(&mut self) -> Result<(u32, Range<usize>, Value), MalformedResponse> {
        let start = self.at;
        let mut rest = &self.message[start..];
        let (number, wire_type) = decode_key(&mut rest).map_err(|_| MalformedResponse)?;
        let value = match wire_type {
            WireType::Varint => {
                Value::Number(decode_varint(&mut rest).map_err(|_| MalformedResponse)?)
            }
            _ => {
                let len = match wire_type {
                    WireType::LengthDelimited => {
                        decode_varint(&mut rest).map_err(|_| MalformedResponse)?
                    }
                    WireType::SixtyFourBit => 8,
                    WireType::ThirtyTwoBit => 4,
                    _ => return Err(MalformedResponse),
                };
                let len = usize::try_from(len).map_err(|_| MalformedResponse)?;
                if len > rest.len() {
                    return Err(MalformedResponse);
                }
                let from = self.message.len() - rest.len();
                rest.advance(len);
                Value::Bytes(from..from + len)
            }
        };
        self.at = self.message.len() - rest.len();
        Ok((number, start..self.at, value))
    }
}

/// A member's response, split into its fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Response {
    /// The encoded header.
    pub header: Bytes,
    /// The revision in the header.
    pub revision: i64,
    pub watch_id: i64,
    pub created: bool,
    pub canceled: bool,
    pub compact_revision: i64,
    pub reason: Bytes,
    pub events: Events,
}

/// Encoded events, each with its protobuf field tag.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Events {
    pub bytes: Bytes,
    /// The revisions of the first and the last event.
    pub first: i64,
    pub last: i64,
}

/// The part of an event that the proxy reads.
pub struct Event {
    /// The byte range of the entire field in [`Events::bytes`].
    pub place: Range<usize>,
    pub revision: i64,
    /// The byte range of the event's key.
    pub key: Range<usize>,
    body: Range<usize>,
}

impl Event {
    /// Returns the encoded event, without its field tag and length.
    pub fn body(&self, events: &Bytes) -> Bytes {
        events.slice(self.body.clone())
    }
}

impl Response {
    /// # Errors
    /// If the message is not a valid `WatchResponse`.
    pub fn read(message: &Bytes) -> Result<Self, MalformedResponse> {
        let mut response = Response::default();
        let mut events: Vec<Range<usize>> = Vec::new();
        for found in Fields::of(message) {
            let (number, place, value) = found?;
            match (number, value) {
                (field::HEADER, Value::Bytes(at)) => {
                    response.revision = number_at(&message[at.clone()], 3)?;
                    response.header = message.slice(at);
                }
                (field::WATCH_ID, Value::Number(id)) => response.watch_id = id.cast_signed(),
                (field::CREATED, Value::Number(flag)) => response.created = flag != 0,
                (field::CANCELED, Value::Number(flag)) => response.canceled = flag != 0,
                (field::COMPACT_REVISION, Value::Number(revision)) => {
                    response.compact_revision = revision.cast_signed();
                }
                (field::CANCEL_REASON, Value::Bytes(at)) => response.reason = message.slice(at),
                (field::EVENTS, Value::Bytes(_)) => match events.last_mut() {
                    Some(last) if last.end == place.start => last.end = place.end,
                    _ => events.push(place),
                },
                _ => {}
            }
        }
        // Encoders normally write all events contiguously, so that no copy is needed.
        response.events = Events::read(match &events[..] {
            [] => Bytes::new(),
            [all] => message.slice(all.clone()),
            parts => parts.iter().flat_map(|part| &message[part.clone()]).copied().collect(),
        })?;
        Ok(response)
    }
}

impl Response {
    /// Returns whether the cancel reason contains `text`.
    pub fn tells(&self, text: &str) -> bool {
        String::from_utf8_lossy(&self.reason).contains(text)
    }
}

/// Returns the value of the varint field `wanted`, or 0 if it is absent.
fn number_at(message: &[u8], wanted: u32) -> Result<i64, MalformedResponse> {
    let mut found = 0;
    for field in Fields::of(message) {
        if let (number, _, Value::Number(value)) = field?
            && number == wanted
        {
            found = value.cast_signed();
        }
    }
    Ok(found)
}

impl Events {
    /// The field number of the events in a `WatchResponse`.
    pub const FIELD: u32 = field::EVENTS;

    /// # Errors
    /// If an event cannot be read.
    pub fn read(bytes: Bytes) -> Result<Self, MalformedResponse> {
        let events = Events { bytes, first: 0, last: 0 };
        let mut revisions = events.each();
        let first = revisions.next().transpose()?.map_or(0, |event| event.revision);
        let last = revisions.try_fold(first, |_, event| event.map(|event| event.revision))?;
        drop(revisions);
        Ok(Events { first, last, ..events })
    }

    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Iterates over the events in order.
    pub fn each(&self) -> impl Iterator<Item = Result<Event, MalformedResponse>> {
        Fields::of(&self.bytes).map(|field| {
            let (_, place, Value::Bytes(event)) = field? else { return Err(MalformedResponse) };
            let mut found = Event { place, revision: 0, key: 0..0, body: event.clone() };
            for field in Fields::of(&self.bytes[event.clone()]) {
                if let (2, _, Value::Bytes(kv)) = field? {
                    let kv = event.start + kv.start..event.start + kv.end;
                    for field in Fields::of(&self.bytes[kv.clone()]) {
                        match field? {
                            (1, _, Value::Bytes(key)) => {
                                found.key = kv.start + key.start..kv.start + key.end;
                            }
                            (3, _, Value::Number(revision)) => {
                                found.revision = revision.cast_signed();
                            }
                            _ => {}
                        }
                    }
                }
            }
            Ok(found)
        })
    }

    /// Returns the events with a revision of at least `from`.
    pub fn from(&self, from: i64) -> Events {
        if self.first >= from {
            return self.clone();
        }
        let begin = self.each().flatten().find(|event| event.revision >= from);
        match begin {
            Some(event) => Events {
                bytes: self.bytes.slice(event.place.start..),
                first: event.revision,
                last: self.last,
            },
            None => Events::default(),
        }
    }

    /// Splits the events into fragments of at most `max` bytes. A larger event gets its own
    /// fragment.
    fn parts(&self, max: usize) -> Vec<Bytes> {
        let mut parts = Vec::new();
        let mut part = 0..0;
        for event in self.each().flatten() {
            if event.place.end - part.start > max && !part.is_empty() {
                parts.push(self.bytes.slice(part.clone()));
                part.start = part.end;
            }
            part.end = event.place.end;
        }
        parts.push(self.bytes.slice(part));
        parts
    }
}

/// A response for a watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The encoded header.
    pub header: Bytes,
    pub watch_id: i64,
    pub kind: ReplyKind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplyKind {
    Created,
    /// The watcher was not created, and has no watch ID.
    Refused {
        reason: Bytes,
    },
    Canceled {
        compact_revision: i64,
        reason: Bytes,
    },
    /// Events, which are sent in fragments of at most `part_max` bytes unless that is 0.
    Events {
        events: Events,
        part_max: usize,
    },
    Progress,
}

impl Reply {
    /// The watch ID of responses that are not for a specific watcher.
    pub const NO_WATCHER: i64 = -1;

    /// Returns the approximate memory that the response uses while it is queued.
    pub fn cost(&self) -> usize {
        let events = match &self.kind {
            ReplyKind::Events { events, .. } => events.bytes.len(),
            _ => 0,
        };
        events + 128
    }

    /// Appends the response to `out` as framed gRPC messages.
    pub fn write(&self, out: &mut impl Extend<Bytes>) {
        let ReplyKind::Events { events, part_max } = &self.kind else {
            out.extend([self.frame(&Bytes::new(), false).0]);
            return;
        };
        if *part_max == 0 || events.bytes.len() <= *part_max {
            return self.write_part(&events.bytes, false, out);
        }
        let parts = events.parts(*part_max);
        let last = parts.len() - 1;
        for (at, part) in parts.iter().enumerate() {
            self.write_part(part, at < last, out);
        }
    }

    fn write_part(&self, events: &Bytes, has_more: bool, out: &mut impl Extend<Bytes>) {
        let (head, rest) = self.frame(events, has_more);
        out.extend(Some(head).into_iter().chain(rest));
    }

    /// Encodes one framed message. Events longer than `COPIED_MAX` are returned as a second chunk,
    /// without being copied.
    fn frame(&self, events: &Bytes, has_more: bool) -> (Bytes, Option<Bytes>) {
        let is_copied = events.len() <= COPIED_MAX;
        let mut buf = BytesMut::with_capacity(
            frame::HEADER + self.header.len() + 48 + if is_copied { events.len() } else { 0 },
        );
        frame::frame(&mut buf, |buf| {
            // Clients rely on the header being present, even if it is empty.
            encode_key(field::HEADER, WireType::LengthDelimited, buf);
            encode_varint(self.header.len() as u64, buf);
            buf.put_slice(&self.header);
            number_field(field::WATCH_ID, self.watch_id, buf);
            match &self.kind {
                ReplyKind::Created => number_field(field::CREATED, 1, buf),
                ReplyKind::Refused { reason } => {
                    number_field(field::CREATED, 1, buf);
                    number_field(field::CANCELED, 1, buf);
                    bytes_field(field::CANCEL_REASON, reason, buf);
                }
                ReplyKind::Canceled { compact_revision, reason } => {
                    number_field(field::CANCELED, 1, buf);
                    number_field(field::COMPACT_REVISION, *compact_revision, buf);
                    bytes_field(field::CANCEL_REASON, reason, buf);
                }
                ReplyKind::Events { .. } | ReplyKind::Progress => {}
            }
            number_field(field::FRAGMENT, i64::from(has_more), buf);
            if is_copied {
                buf.extend_from_slice(events);
            }
        });
        if is_copied {
            return (buf.freeze(), None);
        }
        let len = buf.len() - frame::HEADER + events.len();
        let len = u32::try_from(len).expect("a response came in a frame itself");
        buf[1..frame::HEADER].copy_from_slice(&len.to_be_bytes());
        (buf.freeze(), Some(events.clone()))
    }
}

fn number_field(number: u32, value: i64, buf: &mut BytesMut) {
    if value != 0 {
        encode_key(number, WireType::Varint, buf);
        encode_varint(value.cast_unsigned(), buf);
    }
}

fn bytes_field(number: u32, value: &[u8], buf: &mut BytesMut) {
    if !value.is_empty() {
        encode_key(number, WireType::LengthDelimited, buf);
        encode_varint(value.len() as u64, buf);
        buf.put_slice(value);
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use quorate_proto::etcdserverpb as pb;
    use quorate_proto::mvccpb::{Event as PbEvent, KeyValue};

    use super::*;

    fn event(revision: i64, value: usize) -> PbEvent {
        let kv = KeyValue {
            key: format!("k{revision}").into(),
            mod_revision: revision,
            value: vec![7; value].into(),
            ..KeyValue::default()
        };
        PbEvent { kv: Some((&kv).into()), ..PbEvent::default() }
    }

    fn response(events: Vec<PbEvent>) -> pb::WatchResponse {
        let header = pb::ResponseHeader { revision: 9, member_id: 5, ..Default::default() };
        pb::WatchResponse { header: Some(header), watch_id: 3, events, ..Default::default() }
    }

    fn read(response: &pb::WatchResponse) -> Response {
        Response::read(&response.encode_to_vec().into()).unwrap()
    }

    /// Encodes a reply, and decodes the resulting messages.
    fn written(reply: &Reply) -> Vec<pb::WatchResponse> {
        let mut frames: Vec<Bytes> = Vec::new();
        reply.write(&mut frames);
        let mut rest: Bytes = frames.concat().into();
        let mut messages = Vec::new();
        while !rest.is_empty() {
            let len = u32::from_be_bytes(rest[1..frame::HEADER].try_into().unwrap()) as usize;
            rest.advance(frame::HEADER);
            messages.push(pb::WatchResponse::decode(rest.split_to(len)).unwrap());
        }
        messages
    }

    #[test]
    fn events_pass_through_as_they_came() {
        for value in [1, 10_000] {
            let sent = response(vec![event(4, value), event(4, value), event(6, value)]);
            let found = read(&sent);
            assert_eq!((found.revision, found.watch_id), (9, 3));
            assert_eq!((found.events.first, found.events.last), (4, 6));
            let keys: Vec<&[u8]> =
                found.events.each().map(|event| &found.events.bytes[event.unwrap().key]).collect();
            assert_eq!(keys, [b"k4", b"k4", b"k6"]);
            let kind = ReplyKind::Events { events: found.events.clone(), part_max: 0 };
            let reply = Reply { header: found.header.clone(), watch_id: 3, kind };
            assert_eq!(written(&reply), [sent]);
            assert_eq!(found.events.from(4), found.events);
            let later = found.events.from(5);
            assert_eq!((later.first, later.last), (6, 6));
            assert_eq!(Events::read(later.bytes.clone()), Ok(later));
            assert!(found.events.from(7).is_empty());
        }
    }

    #[test]
    fn a_large_response_is_split_between_events() {
        let sent = response((1..=5).map(|revision| event(revision, 300)).collect());
        let found = read(&sent);
        let kind = ReplyKind::Events { events: found.events, part_max: 700 };
        let parts = written(&Reply { header: found.header, watch_id: 3, kind });
        assert_eq!(parts.iter().map(|part| part.events.len()).collect::<Vec<_>>(), [2, 2, 1]);
        assert_eq!(parts.iter().map(|part| part.fragment).collect::<Vec<_>>(), [true, true, false]);
        let events: Vec<PbEvent> = parts.into_iter().flat_map(|part| part.events).collect();
        assert_eq!(events, sent.events);
    }

    #[test]
    fn other_replies_have_their_fields() {
        let header = Bytes::new();
        let reason = Bytes::from("no");
        let refused = Reply { header, watch_id: -1, kind: ReplyKind::Refused { reason } };
        let expected = pb::WatchResponse {
            header: Some(pb::ResponseHeader::default()),
            watch_id: -1,
            created: true,
            canceled: true,
            cancel_reason: "no".into(),
            ..Default::default()
        };
        assert_eq!(written(&refused), [expected]);
    }

    #[test]
    fn damaged_responses_are_refused() {
        let mut random = fastrand::Rng::with_seed(1);
        let whole = response(vec![event(4, 9), event(5, 9)]).encode_to_vec();
        for _ in 0..20_000 {
            let mut bytes = whole.clone();
            let at = random.usize(..bytes.len());
            bytes[at] = random.u8(..);
            bytes.truncate(random.usize(..=bytes.len()));
            // Any response that parses can be filtered and fragmented without a panic.
            if let Ok(found) = Response::read(&bytes.into()) {
                drop((found.events.from(5), found.events.parts(20)));
            }
        }
    }
}
