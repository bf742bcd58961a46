//! Decides which watchers of clients share a watcher at a member.
//!
//! A watcher at a member is a *feed*. A new watcher begins with a feed of its own, so the member itself checks the
//! permission and answers with the revision from which events follow. When the feed has come as far as another feed of
//! the same range, they become one feed.
//!
//! **Invariant**: all events of a feed below its `next` have been passed on, and no event from `next` on. A watcher wants
//! the events from its own `from` on. So it can join every feed that has not passed it, and loses nothing: events that it
//! has are left out.
//!
//! When the connection to the member is lost, each feed goes on from its `next` at another member. A watcher whose client
//! does not read leaves its feed, and gets a new feed from its position when the client reads again. So nothing waits for
//! a slow client, and only a compaction can come between. The client is then told so.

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

/// A stream of a client.
pub type StreamId = u64;
/// The number of a feed, and its watch ID at the member. It is used once.
pub type FeedId = i64;

const DUPLICATE: &[u8] = b"mvcc: duplicate watch ID provided on the WatchStream";

/// What a feed delivers. Watchers with equal ranges can share a feed.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct Scope {
    pub key: Bytes,
    pub end: Bytes,
    pub prev_kv: bool,
    pub no_put: bool,
    pub no_delete: bool,
}

/// A watcher that a client asks for.
#[derive(Clone, Debug, Default)]
pub struct WatchSpec {
    pub scope: Arc<Scope>,
    /// 0: the next free number.
    pub watch_id: i64,
    /// 0: from now on.
    pub start: i64,
    pub progress: bool,
    /// Responses are split into parts of this many bytes; 0: never.
    pub part_max: usize,
}

/// An action for the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Ask the member for a watcher.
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
    /// The last header of a member.
    header: Bytes,
    effects: Vec<Effect>,
}

/// The state of the watches at the current member.
#[derive(Default)]
struct UpstreamState {
    /// Feeds that it has not answered, in the order in which it was asked. Some may be gone.
    asked: VecDeque<FeedId>,
    /// Its watch IDs.
    created: FxHashMap<i64, FeedId>,
    /// The progress that was asked for is for the feeds themselves too.
    marking: bool,
}

#[derive(Default)]
struct Stream {
    watchers: BTreeMap<i64, usize>,
    /// No number below is free.
    lowest: i64,
    /// Clients count the answers to their requests, so a refusal waits for the answers before it.
    unanswered: VecDeque<PendingCreate>,
    is_full: bool,
    /// Watchers that have left their feeds because the stream was full.
    behind: Vec<usize>,
    /// The client has asked for its progress, and has no answer.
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
    /// It wants no event below; 0 until the member has said where it begins.
    from: i64,
    /// The revision of the last header that the client was shown for it, or its start if that is higher. The client is
    /// told no progress below: a watcher from a future revision on has not begun.
    shown: i64,
    progress: bool,
    part_max: usize,
    is_announced: bool,
    /// The client has cancelled it before it was created.
    is_doomed: bool,
    feed: Option<FeedId>,
}

struct Feed {
    scope: Arc<Scope>,
    /// See the invariant; 0 until the member has said where it begins.
    next: i64,
    watchers: Vec<usize>,
    /// Its watch ID at the member, once created there.
    watch_id: Option<i64>,
    /// The progress that a member has told when it was last asked. It counts from the next answer on: old releases of
    /// etcd tell a progress that is a moment ahead of their events.
    mark: i64,
}

impl Feed {
    fn advance(&mut self, next: i64) {
        self.next = self.next.max(next);
    }
}

