//! Watches: all watchers of a member, and the responses that each watcher gets.
//!
//! **Guarantee.** A watcher is sent every change of its keys from its first revision on: in order of revision, each
//! once, none left out. All changes of a revision are in the same response, or in fragments of it that follow one
//! another. A progress notice of revision R comes after every change up to R. A watch ends with a cancel, and no change
//! follows the cancel. It is cancelled on request, or because the history that it still needed was compacted.
//!
//! A synced watcher gets a response for each revision, as from etcd. Programs rely on that: some read only the first
//! event of a response, and some take the revision in its header for that of the event. But a response costs more than
//! an event. So watchers of a stream that are sent the same share a response until it reaches the connection.
//!
//! A watcher is *synced* when it misses nothing below the hub's revision. It gets changes as they are applied, found
//! through an index of keys and ranges. All other watchers are *unsynced* and read history:
//!
//! ```text
//!              start <= current                       caught up
//!   create ───────────────────────► ready ◄──────┐ ─────────────► synced
//!      │                              │          │ room            │
//!      │ start 0 or in the future     ▼ no room  │                 │ no room for an event
//!      └───────────► synced         blocked ─────┘ ◄───────────────┘
//! ```
//!
//! A stream has room for a fixed number of responses, and of bytes, in flight. A change that finds no room is not kept.
//! Its watcher remembers the revision from which it must read history. So a slow client costs no more memory than its
//! responses in flight.
//!
//! **Invariant.** An unsynced watcher was sent everything below its `next`, a synced watcher everything up to the hub's
//! revision. Responses of a stream leave in the order in which they were decided, whatever their kind.

mod catch_up;
mod index;
mod progress;
mod requests;
mod response;
#[cfg(test)]
mod tests;
mod watcher_group;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use fastrand::Rng;
use quorate_proto::etcdserverpb::WatchResponse;
use rustc_hash::FxHashMap;

use self::index::{Index, Keys, Slot};
use self::response::{Changes, compacted_response, fragments};
pub use self::response::{EncodedEvents, Response};
use self::watcher_group::StreamGroup;
use super::event::{Event, EventKind, History, HistoryError};
use super::header::header;
use super::types::Uptime;

/// The id in a refusal and in the answer to a progress request.
const NO_WATCH: i64 = -1;
/// Shortest interval of periodic progress notices, in milliseconds.
const PROGRESS_INTERVAL_MIN_MS: u64 = 100;
/// The bytes that are added to the largest request size before a response is split.
const FRAGMENT_OVERHEAD: usize = 512 * 1024;

/// A gRPC stream of watchers. The caller assigns the IDs and uses each once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct StreamId(pub u64);

/// Why a watch is refused by access control, in the words that the client is sent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CancelReason(pub String);

/// Settings of a [`Hub`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HubOptions {
    /// Interval of periodic progress notices in milliseconds, to which each stream adds up to a
    /// tenth by chance; one below 100 is taken as 100 (`watch-progress-notify-interval`).
    pub progress_interval_ms: u64,
    /// The greatest client request in bytes (`max-request-bytes`): a response of 512 KiB more is
    /// split for a watcher that asked for fragments, and ends a catch-up batch for any.
    pub max_request_bytes: usize,
    /// Responses in flight per stream before its watchers become unsynced. At least 1.
    pub stream_capacity: usize,
    /// Bytes of events in flight per stream, above which the stream has no room either. This bounds the memory
    /// that a slow client can tie up. At least 1.
    pub stream_bytes: usize,
}

impl Default for HubOptions {
    fn default() -> Self {
        HubOptions {
            progress_interval_ms: 10 * 60 * 1000,
            max_request_bytes: 1536 * 1024,
            stream_capacity: 128,
            stream_bytes: 16 * 1024 * 1024,
        }
    }
}

/// The state and the work of the hub, for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct HubStats {
    pub streams: usize,
    pub watchers: usize,
    /// Unsynced watchers: those that read history, whether or not their stream has room.
    pub slow_watchers: usize,
    /// Events put into responses since the start.
    pub events_sent: u64,
    /// Events in responses that are in flight.
    pub pending_events: u64,
}

