//! Responses, which watchers share, and their messages.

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

/// The events of a response, encoded once for all watchers that are sent the same.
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

    /// The end of a `WatchResponse`: a field for each event. A chunk has whole fields.
    pub fn chunks(&self) -> &[Bytes] {
        &self.chunks
    }

    /// The key of the first event.
    pub fn first_key(&self) -> Option<&[u8]> {
        // `WatchResponse.events`, `Event.kv`, `KeyValue.key`. Only a varint, the event's type, comes before any of them.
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

    /// The bytes that the events tie up on their way.
    pub fn size(&self) -> usize {
        match self {
            Payload::Encoded(events) => events.length,
            Payload::Unencoded(selection) => selection.size,
        }
    }

    /// Of payloads that exist at the same time, those with the same ID share their memory.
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
    /// All fields but the events. The ID is that of the first watcher.
    pub head: WatchResponse,
    pub events: E,
    /// The IDs of the other watchers. Each gets a message of its own, which differs only in the ID. Only responses with
    /// events are shared.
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
    /// A response for each of the `fragments` that its events were encoded as.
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

/// The length of the field `watch_id`. Like every field, it is left out if it is 0.
fn id_len(id: i64) -> usize {
    if id == 0 { 0 } else { int64::encoded_len(WATCH_ID, &id) }
}

/// Writes the field `watch_id` into its place, which has the field's length. Each event to each
/// watcher needs this, and the protobuf library would look for space at every byte.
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
            // Messages with IDs of the same length differ only in the ID. The first is copied, then both together, and so
            // on.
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

    /// Cuts off a response to the first watchers, whose messages have about `bytes_max` bytes in
    /// all, or to a single watcher. Returns it with the response to the others, if there are any.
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
