//! Encodes the events of a response with their previous values. The hub does this itself only when
//! it is cheap. Otherwise it returns a [`Selection`], which another thread encodes in slices.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use prost::encoding::message;
use quorate_proto::mvccpb;
use quorate_proto::mvccpb::event::EventType;

use super::response::{EVENTS, EncodedEvents, Payload};
use super::{Job, Step};
use crate::admission::Cost;
use crate::event::{Event, EventBatch, EventKind, History, HistoryError};

/// The most events in a slice of work. Each may need a read from the disk.
const SLICE_EVENTS: usize = Cost::SMALL.keys as usize;
/// The maximum size of a fragment without its events: a header of five numbers, the watch ID and
/// the fragment flag.
const FRAGMENT_HEAD: usize = 2 + 5 * 11 + 11 + 2;

/// Ascending positions in a batch of events.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Positions(Vec<Range<usize>>);

impl Positions {
    pub(super) fn push(&mut self, more: Range<usize>) {
        match self.0.last_mut() {
            Some(last) if last.end == more.start => last.end = more.end,
            _ => self.0.push(more),
        }
    }

    /// Removes the positions from `end` on.
    pub(super) fn truncate(&mut self, end: usize) {
        self.0.truncate(self.0.partition_point(|range| range.start < end));
        if let Some(last) = self.0.last_mut() {
            last.end = last.end.min(end);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn count(&self) -> usize {
        self.0.iter().map(Range::len).sum()
    }

    fn iter_from(&self, from: usize) -> impl Iterator<Item = usize> {
        let first = self.0.partition_point(|range| range.end <= from);
        self.0[first..].iter().flat_map(move |range| range.start.max(from)..range.end)
    }
}

/// A watcher's options for encoding events.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Format {
    pub(super) prev_kv: bool,
    /// A message stays below this many bytes, unless it has a single event.
    pub(super) fragment_bytes: usize,
}

/// The events of a response that is not encoded yet.
#[derive(Debug)]
pub struct Selection {
    batch: Arc<EventBatch>,
    positions: Positions,
    format: Format,
    /// The number of events.
    pub count: usize,
    /// An estimate of the response's bytes.
    pub size: usize,
    /// Whether the events are held in memory that belongs to a [`Scan`](super::Scan).
    pub is_scanned: bool,
}

impl Selection {
    /// Returns the oldest revision at which previous values are read, or `None` if the watcher
    /// wants none.
    pub fn previous_revision(&self) -> Option<i64> {
        let first = self.positions.iter_from(0).next().filter(|_| self.format.prev_kv)?;
        Some(self.batch.events()[first].revision.main - 1)
    }
}

/// Encodes a [`Selection`] in slices.
#[derive(Debug)]
pub struct Encoder {
    selection: Arc<Selection>,
    /// The position of the next event in the batch.
    next: usize,
    bytes: usize,
    fragments: Vec<EncodedEvents>,
    /// The unfinished fragment: its chunks, its number of events and its length.
    chunks: Vec<Bytes>,
    count: usize,
    length: usize,
}

impl Encoder {
    pub fn new(selection: Arc<Selection>) -> Self {
        let (fragments, chunks) = Default::default();
        Encoder { selection, next: 0, bytes: 0, fragments, chunks, count: 0, length: 0 }
    }

    /// Returns the events of each fragment. Call this after [`Step::Done`]. Most responses have a
    /// single fragment.
    pub fn finish(mut self) -> Vec<EncodedEvents> {
        self.end_fragment();
        self.fragments
    }

    /// Encodes `events` as one chunk. Events are gathered first, so that a chunk is allocated once
    /// and has no unused capacity.
    fn end_chunk(&mut self, events: &mut Vec<mvccpb::Event>) {
        if !events.is_empty() {
            let mut chunk = Vec::with_capacity(message::encoded_len_repeated(EVENTS, events));
            message::encode_repeated(EVENTS, events, &mut chunk);
            self.chunks.push(chunk.into());
            events.clear();
        }
    }

    fn end_fragment(&mut self) {
        self.fragments.push(EncodedEvents::new(self.count, std::mem::take(&mut self.chunks)));
        (self.count, self.length) = (0, 0);
    }
}

impl Job for Encoder {
    fn step(&mut self, history: &dyn History, bytes_max: usize) -> Result<Step, HistoryError> {
        let selection = self.selection.clone();
        let Format { prev_kv, fragment_bytes } = selection.format;
        let (mut events, mut step) = (Vec::new(), Step::Done);
        for (done, at) in selection.positions.iter_from(self.next).enumerate() {
            let event = on_the_wire(&selection.batch.events()[at], prev_kv, history)?;
            let length = message::encoded_len(EVENTS, &event);
            if done == SLICE_EVENTS || self.bytes + length > bytes_max {
                step = Step::Needs(self.bytes + length);
                break;
            }
            self.next = at + 1;
            if self.count > 0 && FRAGMENT_HEAD + self.length + length >= fragment_bytes {
                self.end_chunk(&mut events);
                self.end_fragment();
            }
            events.push(event);
            self.count += 1;
            self.length += length;
            self.bytes += length;
        }
        self.end_chunk(&mut events);
        Ok(step)
    }

