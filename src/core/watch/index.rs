//! Finds the watchers of a key: a hash map for single keys, an interval tree for ranges.

use std::collections::HashMap;
use std::collections::hash_map::{DefaultHasher, Entry};
use std::hash::{BuildHasher, Hasher};
use std::ops::Range;

use bytes::Bytes;

use fastrand::Rng;

use super::watcher_group::{WatcherGroup, WatcherRef};
use crate::event::Event;

/// A watcher's index in the hub's table.
pub(super) type Slot = u32;

/// The keys a watcher follows.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Keys {
    One(Bytes),
    /// A half-open range, from the first field up to the end.
    Range(Bytes, End),
}

/// The end of a range; `Open` is above every key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum End {
    Before(Bytes),
    Open,
}

impl End {
    fn is_above(&self, key: &[u8]) -> bool {
        match self {
            End::Before(end) => &end[..] > key,
            End::Open => true,
        }
    }
}

/// A seeded SipHash. Clients choose the keys, so they must not be able to predict the hashes.
#[derive(Clone, Debug)]
struct SeededState(u64);

impl BuildHasher for SeededState {
    type Hasher = DefaultHasher;

    fn build_hasher(&self) -> DefaultHasher {
        let mut hasher = DefaultHasher::new();
        hasher.write_u64(self.0);
        hasher
    }
}

/// Watchers by their keys and ranges.
#[derive(Debug)]
pub(super) struct Index {
    keys: HashMap<Bytes, WatcherGroup, SeededState>,
    ranges: Ranges,
}

impl Index {
    pub(super) fn new(random: &mut Rng) -> Self {
        Index {
            keys: HashMap::with_hasher(SeededState(random.u64(..))),
            ranges: Ranges::new(Rng::with_seed(random.u64(..))),
        }
    }

    pub(super) fn insert(&mut self, keys: &Keys, watcher: WatcherRef) {
        let new = match keys {
            Keys::One(key) => self.keys.entry(key.clone()).or_default().insert(watcher),
            Keys::Range(from, end) => self.ranges.insert(from, end, watcher),
        };
        assert!(new, "a watcher is in an index once");
    }

    pub(super) fn remove(&mut self, keys: &Keys, watcher: WatcherRef) {
        let known = match keys {
            Keys::One(key) => match self.keys.entry(key.clone()) {
                Entry::Occupied(mut watchers) => {
                    let known = watchers.get_mut().remove(&watcher);
                    if watchers.get().is_empty() {
                        watchers.remove();
                    }
                    known
                }
                Entry::Vacant(_) => false,
            },
            Keys::Range(from, end) => self.ranges.remove(from, end, watcher),
        };
        assert!(known, "a watcher is removed from the index that has it");
    }

    /// Calls `visit` with every watcher that follows the key of `event`, once.
    pub(super) fn matching(&self, event: &Event, visit: &mut dyn FnMut(Slot)) {
        let run = std::slice::from_ref(event);
        self.watcher_groups(run, &mut |watchers, _| watchers.slots().for_each(&mut *visit));
    }

    /// Calls `visit` with the watchers of each key or range that matches a part of `run`, and with
    /// that part. `run` has ascending keys, so the deletion of a large range costs one binary
    /// search for each watched key or range.
    pub(super) fn watcher_groups(
        &self,
        run: &[Event],
        visit: &mut dyn FnMut(&WatcherGroup, Range<usize>),
    ) {
        if self.keys.capacity() * (1 + run.len().ilog2() as usize) < run.len() {
            for (key, watchers) in &self.keys {
                if let Ok(at) = run.binary_search_by(|event| event.key.cmp(key)) {
                    visit(watchers, at..at + 1);
                }
            }
        } else {
            for (at, event) in run.iter().enumerate() {
                if let Some(watchers) = self.keys.get(&event.key) {
                    visit(watchers, at..at + 1);
                }
            }
        }
        let (first, last) = (&run[0].key, &run[run.len() - 1].key);
        self.ranges.overlapping(self.ranges.root, first, last, &mut |node| {
            let start = run.partition_point(|event| event.key < node.from);
            let end = run.partition_point(|event| node.end.is_above(&event.key));
            if start < end {
                visit(&node.watchers, start..end);
            }
        });
    }

    pub(super) fn clear(&mut self) {
        self.keys.clear();
        self.ranges.clear();
    }
}