/// All watchers of one member.
///
/// The history handed to a method is the store's newest published view: at least as new as the changes that the hub has
/// got, and possibly newer.
#[derive(Debug)]
pub struct Hub {
    options: HubOptions,
    random: Rng,
    /// Changes up to here were given to [`Hub::events`], or are covered by [`Hub::restored`].
    revision: i64,
    streams: FxHashMap<StreamId, Stream>,
    watchers: Vec<Option<Watcher>>,
    free: Vec<Slot>,
    synced: Index,
    /// Unsynced watchers whose stream may have room, by the next revision they need.
    ready: BTreeSet<(i64, Slot)>,
    /// The place in `ready` where the next round begins. It goes up and then starts over. So a watcher that is far
    /// behind holds up no other watcher, and is never passed over.
    cursor: i64,
    /// Unsynced watchers whose stream has no room, likewise.
    blocked: BTreeSet<(i64, Slot)>,
    /// Orders blocked watchers: the first to block is served first.
    turns: u64,
    timers: BTreeSet<(Uptime, StreamId)>,
    /// Responses that were not drained yet.
    out: Vec<(StreamId, Response)>,
    /// Watchers touched by the revision at hand; empty between calls.
    touched: Vec<StreamGroup>,
    events_sent: u64,
    pending_events: u64,
}

#[derive(Debug)]
struct Stream {
    watchers: BTreeMap<i64, Slot>,
    /// The IDs of watchers that a compaction has cancelled. As in etcd, an ID is taken until the client cancels its
    /// watcher too.
    compacted: BTreeSet<i64>,
    next_id: i64,
    /// Responses that were not delivered yet, oldest first.
    in_flight: VecDeque<InFlight>,
    bytes_in_flight: usize,
    /// Where the last response was put into the hub's `out`. It may have left since.
    last_out: usize,
    blocked: BTreeSet<(u64, Slot)>,
    /// Watchers that asked for progress notices.
    notified: usize,
    interval_ms: u64,
    opened: Uptime,
    timer: Option<Uptime>,
}

/// A response on its way.
#[derive(Clone, Copy, Debug)]
struct InFlight {
    events: usize,
    bytes: usize,
}

impl Stream {
    /// Whether a new watcher cannot have this ID.
    fn is_taken(&self, id: i64) -> bool {
        self.watchers.contains_key(&id) || self.compacted.contains(&id)
    }

    /// How many more responses may be sent.
    fn room(&self, options: &HubOptions) -> usize {
        match self.bytes_in_flight < options.stream_bytes {
            true => options.stream_capacity.saturating_sub(self.in_flight.len()),
            false => 0,
        }
    }

    /// Counts what was added to the last response.
    fn count(&mut self, events: usize, bytes: usize) {
        let last = self.in_flight.back_mut().expect("it is on its way");
        last.events += events;
        last.bytes += bytes;
        self.bytes_in_flight += bytes;
    }
}

#[derive(Debug)]
struct Watcher {
    stream: StreamId,
    id: i64,
    keys: Keys,
    /// The requested start revision; 0 for "from now on".
    start: i64,
    /// While unsynced, everything below was sent. While synced, changes below are not for this
    /// watcher.
    next: i64,
    state: State,
    put: bool,
    delete: bool,
    prev_kv: bool,
    fragment: bool,
    progress_notify: bool,
    /// Whether no event was sent since the last progress tick. Only kept with `progress_notify`.
    quiet: bool,
    /// The matching changes for this watcher; empty between calls.
    matched: Vec<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Synced,
    Ready,
    /// The watcher is in its stream's `blocked`, under this turn.
    Blocked(u64),
}

impl Watcher {
    fn wants(&self, event: &Event) -> bool {
        event.revision.main >= self.next
            && match event.kind {
                EventKind::Put { .. } => self.put,
                EventKind::Delete => self.delete,
            }
    }
}

impl Hub {
    /// A hub without streams, at the store's current `revision`. `seed` decides the jitter of progress notices and the
    /// layout of the tables.
    ///
    /// # Panics
    /// If the options leave a stream no room.
    pub fn new(options: HubOptions, revision: i64, seed: u64) -> Self {
        assert!(options.stream_capacity > 0, "a stream has room for at least one response");
        assert!(options.stream_bytes > 0, "a stream has room for at least one byte");
        let mut random = Rng::with_seed(seed);
        Hub {
            options,
            revision,
            streams: FxHashMap::default(),
            watchers: Vec::new(),
            free: Vec::new(),
            synced: Index::new(&mut random),
            ready: BTreeSet::new(),
            cursor: i64::MIN,
            blocked: BTreeSet::new(),
            turns: 0,
            timers: BTreeSet::new(),
            out: Vec::new(),
            touched: Vec::new(),
            events_sent: 0,
            pending_events: 0,
            random,
        }
    }

