//! Handles client requests: creating and cancelling watchers, and progress requests.

use bytes::Bytes;
use quorate_proto::etcdserverpb::watch_create_request::FilterType;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};

use super::encoder::Positions;
use super::index::{End, Keys, Slot};
use super::{CancelReason, Filter, Hub, NO_WATCH, State, StreamId, Watcher};
use crate::event::History;
use crate::header::header;
use crate::types::Uptime;

const REASON_COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const REASON_EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const REASON_DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

impl Hub {
    /// Handles a request on a stream. `permission` is the decision of access control on a create
    /// request, for the key and range end **as sent**. An empty request is ignored, and so is a
    /// request for a closed stream. Returns the ID of the watcher that the request has created, if
    /// any.
    pub fn request(
        &mut self,
        stream: StreamId,
        request: WatchRequest,
        permission: Result<(), CancelReason>,
        history: &dyn History,
        now: Uptime,
    ) -> Option<i64> {
        if !self.streams.contains_key(&stream) {
            return None;
        }
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                return self.create(stream, create, permission, history, now);
            }
            Some(RequestUnion::CancelRequest(cancel)) => {
                self.cancel(stream, cancel.watch_id, history);
            }
            Some(RequestUnion::ProgressRequest(_)) => self.requested_progress(stream),
            None => {}
        }
        None
    }

    fn cancel(&mut self, stream: StreamId, watch_id: i64, history: &dyn History) {
        let is_known = self.remove(stream, watch_id)
            || self.streams.get_mut(&stream).is_some_and(|of| of.compacted.remove(&watch_id));
        if is_known {
            let response = WatchResponse {
                header: header(self.current(history)),
                watch_id,
                canceled: true,
                ..Default::default()
            };
            self.push(stream, response);
            self.unblock(stream);
        }
    }

    fn current(&self, history: &dyn History) -> i64 {
        history.revision().max(self.revision)
    }

    /// Creates a watcher, or responds with the reason why it cannot be created.
    fn create(
        &mut self,
        stream: StreamId,
        create: WatchCreateRequest,
        permission: Result<(), CancelReason>,
        history: &dyn History,
        now: Uptime,
    ) -> Option<i64> {
        let current = self.current(history);
        let (start, chosen) = (create.start_revision, create.watch_id);
        let keys = keys(create.key, create.range_end);
        if let Some(cancel_reason) = self.refusal(stream, &keys, start, chosen, permission) {
            let response = WatchResponse {
                header: header(current),
                watch_id: NO_WATCH,
                created: true,
                canceled: true,
                cancel_reason,
                ..Default::default()
            };
            self.push(stream, response);
            return None;
        }
        let id = self.new_id(stream, chosen);
        let response = WatchResponse {
            header: header(current),
            watch_id: id,
            created: true,
            ..Default::default()
        };
        self.push(stream, response);

        let compacted = history.compact_revision();
        if 0 < start && start < compacted {
            self.cancel_compacted(stream, id, compacted);
            return None;
        }
        let filtered = |filter: FilterType| create.filters.contains(&(filter as i32));
        let synced = start == 0 || start > current;
        self.enter(Watcher {
            stream,
            id,
            keys,
            start,
            next: if synced { start.max(current + 1) } else { start },
            state: if synced { State::Synced } else { State::Ready },
            filter: Filter {
                put: !filtered(FilterType::Noput),
                delete: !filtered(FilterType::Nodelete),
            },
            prev_kv: create.prev_kv,
            fragment: create.fragment,
            progress_notify: create.progress_notify,
            quiet: true,
            matched: Positions::default(),
        });
        if create.progress_notify {
            self.start_notices(stream, now);
        }
        Some(id)
    }

    /// Returns the reason to refuse a watcher of `keys` from revision `start` on, with the ID that
    /// the client has `chosen`, or `None` if it is accepted.
    fn refusal(
        &self,
        stream: StreamId,
        keys: &Keys,
        start: i64,
        chosen: i64,
        permission: Result<(), CancelReason>,
    ) -> Option<String> {
        if start < 0 {
            return Some(REASON_COMPACTED.into());
        }
        if let Err(CancelReason(reason)) = permission {
            return Some(reason);
        }
        if matches!(keys, Keys::Range(from, End::Before(end)) if from >= end) {
            return Some(REASON_EMPTY_RANGE.into());
        }
        let is_taken = chosen != 0 && self.streams[&stream].is_taken(chosen);
        is_taken.then(|| REASON_DUPLICATE_ID.into())
    }

    /// The ID of a new watcher: the chosen ID, or the next free ID if that is 0.
    fn new_id(&mut self, stream: StreamId, chosen: i64) -> i64 {
        if chosen != 0 {
            return chosen;
        }
        let to = self.streams.get_mut(&stream).expect("checked by request");
        while to.is_taken(to.next_id) {
            to.next_id += 1;
        }
        to.next_id += 1;
        to.next_id - 1
    }

    /// Puts a watcher into the tables.
    fn enter(&mut self, watcher: Watcher) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.watchers.push(None);
            Slot::try_from(self.watchers.len() - 1).expect("fewer than 2^32 watchers")
        });
        if watcher.state == State::Synced {
            self.synced.insert(&watcher.keys, (watcher.stream, slot));
        } else {
            self.ready.insert((watcher.next, slot));
        }
        let to = self.streams.get_mut(&watcher.stream).expect("checked by request");
        to.watchers.insert(watcher.id, slot);
        self.watchers[slot as usize] = Some(watcher);
    }

    /// Counts a watcher that wants progress notices, and starts the stream's timer if it is the
    /// first.
    fn start_notices(&mut self, stream: StreamId, now: Uptime) {
        let to = self.streams.get_mut(&stream).expect("checked by request");
        to.notified += 1;
        if to.timer.is_none() {
            // The intervals are counted from when the stream was opened, whether or not it had
            // watchers.
            let passed = now.since_ms(to.opened) / to.interval_ms;
            let at = to.opened.plus_ms((passed + 1).saturating_mul(to.interval_ms));
            to.timer = Some(at);
            self.timers.insert((at, stream));
        }
    }
}

/// The keys that a create request names.
fn keys(key: Bytes, range_end: Bytes) -> Keys {
    let key = if key.is_empty() { Bytes::from_static(b"\0") } else { key };
    match &range_end[..] {
        b"" => Keys::One(key),
        b"\0" => Keys::Range(key, End::Open),
        _ => Keys::Range(key, End::Before(range_end)),
    }
}
