//! The life cycle of feeds: a feed is created for one watcher, may merge with another, and ends
//! with its last watcher.

use super::{Coalescer, Effect, Feed, FeedId};

impl Coalescer {
    /// Merges a feed with another feed of the same scope, if no watcher would miss an event.
    pub(super) fn merge(&mut self, id: FeedId) {
        let Some(feed) = self.feeds.get(&id) else { return };
        let Some(siblings) = self.scopes.get(&feed.scope).filter(|all| all.len() > 1) else {
            return;
        };
        let joined = siblings.iter().find_map(|other| {
            let (one, two) = (&self.feeds[&id], &self.feeds[other]);
            if *other == id || one.watch_id.is_none() || two.watch_id.is_none() {
                return None;
            }
            // The feed with more watchers survives, or the older one on a tie.
            let order = |id: FeedId, feed: &Feed| (feed.watchers.len(), -id);
            let (small, large) = match order(id, one) < order(*other, two) {
                true => (id, *other),
                false => (*other, id),
            };
            (self.feeds[&large].next <= self.feeds[&small].next).then_some((small, large))
        });
        let Some((small, large)) = joined else { return };
        let next = self.feeds[&small].next;
        let moved = self.feeds.get_mut(&small).map(|feed| std::mem::take(&mut feed.watchers));
        let moved = moved.unwrap_or_default();
        for &at in &moved {
            let watcher = &mut self.watchers[at];
            watcher.from = watcher.from.max(next);
            watcher.feed = Some(large);
        }
        if let Some(feed) = self.feeds.get_mut(&large) {
            feed.watchers.extend(moved);
        }
        self.end_feed(small);
    }

    /// Creates a new feed for a watcher, starting at the watcher's position.
    pub(super) fn begin_feed(&mut self, watcher: usize) {
        self.next_feed += 1;
        let id = self.next_feed;
        let state = &mut self.watchers[watcher];
        state.feed = Some(id);
        let (scope, next) = (state.scope.clone(), state.from);
        let watchers = vec![watcher];
        let feed = Feed { scope: scope.clone(), next, watchers, watch_id: None, mark: 0 };
        self.feeds.insert(id, feed);
        self.scopes.entry(scope.clone()).or_default().push(id);
        if let Some(link) = &mut self.link {
            link.asked.push_back(id);
            self.effects.push(Effect::Create { feed: id, scope, start: next });
        }
    }

    pub(super) fn end_feed(&mut self, id: FeedId) {
        let Some(feed) = self.feeds.remove(&id) else { return };
        if let Some(siblings) = self.scopes.get_mut(&feed.scope) {
            siblings.retain(|sibling| *sibling != id);
            if siblings.is_empty() {
                self.scopes.remove(&feed.scope);
            }
        }
        if let (Some(watch_id), Some(link)) = (feed.watch_id, &mut self.link) {
            link.created.remove(&watch_id);
            self.effects.push(Effect::Cancel { watch_id });
        }
    }

    /// Removes a watcher from its feed, and ends the feed if no watcher is left.
    pub(super) fn leave(&mut self, watcher: usize) {
        let state = &mut self.watchers[watcher];
        let Some(id) = state.feed.take() else { return };
        let Some(feed) = self.feeds.get_mut(&id) else { return };
        state.from = state.from.max(feed.next);
        feed.watchers.retain(|other| *other != watcher);
        if feed.watchers.is_empty() {
            self.end_feed(id);
        }
    }
}
