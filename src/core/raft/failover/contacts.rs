//! Tracks the other voters' messages and links, to tell whether this member is cut off.

use std::collections::BTreeMap;

pub struct Contacts {
    election_ticks: usize,
    /// The ticks since each other voter's last message.
    silent: BTreeMap<u64, usize>,
    /// The ticks since a leader was last known. `None` before the first leader.
    leaderless: Option<usize>,
    /// The links that went down within the last election timeout, and the ticks since then.
    dropped: BTreeMap<u64, usize>,
}

impl Contacts {
    pub fn new(election_ticks: usize) -> Self {
        Contacts {
            election_ticks,
            silent: BTreeMap::new(),
            leaderless: None,
            dropped: BTreeMap::new(),
        }
    }

    /// Advances by one tick. `others` are the other voters; a new voter counts as just heard from.
    pub fn tick(&mut self, others: &[u64], has_leader: bool) {
        self.silent.retain(|id, _| others.contains(id));
        for id in others {
            *self.silent.entry(*id).or_default() += 1;
        }
        self.dropped.retain(|id, ticks| {
            *ticks += 1;
            *ticks <= self.election_ticks && others.contains(id)
        });
        self.leaderless = if has_leader { Some(0) } else { self.leaderless.map(|ticks| ticks + 1) };
    }

    pub fn heard(&mut self, id: u64) {
        self.silent.entry(id).and_modify(|ticks| *ticks = 0);
    }

    pub fn link_down(&mut self, id: u64) {
        self.dropped.insert(id, 0);
    }

    /// Whether this member and the voters whose links have not gone down recently form a quorum. If
    /// they do not, the likely cause is a network failure, and the leader may be reachable again in
    /// a moment.
    pub fn has_steady_quorum(&self) -> bool {
        let steady = self.silent.keys().filter(|id| !self.dropped.contains_key(id)).count();
        2 * (steady + 1) > self.silent.len() + 1
    }

    /// Resets the silence counters when this member becomes leader. Followers send each other no
    /// messages, so the counts from its time as a follower mean nothing.
    pub fn elected(&mut self) {
        self.silent.clear();
    }

    pub fn silent_ticks(&self, id: u64) -> usize {
        self.silent.get(&id).copied().unwrap_or(0)
    }

    /// Whether a quorum was heard within two election timeouts, the longest pause between two
    /// rounds of pre-votes.
    pub fn has_quorum(&self) -> bool {
        let heard = self.silent.values().filter(|ticks| **ticks < 2 * self.election_ticks).count();
        2 * (heard + 1) > self.silent.len() + 1
    }

    /// Whether there has been no leader for an election timeout, and there is no quorum to elect
    /// one.
    pub fn is_isolated(&self) -> bool {
        self.leaderless >= Some(self.election_ticks) && !self.has_quorum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a member of five is isolated after ticks in which it hears only `heard`.
    fn pass(contacts: &mut Contacts, ticks: usize, heard: &[u64], has_leader: bool) -> bool {
        for _ in 0..ticks {
            contacts.tick(&[2, 3, 4, 5], has_leader);
            heard.iter().for_each(|id| contacts.heard(*id));
        }
        contacts.is_isolated()
    }

    #[test]
    fn links_that_drop_together_leave_no_steady_quorum_for_an_election_timeout() {
        let contacts = &mut Contacts::new(10);
        for (dropped, is_steady) in [(2, true), (3, true), (4, false)] {
            contacts.link_down(dropped);
            pass(contacts, 1, &[], true);
            assert_eq!(contacts.has_steady_quorum(), is_steady);
        }
        pass(contacts, 10, &[], true);
        assert!(contacts.has_steady_quorum());
    }

    #[test]
    fn isolation_needs_a_lost_leader_and_a_silent_majority() {
        let contacts = &mut Contacts::new(10);
        assert!(!pass(contacts, 50, &[], false), "it has only started");
        assert!(!pass(contacts, 50, &[2], true));
        assert!(!pass(contacts, 9, &[3, 9], false));
        assert!(pass(contacts, 11, &[3, 9], false));
        assert!(!pass(contacts, 50, &[3, 4], false), "an election is under way");
    }
}
