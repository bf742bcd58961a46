//! Tracks the callers that wait for their proposals, and proves when a proposal is lost.
//!
//! A plain `MsgProp` can never be proved lost, because any member may relay it in any later term. A
//! *stamped* proposal carries a term T. The receiver appends the proposal only if it is the leader
//! of T, and never relays it. A leader's own proposals are bound to its term in the same way.
//!
//! A stamped proposal's entry can therefore only have term T. Terms never decrease along the raft
//! log, so a member that has applied an entry of a later term has applied all committed entries of
//! T. If the request was not among them, it never commits, and may be proposed again. At most one
//! attempt takes effect.

use bytes::Bytes;
use rustc_hash::FxHashMap;

use crate::types::Term;

/// A proposal that can commit only with this term.
#[derive(Debug)]
pub struct Attempt {
    pub term: Term,
    pub data: Bytes,
}

/// Callers of type `W`, by request ID.
pub struct PendingProposals<W> {
    by_id: FxHashMap<u64, (W, Option<Attempt>)>,
    /// The term of the last applied entry.
    term: Term,
}

impl<W> Default for PendingProposals<W> {
    fn default() -> Self {
        PendingProposals { by_id: FxHashMap::default(), term: Term(0) }
    }
}

impl<W> PendingProposals<W> {
    /// Adds a caller. This must happen before its entry can be applied. Without an `attempt`, the
    /// proposal is never retried.
    pub fn insert(&mut self, id: u64, caller: W, attempt: Option<Attempt>) {
        self.by_id.insert(id, (caller, attempt));
    }

    pub fn contains(&self, id: u64) -> bool {
        self.by_id.contains_key(&id)
    }

    pub fn remove(&mut self, id: u64) -> Option<W> {
        self.by_id.remove(&id).map(|(caller, _)| caller)
    }

    pub fn retain(&mut self, keep: impl Fn(&W) -> bool) {
        self.by_id.retain(|_, (caller, _)| keep(caller));
    }

    /// Disables retries for all pending proposals. An installed snapshot may contain any of them,
    /// so none can be proved lost any more.
    pub fn snapshot_installed(&mut self) {
        for (_, attempt) in self.by_id.values_mut() {
            *attempt = None;
        }
    }

    /// Removes and returns the lost proposals, oldest first. `applied` is the term of the last
    /// applied entry. The callers of all applied entries must have been removed.
    pub fn take_lost(&mut self, applied: Term) -> Vec<(u64, W, Bytes)> {
        if std::mem::replace(&mut self.term, applied) == applied {
            return Vec::new();
        }
        let mut lost: Vec<_> = self
            .by_id
            .extract_if(|_, (_, attempt)| attempt.as_ref().is_some_and(|it| it.term < applied))
            .filter_map(|(id, (caller, attempt))| Some((id, caller, attempt?.data)))
            .collect();
        lost.sort_unstable_by_key(|(id, ..)| *id);
        lost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pending(terms: &[Option<u64>]) -> PendingProposals<()> {
        let mut pending = PendingProposals::default();
        for (id, term) in (0..).zip(terms) {
            pending.insert(id, (), term.map(|term| Attempt { term: Term(term), data: "".into() }));
        }
        pending
    }

    fn lost(pending: &mut PendingProposals<()>, term: u64) -> Vec<u64> {
        pending.take_lost(Term(term)).into_iter().map(|(id, ..)| id).collect()
    }

    #[test]
    fn only_a_stamped_proposal_of_an_earlier_term_is_lost() {
        let mut pending = pending(&[Some(2), None, Some(3), Some(2), Some(2)]);
        assert!(lost(&mut pending, 2).is_empty());
        pending.remove(3);
        assert_eq!(lost(&mut pending, 3), [0, 4]);
        assert_eq!(lost(&mut pending, 9), [2]);
        assert!(pending.contains(1));
    }

    #[test]
    fn a_snapshot_leaves_the_outcome_unknown() {
        let mut pending = pending(&[Some(2)]);
        pending.snapshot_installed();
        assert!(lost(&mut pending, 3).is_empty());
        assert!(pending.contains(0));
    }
}
