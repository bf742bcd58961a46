//! Replaces a dead leader without waiting for the election timeout.
//!
//! A follower suspects its leader when the connections to it have closed, and a redial has failed.
//! That proves nothing, since a leader with a blocked port still posts heartbeats, so the leader
//! also has to be silent. The follower then requests pre-votes, which raise no term, and which
//! members that still hear the leader ignore. So only a majority that has lost the leader replaces
//! it. A follower whose links to the other followers have closed as well assumes a network failure,
//! and does not campaign.
//!
//! All followers notice at once, and a split vote would cost an election timeout, so they all back
//! the pre-candidate with the highest [`Rank`].

use crate::types::MemberId;

/// Two ticks without a message span at least one full heartbeat interval.
const SILENT_TICKS: usize = 2;
/// How many ticks a member waits for a rival that it backs. The rival repeats its pre-vote request
/// at each tick.
const BACKING_TICKS: usize = 3;

/// Orders pre-candidates by their raft logs, as votes do, and then by ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Rank {
    pub last_term: u64,
    pub last_index: u64,
    pub id: u64,
}

/// A follower's suspicion of the leader of one term.
pub struct FastElection {
    pub leader: MemberId,
    pub term: u64,
    /// The ticks until raft's usual election timeout is sure to have fired.
    ticks_left: usize,
    /// The best rival so far, and how many more ticks it has to win.
    backed: Option<(Rank, usize)>,
    has_begun: bool,
}

impl FastElection {
    pub fn new(leader: MemberId, term: u64, election_ticks: usize) -> Self {
        FastElection {
            leader,
            term,
            ticks_left: 2 * election_ticks,
            backed: None,
            has_begun: false,
        }
    }

    /// Advances by one tick. Returns whether to give up on the leader and request pre-votes.
    /// `silent` is the number of ticks since the leader's last message.
    pub fn tick(&mut self, term: u64, silent: usize) -> bool {
        self.ticks_left = self.ticks_left.saturating_sub(1);
        self.backed = self.backed.filter(|(_, left)| *left > 1).map(|(it, left)| (it, left - 1));
        // In a later term a real vote is under way, which must not be restarted.
        if term != self.term {
            return false;
        }
        self.has_begun = silent >= SILENT_TICKS;
        self.has_begun && self.backed.is_none()
    }

    pub fn is_over(&self) -> bool {
        self.ticks_left == 0
    }

    pub fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// Returns whether to back `rival`. `own` is this member's rank, if it is a pre-candidate too.
    pub fn back(&mut self, rival: Rank, own: Option<Rank>) -> bool {
        let is_best = Some(rival) >= own.max(self.backed.map(|(rank, _)| rank));
        if is_best {
            self.backed = Some((rival, BACKING_TICKS));
        }
        is_best
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_needs_a_silent_leader_and_never_restarts_a_vote() {
        let mut election = FastElection::new(MemberId(1), 5, 2);
        assert!(!election.tick(5, 1));
        assert!(election.tick(5, 2));
        assert!(!election.tick(6, 3) && !election.is_over());
        assert!(!election.tick(6, 4) && election.is_over());
    }

    #[test]
    fn the_best_rival_is_backed_while_it_keeps_asking() {
        let rank = |last_index, id| Rank { last_term: 5, last_index, id };
        let mut election = FastElection::new(MemberId(1), 5, 10);
        assert!(!election.back(rank(7, 2), Some(rank(7, 3))));
        assert!(election.back(rank(8, 2), Some(rank(7, 3))));
        assert!(!election.back(rank(7, 4), None));
        assert!(election.back(rank(8, 2), None));
        assert_eq!([2, 3, 4].map(|silent| election.tick(5, silent)), [false, false, true]);
    }
}
