//! The content of responses: events with the values before them, responses that watchers share, and fragments of large
//! responses.

use std::collections::VecDeque;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{decode_varint, int64, message};
use quorate_proto::etcdserverpb::WatchResponse;
use quorate_proto::mvccpb::event::EventType;
use quorate_proto::{KeyValueBytes, mvccpb};

use crate::event::{Event, EventKind, History, HistoryError};
use crate::header::header;

/// The greatest size of the header fields that are filled in after the hub: cluster, member and term, each with a tag
/// and a varint.
pub(super) const HEADER_RESERVE: usize = 3 * 11;

/// The number of the field `watch_id` in a `WatchResponse`. Only the header comes before it.
const WATCH_ID: u32 = 2;
/// The number of the field `events` in a `WatchResponse`. All other fields come before it.
const EVENTS: u32 = 11;

/// The events of a response, encoded once for all watchers that are sent the same.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct EncodedEvents {
    count: usize,
    bytes: Bytes,
}

impl EncodedEvents {
    /// The number of events.
    pub fn count(&self) -> usize {
        self.count
    }

    /// The end of a `WatchResponse`: a field for each event.
    pub fn encoded(&self) -> &Bytes {
        &self.bytes
    }

    /// Whether both are the same piece of memory.
    pub(super) fn is(&self, other: &EncodedEvents) -> bool {
        std::ptr::eq(&*self.bytes, &*other.bytes)
    }
}

/// A `WatchResponse` to a watcher, or to several watchers of a stream. Its events are encoded already.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct Response {
    /// All fields but the events. The ID is that of the first watcher.
    pub head: WatchResponse,
    pub events: EncodedEvents,
    /// The IDs of the other watchers. Each gets a message of its own, which differs only in the ID. Only responses with
    /// events are shared.
    pub others: VecDeque<i64>,
}

impl From<WatchResponse> for Response {
    /// A response without events.
    fn from(head: WatchResponse) -> Self {
        Response { head, ..Default::default() }
    }
}

/// The length of the field `watch_id`. Like every field, it is left out if it is 0.
fn id_len(id: i64) -> usize {
    if id == 0 { 0 } else { int64::encoded_len(WATCH_ID, &id) }
}

/// Writes the field `watch_id` into its place, which has the field's length. Each event to each watcher needs this, and
/// the protobuf library would look for room at every byte.
fn put_id(id: i64, place: &mut [u8]) {
    let [key, number @ ..] = place else { return };
    // Behind the number of the field, three bits say that a varint follows.
    *key = (WATCH_ID << 3) as u8;
    let mut rest = id as u64;
    for byte in &mut *number {
        *byte = rest as u8 | 0x80;
        rest >>= 7;
    }
    if let Some(last) = number.last_mut() {
        *last &= 0x7f;
    }
}

impl Response {
    /// The number of watchers, each of which gets a message.
    pub fn watchers(&self) -> usize {
        1 + self.others.len()
    }

    /// The bytes that the response ties up on its way.
    pub fn size(&self) -> usize {
        self.events.bytes.len() + self.others.len() * size_of::<i64>()
    }

    /// The length of the first message.
    fn message_len(&self) -> usize {
        self.head.encoded_len() + self.events.bytes.len()
    }

    /// The length of all messages.
    pub fn encoded_len(&self) -> usize {
        let first = self.message_len();
        let without_id = first - id_len(self.head.watch_id);
        first + self.others.iter().map(|id| without_id + id_len(*id)).sum::<usize>()
    }

    /// Appends all messages. `prefix` appends what comes before a message of the given length.
    pub fn encode(&self, out: &mut Vec<u8>, prefix: impl Fn(usize, &mut Vec<u8>)) {
        prefix(self.message_len(), out);
        self.head.encode_raw(out);
        out.extend_from_slice(&self.events.bytes);
        if self.others.is_empty() {
            return;
        }
        let header = WatchResponse { header: self.head.header, ..Default::default() };
        let header = header.encode_to_vec();
        let mut at = 0;
        while at < self.others.len() {
            // Messages with IDs of the same length differ only in the ID. The first is copied, then both together, and so
            // on.
            let length = id_len(self.others[at]);
            let alike = self.others.range(at..).take_while(|id| id_len(**id) == length).count();
            let begin = out.len();
            prefix(header.len() + length + self.events.bytes.len(), out);
            out.extend_from_slice(&header);
            let id_at = out.len() - begin;
            out.resize(out.len() + length, 0);
            out.extend_from_slice(&self.events.bytes);
            let message_len = out.len() - begin;
            let end = begin + alike * message_len;
            while out.len() < end {
                let copied = (out.len() - begin).min(end - out.len());
                out.extend_from_within(begin..begin + copied);
            }
            if length > 0 {
                let messages = out[begin..].chunks_exact_mut(message_len);
                for (message, id) in messages.zip(self.others.range(at..)) {
                    put_id(*id, &mut message[id_at..][..length]);
                }
            }
            at += alike;
        }
    }

