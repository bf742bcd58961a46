//! Bulk-loads a tree from the nodes of a snapshot, which are mostly in ascending order.
//!
//! `imbl` splits a full leaf in the middle, so ascending inserts would leave every leaf half empty.
//! The second half of each leaf is therefore inserted a little later, after the split.

use std::collections::VecDeque;

use super::path::Path;
use super::tree::{Node, Tree};

/// The entries in a full leaf of `imbl`. A wrong number only costs memory.
const LEAF: usize = 16;

#[derive(Default)]
pub(super) struct Loader {
    tree: Tree,
    count: usize,
    deferred: VecDeque<(Path, Node)>,
}

impl Loader {
    /// Adds a node. A snapshot can contain a path twice, because its encoding replaces every
    /// invalid UTF-8 byte with the same character. The later node then wins, except that a file
    /// never replaces a directory, whose children would lose their parent.
    pub fn put(&mut self, path: Path, node: Node) {
        if self.count % LEAF >= LEAF / 2 || self.deferred.iter().any(|(other, _)| *other == path) {
            self.deferred.push_back((path, node));
        } else {
            self.insert(path, node);
        }
        self.count += 1;
        self.insert_deferred(LEAF);
    }

    /// The tree of all nodes, at index 0.
    pub fn finish(mut self) -> Tree {
        self.insert_deferred(0);
        self.tree
    }

    fn insert_deferred(&mut self, keep: usize) {
        while self.deferred.len() > keep
            && let Some((path, node)) = self.deferred.pop_front()
        {
            self.insert(path, node);
        }
    }

    fn insert(&mut self, path: Path, node: Node) {
        if node.is_dir() || !self.tree.node(&path).is_some_and(Node::is_dir) {
            self.tree.put(path, node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v2::Value;

    #[test]
    fn deferral_does_not_change_which_duplicate_wins() {
        let directory = Node::directory;
        let file = |index| Node { value: Some(Value::default()), ..directory(index) };
        for before in 0..3 * LEAF {
            for (first, second, winner) in [
                (file(1), file(2), 2),
                (file(1), directory(2), 2),
                (directory(1), directory(2), 2),
                (directory(1), file(2), 1),
            ] {
                let (mut loader, path) = (Loader::default(), Path::new("/twice"));
                (0..before).for_each(|n| loader.put(Path::new(n.to_string()), file(0)));
                loader.put(path.clone(), first);
                loader.put(path.clone(), second);
                let tree = loader.finish();
                assert_eq!((tree.size(), tree.node(&path).unwrap().created), (before + 1, winner));
            }
        }
    }
}
