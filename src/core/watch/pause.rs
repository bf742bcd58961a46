//! Pauses watchers whose client must not get events for the time being.
//!
//! A paused watcher keeps its position, and is sent neither events nor progress notices. When it is
//! resumed, it reads what it has missed from history, like any unsynced watcher.

use quorate_proto::etcdserverpb::WatchResponse;

use super::index::{End, Keys, Slot};
use super::{CancelReason, Hub, State, StreamId};
use crate::header::header;

impl Hub {
    fn slot(&self, stream: StreamId, id: i64) -> Option<Slot> {
        self.streams.get(&stream)?.watchers.get(&id).copied()
    }

    /// The key and the range end of a watcher, as in a request.
    pub fn range_of(&self, stream: StreamId, id: i64) -> Option<(&[u8], &[u8])> {
        Some(match &self.watcher(self.slot(stream, id)?).keys {
            Keys::One(key) => (key, b""),
            Keys::Range(key, End::Open) => (key, b"\0"),
            Keys::Range(key, End::Before(end)) => (key, end),
        })
    }

    /// Pauses a watcher. With `keeps_history`, [`Hub::lagging_below`] still reports it.
    pub fn pause(&mut self, stream: StreamId, id: i64, keeps_history: bool) {
        let Some(slot) = self.slot(stream, id) else { return };
        self.unlist(slot);
        let last_published = self.revision;
        let watcher = self.watcher_mut(slot);
        if watcher.state == State::Synced {
            watcher.next = watcher.next.max(last_published + 1);
        }
        watcher.state = State::Paused { keeps_history };
        self.paused += 1;
        self.unblock(stream);
    }

    /// Resumes a paused watcher without a gap. Does nothing if it is not paused.
    pub fn resume(&mut self, stream: StreamId, id: i64) {
        let Some(slot) = self.slot(stream, id) else { return };
        if let State::Paused { .. } = self.watcher(slot).state {
            self.unlist(slot);
            self.watcher_mut(slot).state = State::Ready;
            self.ready.insert((self.watcher(slot).next, slot));
        }
    }

    /// Cancels a paused watcher. The header has the last revision that the watcher was sent, so a
    /// client that resumes from there misses nothing.
    pub fn cancel_paused(&mut self, stream: StreamId, id: i64, reason: CancelReason) {
        let Some(slot) = self.slot(stream, id) else { return };
        let response = WatchResponse {
            header: header((self.watcher(slot).next - 1).min(self.revision)),
            watch_id: id,
            canceled: true,
            cancel_reason: reason.0,
            ..Default::default()
        };
        self.remove(stream, id);
        self.push(stream, response);
    }
}
