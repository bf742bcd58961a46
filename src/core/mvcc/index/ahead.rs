//! Searches the keys of the next puts together.
//!
//! A single search waits for memory twice on each level of the tree. Here, all searches take a level at a time, so the
//! processor waits for all of them together. Each notes its way, which the put then follows without a search.
//!
//! **Invariant**: a way is only a hint. The tree may have changed since, or the way may be of another key. A put follows it
//! only if it ends at the put's key. If it wrongly calls the key new, the put copies a leaf without need.

use std::hash::BuildHasher;

use rustc_hash::FxBuildHasher;
use smallvec::SmallVec;

use super::leaf::Leaf;
use super::node::{Branch, Node};
use super::{History, Index};
use crate::fetch;

/// The searches that wait for memory together.
pub(crate) const TOGETHER: usize = 32;
/// Room for ways. Of two keys with the same place, one is searched again.
const WAYS: usize = 512;

/// The way from the root to a key.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Way {
    /// The place of the child on each level. In a deeper tree, the way leads nowhere.
    children: [u8; 12],
    /// The place in the leaf. `None` if the key was not there.
    entry: Option<u16>,
}

impl Way {
    /// Whether the search has not found its key.
    pub(super) fn is_new(&self) -> bool {
        self.entry.is_none()
    }

    /// The leaf of `key` and the key's place in it, if the way leads there.
    pub(super) fn follow<'n>(&self, root: &'n Node, key: &[u8]) -> Option<(&'n Leaf, usize)> {
        let (mut node, mut children) = (root, self.children.iter());
        while let Node::Branch(branch) = node {
            node = branch.children.get(usize::from(*children.next()?))?;
        }
        let (leaf, at) = (leaf(node), usize::from(self.entry?));
        let parts = leaf.block().parts();
        let rest = key.strip_prefix(parts.prefix())?;
        (at < parts.len() && parts.entry(at).0 == rest).then_some((leaf, at))
    }
}

/// The ways of the last searches, by a hash of their keys.
#[derive(Default)]
pub(crate) struct Ways(Vec<Option<Way>>);

impl Ways {
    /// Searches these keys, and forgets all others. A single key would gain nothing.
    pub(crate) fn search(&mut self, index: &Index, keys: &[&[u8]]) {
        self.0.clear();
        if keys.len() > 1 {
            self.0.resize((8 * keys.len()).next_power_of_two().min(WAYS), None);
            keys.chunks(TOGETHER).for_each(|keys| self.search_together(&index.root, keys));
        }
    }

    fn search_together(&mut self, root: &Node, keys: &[&[u8]]) {
        let mut all: SmallVec<[_; TOGETHER]> =
            keys.iter().map(|key| (root, *key, Way::default())).collect();
        let mut level = 0;
        while let (Node::Branch(_), ..) = all[0] {
            fetch::each(&all, |(node, ..)| branch(node).fetch());
            for (node, key, way) in &mut all {
                let at = branch(node).child_of(key);
                *node = &branch(node).children[at];
                if let Some(child) = way.children.get_mut(level) {
                    *child = at as u8;
                }
            }
            fetch::each(&all, |(node, ..)| matches!(node, Node::Leaf(_)));
            level += 1;
        }
        fetch::each(&all, |(node, ..)| (leaf(node).is_amended(), leaf(node).block().bytes()[0]));
        fetch::each(&all, |(node, ..)| leaf(node).block().fetch());
        let mut histories = SmallVec::<[_; TOGETHER]>::new();
        for (node, key, way) in all {
            let at = leaf(node).place_of(key);
            if let Some(History::Long(history)) = at.map(|at| leaf(node).history_at(at)) {
                histories.push(history);
            }
            let place = self.place(key);
            self.0[place] = Some(Way { entry: at.map(|at| at as u16), ..way });
        }
        fetch::each(&histories, |history| history.newest_main());
    }

    fn place(&self, key: &[u8]) -> usize {
        FxBuildHasher.hash_one(key) as usize & self.0.len().saturating_sub(1)
    }

    /// The way that was noted for `key`, or for a key with the same hash.
    pub(crate) fn take(&mut self, key: &[u8]) -> Option<Way> {
        let place = self.place(key);
        self.0.get_mut(place)?.take()
    }
}

fn branch(node: &Node) -> &Branch {
    let Node::Branch(branch) = node else { unreachable!("all leaves are equally deep") };
    branch
}

fn leaf(node: &Node) -> &Leaf {
    let Node::Leaf(leaf) = node else { unreachable!("all leaves are equally deep") };
    leaf
}
