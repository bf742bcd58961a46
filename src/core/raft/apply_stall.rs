//! Decides when a leader that cannot apply transfers leadership. Such a leader expires no lease,
//! and its backlog ends up blocking the writes of all members.
//!
//! An entry that is slow to apply is slow on every member. So only a voter that has applied more
//! shows that the fault is this member's.

use crate::types::{Index, MemberId};

/// A voter has to stay ahead for this many election timeouts.
const OVERTAKEN_AFTER: usize = 2;

pub struct ApplyStall {
    election_ticks: usize,
    applied: Index,
    /// The ticks for which committed entries have waited, and none was applied.
    stuck: usize,
    overtaken: usize,
}

impl ApplyStall {
    pub fn new(election_ticks: usize) -> Self {
        ApplyStall { election_ticks, applied: Index(0), stuck: 0, overtaken: 0 }
    }

    /// Advances by one tick, and returns the voter to transfer leadership to. `ahead` returns the
    /// best successor that has applied more, if this member leads.
    pub fn tick(
        &mut self,
        applied: Index,
        committed: Index,
        ahead: impl FnOnce() -> Option<MemberId>,
    ) -> Option<MemberId> {
        let waits = std::mem::replace(&mut self.applied, applied) == applied && applied < committed;
        self.stuck = if waits { self.stuck + 1 } else { 0 };
        let ahead = if self.is_stuck() { ahead() } else { None };
        self.overtaken = if ahead.is_some() { self.overtaken + 1 } else { 0 };
        if self.overtaken <= OVERTAKEN_AFTER * self.election_ticks {
            return None;
        }
        self.overtaken = 0;
        ahead
    }

    /// Whether no committed entry was applied for an election timeout.
    pub fn is_stuck(&self) -> bool {
        self.stuck > self.election_ticks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the ticks at which a transfer begins.
    fn transfers(applied: impl Fn(u64) -> u64, ahead: Option<MemberId>) -> Vec<u64> {
        let mut stall = ApplyStall::new(10);
        let mut tick = |at: &u64| stall.tick(Index(applied(*at)), Index(100), || ahead).is_some();
        (1..=60).filter(&mut tick).collect()
    }

    #[test]
    fn only_a_leader_that_stands_still_behind_another_voter_hands_over() {
        assert_eq!(transfers(|_| 0, Some(MemberId(2))), [31, 52]);
        assert_eq!(transfers(|_| 0, None), [0; 0]);
        assert_eq!(transfers(|at| at / 25, Some(MemberId(2))), [0; 0]);
        assert_eq!(transfers(|_| 100, Some(MemberId(2))), [0; 0]);
    }
}
