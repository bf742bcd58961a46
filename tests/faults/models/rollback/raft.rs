//! Raft, reduced to what a quorum does. Each write has an election of its own, so that no member
//! needs a state in memory.

use quorate_core::types::Term;

use super::Case;
use super::state::{Cluster, Name, require};

impl Cluster {
    /// Two members elect the one with the later log. Returns the leader and its follower.
    pub(super) fn elect(&mut self, case: &Case, a: Name, b: Name) -> Option<(Name, Name)> {
        require(self.admits(case, a, b) && self.admits(case, b, a))?;
        require(self.is_assumed_to_vote(case, a) && self.is_assumed_to_vote(case, b))?;
        let (leader, follower) = if self[a].log.end >= self[b].log.end { (a, b) } else { (b, a) };
        let term = Term(self[a].term.max(self[b].term).0 + 1);
        (self[a].term, self[b].term) = (term, term);
        self.observe_election(leader, follower);
        Some((leader, follower))
    }

    /// A new leader appends a write, and replaces the log of its follower with its own.
    pub(super) fn commit(&mut self, case: &Case, a: Name, b: Name) -> Option<()> {
        let (leader, follower) = self.elect(case, a, b)?;
        let log = self.extend(self[leader].log, self[leader].term);
        self.observe_commit(leader, follower, log);
        (self[leader].log, self[follower].log) = (log, log);
        Some(())
    }
}