/// A treap ordered by (start, end). Each node records the greatest end in its subtree, so that a
/// look-up skips subtrees that end before the key. Equal ranges share a node.
#[derive(Debug)]
struct Ranges {
    nodes: Vec<Node>,
    free: Vec<u32>,
    root: u32,
    random: Rng,
}

/// No node.
const NIL: u32 = u32::MAX;

#[derive(Debug)]
struct Node {
    from: Bytes,
    end: End,
    /// Never empty for a node of the tree.
    watchers: WatcherGroup,
    /// The priority of a parent is at least that of its children, which keeps the tree balanced in
    /// expectation.
    priority: u64,
    left: u32,
    right: u32,
    /// The node of this subtree with the greatest end.
    furthest: u32,
}

impl Ranges {
    fn new(random: Rng) -> Self {
        Ranges { nodes: Vec::new(), free: Vec::new(), root: NIL, random }
    }

    fn clear(&mut self) {
        self.nodes.clear();
        self.free.clear();
        self.root = NIL;
    }

    fn node(&self, at: u32) -> &Node {
        &self.nodes[at as usize]
    }

    fn node_mut(&mut self, at: u32) -> &mut Node {
        &mut self.nodes[at as usize]
    }

    fn is_before(&self, at: u32, from: &Bytes, end: &End) -> bool {
        let node = self.node(at);
        (&node.from, &node.end) < (from, end)
    }

    fn find(&self, from: &Bytes, end: &End) -> u32 {
        let mut at = self.root;
        while at != NIL {
            let node = self.node(at);
            at = match (from, end).cmp(&(&node.from, &node.end)) {
                std::cmp::Ordering::Less => node.left,
                std::cmp::Ordering::Equal => return at,
                std::cmp::Ordering::Greater => node.right,
            };
        }
        NIL
    }

    /// Returns whether `watcher` is new in the range.
    fn insert(&mut self, from: &Bytes, end: &End, watcher: WatcherRef) -> bool {
        let at = self.find(from, end);
        if at != NIL {
            return self.node_mut(at).watchers.insert(watcher);
        }
        let node = Node {
            from: from.clone(),
            end: end.clone(),
            watchers: WatcherGroup::default(),
            priority: self.random.u64(..),
            left: NIL,
            right: NIL,
            furthest: NIL,
        };
        let at = match self.free.pop() {
            Some(at) => {
                self.nodes[at as usize] = node;
                at
            }
            None => {
                self.nodes.push(node);
                u32::try_from(self.nodes.len() - 1).expect("fewer ranges than watcher slots")
            }
        };
        self.node_mut(at).furthest = at;
        let (left, right) = self.split(self.root, from, end);
        let left = self.merge(left, at);
        self.root = self.merge(left, right);
        self.node_mut(at).watchers.insert(watcher)
    }

    /// Returns whether `watcher` was in the range.
    fn remove(&mut self, from: &Bytes, end: &End, watcher: WatcherRef) -> bool {
        let at = self.find(from, end);
        if at == NIL || !self.node_mut(at).watchers.remove(&watcher) {
            return false;
        }
        if self.node(at).watchers.is_empty() {
            self.root = self.unlink(self.root, at);
            self.free.push(at);
        }
        true
    }

    /// Removes the node `gone` from the subtree `at`, and returns the subtree's new root.
    fn unlink(&mut self, at: u32, gone: u32) -> u32 {
        let (left, right) = (self.node(at).left, self.node(at).right);
        if at == gone {
            return self.merge(left, right);
        }
        let node = self.node(gone);
        if (&node.from, &node.end) < (&self.node(at).from, &self.node(at).end) {
            self.node_mut(at).left = self.unlink(left, gone);
        } else {
            self.node_mut(at).right = self.unlink(right, gone);
        }
        self.update(at);
        at
    }

    /// Splits the subtree `at` into the nodes that sort before the given range, and the rest.
    fn split(&mut self, at: u32, from: &Bytes, end: &End) -> (u32, u32) {
        if at == NIL {
            return (NIL, NIL);
        }
        if self.is_before(at, from, end) {
            let (middle, rest) = self.split(self.node(at).right, from, end);
            self.node_mut(at).right = middle;
            self.update(at);
            (at, rest)
        } else {
            let (before, middle) = self.split(self.node(at).left, from, end);
            self.node_mut(at).left = middle;
            self.update(at);
            (before, at)
        }
    }

