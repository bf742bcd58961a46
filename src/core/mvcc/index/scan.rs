//! Counts and visits the keys that exist at a revision, with a limit on the work.
//!
//! A count takes the number of keys in a subtree from its summary, unless the subtree contains an
//! end of the range, or a key created or deleted after the requested revision. So counting is
//! logarithmic at the current revision. At an older revision, each later creation or deletion adds
//! at most one root-to-leaf path and one leaf scan.

use std::ops::Bound;

use super::node::{Bounds, Node};
use super::{Index, is_empty};
use crate::mvcc::key_index::KeyRevision;

/// The result of a count or a visit.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Scan {
    /// The number of keys that were counted or visited.
    pub live: usize,
    /// The work done: one unit per key examined, and one per subtree that was counted or skipped
    /// using its summary.
    pub examined: usize,
    /// The key to resume at (inclusive), if the scan hit its work limit.
    pub resume: Option<Vec<u8>>,
}

impl Index {
    /// Counts the keys from `from` up to but excluding `to` that exist at main revision `at`. Stops
    /// when [`Scan::examined`] reaches `examined_max` (at least 1).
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

    /// Calls `visit` with the keys that [`Index::count_live`] counts, in order, until it returns
    /// false.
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

    /// The number of live keys within the bounds, if the node's summary makes visiting them
    /// unnecessary.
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

    /// Returns whether the scan should continue. `key` is a scratch buffer.
    fn descend(
        &mut self,
        node: &Node,
        bounds: Bounds<'_>,
        key: &mut Vec<u8>,
        scan: &mut Scan,
    ) -> bool {
        // At the work limit, ignore summaries and descend to a leaf to find the key to resume at.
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
