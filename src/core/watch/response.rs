//! Responses, which several watchers can share, and their encoding as messages.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{decode_key, decode_varint, int64};
use quorate_proto::etcdserverpb::WatchResponse;

use super::Selection;
use crate::header::header;

/// The number of the field `watch_id` in a `WatchResponse`. Only the header comes before it.
const WATCH_ID: u32 = 2;
/// The number of the field `events` in a `WatchResponse`. All other fields come before it.
pub(super) const EVENTS: u32 = 11;

/// The events of a response, encoded once for all watchers that get the same events.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct EncodedEvents {
    count: usize,
    length: usize,
    chunks: Arc<[Bytes]>,
}

impl EncodedEvents {
    pub(super) fn new(count: usize, chunks: Vec<Bytes>) -> Self {
        EncodedEvents { count, length: chunks.iter().map(Bytes::len).sum(), chunks: chunks.into() }
    }

    /// The number of events.
    pub fn count(&self) -> usize {
        self.count
    }

    /// The encoded tail of a `WatchResponse`: one field per event. No field is split between
    /// chunks.
    pub fn chunks(&self) -> &[Bytes] {
        &self.chunks
    }

    /// The key of the first event.
    pub fn first_key(&self) -> Option<&[u8]> {
        // Descend through `WatchResponse.events`, `Event.kv` and `KeyValue.key`. The only field
        // that can precede any of them is a varint, the event's type.
        [EVENTS, 2, 1].into_iter().try_fold(&self.chunks.first()?[..], |mut rest, wanted| {
            loop {
                let (field, _) = decode_key(&mut rest).ok()?;
                let length = decode_varint(&mut rest).ok()?;
                if field == wanted {
                    return rest.get(..length as usize);
                }
            }
        })
    }

    fn put(&self, out: &mut Vec<u8>) {
        self.chunks.iter().for_each(|chunk| out.extend_from_slice(chunk));
    }
}

/// The events of a response as it leaves the hub.
#[derive(Clone, Debug)]
pub enum Payload {
    Encoded(EncodedEvents),
    Unencoded(Arc<Selection>),
}

impl Payload {
    /// The number of events.
    pub fn count(&self) -> usize {
        match self {
            Payload::Encoded(events) => events.count,
            Payload::Unencoded(selection) => selection.count,
        }
    }

    /// The bytes of memory that the events hold while in flight.
    pub fn size(&self) -> usize {
        match self {
            Payload::Encoded(events) => events.length,
            Payload::Unencoded(selection) => selection.size,
        }
    }

    /// Identifies the payload's memory. Two live payloads with the same ID share their memory.
    pub fn id(&self) -> usize {
        match self {
            Payload::Encoded(events) => Arc::as_ptr(&events.chunks).addr(),
            Payload::Unencoded(selection) => Arc::as_ptr(selection).addr(),
        }
    }
}

/// A `WatchResponse` to a watcher, or to several watchers of a stream.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct Response<E = EncodedEvents> {
    /// All fields but the events. The watch ID is the first watcher's.
    pub head: WatchResponse,
    pub events: E,
    /// The IDs of the other watchers. Each gets a message of its own, which differs only in the ID.
    /// Only responses with events are shared.
    pub others: VecDeque<i64>,
}

impl From<WatchResponse> for Response<Payload> {
    /// A response without events.
    fn from(head: WatchResponse) -> Self {
        Response {
            head,
            events: Payload::Encoded(EncodedEvents::default()),
            others: VecDeque::new(),
        }
    }
}

impl<E> Response<E> {
    /// Returns one response for each of the `fragments` that the events were encoded into.
    pub fn with_events(self, fragments: &[EncodedEvents]) -> impl Iterator<Item = Response> {
        let Response { head, mut others, .. } = self;
        fragments.iter().enumerate().map(move |(at, events)| Response {
            head: WatchResponse { fragment: at + 1 < fragments.len(), ..head.clone() },
            events: events.clone(),
            // Watchers that want fragments share no response.
            others: std::mem::take(&mut others),
        })
    }
}

/// Returns the encoded length of the field `watch_id`. Protobuf omits a field whose value is 0.
fn id_len(id: i64) -> usize {
    if id == 0 { 0 } else { int64::encoded_len(WATCH_ID, &id) }
}

/// Writes the field `watch_id` into `place`, which has exactly the field's length. This runs for
/// each event and watcher, and the protobuf library would check the capacity at every byte.
fn put_id(id: i64, place: &mut [u8]) {
    let [key, number @ ..] = place else { return };
    // The low three bits of the key are the wire type, which is 0 for a varint.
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

    /// The length of the first message.
    fn message_len(&self) -> usize {
        self.head.encoded_len() + self.events.length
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
        self.events.put(out);
        if self.others.is_empty() {
            return;
        }
        let header = WatchResponse { header: self.head.header, ..Default::default() };
        let header = header.encode_to_vec();
        let mut at = 0;
        while at < self.others.len() {
            // Messages with IDs of the same length differ only in the ID, so the first is
            // replicated by repeated doubling, and the IDs are patched in.
            let length = id_len(self.others[at]);
            let alike = self.others.range(at..).take_while(|id| id_len(**id) == length).count();
            let begin = out.len();
            prefix(header.len() + length + self.events.length, out);
            out.extend_from_slice(&header);
            let id_at = out.len() - begin;
            out.resize(out.len() + length, 0);
            self.events.put(out);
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

    /// Splits off a response for the first watchers, whose messages total about `bytes_max` bytes,
    /// but for at least one watcher. Returns it with the response for the remaining watchers, if
    /// there are any.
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

    /// Decodes and returns the message to the first watcher.
    pub fn message(&self) -> WatchResponse {
        let mut message = self.head.clone();
        for chunk in self.events.chunks() {
            message.merge(chunk.clone()).expect("the events were encoded here");
        }
        message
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