    /// Merges two trees into one. All of `left` must sort before all of `right`.
    fn merge(&mut self, left: u32, right: u32) -> u32 {
        if left == NIL || right == NIL {
            return if left == NIL { right } else { left };
        }
        if self.node(left).priority >= self.node(right).priority {
            let below = self.merge(self.node(left).right, right);
            self.node_mut(left).right = below;
            self.update(left);
            left
        } else {
            let below = self.merge(left, self.node(right).left);
            self.node_mut(right).left = below;
            self.update(right);
            right
        }
    }

    fn update(&mut self, at: u32) {
        let mut furthest = at;
        for child in [self.node(at).left, self.node(at).right] {
            if child != NIL {
                let candidate = self.node(child).furthest;
                if self.node(candidate).end > self.node(furthest).end {
                    furthest = candidate;
                }
            }
        }
        self.node_mut(at).furthest = furthest;
    }

    /// Visits the ranges of a subtree that overlap `first..=last`.
    fn overlapping(&self, at: u32, first: &[u8], last: &[u8], visit: &mut dyn FnMut(&Node)) {
        if at == NIL || !self.node(self.node(at).furthest).end.is_above(first) {
            return;
        }
        let node = self.node(at);
        self.overlapping(node.left, first, last, visit);
        if &node.from[..] <= last {
            if node.end.is_above(first) {
                visit(node);
            }
            self.overlapping(node.right, first, last, visit);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::EventKind;
    use crate::watch::StreamId;

    fn bytes(n: u64) -> Bytes {
        Bytes::from(format!("{n:02}"))
    }

    fn deletion(key: Bytes) -> Event {
        Event { key, revision: Default::default(), kind: EventKind::Delete, kv: Default::default() }
    }

    fn listed(slot: Slot) -> WatcherRef {
        (StreamId(u64::from(slot % 3)), slot)
    }

    fn depth(ranges: &Ranges, at: u32) -> usize {
        if at == NIL {
            return 0;
        }
        1 + depth(ranges, ranges.node(at).left).max(depth(ranges, ranges.node(at).right))
    }

    #[test]
    fn finds_what_a_walk_over_all_watchers_finds() {
        needs::require!(Slow);
        for seed in 0..10 {
            let mut random = Rng::with_seed(seed);
            let mut index = Index::new(&mut random);
            let mut all: Vec<(Keys, Slot)> = Vec::new();
            for step in 0..3000u32 {
                if !all.is_empty() && random.u64(..5) < 2 {
                    let (keys, slot) = all.swap_remove(random.usize(..all.len()));
                    index.remove(&keys, listed(slot));
                } else {
                    let from = random.u64(..60);
                    let keys = match random.u64(..4) {
                        0 => Keys::One(bytes(from)),
                        1 => Keys::Range(bytes(from), End::Open),
                        _ => {
                            Keys::Range(bytes(from), End::Before(bytes(from + 1 + random.u64(..9))))
                        }
                    };
                    index.insert(&keys, listed(step));
                    all.push((keys, step));
                }
                let key = bytes(random.u64(..60));
                let mut found = Vec::new();
                let keys =
                    (0..60).map(bytes).filter(|other| *other == key || random.u64(..20) == 0);
                let run: Vec<Event> = keys.map(deletion).collect();
                index.watcher_groups(&run, &mut |watchers, part| {
                    assert!(!part.is_empty());
                    if run[part].iter().any(|event| event.key == key) {
                        found.extend(watchers.slots());
                    }
                });
                found.sort_unstable();
                let mut expect: Vec<Slot> = all
                    .iter()
                    .filter(|(keys, _)| match keys {
                        Keys::One(one) => *one == key,
                        Keys::Range(from, end) => *from <= key && *end > End::Before(key.clone()),
                    })
                    .map(|(_, slot)| *slot)
                    .collect();
                expect.sort_unstable();
                assert_eq!(found, expect, "seed {seed} step {step}");
            }
        }
    }

    #[test]
    fn the_tree_stays_shallow_when_ranges_come_in_order() {
        let mut ranges = Ranges::new(Rng::with_seed(1));
        for n in 0..20_000u32 {
            let from = Bytes::from(format!("/registry/{n:06}/"));
            let end = End::Before(Bytes::from(format!("/registry/{n:06}0")));
            ranges.insert(&from, &end, listed(n));
        }
        assert!(depth(&ranges, ranges.root) < 60);
        let mut found = Vec::new();
        let key = b"/registry/000700/x";
        ranges.overlapping(ranges.root, key, key, &mut |node| found.extend(node.watchers.slots()));
        assert_eq!(found, [700]);
    }
}
