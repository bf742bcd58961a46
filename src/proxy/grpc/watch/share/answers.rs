//! Applies the responses of a member to feeds and watchers.

use super::super::wire::{Reply, ReplyKind, Response};
use super::{Coalescer, Effect, Feed, FeedId, StreamId, Watcher};

impl Coalescer {
    pub(super) fn created(&mut self, id: FeedId, response: &Response) {
        let Some(feed) = self.feeds.get_mut(&id) else {
            // The feed's watchers have gone meanwhile, so cancel it upstream.
            self.effects.push(Effect::Cancel { watch_id: response.watch_id });
            return;
        };
        feed.watch_id = Some(response.watch_id);
        if feed.next == 0 {
            feed.next = response.revision + 1;
        }
        let next = feed.next;
        if let Some(link) = &mut self.link {
            link.created.insert(response.watch_id, id);
        }
        for watcher in feed.watchers.clone() {
            let watcher_state = &mut self.watchers[watcher];
            // For a watcher that is not announced yet, `from` is still the start revision that its
            // client requested.
            let start = watcher_state.from;
            watcher_state.from = start.max(next);
            if !std::mem::replace(&mut watcher_state.is_announced, true) {
                self.reply(watcher, response.header.clone(), ReplyKind::Created);
                self.watchers[watcher].shown = response.revision.max(start);
                self.answered(watcher);
            }
        }
        self.merge(id);
    }

    /// Handles the member's refusal to create a feed, by passing the reason to the feed's clients.
    pub(super) fn refused(&mut self, feed: FeedId, response: &Response) {
        let Some(feed) = self.feeds.get(&feed) else { return };
        let reason = response.reason.clone();
        for watcher in feed.watchers.clone() {
            if self.watchers[watcher].is_announced {
                let kind = ReplyKind::Canceled { compact_revision: 0, reason: reason.clone() };
                self.reply(watcher, response.header.clone(), kind);
            } else {
                let stream = self.watchers[watcher].stream;
                let kind = ReplyKind::Refused { reason: reason.clone() };
                let reply =
                    Reply { header: response.header.clone(), watch_id: Reply::NO_WATCHER, kind };
                self.effects.push(Effect::Reply { stream, reply });
                self.answered(watcher);
            }
            self.remove(watcher);
        }
    }

    /// Handles the member's cancellation of a feed, usually because its next event is compacted. A
    /// watcher that is ahead of the compaction has lost nothing, and gets a new feed.
    pub(super) fn ended(&mut self, id: FeedId, response: &Response) {
        let Some(feed) = self.feeds.get_mut(&id) else { return };
        feed.watch_id = None;
        let (next, compacted) = (feed.next, response.compact_revision);
        for watcher in feed.watchers.clone() {
            if compacted > 0 && self.watchers[watcher].from.max(next) >= compacted {
                self.leave(watcher);
                self.begin_feed(watcher);
                continue;
            }
            let (header, reason) = (response.header.clone(), response.reason.clone());
            self.reply(
                watcher,
                header,
                ReplyKind::Canceled { compact_revision: compacted, reason },
            );
            self.remove(watcher);
        }
    }

    pub(super) fn events(&mut self, id: FeedId, response: &Response) {
        let Some(feed) = self.feeds.get_mut(&id) else { return };
        let events = &response.events;
        let mut watchers = std::mem::take(&mut feed.watchers);
        let before = feed.next;
        feed.advance(events.last + 1);
        watchers.retain(|&at| {
            let watcher = &mut self.watchers[at];
            let wanted = events.from(watcher.from);
            if wanted.is_empty() {
                return true;
            }
            if let Some(stream) = self.streams.get_mut(&watcher.stream).filter(|one| one.is_full) {
                stream.behind.push(at);
                watcher.from = watcher.from.max(before);
                watcher.feed = None;
                return false;
            }
            watcher.from = events.last + 1;
            watcher.shown = watcher.shown.max(response.revision);
            let kind = ReplyKind::Events { events: wanted, part_max: watcher.part_max };
            let (header, watch_id) = (response.header.clone(), watcher.watch_id);
            let reply = Reply { header, watch_id, kind };
            self.effects.push(Effect::Reply { stream: watcher.stream, reply });
            true
        });
        if watchers.is_empty() {
            return self.end_feed(id);
        }
        if let Some(feed) = self.feeds.get_mut(&id) {
            feed.watchers = watchers;
        }
        self.merge(id);
    }

    /// Handles a progress notification for one idle feed.
    pub(super) fn progress(&mut self, id: FeedId, response: &Response) {
        let Some(feed) = self.feeds.get_mut(&id) else { return };
        feed.advance(response.revision + 1);
        for &at in &feed.watchers {
            let watcher = &mut self.watchers[at];
            watcher.from = watcher.from.max(response.revision + 1);
            let is_full = self.streams.get(&watcher.stream).is_some_and(|stream| stream.is_full);
            // A lagging member may report a lower revision than the client has already seen.
            if watcher.progress && !is_full && response.revision >= watcher.shown {
                watcher.shown = response.revision;
                let (header, watch_id) = (response.header.clone(), watcher.watch_id);
                let reply = Reply { header, watch_id, kind: ReplyKind::Progress };
                self.effects.push(Effect::Reply { stream: watcher.stream, reply });
            }
        }
        // While one feed is paused, the member answers a progress request feed by feed.
        let streams = Vec::from_iter(feed.watchers.iter().map(|at| self.watchers[*at].stream));
        for stream in streams {
            self.answer_progress(stream, response, |feed| feed.next > response.revision);
        }
        self.merge(id);
    }

    /// Handles the response to a progress request, which covers all feeds on the stream.
    pub(super) fn progress_of_all(&mut self, response: &Response) {
        let link = self.link.as_mut();
        if link.is_some_and(|link| std::mem::take(&mut link.marking)) {
            for feed in self.feeds.values_mut().filter(|feed| feed.watch_id.is_some()) {
                let mark = std::mem::replace(&mut feed.mark, response.revision);
                feed.advance(mark + 1);
            }
        }
        let asking = self.streams.iter().filter(|(_, stream)| stream.wants_progress);
        for stream in Vec::from_iter(asking.map(|(id, _)| *id)) {
            self.answer_progress(stream, response, |_| true);
        }
    }

    /// Answers a client's progress request, if `response` covers the feeds of all its watchers.
    fn answer_progress(
        &mut self,
        id: StreamId,
        response: &Response,
        covers: impl Fn(&Feed) -> bool,
    ) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if !stream.wants_progress
            || stream.is_full
            || !stream.behind.is_empty()
            || !stream.unanswered.is_empty()
        {
            return;
        }
        let is_known = |watcher: &Watcher| {
            let feed = watcher.feed.map(|feed| &self.feeds[&feed]);
            watcher.shown <= response.revision
                && feed.is_some_and(|feed| feed.watch_id.is_some() && covers(feed))
        };
        // The newest watcher is usually the last to be covered.
        if stream.watchers.values().rev().all(|at| is_known(&self.watchers[*at])) {
            stream.wants_progress = false;
            for at in stream.watchers.values() {
                self.watchers[*at].shown = response.revision;
            }
            let header = response.header.clone();
            let reply = Reply { header, watch_id: Reply::NO_WATCHER, kind: ReplyKind::Progress };
            self.effects.push(Effect::Reply { stream: id, reply });
        }
    }
}
