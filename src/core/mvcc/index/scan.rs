//! Counts and visits the keys that exist at a revision, with a bound on the work.
//!
//! A count takes a subtree as a whole, unless a bound of the range or a later creation or deletion lies in it. So it is
//! logarithmic at the newest revision, and each creation or deletion since the revision adds at most a path and a leaf.

use std::ops::Bound;

use super::node::{Bounds, Node};
use super::{Index, is_empty};
use crate::mvcc::key_index::KeyRevision;

/// How far a count or a visit came.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Scan {
    /// The keys that were counted or visited.
    pub live: usize,
    /// The work done: keys that were looked at, and subtrees that were counted or skipped as a whole.
    pub examined: usize,
    /// If the bound on the work ended the scan: the rest begins at this key, inclusive.
    pub resume: Option<Vec<u8>>,
}

impl Index {
    /// Counts the keys from `from` on and below `to` that exist at main revision `at`. It stops when [`Scan::examined`]
    /// has reached `examined_max`, or 1 if that is 0.
    pub fn count_live(
        &self,
        from: Bound<&[u8]>,
        to: Option<&[u8]>,
        at: i64,
        examined_max: usize,
    ) -> Scan {
        Scanner { at, examined_max, count_only: true, visit: |_: &[u8], _: KeyRevision| true }
            .run(self, from, to)
    }

    /// Calls `visit` with the keys that [`Index::count_live`] counts, in order, until it answers false.
    pub fn visit_live(
        &self,
        from: Bound<&[u8]>,
        to: Option<&[u8]>,
        at: i64,
        examined_max: usize,
        visit: impl FnMut(&[u8], KeyRevision) -> bool,
    ) -> Scan {
        Scanner { at, examined_max, count_only: false, visit }.run(self, from, to)
    }
}

struct Scanner<V> {
    at: i64,
    examined_max: usize,
    count_only: bool,
    visit: V,
}

impl<V: FnMut(&[u8], KeyRevision) -> bool> Scanner<V> {
    fn run(mut self, index: &Index, from: Bound<&[u8]>, to: Option<&[u8]>) -> Scan {
        self.examined_max = self.examined_max.max(1);
        let mut scan = Scan::default();
        if !is_empty(from, to) {
            self.descend(&index.root, Bounds { from, to }, &mut Vec::new(), &mut scan);
        }
        scan
    }

    /// The number of live keys within the bounds, if none of them has to be looked at.
    fn summarized(&self, node: &Node, bounds: Bounds<'_>) -> Option<usize> {
        match (node.summary().live_at(self.at)?, node) {
            (0, _) => Some(0),
            _ if !self.count_only => None,
            (live, Node::Leaf(leaf)) if !bounds.is_unbounded() => {
                (live == leaf.len()).then(|| bounds.entries(leaf).len())
            }
            (live, _) => bounds.is_unbounded().then_some(live),
        }
    }

    /// Answers whether the scan goes on. `key` is memory for the keys.
    fn descend(
        &mut self,
        node: &Node,
        bounds: Bounds<'_>,
        key: &mut Vec<u8>,
        scan: &mut Scan,
    ) -> bool {
        // At the bound on the work, the scan goes down to the next key, at which it can resume.
        if scan.examined < self.examined_max
            && let Some(live) = self.summarized(node, bounds)
        {
            scan.examined += 1;
            scan.live += live;
            return true;
        }
        match node {
            Node::Branch(branch) => bounds
                .children(branch)
                .all(|(child, bounds)| self.descend(child, bounds, key, scan)),
            Node::Leaf(leaf) => leaf.visit(bounds.entries(leaf), key, &mut |key, history| {
                if scan.examined == self.examined_max {
                    scan.resume = Some(key.to_vec());
                    return false;
                }
                scan.examined += 1;
                history.get(self.at).is_none_or(|found| {
                    scan.live += 1;
                    (self.visit)(key, found)
                })
            }),
        }
    }
}
