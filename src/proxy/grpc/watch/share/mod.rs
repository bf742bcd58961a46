//! Decides which client watchers share an upstream watcher.
//!
//! An upstream watcher at a member is called a *feed*. A new client watcher starts with its own
//! feed, so the member itself checks the permission and reports the start revision. Once the feed
//! has caught up with another feed for the same range, the two are merged.
//!
//! **Invariant**: a feed has delivered all events below its `next` revision, and none from `next`
//! on. A watcher needs the events from its own `from` revision on. So a watcher misses no event if
//! it joins a feed with `next <= from`. Events below `from` are filtered out.
//!
//! When the connection to the member is lost, each feed resumes from its `next` on another member.
//! A watcher whose client stops reading is detached from its feed, and gets a new feed from its
//! position when the client reads again. So a slow client blocks nothing, and can lose events only
//! to a compaction, which is then reported to it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use rustc_hash::FxHashMap;
use slab::Slab;

use super::wire::{Reply, ReplyKind, Response};

mod answers;
mod feeds;
#[cfg(test)]
mod model_tests;

/// The ID of a client's stream.
pub type StreamId = u64;
/// The ID of a feed, which is also its watch ID at the member. IDs are never reused.
pub type FeedId = i64;

const DUPLICATE: &[u8] = b"mvcc: duplicate watch ID provided on the WatchStream";

/// The key range and options of a feed. Watchers with equal scopes can share a feed.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct Scope {
    pub key: Bytes,
    pub end: Bytes,
    pub prev_kv: bool,
    pub no_put: bool,
    pub no_delete: bool,
}

/// A client's request to create a watcher.
#[derive(Clone, Debug, Default)]
pub struct WatchSpec {
    pub scope: Arc<Scope>,
    /// The watch ID, or 0 to assign the lowest free one.
    pub watch_id: i64,
    /// The start revision, or 0 to start after the current revision.
    pub start: i64,
    pub progress: bool,
    /// The maximum size of a response fragment in bytes, or 0 for no fragmentation.
    pub part_max: usize,
}

/// An action for the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Create a watcher at the member.
    Create {
        feed: FeedId,
        scope: Arc<Scope>,
        start: i64,
    },
    Cancel {
        watch_id: i64,
    },
    AskProgress,
    Reply {
        stream: StreamId,
        reply: Reply,
    },
}

#[derive(Default)]
pub struct Coalescer {
    streams: BTreeMap<StreamId, Stream>,
    watchers: Slab<Watcher>,
    feeds: BTreeMap<FeedId, Feed>,
    scopes: FxHashMap<Arc<Scope>, Vec<FeedId>>,
    next_feed: FeedId,
    link: Option<UpstreamState>,
    /// The last response header from a member.
    header: Bytes,
    effects: Vec<Effect>,
}

/// The state of the watches at the current member.
#[derive(Default)]
struct UpstreamState {
    /// The feeds whose create requests are unanswered, in request order. Some may have ended since.
    asked: VecDeque<FeedId>,
    /// The created feeds, by their watch ID at the member.
    created: FxHashMap<i64, FeedId>,
    /// Whether the pending progress request should also advance the feeds' positions.
    marking: bool,
}

#[derive(Default)]
struct Stream {
    watchers: BTreeMap<i64, usize>,
    /// All watch IDs below this one are in use.
    lowest: i64,
    /// The pending create requests. Clients match responses to requests by order, so a refusal
    /// waits for the responses before it.
    unanswered: VecDeque<PendingCreate>,
    is_full: bool,
    /// The watchers that were detached from their feeds because the stream's outbox was full.
    behind: Vec<usize>,
    /// Whether the client has an unanswered progress request.
    wants_progress: bool,
}

enum PendingCreate {
    Watcher(usize),
    Refusal(Reply),
}

struct Watcher {
    stream: StreamId,
    watch_id: i64,
    scope: Arc<Scope>,
    /// The lowest revision that the watcher still needs, or 0 until the member has reported the
    /// start revision.
    from: i64,
    /// The lowest revision that a progress notification may report: the highest header revision
    /// sent for this watcher, or its start revision if that is higher. Progress must not go
    /// backwards, or be reported before the watcher's start revision.
    shown: i64,
    progress: bool,
    part_max: usize,
    is_announced: bool,
    /// Whether the client cancelled the watcher before it was created.
    is_doomed: bool,
    feed: Option<FeedId>,
}