impl Coalescer {
    /// The actions since the last call, in order.
    pub fn effects(&mut self) -> std::vec::Drain<'_, Effect> {
        self.effects.drain(..)
    }

    pub fn has_streams(&self) -> bool {
        !self.streams.is_empty()
    }

    /// Watchers of clients, and feeds.
    pub fn counts(&self) -> (usize, usize) {
        (self.watchers.len(), self.feeds.len())
    }

    pub fn open(&mut self, stream: StreamId) {
        self.streams.insert(stream, Stream::default());
    }

    /// A client has gone.
    pub fn close(&mut self, stream: StreamId) {
        let Some(closed) = self.streams.remove(&stream) else { return };
        for watcher in closed.watchers.into_values() {
            self.leave(watcher);
            self.watchers.remove(watcher);
        }
    }

    /// All clients have gone, or were sent away. Returns their streams.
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
            let told = ReplyKind::Refused { reason: Bytes::from_static(DUPLICATE) };
            let reply = Reply { header, watch_id: Reply::NO_WATCHER, told };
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
            let told = ReplyKind::Canceled { compact_revision: 0, reason: Bytes::new() };
            self.reply(watcher, self.header.clone(), told);
            self.remove(watcher);
        } else {
            // Its client waits for the answer to the creation first.
            self.watchers[watcher].is_doomed = true;
        }
    }

    /// A client asks how far its watchers are. As at a member, there is no answer while one of them catches up. The
    /// member's next answer may be to another client, and come too early for this one.
    pub fn ask_progress(&mut self, stream: StreamId) {
        let Some(stream) = self.streams.get_mut(&stream) else { return };
        if !stream.watchers.is_empty() {
            stream.wants_progress = true;
            if self.link.is_some() {
                self.effects.push(Effect::AskProgress);
            }
        }
    }

    /// Has the member tell how far the feeds are. An idle feed otherwise stays at its last event, and that may be
    /// compacted when the connection breaks.
    pub fn mark_progress(&mut self) {
        if let Some(link) = &mut self.link
            && !link.created.is_empty()
        {
            link.marking = true;
            self.effects.push(Effect::AskProgress);
        }
    }

    /// A client does not read its responses.
    pub fn filled(&mut self, stream: StreamId) {
        if let Some(stream) = self.streams.get_mut(&stream) {
            stream.is_full = true;
        }
    }

    /// A client has read its responses. Its watchers go on where they were.
    pub fn drained(&mut self, stream: StreamId) {
        let Some(stream) = self.streams.get_mut(&stream) else { return };
        stream.is_full = false;
        for watcher in std::mem::take(&mut stream.behind) {
            self.begin_feed(watcher);
        }
    }

    /// The connection to the member is lost, and all that it knew.
    pub fn lost(&mut self) {
        self.link = None;
        for feed in self.feeds.values_mut() {
            feed.watch_id = None;
            feed.mark = 0;
        }
    }

    /// There is a connection, maybe to another member. All feeds go on there. Clients that wait for their progress get
    /// it after the next [`Coalescer::mark_progress`]: while a feed catches up, a member gives no answer, and an old
    /// release of etcd gives a wrong one.
    pub fn connected(&mut self) {
        let mut link = UpstreamState::default();
        for (id, feed) in &self.feeds {
            link.asked.push_back(*id);
            let (scope, start) = (feed.scope.clone(), feed.next);
            self.effects.push(Effect::Create { feed: *id, scope, start });
        }
        self.link = Some(link);
    }

    /// Whether the next answer to a creation is for watchers that the client knows already.
    pub fn resumes_next(&self) -> bool {
        let asked = self.link.as_ref().and_then(|link| link.asked.front());
        let feed = asked.and_then(|feed| self.feeds.get(feed));
        feed.is_some_and(|feed| feed.watchers.iter().any(|at| self.watchers[*at].is_announced))
    }

    /// A response of the member.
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
                // etcd keeps such a watcher until it is cancelled. Until then, it answers no question about progress.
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

    fn reply(&mut self, watcher: usize, header: Bytes, told: ReplyKind) {
        let Watcher { stream, watch_id, .. } = self.watchers[watcher];
        let reply = Reply { header, watch_id, told };
        self.effects.push(Effect::Reply { stream, reply });
    }

    /// The creation of a watcher was answered: the refusals behind it can go, and so can a watcher that was cancelled.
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
    /// The lowest number that no watcher has.
    fn free_number(&mut self) -> i64 {
        while self.watchers.contains_key(&self.lowest) {
            self.lowest += 1;
        }
        self.lowest
    }
}
