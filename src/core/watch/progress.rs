//! Progress notices, which give the revision up to which a client has received all changes of its
//! watchers.

use super::index::Slot;
use super::response::progress_response;
use super::{Hub, NO_WATCH, State, StreamId, Watcher};
use crate::types::Uptime;

impl Hub {
    /// The revision up to which a synced watcher has received all its changes.
    fn seen(&self, watcher: &Watcher) -> i64 {
        self.revision.max(watcher.next - 1)
    }

    /// Whether the watcher has received every change up to the hub's revision, and starts at or
    /// before that revision.
    fn may_notify(&self, watcher: &Watcher) -> bool {
        watcher.state == State::Synced && watcher.start <= self.revision
    }

    /// Answers a progress request if all watchers of the stream are synced. Otherwise the request
    /// is dropped.
    ///
    /// A watcher can be paused for hours, and the others on its stream may be those of other
    /// clients behind a proxy. So those that take notices then get one each.
    pub(super) fn requested_progress(&mut self, stream: StreamId) {
        let slots = || self.streams[&stream].watchers.values().copied();
        let is_paused = |slot| matches!(self.watcher(slot).state, State::Paused { .. });
        if self.paused > 0 && slots().any(is_paused) {
            for slot in Vec::from_iter(slots().filter(|slot| self.watcher(*slot).progress_notify)) {
                self.notify(stream, slot);
            }
            return;
        }
        let mut seen: Option<i64> = None;
        for &slot in self.streams[&stream].watchers.values() {
            let watcher = self.watchers[slot as usize].as_ref().expect("a stream's slot is in use");
            if !self.may_notify(watcher) {
                return;
            }
            let here = self.seen(watcher);
            seen = Some(seen.map_or(here, |least| least.min(here)));
        }
        if let Some(revision) = seen
            && self.has_capacity(stream)
        {
            self.push(stream, progress_response(NO_WATCH, revision));
        }
    }

    /// Sends the periodic progress notices that are due. Called at [`Hub::next_deadline`] or later.
    pub fn tick(&mut self, now: Uptime) {
        while let Some(&(at, stream)) = self.timers.first()
            && at <= now
        {
            self.timers.pop_first();
            let due = self.streams.get_mut(&stream).expect("only open streams have a timer");
            // Missed intervals are skipped rather than made up for.
            let passed = now.since_ms(at) / due.interval_ms;
            let next = at.plus_ms((passed + 1).saturating_mul(due.interval_ms));
            due.timer = Some(next);
            self.timers.insert((next, stream));
            let slots: Vec<Slot> = due.watchers.values().copied().collect();
            for slot in slots {
                self.periodic_progress(stream, slot);
            }
        }
    }

    fn periodic_progress(&mut self, stream: StreamId, slot: Slot) {
        let watcher = self.watchers[slot as usize].as_mut().expect("a stream's slot is in use");
        if !watcher.progress_notify {
            return;
        }
        if std::mem::replace(&mut watcher.quiet, true) {
            self.notify(stream, slot);
        }
    }

    fn notify(&mut self, stream: StreamId, slot: Slot) {
        let watcher = self.watcher(slot);
        if self.may_notify(watcher) && self.has_capacity(stream) {
            let response = progress_response(watcher.id, self.seen(watcher));
            self.push(stream, response);
        }
    }

    /// The next time at which [`Hub::tick`] has work; `None` if no watcher has requested notices.
    pub fn next_deadline(&self) -> Option<Uptime> {
        self.timers.first().map(|(at, _)| *at)
    }
}
