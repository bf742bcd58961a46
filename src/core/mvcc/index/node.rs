//! The tree above the leaves. All leaves are equally deep.
//!
//! **Invariant**: `firsts` has a key for each child of a branch but the first. This key is at most the least key of the
//! child, and above all keys before the child. The first child has no key here, because lower keys may come to it when the
//! children before it are gone.

use std::ops::{Bound, Range};
use std::sync::Arc;

use super::block::{self, Block};
use super::leaf::Leaf;
use super::summary::Summary;
use super::{History, fetch_counters};

/// A leaf beyond this weight is cut in two. A write copies a leaf, and a read searches it.
const LEAF_BYTES: usize = 2048;
/// A branch with more children is cut in two. A write copies the pointers of a branch on each level, which costs an
/// atomic operation for each.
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
    /// The first key beyond the range.
    pub(super) to: Option<&'a [u8]>,
}

impl<'a> Bounds<'a> {
    pub(super) fn is_unbounded(self) -> bool {
        matches!(self, Bounds { from: Bound::Unbounded, to: None })
    }

    /// The places of a leaf's entries within the bounds.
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
    /// The leaf that has `key`, if any has it.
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

    /// Visits the entries within the bounds in order, until `visit` answers false.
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

    /// Lets `change` edit the leaf of `key`. Nodes that a reader shares are copied.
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

    /// To be called on the root after each edit.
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

    /// Cuts the node in two after a change of `key`; answers the second part, and a key between the parts.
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
                // The last child was just cut off from the child that has changed.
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

    /// Both nodes, which are neighbours, as a single node. `first` is the key of the right node in the branch above.
    fn joined(left: &Node, first: &[u8], right: &Node) -> Node {
        match (left, right) {
            (Node::Leaf(left), Node::Leaf(right)) => {
                // Their copies have no deltas.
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

/// Where a node with so many entries is cut. Keys often come in ascending order, and a node that such keys have filled
/// stays almost full.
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

    /// As [`Block::fetch`], with the list of the children.
    fn fetch(&self) {
        let ends = [self.children.first(), self.children.last()];
        std::hint::black_box(ends.map(|child| child.map(Arc::as_ptr)));
        self.firsts.fetch();
    }

    /// The place of the child that has `key`, if any has it.
    fn child_of(&self, key: &[u8]) -> usize {
        self.firsts.parts().search(key).map_or_else(|at| at, |at| at + 1)
    }

    /// Cuts or joins child `at`, in which `key` was changed.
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

    /// Removes child `at`. If it is the first, the next child loses its key and takes its place.
    fn remove(&mut self, at: usize) {
        self.children.remove(at);
        if !self.children.is_empty() {
            self.firsts = self.firsts.without(at.saturating_sub(1));
        }
    }
}