    /// A client opened a stream.
    ///
    /// # Panics
    /// If the id was used before and not closed.
    pub fn open(&mut self, stream: StreamId, now: Uptime) {
        let interval_ms = self.options.progress_interval_ms.max(PROGRESS_INTERVAL_MIN_MS);
        let interval_ms = interval_ms.saturating_add(self.random.u64(..=interval_ms / 10));
        let opened = self.streams.insert(
            stream,
            Stream {
                watchers: BTreeMap::new(),
                compacted: BTreeSet::new(),
                next_id: 0,
                in_flight: VecDeque::new(),
                bytes_in_flight: 0,
                last_out: 0,
                blocked: BTreeSet::new(),
                notified: 0,
                interval_ms,
                opened: now,
                timer: None,
            },
        );
        assert!(opened.is_none(), "stream {} is opened once", stream.0);
    }

    /// A stream ended, on either side. Its watchers are gone without a response, and so are its undrained responses.
    pub fn close(&mut self, stream: StreamId) {
        let Some(ended) = self.streams.get(&stream) else { return };
        let ids: Vec<i64> = ended.watchers.keys().copied().collect();
        for id in ids {
            self.remove(stream, id);
        }
        let ended = self.streams.remove(&stream).expect("just seen");
        self.pending_events -= ended.in_flight.iter().map(|r| r.events as u64).sum::<u64>();
        if let Some(at) = ended.timer {
            self.timers.remove(&(at, stream));
        }
        self.out.retain(|(to, _)| *to != stream);
    }

    /// Whether a stream has room for a response, so that its next request should be read. Answers to requests are sent
    /// even without room, so this check is what holds up a client that sends requests and reads no answers.
    pub fn has_capacity(&self, stream: StreamId) -> bool {
        self.streams.get(&stream).is_some_and(|s| s.room(&self.options) > 0)
    }

    /// Takes a watcher out of every table. Answers whether the watcher existed.
    fn remove(&mut self, stream: StreamId, id: i64) -> bool {
        let Some(from) = self.streams.get_mut(&stream) else { return false };
        let Some(slot) = from.watchers.remove(&id) else { return false };
        let watcher = self.watchers[slot as usize].take().expect("a stream's slot is in use");
        self.free.push(slot);
        match watcher.state {
            State::Synced => self.synced.remove(&watcher.keys, (watcher.stream, slot)),
            State::Ready => drop(self.ready.remove(&(watcher.next, slot))),
            State::Blocked(turn) => {
                from.blocked.remove(&(turn, slot));
                self.blocked.remove(&(watcher.next, slot));
            }
        }
        if watcher.progress_notify {
            from.notified -= 1;
            if from.notified == 0
                && let Some(at) = from.timer.take()
            {
                self.timers.remove(&(at, stream));
            }
        }
        true
    }

    /// Takes the changes that were just applied. They belong to whole main revisions, in order, all above the revisions
    /// of earlier calls. `revision` is the store's current revision after them.
    ///
    /// # Errors
    /// The error of reading a previous value. The hub is unusable afterwards, and the member stops.
    /// # Panics
    /// If the revisions are out of order.
    pub fn events(
        &mut self,
        revision: i64,
        events: &[Event],
        history: &dyn History,
    ) -> Result<(), HistoryError> {
        assert!(events.is_sorted_by(|a, b| a.revision < b.revision), "changes come in order");
        for changes in events.chunk_by(|a, b| a.revision.main == b.revision.main) {
            let main = changes[0].revision.main;
            assert!(self.revision < main && main <= revision, "each revision is told of once");
            self.publish(main, changes, history)?;
            self.revision = main;
        }
        assert!(self.revision <= revision, "the revision does not go back");
        self.revision = revision;
        Ok(())
    }

