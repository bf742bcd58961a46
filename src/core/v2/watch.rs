//! The watchers that wait for future events.

use std::collections::BTreeMap;
use std::sync::Arc;

use rustc_hash::FxHashMap;

use super::event::Event;
use super::path::Path;

/// The number of events that may wait for a client. A watcher with more waiting events is
/// cancelled, and its response ends without an error.
pub const BACKLOG_MAX: usize = 100;

/// Identifies a watcher on this member. IDs are never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct WatcherId(pub u64);

/// The request of a watcher.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Watch {
    pub path: Path,
    /// Whether changes below the path count too.
    pub recursive: bool,
    /// Whether the watcher wants more than one event.
    pub stream: bool,
    /// The first index to watch; 0 means the next index.
    pub since: u64,
}

/// An event for a watcher.
#[derive(Clone, Debug)]
pub struct Delivery {
    pub watcher: WatcherId,
    pub event: Arc<Event>,
    /// Whether the watcher has ended with this event.
    pub is_last: bool,
}

/// The watchers of one path, sorted by start index, so that an event visits only the watchers that
/// get it. The value is whether the watcher is a stream.
type WatchersByIndex = BTreeMap<(u64, WatcherId), bool>;

#[derive(Default, Debug)]
struct PathWatchers {
    exact: WatchersByIndex,
    recursive: WatchersByIndex,
}

/// All watchers of this member.
#[derive(Default, Debug)]
pub(super) struct Watchers {
    by_path: BTreeMap<Path, PathWatchers>,
    by_id: FxHashMap<WatcherId, Watch>,
    last_id: u64,
}

impl Watchers {
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    pub fn add(&mut self, watch: Watch) -> WatcherId {
        self.last_id += 1;
        let id = WatcherId(self.last_id);
        let here = self.by_path.entry(watch.path.clone()).or_default();
        let waiting = if watch.recursive { &mut here.recursive } else { &mut here.exact };
        waiting.insert((watch.since, id), watch.stream);
        self.by_id.insert(id, watch);
        id
    }

    /// Removes a watcher. Does nothing if the watcher has already ended.
    pub fn cancel(&mut self, id: WatcherId) {
        let Some(Watch { path, recursive, since, .. }) = self.by_id.remove(&id) else { return };
        let Some(here) = self.by_path.get_mut(&path) else { return };
        let waiting = if recursive { &mut here.recursive } else { &mut here.exact };
        waiting.remove(&(since, id));
        self.forget_if_empty(path.parts());
    }

    /// Delivers an event to the watchers of its node and of all directories above it.
    pub fn notify(&mut self, event: &Arc<Event>, out: &mut Vec<Delivery>) {
        if self.by_id.is_empty() {
            return;
        }
        let changed = &event.node.path;
        for level in changed.levels() {
            let is_exact = level == changed.parts();
            if !changed.is_hidden_below(level) {
                self.deliver(level, is_exact, event, out);
            }
        }
    }

    /// Delivers an event that removes the node at `path`, to all watchers of exactly this path.
    ///
    /// [`Watchers::notify`] is called afterwards, so a stream that watches the event's own path
    /// gets the event twice, as in etcd.
    pub fn notify_removed(&mut self, path: &Path, event: &Arc<Event>, out: &mut Vec<Delivery>) {
        if !self.by_id.is_empty() {
            self.deliver(path.parts(), true, event, out);
        }
    }

    fn deliver(
        &mut self,
        path: &[u8],
        is_exact: bool,
        event: &Arc<Event>,
        out: &mut Vec<Delivery>,
    ) {
        let Some(here) = self.by_path.get_mut(path) else { return };
        let until = (event.index(), WatcherId(u64::MAX));
        let exact = is_exact.then_some(&mut here.exact);
        let mut has_ended = false;
        for waiting in exact.into_iter().chain([&mut here.recursive]) {
            let ended = waiting.extract_if(..=until, |(_, watcher), stream| {
                out.push(Delivery { watcher: *watcher, event: event.clone(), is_last: !*stream });
                !*stream
            });
            for ((_, watcher), _) in ended {
                self.by_id.remove(&watcher);
                has_ended = true;
            }
        }
        if has_ended {
            self.forget_if_empty(path);
        }
    }

    fn forget_if_empty(&mut self, path: &[u8]) {
        if self
            .by_path
            .get(path)
            .is_some_and(|here| here.exact.is_empty() && here.recursive.is_empty())
        {
            self.by_path.remove(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v2::event::{Action, View};

    fn event(path: &str, index: u64) -> Arc<Event> {
        let (value, is_dir, deadline) = (None, false, None);
        let path = Path::new(path);
        let node = View { path, value, is_dir, deadline, ttl: 0, modified: index, created: index };
        Arc::new(Event { action: Action::Set, node, prev_node: None, is_refresh: false })
    }

    fn watch(path: &str, recursive: bool, stream: bool, since: u64) -> Watch {
        Watch { path: Path::new(path), recursive, stream, since }
    }

    /// Returns the IDs of the watchers that get an event, in ascending order. An ID is negated if
    /// the event is that watcher's last.
    fn notified(watchers: &mut Watchers, path: &str, index: u64) -> Vec<i64> {
        let mut out = Vec::new();
        watchers.notify(&event(path, index), &mut out);
        let number =
            |to: &Delivery| if to.is_last { -(to.watcher.0 as i64) } else { to.watcher.0 as i64 };
        let mut numbers: Vec<i64> = out.iter().map(number).collect();
        numbers.sort_by_key(|number| number.abs());
        numbers
    }

    #[test]
    fn events_reach_those_who_asked() {
        let mut watchers = Watchers::default();
        for watch in [
            watch("/1/a", false, false, 1),
            watch("/1/a", false, true, 1),
            watch("/1", true, true, 1),
            watch("/1", false, true, 1),
            watch("/1/a", true, false, 9),
            watch("/1/a/_h", true, true, 1),
        ] {
            watchers.add(watch);
        }
        assert_eq!(notified(&mut watchers, "/1/a", 1), [-1, 2, 3]);
        assert_eq!(notified(&mut watchers, "/1/a", 2), [2, 3]);
        assert_eq!(notified(&mut watchers, "/1/a/_h/x", 3), [6]);
        assert_eq!(notified(&mut watchers, "/1/a/b", 9), [3, -5]);
        watchers.cancel(WatcherId(1));
        watchers.cancel(WatcherId(3));
        assert_eq!(notified(&mut watchers, "/1/a", 10), [2]);
        assert_eq!(watchers.len(), 3);
        for id in [2, 4, 6] {
            watchers.cancel(WatcherId(id));
        }
        assert!(watchers.by_path.is_empty() && watchers.by_id.is_empty());
    }
}
