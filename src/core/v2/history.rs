//! The most recent events, for watchers that start at a past index.

use std::sync::Arc;

use imbl::Vector;

use super::event::{Action, Event};
use super::path::{Path, text};

/// How many events the history holds at most.
pub const CAPACITY: usize = 1000;
/// The most bytes that events may take in a snapshot. Beyond this, older events are dropped,
/// however few are left.
const TEXT_BYTES_MAX: u64 = 64 << 20;

/// The most recent events, without gaps. It acts as a ring buffer, because snapshots record each
/// event's position.
#[derive(Clone, Default, Debug)]
pub(super) struct History {
    /// Each event with its [`Event::text_bytes`]. Clones share nearly all of this memory, even
    /// after further events.
    events: Vector<(Arc<Event>, u64)>,
    /// The ring position of the oldest event; below [`CAPACITY`].
    front: usize,
    /// The index of the newest event.
    last: u64,
    /// The sum of [`Event::text_bytes`].
    text_bytes: u64,
}

impl History {
    /// Restores the history from a snapshot. `events` are oldest first, and `front` is the ring
    /// position of the oldest.
    pub fn restored(events: Vec<Arc<Event>>, front: usize, last: u64) -> Self {
        let with_bytes = |event: Arc<Event>| (event.clone(), event.text_bytes());
        let events: Vector<_> = events.into_iter().map(with_bytes).collect();
        let text_bytes = events.iter().map(|(_, bytes)| bytes).sum();
        History { events, front: front % CAPACITY, last, text_bytes }
    }

    /// The approximate size of the history in a snapshot, in bytes.
    pub fn text_bytes(&self) -> u64 {
        self.text_bytes
    }

    /// Returns the events, oldest first, and the ring position of the oldest.
    pub fn events(&self) -> (impl ExactSizeIterator<Item = &Arc<Event>>, usize) {
        (self.events.iter().map(|(event, _)| event), self.front)
    }

    /// The index of the oldest event; 0 if there is none.
    pub fn first(&self) -> u64 {
        self.events.front().map_or(0, |(event, _)| event.index())
    }

    /// The index of the newest event; 0 if there was none.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Whether any event concerns a node outside the members' subtree.
    pub fn has_clients(&self) -> bool {
        self.events.iter().any(|(event, _)| !event.node.path.is_of_members())
    }

    pub fn push(&mut self, event: Arc<Event>) {
        let text_bytes = event.text_bytes();
        self.text_bytes += text_bytes;
        while (self.events.len() == CAPACITY || self.text_bytes > TEXT_BYTES_MAX)
            && let Some((_, oldest_bytes)) = self.events.pop_front()
        {
            self.text_bytes -= oldest_bytes;
            self.front = (self.front + 1) % CAPACITY;
        }
        self.last = event.index();
        self.events.push_back((event, text_bytes));
    }

    /// Returns the first event from `since` on that a watcher of `path` gets, or `None` if there is
    /// none yet.
    ///
    /// As in etcd, matching differs from a live watch: hidden nodes are included, and the deletion
    /// of a directory matches every path that has the directory's path as a string prefix, so
    /// deleting `/pf` also matches `/pfoo`.
    ///
    /// # Errors
    /// Fails with the index of the oldest event if `since` is older.
    pub fn find(
        &self,
        path: &Path,
        recursive: bool,
        since: u64,
    ) -> Result<Option<Arc<Event>>, u64> {
        let first = self.first();
        if since < first {
            return Err(first);
        }
        if since > self.last {
            return Ok(None);
        }
        let matches = |event: &Arc<Event>| {
            let changed = &event.node.path;
            let has_removed_directory = matches!(event.action, Action::Delete | Action::Expire)
                && event.prev_node.as_ref().is_some_and(|node| node.is_dir);
            !event.is_refresh
                && (changed == path
                    || recursive && changed.is_below(path.parts())
                    || has_removed_directory
                        && text(path.parts()).starts_with(&text(changed.parts())))
        };
        let (events, _) = self.events();
        Ok(events.skip((since - first) as usize).find(|event| matches(event)).cloned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v2::{Expiry, Store, Timestamp, Value, Watch, WatchStart};

    /// Returns the index of the event that a watch finds in the history, 0 if the watch waits, or
    /// the cause of its refusal.
    fn find(store: &mut Store, path: &str, recursive: bool, since: u64) -> Result<u64, String> {
        match store.watch(Watch { path: Path::new(path), recursive, stream: false, since }) {
            Ok(WatchStart::Past(event)) => Ok(event.index()),
            Ok(WatchStart::Live(watcher)) => {
                store.cancel(watcher);
                Ok(0)
            }
            Err(error) => Err(error.cause),
        }
    }

    #[test]
    fn the_past_is_found_until_it_is_cleared() {
        let (mut store, now) = (Store::new(), Timestamp(0));
        let file = || Some(Value::from(&b"x"[..]));
        for path in ["/1/pf/_a", "/1/b"] {
            store.set(&Path::new(path), file(), Expiry::default(), now).unwrap();
        }
        store.delete(&Path::new("/1/pf"), true, true, now).unwrap();
        let refresh = Expiry { refresh: true, ..Expiry::default() };
        store.set(&Path::new("/1/b"), file(), refresh, now).unwrap();

        assert_eq!(find(&mut store, "/1/b", false, 1), Ok(2));
        assert_eq!(find(&mut store, "/1/b", false, 3), Ok(0));
        assert_eq!(find(&mut store, "/1/pf", false, 1), Ok(3));
        assert_eq!(find(&mut store, "/1/pf", true, 1), Ok(1));
        assert_eq!(find(&mut store, "/1/pfoo", false, 1), Ok(3));
        assert_eq!(find(&mut store, "/1/b", false, 0), Ok(0));
        assert_eq!(find(&mut store, "/", true, 4), Ok(0));

        for _ in 4..=CAPACITY {
            store.set(&Path::new("/1/b"), file(), Expiry::default(), now).unwrap();
        }
        assert_eq!(store.tree().index(), 1001);
        assert_eq!(find(&mut store, "/1/pf", true, 2), Ok(3));
        let cause = "the requested history has been cleared [2/1]";
        assert_eq!(find(&mut store, "/1/pf", true, 1), Err(cause.to_owned()));
        let (events, front) = store.history.events();
        assert_eq!((events.len(), front), (CAPACITY, 1));
    }

    #[test]
    fn large_values_shorten_the_past() {
        needs::require!(Slow);
        let (mut store, now) = (Store::new(), Timestamp(0));
        let value = Value::from(&vec![b'x'; 1 << 20][..]);
        for _ in 0..100 {
            store.set(&Path::new("/1/b"), Some(value.clone()), Expiry::default(), now).unwrap();
        }
        // Each event also holds the previous value.
        assert_eq!(store.history.events().0.len(), 31);
        assert!(store.history.text_bytes() <= TEXT_BYTES_MAX);
        assert_eq!(find(&mut store, "/1/b", false, 70), Ok(70));
        assert!(find(&mut store, "/1/b", false, 69).is_err());
        let recovered = Store::recover(&store.freeze().to_json()).unwrap();
        assert_eq!(recovered.history.first(), 70);
        assert_eq!(recovered.history.text_bytes(), store.history.text_bytes());
    }
}
