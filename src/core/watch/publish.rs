//! Turns changes into responses for the synced watchers.

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_proto::etcdserverpb::WatchResponse;

use super::encoder::{Format, Payloads, Positions};
use super::index::Slot;
use super::watcher_group::StreamGroup;
use super::{Hub, Payload, Response, WINDOW_MIN};
use crate::event::{Event, EventBatch, EventKind, History};
use crate::header::header;

/// Whether two changes belong to a run: ascending keys that are all deleted, or all put.
fn is_run(a: &Event, b: &Event) -> bool {
    (a.kind == EventKind::Delete) == (b.kind == EventKind::Delete) && a.key < b.key
}

impl Hub {
    /// Publishes the changes that were just applied. They must be complete main revisions, in
    /// order, all above the revisions of earlier calls. `revision` is the store's current revision
    /// after them.
    ///
    /// # Panics
    /// If the revisions are out of order.
    pub fn events(&mut self, revision: i64, batch: &Arc<EventBatch>, history: &dyn History) {
        let events = batch.events();
        assert!(events.is_sorted_by(|a, b| a.revision < b.revision), "changes come in order");
        assert!(self.revision <= revision, "the revision does not go back");
        for event in events.first().into_iter().chain(events.last()) {
            let main = event.revision.main;
            assert!(self.revision < main && main <= revision, "each revision is told of once");
        }
        self.publish(batch, history);
        self.revision = revision;
        let tail_bytes = if self.reading > 0 { self.window() } else { 0 };
        self.tail.push(revision, batch, tail_bytes);
    }

    /// Sends the synced watchers a response for each revision.
    pub(super) fn publish(&mut self, batch: &Arc<EventBatch>, history: &dyn History) {
        let mut touched = std::mem::take(&mut self.touched);
        let mut offset = 0;
        for changes in batch.events().chunk_by(|a, b| a.revision.main == b.revision.main) {
            let main = changes[0].revision.main;
            for run in changes.chunk_by(is_run) {
                self.match_run(run, offset, &mut touched);
                offset += run.len();
            }
            let mut payloads = Payloads::new(batch, false);
            for group in touched.drain(..) {
                let first = self.watcher_mut(group.first);
                let (stream, matched) = (first.stream, std::mem::take(&mut first.matched));
                // `room` caps the memory of a new payload. A larger payload would shrink the
                // windows of all streams, so its revision is left to a scan, which can wait for
                // memory.
                let room =
                    if self.has_capacity(stream) { WINDOW_MIN.max(self.spare / 2) } else { 0 };
                if self.tell(group.first, main, matched, &mut payloads, room, history) {
                    self.tell_others(&group);
                    continue;
                }
                for slot in group.slots() {
                    let watcher = self.watchers[slot as usize].as_mut().expect("touched just now");
                    watcher.next = main;
                    self.synced.remove(&watcher.keys, (stream, slot));
                    self.block(slot);
                }
                self.unblock(stream);
            }
        }
        self.touched = touched;
    }

    /// Records the matching changes of `run` on the first watcher of each group that wants them.
    /// `offset` is the run's position in its batch.
    fn match_run(&mut self, run: &[Event], offset: usize, touched: &mut Vec<StreamGroup>) {
        let (watchers, main) = (&mut self.watchers, run[0].revision.main);
        self.synced.watcher_groups(run, &mut |watcher_group, part| {
            for group in watcher_group.groups(watchers, main) {
                let first =
                    watchers[group.first as usize].as_mut().expect("an indexed slot is in use");
                if main >= first.next && first.filter.admits(&run[0]) {
                    if first.matched.is_empty() {
                        touched.push(group.clone());
                    }
                    first.matched.push(offset + part.start..offset + part.end);
                }
            }
        });
    }

    /// Adds the other watchers of a group to the response that was just queued for its first
    /// watcher.
    fn tell_others(&mut self, group: &StreamGroup) {
        let Some(others) = &group.others else { return };
        self.add_recipients(self.watcher(group.first).stream, &others.ids);
        if self.watcher(group.first).progress_notify {
            others.slots.iter().for_each(|slot| self.watcher_mut(*slot).quiet = false);
        }
    }

    /// Sends a watcher the `matched` changes under a header with `revision`, and returns whether it
    /// did. `room` is the memory that a new payload may take, and 0 if the stream has no capacity
    /// for a response.
    pub(super) fn tell(
        &mut self,
        slot: Slot,
        revision: i64,
        matched: Positions,
        payloads: &mut Payloads,
        room: usize,
        history: &dyn History,
    ) -> bool {
        let watcher = self.watcher(slot);
        let (stream, watch_id, fragment) = (watcher.stream, watcher.id, watcher.fragment);
        let fragment_bytes = if fragment { self.response_bytes() } else { usize::MAX };
        let format = Format { prev_kv: watcher.prev_kv, fragment_bytes };
        let events: Payload = match payloads.known(&matched, format) {
            Some(known) => known,
            None => {
                let selection = payloads.select(matched, format);
                if selection.size > room {
                    return false;
                }
                let made = payloads.make(selection, history);
                self.spare = self.spare.saturating_sub(made.size());
                made
            }
        };
        let last = self.out.get(self.streams[&stream].last_out);
        // The fragments for a watcher have to follow one another.
        if !fragment
            && last.is_some_and(|(to, last)| *to == stream && last.events.id() == events.id())
        {
            self.add_recipients(stream, &[watch_id]);
        } else if room > 0 {
            let head = WatchResponse { header: header(revision), watch_id, ..Default::default() };
            self.push(stream, Response { head, events, others: VecDeque::new() });
        } else {
            return false;
        }
        self.watcher_mut(slot).quiet = false;
        true
    }
}
