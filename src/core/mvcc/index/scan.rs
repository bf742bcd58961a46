//! Counts and visits the keys that exist at a revision, with a bound on the work.

use std::ops::Bound;

use super::Index;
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
    /// Counts the keys from `from` on and below `to` that exist at main revision `at`.
    pub fn count_live(
        &self,
        from: Bound<&[u8]>,
        to: Option<&[u8]>,
        at: i64,
        examined_max: usize,
    ) -> Scan {
        self.visit_live(from, to, at, examined_max, |_, _| true)
    }

    /// Calls `visit` with the keys that [`Index::count_live`] counts, in order, until it answers false.
    pub fn visit_live(
        &self,
        from: Bound<&[u8]>,
        to: Option<&[u8]>,
        at: i64,
        examined_max: usize,
        mut visit: impl FnMut(&[u8], KeyRevision) -> bool,
    ) -> Scan {
        let mut scan = Scan::default();
        self.visit(from, to, |key, history| {
            if scan.examined >= examined_max.max(1) {
                scan.resume = Some(key.to_vec());
                return false;
            }
            scan.examined += 1;
            history.get(at).is_none_or(|found| {
                scan.live += 1;
                visit(key, found)
            })
        });
        scan
    }
}
