//! Exports an index as a sequence of leaves, and rebuilds it from them. This lets the index file be
//! written and loaded a leaf at a time, instead of a key at a time.

use std::borrow::Cow;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Index;
use super::block::{self, Block};
use super::leaf::Leaf;
use super::node::{Branch, CHILDREN, Node};
use crate::mvcc::key_index::{KeyIndex, KeyVersion, SingleRevision};
use crate::types::Revision;

/// The serialized form of a leaf.
#[derive(Serialize, Deserialize)]
pub struct SavedLeaf<'a> {
    #[serde(borrow, with = "serde_bytes")]
    block: Cow<'a, [u8]>,
    histories: Vec<SavedHistory>,
}

/// The approximate serialized size of a change.
const CHANGE_BYTES: usize = 8;

/// The serialized form of a key's history. Each change is (main revision, sub revision, is
/// tombstone). If the oldest change is a put, `first` holds its create revision and version, which
/// cannot be derived once earlier puts are compacted.
#[derive(Serialize, Deserialize)]
struct SavedHistory {
    first: Option<(i64, i64)>,
    changes: Vec<(i64, i64, bool)>,
}

impl SavedHistory {
    /// The history up to main revision `at`.
    fn of(history: &KeyIndex, at: i64) -> Self {
        let all = history.changes();
        let mut changes = Vec::with_capacity(all.len());
        let until = all.take_while(|(revision, _)| revision.main <= at);
        changes.extend(until.map(|(revision, tomb)| (revision.main, revision.sub, tomb)));
        let first = history.oldest_put().map(|KeyVersion { created, version }| (created, version));
        SavedHistory { first, changes }
    }

    /// Rebuilds the history. Returns `None` if it is invalid.
    fn read(&self) -> Option<KeyIndex> {
        let revision = |(main, sub, _): &(i64, i64, bool)| Revision { main: *main, sub: *sub };
        let (oldest, rest) = self.changes.split_first()?;
        let mut history = match (self.first, oldest.2) {
            (Some((created, version)), false) => {
                KeyIndex::from(SingleRevision { modified: revision(oldest), created, version })
            }
            (None, true) => KeyIndex::restored_tombstone(revision(oldest)),
            _ => return None,
        };
        if !self.changes.is_sorted_by(|a, b| revision(a) < revision(b)) {
            return None;
        }
        for change in rest {
            match change.2 {
                true if !history.is_alive() => return None,
                true => history.tombstone(revision(change)),
                false => history.put(revision(change)),
            }
        }
        Some(history)
    }
}

/// All leaves of an index, in order.
pub struct Leaves {
    /// The nodes from the root to the next leaf, each with the position of its next child.
    path: Vec<(Arc<Node>, usize)>,
}

/// A leaf that is shared with an index.
pub struct SharedLeaf(Arc<Node>);

impl SharedLeaf {
    fn leaf(&self) -> &Leaf {
        match &*self.0 {
            Node::Leaf(leaf) => leaf,
            Node::Branch(_) => unreachable!("a walk over leaves answers leaves"),
        }
    }

    /// The approximate serialized size of the leaf, in bytes.
    pub fn weight(&self) -> usize {
        let changes = self.leaf().histories().iter().map(|history| history.changes().len());
        self.leaf().weight() + CHANGE_BYTES * changes.sum::<usize>()
    }

    /// Returns the serialized form. `at` is the main revision of the snapshot being saved; later
    /// changes are left out.
    pub fn saved(&self, at: i64) -> SavedLeaf<'_> {
        let leaf = self.leaf();
        let histories = leaf.histories().iter().map(|history| SavedHistory::of(history, at));
        SavedLeaf { block: leaf.block().bytes().into(), histories: histories.collect() }
    }
}

impl Iterator for Leaves {
    type Item = SharedLeaf;

    fn next(&mut self) -> Option<SharedLeaf> {
        loop {
            let (node, next) = self.path.last_mut()?;
            match &**node {
                Node::Branch(branch) if *next < branch.children.len() => {
                    let child = branch.children[*next].clone();
                    *next += 1;
                    self.path.push((child, 0));
                }
                Node::Branch(_) => drop(self.path.pop()),
                // Clone the leaf to merge its deltas. Any delta added after this check is newer
                // than the snapshot, so it can be ignored.
                Node::Leaf(leaf) if leaf.has_deltas() => *node = Arc::new(Node::Leaf(leaf.clone())),
                Node::Leaf(_) => return self.path.pop().map(|(leaf, _)| SharedLeaf(leaf)),
            }
        }
    }
}

impl Index {
    /// The leaves of this index.
    pub fn leaves(&self) -> Leaves {
        Leaves { path: vec![(self.root.clone(), 0)] }
    }
}

/// Builds an index from leaves in key order.
#[derive(Default)]
pub struct Builder {
    /// The leaves so far, each with the separator key between it and the previous leaf.
    nodes: Vec<(Vec<u8>, Arc<Node>)>,
    last: Option<Vec<u8>>,
    keys: usize,
    revisions: usize,
}

