//! The nodes of the key index's B+ tree. All leaves are at the same depth.
//!
//! **Invariant**: a branch's `firsts` has a separator key for each child except the first. A
//! separator is at most its child's smallest key, and greater than all keys in earlier children.
//! The first child has no separator, because it may receive smaller keys once the children before
//! it have been removed.

use std::ops::{Bound, Range};
use std::sync::Arc;

use super::block::{self, Block};
use super::leaf::Leaf;
use super::summary::Summary;
use super::{History, fetch_counters};

/// A leaf is split when its weight exceeds this many bytes. The limit bounds how much a write
/// copies and a read searches.
const LEAF_BYTES: usize = 2048;
/// A branch is split above this many children. A write copies one branch per level, at the cost of
/// an atomic increment per child.
pub(super) const CHILDREN: usize = 16;

#[derive(Clone, Debug)]
pub(super) enum Node {
    Leaf(Leaf),
    Branch(Branch),
}

#[derive(Debug)]
pub(super) struct Branch {
    pub(super) firsts: Block,
    pub(super) children: Vec<Arc<Node>>,
    summary: Summary,
}

impl Clone for Branch {
    fn clone(&self) -> Self {
        fetch_counters(&self.children);
        Branch {
            firsts: self.firsts.clone(),
            children: self.children.clone(),
            summary: self.summary,
        }
    }
}

/// The keys that a scan visits.
#[derive(Clone, Copy)]
pub(super) struct Bounds<'a> {
    pub(super) from: Bound<&'a [u8]>,
    /// The exclusive upper bound.
    pub(super) to: Option<&'a [u8]>,
}

impl<'a> Bounds<'a> {
    pub(super) fn is_unbounded(self) -> bool {
        matches!(self, Bounds { from: Bound::Unbounded, to: None })
    }

    /// The positions of a leaf's entries within the bounds.
    pub(super) fn entries(self, leaf: &Leaf) -> Range<usize> {
        let parts = leaf.block().parts();
        let place = |key: &[u8]| parts.search(key).unwrap_or_else(|at| at);
        let start = match self.from {
            Bound::Unbounded => 0,
            Bound::Included(from) => place(from),
            Bound::Excluded(from) => parts.search(from).map_or_else(|at| at, |at| at + 1),
        };
        let end = self.to.map_or(parts.len(), place);
        start..end.max(start)
    }

    /// The children of a branch that may have entries within the bounds, each with its own bounds.
    pub(super) fn children<'s>(
        self,
        branch: &'s Branch,
    ) -> impl Iterator<Item = (&'s Node, Bounds<'a>)> {
        let start = match self.from {
            Bound::Unbounded => 0,
            Bound::Included(from) | Bound::Excluded(from) => branch.child_of(from),
        };
        let end = self.to.map_or(branch.children.len() - 1, |to| branch.child_of(to));
        (start..=end).map(move |at| {
            let from = if at == start { self.from } else { Bound::Unbounded };
            let to = self.to.filter(|_| at == end);
            (&*branch.children[at], Bounds { from, to })
        })
    }
}

impl Default for Node {
    fn default() -> Self {
        Node::Leaf(Leaf::default())
    }
}

impl Node {
    /// The leaf in which `key` belongs.
    pub(super) fn leaf_of(&self, key: &[u8]) -> &Leaf {
        let mut node = self;
        loop {
            match node {
                Node::Leaf(leaf) => {
                    leaf.fetch_entries();
                    return leaf;
                }
                Node::Branch(branch) => {
                    branch.fetch();
                    node = &branch.children[branch.child_of(key)];
                }
            }
        }
    }

    /// Visits the entries within the bounds in order, until `visit` returns false.
    pub(super) fn visit<'s>(
        &'s self,
        bounds: Bounds<'_>,
        key: &mut Vec<u8>,
        visit: &mut impl FnMut(&[u8], History<'s>) -> bool,
    ) -> bool {
        match self {
            Node::Leaf(leaf) => leaf.visit(bounds.entries(leaf), key, visit),
            Node::Branch(branch) => {
                bounds.children(branch).all(|(child, bounds)| child.visit(bounds, key, visit))
            }
        }
    }

    pub(super) fn summary(&self) -> Summary {
        match self {
            Node::Leaf(leaf) => leaf.summary(),
            Node::Branch(branch) => branch.summary,
        }
    }

    /// Calls `change` on the leaf in which `key` belongs. Nodes on the path that are shared with a
    /// reader are copied first.
    pub(super) fn edit(self: &mut Arc<Self>, key: &[u8], change: impl FnOnce(&mut Leaf)) {
        match Arc::make_mut(self) {
            Node::Leaf(leaf) => change(leaf),
            Node::Branch(branch) => {
                let at = branch.child_of(key);
                let child = &mut branch.children[at];
                let before = child.summary();
                child.edit(key, change);
                branch.summary.replace(before, child.summary());
                branch.balance(at, key);
            }
        }
    }

    /// Splits the root if it is overfull, or replaces it with its child if it has only one. Call
    /// this after each edit.
    pub(super) fn grow_or_shrink(self: &mut Arc<Self>, key: &[u8]) {
        if self.is_heavy() {
            let mut left = std::mem::take(self);
            let (second, right) = Arc::make_mut(&mut left).cut(key);
            let firsts = Block::default().with(0, &second, &[]);
            let children = vec![left, Arc::new(right)];
            *self = Arc::new(Node::Branch(Branch::new(firsts, children)));
        }
        while let Node::Branch(Branch { children, .. }) = &**self
            && let [only] = &children[..]
        {
            *self = only.clone();
        }
    }