    fn bytes(&self) -> usize {
        self.bytes
    }
}

fn on_the_wire(
    event: &Event,
    prev_kv: bool,
    history: &dyn History,
) -> Result<mvccpb::Event, HistoryError> {
    let (kind, has_previous) = match event.kind {
        EventKind::Put { creation } => (EventType::Put, !creation),
        EventKind::Delete => (EventType::Delete, true),
    };
    let prev_kv = match prev_kv && has_previous {
        true => history.value_at(&event.key, event.revision.main - 1)?,
        false => None,
    };
    Ok(mvccpb::Event { r#type: kind as i32, kv: Some(event.kv.clone()), prev_kv })
}

/// Builds the payloads for the watchers of a revision, or of a scan.
pub(super) struct Payloads<'a> {
    batch: &'a Arc<EventBatch>,
    is_scanned: bool,
    /// The last payload in each format. Watchers of the same keys are mostly adjacent, and share
    /// it.
    last: Vec<(Format, Positions, Payload)>,
    /// How many more events may be encoded inline, not counting the first of each payload.
    events_left: usize,
}

impl<'a> Payloads<'a> {
    pub(super) fn new(batch: &'a Arc<EventBatch>, is_scanned: bool) -> Self {
        Payloads { batch, is_scanned, last: Vec::new(), events_left: SLICE_EVENTS }
    }

    /// Returns the payload that an earlier watcher got for the same events, if any.
    pub(super) fn known(&self, positions: &Positions, format: Format) -> Option<Payload> {
        let known = self.last.iter().find(|last| last.0 == format && last.1 == *positions);
        known.map(|(.., payload)| payload.clone())
    }

    pub(super) fn select(&self, positions: Positions, format: Format) -> Selection {
        let count = positions.count();
        let bytes = match count > SLICE_EVENTS {
            true => self.batch.bytes(),
            false => positions.iter_from(0).map(|at| self.batch.events()[at].size()).sum(),
        };
        let size = if format.prev_kv { 2 * bytes } else { bytes };
        let (batch, is_scanned) = (self.batch.clone(), self.is_scanned);
        Selection { batch, positions, format, count, size, is_scanned }
    }

    /// Builds the payload for `selection`. A small payload is encoded at once if `history` has its
    /// previous values in memory.
    pub(super) fn make(&mut self, selection: Selection, history: &dyn History) -> Payload {
        let selection = Arc::new(selection);
        let payload = match self.encode(&selection, history) {
            Some(events) => Payload::Encoded(events),
            None => Payload::Unencoded(detached(&selection)),
        };
        self.last.retain(|last| last.0 != selection.format);
        self.last.push((selection.format, selection.positions.clone(), payload.clone()));
        payload
    }

    fn encode(
        &mut self,
        selection: &Arc<Selection>,
        history: &dyn History,
    ) -> Option<EncodedEvents> {
        // This limit is below the fragment size, so the result is a single fragment.
        let bytes_max = Cost::SMALL.bytes as usize;
        if selection.size > bytes_max {
            return None;
        }
        self.events_left = self.events_left.checked_sub(selection.count - 1)?;
        let mut encoder = Encoder::new(selection.clone());
        // An engine error is ignored here. The thread that encodes the selection later reports it.
        match encoder.step(history, bytes_max).ok()? {
            Step::Done => encoder.finish().pop(),
            Step::Needs(_) => None,
        }
    }
}

/// Copies the selected events out of their batch, so that they do not keep the rest of it in
/// memory. A selection that already accounts for the batch's memory is returned unchanged.
fn detached(selection: &Arc<Selection>) -> Arc<Selection> {
    let Selection { format, count, size, is_scanned, .. } = **selection;
    if is_scanned || count > SLICE_EVENTS {
        return selection.clone();
    }
    let events = selection.positions.iter_from(0).map(|at| selection.batch.events()[at].clone());
    let batch = EventBatch::new(events.collect());
    let mut positions = Positions::default();
    positions.push(0..count);
    Arc::new(Selection { batch, positions, format, count, size, is_scanned })
}