impl Builder {
    /// Adds the next leaf. Returns `None` if the leaf is malformed, or if its keys do not all sort
    /// after the previous leaf's keys.
    pub fn add(&mut self, saved: &SavedLeaf<'_>) -> Option<()> {
        let histories = saved.histories.iter().map(|history| history.read().map(Arc::new));
        let leaf = Leaf::checked(&saved.block, histories.collect::<Option<_>>()?)?;
        let keys = leaf.len();
        if keys == 0 {
            return Some(());
        }
        let parts = leaf.block().parts();
        let mut first = parts.key(0);
        let last = self.last.replace(parts.key(keys - 1));
        match last {
            Some(last) if last >= first => return None,
            Some(last) => first.truncate(block::shared(&last, &first) + 1),
            None => first.clear(),
        }
        self.keys += keys;
        let long: usize = saved.histories.iter().map(|history| history.changes.len()).sum();
        self.revisions += keys - saved.histories.len() + long;
        self.nodes.push((first, Arc::new(Node::Leaf(leaf))));
        Some(())
    }

    /// Builds the branches above the leaves, and returns the index.
    pub fn done(self) -> Index {
        let Builder { mut nodes, keys, revisions, .. } = self;
        while nodes.len() > 1 {
            // Leave spare capacity, so that the next writes do not split every branch.
            let branches = nodes.len().div_ceil(CHILDREN - 2);
            let share = nodes.len().div_ceil(branches);
            let mut rest = nodes.into_iter();
            let mut above = Vec::with_capacity(branches);
            while rest.len() > 0 {
                let (mut firsts, children): (Vec<_>, Vec<_>) = rest.by_ref().take(share).unzip();
                let first = firsts.remove(0);
                let branch = Branch::new(Block::of_keys(&firsts), children);
                above.push((first, Arc::new(Node::Branch(branch))));
            }
            nodes = above;
        }
        let root = nodes.pop().map(|(_, root)| root).unwrap_or_default();
        Index { root, keys, revisions, changes: 0 }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Bound;

    use super::*;
    use crate::mvcc::index::History;

    fn example(keys: i64) -> Index {
        let mut index = Index::default();
        for n in 0..keys {
            let key = format!("/registry/{}/{n}", n % 7);
            index.put(key.as_bytes(), Revision::main(n * 3));
            if n % 5 == 0 {
                index.put(key.as_bytes(), Revision::main(n * 3 + 1));
            }
            if n % 10 == 0 {
                index.tombstone(key.as_bytes(), Revision { main: n * 3 + 1, sub: 7 });
            }
            if n % 15 == 0 {
                index.compact(key.as_bytes(), n * 3 + 1, 1, &mut |_, _| {});
            }
        }
        index
    }

    fn content(index: &Index) -> Vec<String> {
        let mut content = vec![format!("{} {} {}", index.len(), index.live(), index.revisions())];
        index.visit(Bound::Unbounded, None, |key, history| {
            let changes: Vec<_> = match history {
                History::Single(only) => vec![(only.modified, false)],
                History::Long(history) => history.changes().collect(),
            };
            let seen: Vec<_> = changes.iter().map(|(at, _)| history.get(at.main)).collect();
            content.push(format!("{} {changes:?} {seen:?}", key.escape_ascii()));
            true
        });
        content
    }

    fn rebuilt(index: &Index) -> Option<Index> {
        let mut builder = Builder::default();
        for leaf in index.leaves() {
            builder.add(&leaf.saved(i64::MAX))?;
        }
        Some(builder.done())
    }

    #[test]
    fn an_index_is_the_same_after_it_was_taken_apart() {
        for keys in [0, 1, 20, 3000] {
            let index = example(keys);
            let mut rebuilt = rebuilt(&index).expect("it is sound");
            assert_eq!(content(&rebuilt), content(&index));
            // The rebuilt index accepts further writes.
            for n in 0..keys {
                let key = format!("/registry/{}/{n}", n % 8);
                rebuilt.put(key.as_bytes(), Revision::main(10_000 + n));
                let found = rebuilt.get(key.as_bytes()).and_then(|history| history.get(i64::MAX));
                assert_eq!(found.unwrap().modified.main, 10_000 + n);
            }
        }
    }

    #[test]
    fn leaves_out_of_order_and_impossible_histories_are_refused() {
        let index = example(3000);
        let leaves: Vec<_> = index.leaves().collect();
        let mut builder = Builder::default();
        assert!(builder.add(&leaves[1].saved(i64::MAX)).is_some());
        assert!(builder.add(&leaves[0].saved(i64::MAX)).is_none());
        let history = |first, changes: &[(i64, i64, bool)]| {
            SavedHistory { first, changes: changes.to_vec() }.read().is_some()
        };
        assert!(history(Some((2, 3)), &[(4, 0, false), (5, 0, true), (6, 0, false)]));
        assert!(history(None, &[(4, 0, true)]));
        assert!(!history(None, &[]));
        assert!(!history(None, &[(4, 0, false)]), "no creation");
        assert!(!history(Some((2, 3)), &[(4, 0, false), (4, 0, false)]), "twice the same");
        assert!(!history(None, &[(4, 0, true), (5, 0, true)]), "it dies twice");
    }
}
