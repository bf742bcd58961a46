//! The guesses that the records have replaced, so that the tests can show why. No history is
//! closed, and histories that a gap seems to join are taken for one log.

use quorate_core::backup::backlog::Relation;
use quorate_core::backup::succession::Log;

use super::shipper::head;
use super::{Backups, State};

impl Backups {
    /// The history that a shipper takes for its own, although it cannot append to it.
    pub(super) fn guessed_parent(&self, state: &State, at: usize) -> Option<usize> {
        let last = state.histories.len().checked_sub(1).filter(|_| self.guesses)?;
        let parent = state.shippers[at].attached.map_or(last, |(own, _)| own);
        let relation = self.view(state, at).relation(head(&state.histories[parent].data).entry);
        matches!(relation, Relation::Same | Relation::Forgotten).then_some(parent)
    }
}

impl State {
    fn before_gaps(&self, at: usize) -> usize {
        self.histories[at].gap_after.map_or(at, |earlier| self.before_gaps(earlier))
    }

    /// The history with the highest index, unless there seem to be several logs.
    pub(super) fn guessed_newest(&self) -> Option<usize> {
        let held = (0..self.histories.len()).filter(|at| self.histories[*at].oldest.is_some());
        let longest = held.clone().max_by_key(|at| self.histories[*at].data.len())?;
        held.into_iter()
            .all(|at| self.before_gaps(at) == self.before_gaps(longest))
            .then_some(longest)
    }

    pub(super) fn guessed_ancestors(&self, own: usize) -> Vec<usize> {
        let is_replaced = |at: &usize| {
            self.before_gaps(*at) == self.before_gaps(own)
                && Some(self.histories[*at].data.len()) <= self.histories[own].oldest
        };
        (0..own).filter(is_replaced).collect()
    }
}
