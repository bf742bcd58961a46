//! What a start concludes from the conf changes in a raft log whose last append may be torn.
//!
//! An append writes its entries first, and the hard state last. So a crash can keep entries and
//! lose the commit index that came with them. That is harmless for ordinary entries, but a conf
//! change takes effect only when it is applied. A member that is two changes behind its own log
//! would count a majority that need not overlap with the real one.

use quorate_proto::raftpb;

use super::confchange;
use crate::types::Index;

/// How a conf change got into the raft log.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Origin {
    /// A leader has appended it, which it does only after it has applied all earlier changes.
    Proposed,
    /// A founding, a restore or `--force-new-cluster` has written it into the WAL, together with
    /// other changes and with a hard state that commits them all.
    Written,
}

impl Origin {
    /// Returns `None` for an entry that is no conf change. Only a proposal has a request ID, in
    /// etcd too.
    pub fn of(entry: &raftpb::Entry) -> Option<Origin> {
        if entry.r#type != raftpb::EntryType::EntryConfChange as i32 {
            return None;
        }
        let id = confchange::decode(&entry.data).ok()?.id;
        Some(if id == 0 { Origin::Written } else { Origin::Proposed })
    }
}

/// Returns an index that must be committed, whatever the hard state says: that of the conf change
/// before the last proposed one. `changes` are the conf changes of a raft log, in its order.
pub fn implied_commit(changes: impl DoubleEndedIterator<Item = (Index, Origin)>) -> Option<Index> {
    let mut newest_first = changes.rev().skip_while(|(_, origin)| *origin != Origin::Proposed);
    newest_first.nth(1).map(|(index, _)| index)
}

/// Returns how many entries at the end of a raft log are left from an interrupted
/// `--force-new-cluster`. `uncommitted` has the origin of each entry after the commit index.
///
/// A start has to drop them. They were never acknowledged, because their append ends with the hard
/// state that commits them. If the member won an election with them, they would commit: some of the
/// removals that the operator asked for, and more than one at a time.
pub fn unfinished_changes(uncommitted: impl DoubleEndedIterator<Item = Option<Origin>>) -> usize {
    uncommitted.rev().take_while(|origin| *origin == Some(Origin::Written)).count()
}

#[cfg(test)]
mod tests {
    use super::Origin::{Proposed, Written};
    use super::*;

    #[test]
    fn only_a_proposed_change_shows_that_the_one_before_is_committed() {
        let implied = |origins: &[Origin]| {
            let changes = origins.iter().enumerate().map(|(at, it)| (Index(at as u64 + 1), *it));
            implied_commit(changes).map(|index| index.0)
        };
        assert_eq!(implied(&[]), None);
        assert_eq!(implied(&[Proposed]), None);
        assert_eq!(implied(&[Proposed, Proposed, Proposed]), Some(2));
        assert_eq!(implied(&[Written, Written, Proposed]), Some(2));
        assert_eq!(implied(&[Written, Written, Written]), None);
        assert_eq!(implied(&[Proposed, Proposed, Written, Written]), Some(1));
    }

    #[test]
    fn only_written_changes_at_the_end_are_unfinished() {
        let unfinished = |tail: &[Option<Origin>]| unfinished_changes(tail.iter().copied());
        assert_eq!(unfinished(&[None, Some(Proposed), Some(Written), Some(Written)]), 2);
        assert_eq!(unfinished(&[Some(Written), None]), 0);
        assert_eq!(unfinished(&[Some(Written), Some(Proposed)]), 0);
    }
}