    /// Sends the changes of one revision to the synced watchers.
    fn publish(
        &mut self,
        main: i64,
        events: &[Event],
        history: &dyn History,
    ) -> Result<(), HistoryError> {
        let mut touched = std::mem::take(&mut self.touched);
        for (at, event) in events.iter().enumerate() {
            let watchers = &mut self.watchers;
            self.synced.watcher_groups(&event.key, &mut |watcher_group| {
                for group in watcher_group.groups(watchers, main) {
                    let first =
                        watchers[group.first as usize].as_mut().expect("an indexed slot is in use");
                    if first.wants(event) {
                        if first.matched.is_empty() {
                            touched.push(group.clone());
                        }
                        first.matched.push(at as u32);
                    }
                }
            });
        }
        let mut changes = Changes::new(events);
        for group in touched.drain(..) {
            if self.tell(group.first, main, &mut changes, history)? {
                self.tell_others(&group);
                continue;
            }
            for slot in group.slots() {
                let watcher = self.watchers[slot as usize].as_mut().expect("touched just now");
                watcher.matched.clear();
                watcher.next = main;
                self.synced.remove(&watcher.keys, (watcher.stream, slot));
                self.block(slot);
            }
        }
        self.touched = touched;
        Ok(())
    }

    /// Adds the other watchers of a group to the response that its first watcher has just got.
    fn tell_others(&mut self, group: &StreamGroup) {
        let Some(others) = &group.others else { return };
        let first = self.watchers[group.first as usize].as_ref().expect("told just now");
        let stream = self.streams.get_mut(&first.stream).expect("a watcher's stream is open");
        let (_, last) = &mut self.out[stream.last_out];
        last.others.extend(&others.ids);
        let events = others.ids.len() * last.events.count();
        stream.count(events, size_of_val(&others.ids[..]));
        self.events_sent += events as u64;
        self.pending_events += events as u64;
        if first.progress_notify {
            for slot in &others.slots {
                self.watchers[*slot as usize].as_mut().expect("an indexed slot is in use").quiet =
                    false;
            }
        }
    }

    /// Sends a watcher its matching changes, which are of revision `main`. Answers whether there was room for them.
    fn tell(
        &mut self,
        slot: Slot,
        main: i64,
        changes: &mut Changes,
        history: &dyn History,
    ) -> Result<bool, HistoryError> {
        let watcher = self.watchers[slot as usize].as_ref().expect("touched just now");
        let stream = watcher.stream;
        // Nothing is read and encoded for a stream without room.
        if !changes.are_encoded(&watcher.matched, watcher.prev_kv) && !self.has_capacity(stream) {
            return Ok(false);
        }
        let watcher = self.watchers[slot as usize].as_mut().expect("touched just now");
        let events = changes.encoded(&mut watcher.matched, watcher.prev_kv, history)?;
        if self.share(slot, events) {
            return Ok(true);
        }
        let has_capacity = self.has_capacity(stream);
        if has_capacity {
            self.respond(slot, main, events);
        }
        Ok(has_capacity)
    }

    /// Adds a watcher to the last response of its stream, if this response can carry the events to the watcher too.
    /// Answers whether it can.
    fn share(&mut self, slot: Slot, events: &EncodedEvents) -> bool {
        let watcher = self.watchers[slot as usize].as_mut().expect("sent to a watcher in use");
        let stream = self.streams.get_mut(&watcher.stream).expect("a watcher's stream is open");
        let Some((to, last)) = self.out.get_mut(stream.last_out) else { return false };
        // The watcher may want a large response in fragments.
        if *to != watcher.stream || watcher.fragment || !last.events.is(events) {
            return false;
        }
        watcher.quiet = false;
        last.others.push_back(watcher.id);
        stream.count(events.count(), size_of::<i64>());
        self.events_sent += events.count() as u64;
        self.pending_events += events.count() as u64;
        true
    }

    /// Sends a watcher these events. `revision` is that of the header.
    fn send(&mut self, slot: Slot, revision: i64, events: &EncodedEvents) {
        if !self.share(slot, events) {
            self.respond(slot, revision, events);
        }
    }

    /// Sends a watcher these events in a response that no other watcher has yet.
    fn respond(&mut self, slot: Slot, revision: i64, events: &EncodedEvents) {
        let watcher = self.watchers[slot as usize].as_mut().expect("sent to a watcher in use");
        watcher.quiet = false;
        let (stream, watch_id, fragment) = (watcher.stream, watcher.id, watcher.fragment);
        let head = WatchResponse { header: header(revision), watch_id, ..Default::default() };
        let response = Response { head, events: events.clone(), others: VecDeque::new() };
        if fragment {
            for part in fragments(response, self.response_bytes()) {
                self.push(stream, part);
            }
        } else {
            self.push(stream, response);
        }
    }

    fn response_bytes(&self) -> usize {
        self.options.max_request_bytes.saturating_add(FRAGMENT_OVERHEAD)
    }