    /// Cuts off a response to the first watchers, whose messages have about `bytes_max` bytes in all, or to a single
    /// watcher. Answers it with the response to the others, if there are any.
    pub fn split(mut self, bytes_max: usize) -> (Response, Option<Response>) {
        if self.others.is_empty() {
            return (self, None);
        }
        let count = (bytes_max / self.message_len().max(1)).max(1);
        if count >= self.watchers() {
            return (self, None);
        }
        let others = self.others.drain(..count - 1).collect();
        let first = Response { head: self.head.clone(), events: self.events.clone(), others };
        self.head.watch_id = self.others.pop_front().expect("there are more watchers");
        (first, Some(self))
    }

    /// The message to the first watcher, for those who want to read it.
    pub fn message(&self) -> WatchResponse {
        let mut message = self.head.clone();
        message.merge(self.events.bytes.clone()).expect("the events were encoded here");
        message
    }
}

/// Changes for several watchers. The value before a change is read at most once.
pub(super) struct Changes<'a> {
    events: &'a [Event],
    before: Vec<Option<Option<KeyValueBytes>>>,
    /// The last watcher's changes, whether they came with the values before them, and their encoding.
    last: (Vec<u32>, bool, EncodedEvents),
}

impl<'a> Changes<'a> {
    pub(super) fn new(events: &'a [Event]) -> Self {
        Changes { events, before: Vec::new(), last: (Vec::new(), false, EncodedEvents::default()) }
    }

    /// Whether the last watcher was sent the changes at the same places.
    pub(super) fn are_encoded(&self, places: &[u32], prev_kv: bool) -> bool {
        self.last.0 == places && self.last.1 == prev_kv
    }

    /// The encoding of the changes at `places`, which are taken out. Watchers of the same keys mostly come one after
    /// the other, and share it.
    pub(super) fn encoded(
        &mut self,
        places: &mut Vec<u32>,
        prev_kv: bool,
        history: &dyn History,
    ) -> Result<&EncodedEvents, HistoryError> {
        if !self.are_encoded(places, prev_kv) {
            let sizes = places.iter().map(|at| 16 + self.events[*at as usize].kv.0.len());
            let mut bytes = Vec::with_capacity(sizes.sum());
            for at in &*places {
                message::encode(EVENTS, &self.wire(*at, prev_kv, history)?, &mut bytes);
            }
            let events = EncodedEvents { count: places.len(), bytes: bytes.into() };
            std::mem::swap(&mut self.last.0, places);
            (self.last.1, self.last.2) = (prev_kv, events);
        }
        places.clear();
        if places.capacity() > 64 {
            *places = Vec::new();
        }
        Ok(&self.last.2)
    }

    fn wire(
        &mut self,
        at: u32,
        prev_kv: bool,
        history: &dyn History,
    ) -> Result<mvccpb::Event, HistoryError> {
        let at = at as usize;
        let event = &self.events[at];
        let (kind, has_before) = match event.kind {
            EventKind::Put { creation } => (EventType::Put, !creation),
            EventKind::Delete => (EventType::Delete, true),
        };
        let prev_kv = match prev_kv && has_before {
            true => self.before(at, history)?,
            false => None,
        };
        Ok(mvccpb::Event { r#type: kind as i32, kv: Some(event.kv.clone()), prev_kv })
    }

    fn before(
        &mut self,
        at: usize,
        history: &dyn History,
    ) -> Result<Option<KeyValueBytes>, HistoryError> {
        self.before.resize(self.events.len(), None);
        if let Some(known) = &self.before[at] {
            return Ok(known.clone());
        }
        let event = &self.events[at];
        let before = history.value_at(&event.key, event.revision.main - 1)?;
        self.before[at] = Some(before.clone());
        Ok(before)
    }
}

pub(super) fn compacted_response(watch_id: i64, compact_revision: i64) -> WatchResponse {
    WatchResponse {
        header: header(0),
        watch_id,
        canceled: true,
        compact_revision,
        ..Default::default()
    }
}

pub(super) fn progress_response(watch_id: i64, revision: i64) -> WatchResponse {
    WatchResponse { header: header(revision), watch_id, ..Default::default() }
}

/// The length of the first of some events' fields.
fn first_len(fields: &[u8]) -> usize {
    // The number of the field takes a byte.
    let mut rest = &fields[1..];
    let len = decode_varint(&mut rest).expect("the events were encoded here") as usize;
    fields.len() - rest.len() + len
}

/// Splits a response of `bytes_max` or more into parts below that, each with at least one event.
pub(super) fn fragments(response: Response, bytes_max: usize) -> Vec<Response> {
    if response.events.count < 2 || response.encoded_len() + HEADER_RESERVE < bytes_max {
        return vec![response];
    }
    let Response { head, events: EncodedEvents { bytes, .. }, .. } = response;
    let part = |fragment, count, bytes| Response {
        head: WatchResponse { fragment, ..head.clone() },
        events: EncodedEvents { count, bytes },
        others: VecDeque::new(),
    };
    let empty = part(true, 0, Bytes::new()).encoded_len() + HEADER_RESERVE;
    let mut parts = Vec::new();
    let (mut begin, mut end, mut count) = (0, 0, 0);
    while end < bytes.len() {
        let len = first_len(&bytes[end..]);
        if count > 0 && empty + end - begin + len >= bytes_max {
            parts.push(part(true, count, bytes.slice(begin..end)));
            (begin, count) = (end, 0);
        }
        end += len;
        count += 1;
    }
    parts.push(part(false, count, bytes.slice(begin..)));
    parts
}