struct Feed {
    scope: Arc<Scope>,
    /// The next revision to deliver (see the invariant), or 0 until the member has reported the
    /// start revision.
    next: i64,
    watchers: Vec<usize>,
    /// The feed's watch ID at the member, once it has been created there.
    watch_id: Option<i64>,
    /// The revision of the previous progress response. It advances the feed only when the next
    /// response arrives, because old etcd releases report progress slightly ahead of their events.
    mark: i64,
}

impl Feed {
    fn advance(&mut self, next: i64) {
        self.next = self.next.max(next);
    }
}

impl Coalescer {
    /// Drains the pending effects, in order.
    pub fn effects(&mut self) -> std::vec::Drain<'_, Effect> {
        self.effects.drain(..)
    }

    pub fn has_streams(&self) -> bool {
        !self.streams.is_empty()
    }

    /// Returns the numbers of client watchers and of feeds.
    pub fn counts(&self) -> (usize, usize) {
        (self.watchers.len(), self.feeds.len())
    }

    pub fn open(&mut self, stream: StreamId) {
        self.streams.insert(stream, Stream::default());
    }

    /// Removes a client's stream and its watchers.
    pub fn close(&mut self, stream: StreamId) {
        let Some(closed) = self.streams.remove(&stream) else { return };
        for watcher in closed.watchers.into_values() {
            self.leave(watcher);
            self.watchers.remove(watcher);
        }
    }

    /// Closes all client streams, and returns their IDs.
    pub fn close_all(&mut self) -> Vec<StreamId> {
        let all: Vec<StreamId> = self.streams.keys().copied().collect();
        all.iter().for_each(|stream| self.close(*stream));
        all
    }

    pub fn create(&mut self, id: StreamId, asked: WatchSpec) {
        let header = self.header.clone();
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let watch_id = match asked.watch_id {
            0 => stream.free_number(),
            given => given,
        };
        if stream.watchers.contains_key(&watch_id) {
            let kind = ReplyKind::Refused { reason: Bytes::from_static(DUPLICATE) };
            let reply = Reply { header, watch_id: Reply::NO_WATCHER, kind };
            stream.unanswered.push_back(PendingCreate::Refusal(reply));
            return self.answer_refusals(id);
        }
        let watcher = self.watchers.insert(Watcher {
            stream: id,
            watch_id,
            scope: asked.scope,
            from: asked.start,
            shown: 0,
            progress: asked.progress,
            part_max: asked.part_max,
            is_announced: false,
            is_doomed: false,
            feed: None,
        });
        stream.watchers.insert(watch_id, watcher);
        stream.unanswered.push_back(PendingCreate::Watcher(watcher));
        self.begin_feed(watcher);
    }

    pub fn cancel(&mut self, stream: StreamId, watch_id: i64) {
        let found = self.streams.get(&stream).and_then(|stream| stream.watchers.get(&watch_id));
        let Some(&watcher) = found else { return };
        if self.watchers[watcher].is_announced {
            let kind = ReplyKind::Canceled { compact_revision: 0, reason: Bytes::new() };
            self.reply(watcher, self.header.clone(), kind);
            self.remove(watcher);
        } else {
            // Defer the cancellation, because the client expects the create response first.
            self.watchers[watcher].is_doomed = true;
        }
    }

    /// Handles a client's progress request. As at a member, the request gets no response while one
    /// of the client's watchers is catching up. It stays pending until a progress response covers
    /// all those watchers, because the next response may answer another client's earlier request.
    pub fn ask_progress(&mut self, stream: StreamId) {
        let Some(stream) = self.streams.get_mut(&stream) else { return };
        if !stream.watchers.is_empty() {
            stream.wants_progress = true;
            if self.link.is_some() {
                self.effects.push(Effect::AskProgress);
            }
        }
    }

    /// Requests progress from the member, to advance idle feeds. An idle feed would otherwise stay
    /// at its last event, which may be compacted by the time the feed has to resume.
    pub fn mark_progress(&mut self) {
        if let Some(link) = &mut self.link
            && !link.created.is_empty()
        {
            link.marking = true;
            self.effects.push(Effect::AskProgress);
        }
    }

    /// Marks a stream as full, because its client is not reading its responses.
    pub fn filled(&mut self, stream: StreamId) {
        if let Some(stream) = self.streams.get_mut(&stream) {
            stream.is_full = true;
        }
    }

    /// Marks a stream as no longer full, and resumes its detached watchers where they stopped.
    pub fn drained(&mut self, stream: StreamId) {
        let Some(stream) = self.streams.get_mut(&stream) else { return };
        stream.is_full = false;
        for watcher in std::mem::take(&mut stream.behind) {
            self.begin_feed(watcher);
        }
    }

    /// Handles the loss of the upstream stream, and with it all watchers at the member.
    pub fn lost(&mut self) {
        self.link = None;
        for feed in self.feeds.values_mut() {
            feed.watch_id = None;
            feed.mark = 0;
        }
    }

    /// Resumes all feeds on a new upstream stream, possibly to another member. Pending progress
    /// requests are not resent until the next `mark_progress`: while a feed is catching up, a
    /// member ignores progress requests, and old etcd releases answer them wrongly.
    pub fn connected(&mut self) {
        let mut link = UpstreamState::default();
        for (id, feed) in &self.feeds {
            link.asked.push_back(*id);
            let (scope, start) = (feed.scope.clone(), feed.next);
            self.effects.push(Effect::Create { feed: *id, scope, start });
        }
        self.link = Some(link);
    }

    /// Returns whether the next create response is for a resumed feed, whose watchers the clients
    /// already know.
    pub fn resumes_next(&self) -> bool {
        let asked = self.link.as_ref().and_then(|link| link.asked.front());
        let feed = asked.and_then(|feed| self.feeds.get(feed));
        feed.is_some_and(|feed| feed.watchers.iter().any(|at| self.watchers[*at].is_announced))
    }

    /// Handles a response from the member.
    pub fn response(&mut self, response: Response) {
        let Some(link) = &mut self.link else { return };
        if response.revision > 0 {
            self.header = response.header.clone();
        }
        if response.created {
            let Some(feed) = link.asked.pop_front() else { return };
            return match response.canceled {
                true => self.refused(feed, &response),
                false => self.created(feed, &response),
            };
        }
        if response.watch_id == Reply::NO_WATCHER && !response.canceled {
            return self.progress_of_all(&response);
        }
        // Responses may still come for a watcher that was cancelled.
        let Some(&feed) = link.created.get(&response.watch_id) else { return };
        if response.canceled {
            link.created.remove(&response.watch_id);
            if response.compact_revision > 0 {
                // etcd keeps a compacted watcher until it is cancelled, and answers no progress
                // request in the meantime.
                self.effects.push(Effect::Cancel { watch_id: response.watch_id });
            }
            self.ended(feed, &response);
        } else if response.events.is_empty() {
            self.progress(feed, &response);
        } else {
            self.events(feed, &response);
        }
    }

    /// Removes a watcher from its feed and its stream.
    fn remove(&mut self, watcher: usize) {
        self.leave(watcher);
        let Watcher { stream, watch_id, .. } = self.watchers.remove(watcher);
        if let Some(stream) = self.streams.get_mut(&stream) {
            stream.watchers.remove(&watch_id);
            stream.lowest = stream.lowest.min(watch_id.max(0));
            stream.behind.retain(|other| *other != watcher);
        }
    }

    fn reply(&mut self, watcher: usize, header: Bytes, kind: ReplyKind) {
        let Watcher { stream, watch_id, .. } = self.watchers[watcher];
        let reply = Reply { header, watch_id, kind };
        self.effects.push(Effect::Reply { stream, reply });
    }

    /// Completes a watcher's create request. Sends the refusals that were queued behind it, and
    /// executes a deferred cancellation.
    fn answered(&mut self, watcher: usize) {
        let Watcher { stream, watch_id, is_doomed, is_announced, .. } = self.watchers[watcher];
        if let Some(state) = self.streams.get_mut(&stream) {
            let is_it =
                |one: &PendingCreate| matches!(one, PendingCreate::Watcher(at) if *at == watcher);
            match state.unanswered.front().is_some_and(is_it) {
                true => drop(state.unanswered.pop_front()),
                false => state.unanswered.retain(|one| !is_it(one)),
            }
        }
        self.answer_refusals(stream);
        if is_doomed && is_announced {
            self.cancel(stream, watch_id);
        }
    }

    fn answer_refusals(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        while let Some(PendingCreate::Refusal(_)) = stream.unanswered.front() {
            if let Some(PendingCreate::Refusal(reply)) = stream.unanswered.pop_front() {
                self.effects.push(Effect::Reply { stream: id, reply });
            }
        }
    }
}

impl Stream {
    /// Returns the lowest unused watch ID.
    fn free_number(&mut self) -> i64 {
        while self.watchers.contains_key(&self.lowest) {
            self.lowest += 1;
        }
        self.lowest
    }
}
