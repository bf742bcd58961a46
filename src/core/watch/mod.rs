//! Watches: all watchers of a member, and the responses that each watcher gets.
//!
//! **Guarantee.** A watcher is sent every change of its keys from its first revision on: in order
//! of revision, each once, none left out. All changes of a revision are in the same response, or in
//! fragments of it that follow one another. A progress notice of revision R comes after every
//! change up to R. A watch ends with a cancel, and no change follows the cancel. It is cancelled on
//! request, because the history that it still needed was compacted, or after a pause (`pause.rs`).
//!
//! A synced watcher gets a response for each revision, as in etcd. Programs rely on that: some read
//! only the first event of a response, and some take the header's revision as the event's. But a
//! response costs more than an event, so watchers of a stream that get the same events share one
//! response until it reaches the connection.
//!
//! A watcher is *synced* when it has missed nothing up to the hub's revision. It gets changes as
//! they are applied, found through an index of keys and ranges. All other watchers are *unsynced*
//! and read history:
//!
//! ```text
//!              start <= current                       caught up
//!   create ───────────────────────► ready ◄──────┐ ─────────────► synced
//!      │                              │          │ capacity        │
//!      │ start 0 or in the future     ▼ full     │                 │ stream is full
//!      └───────────► synced         blocked ─────┘ ◄───────────────┘
//! ```
//!
//! A stream has a window of bytes in flight (`window.rs`). A change that does not fit is not
//! buffered. Instead, its watcher remembers the revision from which it must read history, so a slow
//! client costs no more memory than its window.
//!
//! The hub never reads the disk, and does no long-running work. It returns such work as a [`Job`]:
//! a [`Scan`] of history, or the [`Encoder`] of a response. That response keeps its position in its
//! stream.
//!
//! **Invariant.** An unsynced watcher has been sent everything below its `next`, and a synced
//! watcher everything up to the hub's revision. The responses of a stream are sent in the order in
//! which they were queued, whatever their kind.

mod catch_up;
mod encoder;
mod index;
mod pause;
mod progress;
mod publish;
mod requests;
mod response;
mod scan;
#[cfg(test)]
mod tests;
mod watcher_group;
mod window;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use fastrand::Rng;
use rustc_hash::FxHashMap;

pub use self::catch_up::Lag;
use self::catch_up::Tail;
use self::encoder::Positions;
pub use self::encoder::{Encoder, Selection};
use self::index::{Index, Keys, Slot};
use self::response::compacted_response;
pub use self::response::{EncodedEvents, Payload, Response};
pub use self::scan::Scan;
use self::watcher_group::StreamGroup;
use self::window::{InFlight, WINDOW_MAX};
pub use self::window::{WINDOW_MIN, window};
use super::event::{Event, EventKind, History, HistoryError};
use super::types::Uptime;

/// The watch ID in a refusal and in the response to a progress request.
const NO_WATCH: i64 = -1;
/// Shortest interval of periodic progress notices, in milliseconds.
const PROGRESS_INTERVAL_MIN_MS: u64 = 100;
/// The bytes that are added to the largest request size before a response is split.
const FRAGMENT_OVERHEAD: usize = 512 * 1024;

/// A gRPC stream of watchers. The caller assigns the IDs and uses each once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct StreamId(pub u64);

/// Why access control refuses a watch, as the message that the client is sent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CancelReason(pub String);

/// Work that may read the disk. It runs in slices, and requests memory between them.
pub trait Job {
    /// Runs one slice, after which the job holds at most `bytes_max` bytes.
    ///
    /// # Errors
    /// If the history cannot be read. The job is unusable afterwards.
    fn step(&mut self, history: &dyn History, bytes_max: usize) -> Result<Step, HistoryError>;

    /// The bytes that the job holds.
    fn bytes(&self) -> usize;
}

/// The state of a [`Job`] after a slice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    Done,
    /// The next slice can make progress if the job may hold this many bytes.
    Needs(usize),
}

/// Settings of a [`Hub`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HubOptions {
    /// Interval of periodic progress notices in milliseconds (`watch-progress-notify-interval`).
    /// Each stream adds a random jitter of up to a tenth. A value below 100 is taken as 100.
    pub progress_interval_ms: u64,
    /// The largest client request in bytes (`max-request-bytes`). This size plus 512 KiB is the
    /// point at which a response is split for a watcher that requested fragments, and at which a
    /// catch-up batch ends for any watcher.
    pub max_request_bytes: usize,
    /// Responses in flight per stream before its watchers become unsynced. At least 1.
    pub stream_capacity: usize,
    /// The most bytes of events in flight per stream; beyond this the stream has no capacity. This
    /// bounds the memory that a slow client can tie up. At least 1.
    pub stream_bytes: usize,
}

