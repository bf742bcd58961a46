//! The watchers of the same keys, in groups that get identical responses.
//!
//! Watchers are scattered in memory, and visiting each would take most of an event's time in the
//! hub. So the hub builds a response only for the first watcher of a group, and adds the remaining
//! watchers' IDs to that response. Groups are rebuilt at the first event after a watcher is added
//! or removed.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::sync::Arc;

use super::index::Slot;
use super::{StreamId, Watcher};

/// A watcher in a watcher group. The watchers of a stream sort next to each other, so that they can
/// share a response.
pub(super) type WatcherRef = (StreamId, Slot);

#[derive(Default, Debug)]
pub(super) struct WatcherGroup {
    all: BTreeSet<WatcherRef>,
    groups: OnceCell<Box<[StreamGroup]>>,
}

/// Watchers of a stream that want the same changes in the same form.
#[derive(Clone, Debug)]
pub(super) struct StreamGroup {
    pub(super) first: Slot,
    pub(super) others: Option<Arc<OtherWatchers>>,
}

/// The watchers of a group other than the first.
#[derive(Debug)]
pub(super) struct OtherWatchers {
    pub(super) slots: Vec<Slot>,
    pub(super) ids: Vec<i64>,
}

impl StreamGroup {
    pub(super) fn slots(&self) -> impl Iterator<Item = Slot> {
        let others = self.others.iter().flat_map(|others| &others.slots);
        std::iter::once(self.first).chain(others.copied())
    }
}

/// Whether two synced watchers of the same keys can share each response from revision `main` on.
fn are_alike(a: &Watcher, b: &Watcher, main: i64) -> bool {
    let wishes = |of: &Watcher| (of.stream, of.filter, of.prev_kv, of.progress_notify);
    // The fragments for a watcher have to follow one another.
    wishes(a) == wishes(b) && a.next.max(main) == b.next.max(main) && !a.fragment && !b.fragment
}

impl WatcherGroup {
    /// Returns whether the watcher is new.
    pub(super) fn insert(&mut self, watcher: WatcherRef) -> bool {
        self.groups.take();
        self.all.insert(watcher)
    }

    /// Returns whether the watcher was there.
    pub(super) fn remove(&mut self, watcher: &WatcherRef) -> bool {
        self.groups.take();
        self.all.remove(watcher)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn slots(&self) -> impl Iterator<Item = Slot> {
        self.all.iter().map(|(_, slot)| *slot)
    }

    /// The groups for revision `main`, which is never lower than in an earlier call. All watchers
    /// have to be synced.
    pub(super) fn groups(&self, watchers: &[Option<Watcher>], main: i64) -> &[StreamGroup] {
        self.groups.get_or_init(|| {
            let of =
                |slot: &Slot| watchers[*slot as usize].as_ref().expect("an indexed slot is in use");
            let group = |slots: &[Slot]| {
                let (first, rest) = (slots[0], &slots[1..]);
                let ids = rest.iter().map(|slot| of(slot).id).collect();
                let others =
                    (!rest.is_empty()).then(|| Arc::new(OtherWatchers { slots: rest.into(), ids }));
                StreamGroup { first, others }
            };
            let slots: Vec<Slot> = self.slots().collect();
            slots.chunk_by(|a, b| are_alike(of(a), of(b), main)).map(group).collect()
        })
    }
}