    fn push(&mut self, stream: StreamId, response: impl Into<Response>) {
        let response = response.into();
        let to = self.streams.get_mut(&stream).expect("responses go to open streams");
        to.in_flight.push_back(InFlight { events: 0, bytes: 0 });
        to.last_out = self.out.len();
        to.count(response.events.count(), response.size());
        self.events_sent += response.events.count() as u64;
        self.pending_events += response.events.count() as u64;
        self.out.push((stream, response));
    }

    /// The responses decided since the last call, in order. The shell sends each stream its own in
    /// this order, and tells when they have left by [`Hub::delivered`].
    pub fn drain(&mut self) -> impl Iterator<Item = (StreamId, Response)> + '_ {
        self.out.drain(..)
    }

    /// `count` more responses of a stream have been handed to its connection, oldest first. Its
    /// watchers that waited for room can catch up: see [`Hub::has_backlog`].
    ///
    /// # Panics
    /// If more are delivered than were in flight.
    pub fn delivered(&mut self, stream: StreamId, count: usize) {
        let Some(from) = self.streams.get_mut(&stream) else { return };
        for _ in 0..count {
            let gone = from.in_flight.pop_front().expect("delivered what was in flight");
            self.pending_events -= gone.events as u64;
            from.bytes_in_flight -= gone.bytes;
        }
        self.unblock(stream);
    }

    fn block(&mut self, slot: Slot) {
        let watcher = self.watchers[slot as usize].as_mut().expect("blocked while in use");
        self.turns += 1;
        watcher.state = State::Blocked(self.turns);
        self.blocked.insert((watcher.next, slot));
        let stream = self.streams.get_mut(&watcher.stream).expect("a watcher's stream is open");
        stream.blocked.insert((self.turns, slot));
    }

    /// Lets as many watchers of a stream catch up as it has room for responses.
    fn unblock(&mut self, stream: StreamId) {
        let Some(from) = self.streams.get_mut(&stream) else { return };
        for _ in 0..from.room(&self.options) {
            let Some((_, slot)) = from.blocked.pop_first() else { return };
            let watcher = self.watchers[slot as usize].as_mut().expect("a blocked slot is in use");
            watcher.state = State::Ready;
            self.blocked.remove(&(watcher.next, slot));
            self.ready.insert((watcher.next, slot));
        }
    }

    /// History below `revision` is gone. Unsynced watchers that still needed some of it are cancelled. Synced watchers
    /// have had all of it.
    pub fn compacted(&mut self, revision: i64) {
        let below = ..(revision, 0);
        let lost = self.ready.range(below).chain(self.blocked.range(below));
        let lost: Vec<Slot> = lost.map(|(_, slot)| *slot).collect();
        for slot in lost {
            let watcher =
                self.watchers[slot as usize].as_ref().expect("an unsynced slot is in use");
            let (stream, id) = (watcher.stream, watcher.id);
            self.remove(stream, id);
            self.cancel_compacted(stream, id, revision);
            self.unblock(stream);
        }
    }

    /// Tells a client that its watcher needs history from before `revision`, which is gone.
    fn cancel_compacted(&mut self, stream: StreamId, id: i64, revision: i64) {
        let to = self.streams.get_mut(&stream).expect("a watcher's stream is open");
        to.compacted.insert(id);
        self.push(stream, compacted_response(id, revision));
    }

    /// The store was replaced by a snapshot whose current revision is `revision`. The hub did not get the changes in
    /// between. So every watcher reads them from history, from its own next revision on.
    pub fn restored(&mut self, revision: i64) {
        let told = self.revision;
        self.synced.clear();
        for (slot, watcher) in self.watchers.iter_mut().enumerate() {
            if let Some(watcher) = watcher
                && watcher.state == State::Synced
            {
                watcher.next = watcher.next.max(told + 1);
                watcher.state = State::Ready;
                self.ready.insert((watcher.next, slot as Slot));
            }
        }
        self.revision = revision;
    }

    /// The revision up to which the hub has got all changes.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Numbers for metrics.
    pub fn stats(&self) -> HubStats {
        HubStats {
            streams: self.streams.len(),
            watchers: self.watchers.len() - self.free.len(),
            slow_watchers: self.ready.len() + self.blocked.len(),
            events_sent: self.events_sent,
            pending_events: self.pending_events,
        }
    }
}