impl Default for HubOptions {
    fn default() -> Self {
        HubOptions {
            progress_interval_ms: 10 * 60 * 1000,
            max_request_bytes: 1536 * 1024,
            // One batch of the applier can have thousands of revisions. The window bounds the
            // memory.
            stream_capacity: 1 << 16,
            stream_bytes: WINDOW_MAX,
        }
    }
}

/// The state and the work of the hub, for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct HubStats {
    pub streams: usize,
    pub watchers: usize,
    /// Unsynced watchers: those that read history, whether or not their stream has capacity.
    pub slow_watchers: usize,
    /// Events put into responses since the start.
    pub events_sent: u64,
    /// Events in responses that are in flight.
    pub pending_events: u64,
}

/// All watchers of one member.
///
/// The history passed to a method is the store's newest published view: at least as new as the
/// changes that the hub has received, and possibly newer. The hub reads no changes from it, and the
/// view may refuse to read values that are not in memory.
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
    /// Unsynced watchers whose stream may have capacity, by the next revision they need.
    ready: BTreeSet<(i64, Slot)>,
    /// The revision in `ready` at which the next scan begins. It sweeps upwards and then starts
    /// over, so a watcher that is far behind blocks no other watcher, and is never starved.
    cursor: i64,
    /// Unsynced watchers whose stream has no capacity, by the next revision they need.
    blocked: BTreeSet<(i64, Slot)>,
    starved: BTreeSet<StreamId>,
    /// The number of watchers in scans.
    reading: usize,
    /// The number of paused watchers.
    paused: usize,
    /// The ID of the running scan, which must end or be set aside before the next begins.
    scanning: Option<u64>,
    tail: Tail,
    spare: usize,
    /// The bytes of responses in flight without their payloads.
    overhead: usize,
    /// A counter that numbers scans and orders blocked watchers: the first to block is served
    /// first.
    turns: u64,
    timers: BTreeSet<(Uptime, StreamId)>,
    /// Responses that were not drained yet.
    out: Vec<(StreamId, Response<Payload>)>,
    /// The watchers that match the revision being published; empty between calls.
    touched: Vec<StreamGroup>,
    events_sent: u64,
    pending_events: u64,
}

#[derive(Debug)]
struct Stream {
    watchers: BTreeMap<i64, Slot>,
    /// The IDs of watchers that a compaction has cancelled. As in etcd, an ID is taken until the
    /// client cancels its watcher too.
    compacted: BTreeSet<i64>,
    next_id: i64,
    /// Responses that were not delivered yet, oldest first.
    in_flight: VecDeque<InFlight>,
    bytes_in_flight: usize,
    /// The position of the stream's last response in the hub's `out`. That response may have been
    /// drained since.
    last_out: usize,
    blocked: BTreeSet<(u64, Slot)>,
    /// The running scan, if any, of a revision whose events did not fit into one scan step. The
    /// stream's other unsynced watchers wait for this scan, because each such scan holds memory.
    large_scan: Option<u64>,
    /// The number of watchers that requested progress notices.
    notified: usize,
    interval_ms: u64,
    opened: Uptime,
    timer: Option<Uptime>,
}

impl Stream {
    /// Whether this ID is unavailable for a new watcher.
    fn is_taken(&self, id: i64) -> bool {
        self.watchers.contains_key(&id) || self.compacted.contains(&id)
    }
}

#[derive(Debug)]
struct Watcher {
    stream: StreamId,
    id: i64,
    keys: Keys,
    /// The requested start revision; 0 for "from now on".
    start: i64,
    /// For an unsynced watcher, everything below this revision has been sent. A synced watcher
    /// ignores changes below it.
    next: i64,
    state: State,
    filter: Filter,
    prev_kv: bool,
    fragment: bool,
    progress_notify: bool,
    /// Whether no event was sent since the last progress tick. Only kept with `progress_notify`.
    quiet: bool,
    /// The matching changes for this watcher; empty between calls.
    matched: Positions,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Synced,
    Ready,
    /// The watcher is in the scan with this number.
    Reading(u64),
    /// The watcher is in its stream's `blocked` set, with this turn number.
    Blocked(u64),
    /// The watcher is in no table, and is sent nothing.
    Paused {
        keeps_history: bool,
    },
}

/// The kinds of changes that a watcher wants.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Filter {
    put: bool,
    delete: bool,
}

impl Filter {
    fn admits(self, event: &Event) -> bool {
        match event.kind {
            EventKind::Put { .. } => self.put,
            EventKind::Delete => self.delete,
        }
    }
}

