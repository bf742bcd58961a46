//! Flow control: the responses that each stream has in flight, and the watchers that wait for
//! capacity.

use super::index::Slot;
use super::{Hub, Payload, Response, State, StreamId};
use crate::admission::Cost;

/// The bytes that a stream may always have in flight, however much memory other streams hold.
pub const WINDOW_MIN: usize = Cost::SMALL.bytes as usize;
/// The bytes that a stream may have in flight when memory is plentiful.
pub(super) const WINDOW_MAX: usize = 16 << 20;
/// The approximate memory of a queued response without its events.
const RESPONSE_BYTES: usize = 384;

/// Returns the bytes that a stream may have in flight while `spare` bytes are free. The window is
/// only a fraction of them, so stalled streams leave room for streams that are being read.
pub fn window(spare: usize) -> usize {
    (spare / 4).clamp(WINDOW_MIN, WINDOW_MAX)
}

/// The accounting for a response in flight.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct InFlight {
    events: usize,
    payload: usize,
    overhead: usize,
}

impl Hub {
    /// Sets the bytes that further responses of all streams may take.
    pub fn set_spare(&mut self, bytes: usize) {
        self.spare = bytes;
    }

    /// The bytes that the hub holds apart from the payloads of responses.
    pub fn overhead(&self) -> usize {
        self.overhead + self.tail.bytes
    }

    pub(super) fn window(&self) -> usize {
        window(self.spare).min(self.options.stream_bytes)
    }

    /// How many more responses a stream may be sent.
    fn room(&self, stream: StreamId) -> usize {
        let open = self.streams.get(&stream).filter(|of| of.bytes_in_flight < self.window());
        open.map_or(0, |of| self.options.stream_capacity.saturating_sub(of.in_flight.len()))
    }

    /// How many watchers of a stream may join a scan.
    pub(super) fn room_for_scan(&self, stream: StreamId) -> usize {
        let is_free = self.streams.get(&stream).is_some_and(|of| of.large_scan.is_none());
        if is_free { self.room(stream) } else { 0 }
    }

    /// Whether a stream has capacity for a response, so that its next request should be read.
    /// Responses to requests are sent even without capacity, so this check is the backpressure on a
    /// client that sends requests and reads no responses.
    pub fn has_capacity(&self, stream: StreamId) -> bool {
        self.room(stream) > 0
    }

    pub(super) fn push(&mut self, stream: StreamId, response: impl Into<Response<Payload>>) {
        let response = response.into();
        let to = self.streams.get_mut(&stream).expect("responses go to open streams");
        let payload = response.events.size();
        to.in_flight.push_back(InFlight { payload, ..Default::default() });
        to.bytes_in_flight += payload;
        to.last_out = self.out.len();
        self.count(stream, response.events.count(), RESPONSE_BYTES);
        self.out.push((stream, response));
    }

    /// Adds watchers to the last response of a stream, which was not drained yet.
    pub(super) fn add_recipients(&mut self, stream: StreamId, ids: &[i64]) {
        let (_, last) = &mut self.out[self.streams[&stream].last_out];
        last.others.extend(ids);
        let events = ids.len() * last.events.count();
        self.count(stream, events, size_of_val(ids));
    }

    /// Accounts for events and overhead added to the last response of a stream.
    fn count(&mut self, stream: StreamId, events: usize, overhead: usize) {
        let to = self.streams.get_mut(&stream).expect("responses go to open streams");
        let last = to.in_flight.back_mut().expect("it is on its way");
        last.events += events;
        last.overhead += overhead;
        to.bytes_in_flight += overhead;
        self.overhead += overhead;
        self.spare = self.spare.saturating_sub(overhead);
        self.events_sent += events as u64;
        self.pending_events += events as u64;
    }

    /// Returns the responses queued since the last call, in order. The caller sends each stream its
    /// responses in this order, and reports them with [`Hub::delivered`] once they are sent.
    pub fn drain(&mut self) -> impl Iterator<Item = (StreamId, Response<Payload>)> + '_ {
        self.out.drain(..)
    }

    /// Reports that `count` more responses of a stream have been handed to its connection, oldest
    /// first. Its watchers that waited for capacity can then catch up: see [`Hub::has_backlog`].
    ///
    /// # Panics
    /// If more are delivered than were in flight.
    pub fn delivered(&mut self, stream: StreamId, count: usize) {
        let Some(from) = self.streams.get_mut(&stream) else { return };
        for gone in from.in_flight.drain(..count) {
            self.pending_events -= gone.events as u64;
            self.overhead -= gone.overhead;
            from.bytes_in_flight -= gone.payload + gone.overhead;
        }
        if from.in_flight.is_empty() {
            from.in_flight.shrink_to(64);
        }
        self.unblock(stream);
    }

    /// Returns a stream whose watchers have begun to wait for capacity, or still wait after a
    /// delivery. Only such a stream's deliveries must be reported at once. Other streams'
    /// deliveries can wait until just before the next call to the hub.
    pub fn pop_starved(&mut self) -> Option<StreamId> {
        self.starved.pop_first()
    }

    pub(super) fn block(&mut self, slot: Slot) {
        let watcher = self.watchers[slot as usize].as_mut().expect("blocked while in use");
        self.turns += 1;
        watcher.state = State::Blocked(self.turns);
        self.blocked.insert((watcher.next, slot));
        self.starved.insert(watcher.stream);
        let stream = self.streams.get_mut(&watcher.stream).expect("a watcher's stream is open");
        stream.blocked.insert((self.turns, slot));
    }

    /// Unblocks as many watchers of a stream as it has capacity for responses.
    pub(super) fn unblock(&mut self, stream: StreamId) {
        let room = self.room_for_scan(stream);
        let Some(from) = self.streams.get_mut(&stream) else { return };
        for _ in 0..room {
            let Some((_, slot)) = from.blocked.pop_first() else { return };
            let watcher = self.watchers[slot as usize].as_mut().expect("a blocked slot is in use");
            watcher.state = State::Ready;
            self.blocked.remove(&(watcher.next, slot));
            self.ready.insert((watcher.next, slot));
        }
        if !from.blocked.is_empty() {
            self.starved.insert(stream);
        }
    }
}