    fn is_empty(&self) -> bool {
        match self {
            Node::Leaf(leaf) => leaf.len() == 0,
            Node::Branch(branch) => branch.children.is_empty(),
        }
    }

    fn is_heavy(&self) -> bool {
        match self {
            Node::Leaf(leaf) => leaf.weight() > LEAF_BYTES && leaf.len() > 1,
            Node::Branch(branch) => branch.children.len() > CHILDREN,
        }
    }

    /// How full the node is, in percent.
    fn filled(&self) -> usize {
        match self {
            Node::Leaf(leaf) => leaf.weight() * 100 / LEAF_BYTES,
            Node::Branch(branch) => branch.children.len() * 100 / CHILDREN,
        }
    }

    /// Splits the node after a change to `key`. Returns the separator key and the right half.
    fn cut(&mut self, key: &[u8]) -> (Vec<u8>, Node) {
        match self {
            Node::Leaf(leaf) => {
                let parts = leaf.block().parts();
                let at = place_of_cut(parts.len(), parts.search(key) == Ok(parts.len() - 1));
                let (last, mut first) = (parts.key(at - 1), parts.key(at));
                first.truncate(block::shared(&last, &first) + 1);
                let right = Leaf::joined(&[(&*leaf, at..leaf.len())]);
                *leaf = Leaf::joined(&[(&*leaf, 0..at)]);
                (first, Node::Leaf(right))
            }
            Node::Branch(branch) => {
                let (parts, children) = (branch.firsts.parts(), branch.children.len());
                // The child with `key` has just been split in two, so the insert was at the end if
                // `key` is in one of the last two children.
                let at = place_of_cut(children, branch.child_of(key) + 2 >= children);
                let first = parts.key(at - 1);
                let firsts = Block::joined(&[(parts, at..children - 1)]);
                let right = Branch::new(firsts, branch.children.split_off(at));
                let firsts = Block::joined(&[(parts, 0..at - 1)]);
                *branch = Branch::new(firsts, std::mem::take(&mut branch.children));
                (first, Node::Branch(right))
            }
        }
    }

    /// Merges two sibling nodes. `first` is the right node's separator key in their parent.
    fn joined(left: &Node, first: &[u8], right: &Node) -> Node {
        match (left, right) {
            (Node::Leaf(left), Node::Leaf(right)) => {
                // Cloning merges the deltas, as `Leaf::joined` requires.
                let (left, right) = (left.clone(), right.clone());
                Node::Leaf(Leaf::joined(&[(&left, 0..left.len()), (&right, 0..right.len())]))
            }
            (Node::Branch(left), Node::Branch(right)) => {
                let first = Block::default().with(0, first, &[]);
                let all = [left.firsts.parts(), first.parts(), right.firsts.parts()];
                let firsts = Block::joined(&all.map(|parts| (parts, 0..parts.len())));
                let children = left.children.iter().chain(&right.children).cloned().collect();
                Node::Branch(Branch::new(firsts, children))
            }
            _ => unreachable!("all leaves are equally deep"),
        }
    }
}

/// Returns the position at which to split a node with `entries` entries. Keys are often inserted in
/// ascending order, so after an insert at the end, the left node stays almost full.
fn place_of_cut(entries: usize, at_end: bool) -> usize {
    let at = if at_end { entries - entries / 16 - 1 } else { entries / 2 };
    at.max(1)
}

impl Branch {
    pub(super) fn new(firsts: Block, children: Vec<Arc<Node>>) -> Self {
        let mut summary = Summary::default();
        children.iter().for_each(|child| summary.add(child.summary()));
        Branch { firsts, children, summary }
    }

    /// Like [`Block::fetch`], but also prefetches the child pointers.
    fn fetch(&self) {
        let ends = [self.children.first(), self.children.last()];
        std::hint::black_box(ends.map(|child| child.map(Arc::as_ptr)));
        self.firsts.fetch();
    }

    /// The position of the child in which `key` belongs.
    fn child_of(&self, key: &[u8]) -> usize {
        self.firsts.parts().search(key).map_or_else(|at| at, |at| at + 1)
    }

    /// Splits, removes or merges child `at` as needed after a change to `key`.
    fn balance(&mut self, at: usize, key: &[u8]) {
        let child = &mut self.children[at];
        if child.is_heavy() {
            let (first, right) = Arc::make_mut(child).cut(key);
            self.firsts = self.firsts.with(at, &first, &[]);
            self.children.insert(at + 1, Arc::new(right));
        } else if child.is_empty() {
            self.remove(at);
        } else if child.filled() < 25 {
            let left = if at + 1 < self.children.len() { at } else { at.saturating_sub(1) };
            if let [a, b, ..] = &self.children[left..]
                && a.filled() + b.filled() <= 75
            {
                let first = self.firsts.parts().key(left);
                self.children[left] = Arc::new(Node::joined(a, &first, b));
                self.remove(left + 1);
            }
        }
    }

    /// Removes child `at`. If it is the first, the next child becomes the first and loses its
    /// separator key.
    fn remove(&mut self, at: usize) {
        self.children.remove(at);
        if !self.children.is_empty() {
            self.firsts = self.firsts.without(at.saturating_sub(1));
        }
    }
}