impl Hub {
    /// A hub without streams, at the store's current `revision`. `seed` decides the jitter of
    /// progress notices and the layout of the tables.
    ///
    /// # Panics
    /// If the options leave a stream no capacity.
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
            starved: BTreeSet::new(),
            reading: 0,
            paused: 0,
            scanning: None,
            tail: Tail::after(revision),
            spare: usize::MAX,
            overhead: 0,
            turns: 0,
            timers: BTreeSet::new(),
            out: Vec::new(),
            touched: Vec::new(),
            events_sent: 0,
            pending_events: 0,
            random,
        }
    }

    /// Registers a stream that a client has opened.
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
                large_scan: None,
                notified: 0,
                interval_ms,
                opened: now,
                timer: None,
            },
        );
        assert!(opened.is_none(), "stream {} is opened once", stream.0);
    }

    /// Removes a stream that either side has closed. Its watchers are dropped without a response,
    /// and so are its undrained responses.
    pub fn close(&mut self, stream: StreamId) {
        let Some(ended) = self.streams.get(&stream) else { return };
        let ids: Vec<i64> = ended.watchers.keys().copied().collect();
        for id in ids {
            self.remove(stream, id);
        }
        self.delivered(stream, self.streams[&stream].in_flight.len());
        let ended = self.streams.remove(&stream).expect("just seen");
        if let Some(at) = ended.timer {
            self.timers.remove(&(at, stream));
        }
        self.out.retain(|(to, _)| *to != stream);
    }

    fn watcher(&self, slot: Slot) -> &Watcher {
        self.watchers[slot as usize].as_ref().expect("a listed slot is in use")
    }

    fn watcher_mut(&mut self, slot: Slot) -> &mut Watcher {
        self.watchers[slot as usize].as_mut().expect("a listed slot is in use")
    }

    /// Takes a watcher out of every table. Returns whether the watcher existed.
    fn remove(&mut self, stream: StreamId, id: i64) -> bool {
        let Some(from) = self.streams.get_mut(&stream) else { return false };
        let Some(slot) = from.watchers.remove(&id) else { return false };
        self.unlist(slot);
        let watcher = self.watchers[slot as usize].take().expect("a stream's slot is in use");
        self.free.push(slot);
        if watcher.progress_notify {
            let from = self.streams.get_mut(&stream).expect("just seen");
            from.notified -= 1;
            if from.notified == 0
                && let Some(at) = from.timer.take()
            {
                self.timers.remove(&(at, stream));
            }
        }
        true
    }

    /// Removes a watcher from the table for its current state. The caller then gives it another
    /// state, or drops it.
    fn unlist(&mut self, slot: Slot) {
        let watcher = self.watchers[slot as usize].as_ref().expect("a listed slot is in use");
        match watcher.state {
            State::Synced => self.synced.remove(&watcher.keys, (watcher.stream, slot)),
            State::Ready => drop(self.ready.remove(&(watcher.next, slot))),
            State::Reading(_) => self.reading -= 1,
            State::Blocked(turn) => {
                let from = self.streams.get_mut(&watcher.stream).expect("its stream is open");
                from.blocked.remove(&(turn, slot));
                self.blocked.remove(&(watcher.next, slot));
            }
            State::Paused { .. } => self.paused -= 1,
        }
    }

    fn response_bytes(&self) -> usize {
        self.options.max_request_bytes.saturating_add(FRAGMENT_OVERHEAD)
    }

    /// Reports that the history below `revision` is compacted. Unsynced watchers that still needed
    /// some of it are cancelled. Synced watchers have already received all of it, and a running
    /// scan detects the compaction itself.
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

    /// Sends the cancel response for a watcher that needs history from before the compact revision
    /// `revision`.
    fn cancel_compacted(&mut self, stream: StreamId, id: i64, revision: i64) {
        let to = self.streams.get_mut(&stream).expect("a watcher's stream is open");
        to.compacted.insert(id);
        self.push(stream, compacted_response(id, revision));
    }

    /// Reports that the store was replaced by a snapshot whose current revision is `revision`. The
    /// hub did not receive the changes in between, so every watcher reads them from history, from
    /// its own next revision on.
    pub fn restored(&mut self, revision: i64) {
        let last_published = self.revision;
        self.synced.clear();
        self.tail = Tail::after(revision);
        for (slot, watcher) in self.watchers.iter_mut().enumerate() {
            if let Some(watcher) = watcher
                && watcher.state == State::Synced
            {
                watcher.next = watcher.next.max(last_published + 1);
                watcher.state = State::Ready;
                self.ready.insert((watcher.next, slot as Slot));
            }
        }
        self.revision = revision;
    }

    /// The revision up to which the hub has received all changes.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Numbers for metrics.
    pub fn stats(&self) -> HubStats {
        HubStats {
            streams: self.streams.len(),
            watchers: self.watchers.len() - self.free.len(),
            slow_watchers: self.ready.len() + self.reading + self.blocked.len(),
            events_sent: self.events_sent,
            pending_events: self.pending_events,
        }
    }
}
