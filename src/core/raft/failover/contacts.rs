//! Tracks how long each other voter has been silent, to tell whether this member is cut off.

use std::collections::BTreeMap;

pub struct Contacts {
    election_ticks: usize,
    /// The ticks since each other voter's last message.
    silent: BTreeMap<u64, usize>,
    /// The ticks since a leader was last known. `None` before the first leader.
    leaderless: Option<usize>,
}

impl Contacts {
    pub fn new(election_ticks: usize) -> Self {
        Contacts { election_ticks, silent: BTreeMap::new(), leaderless: None }
    }

    /// `others` are the other voters. A new one counts as just heard.
    pub fn tick(&mut self, others: &[u64], has_leader: bool) {
        self.silent.retain(|id, _| others.contains(id));
        for id in others {
            *self.silent.entry(*id).or_default() += 1;
        }
        self.leaderless = if has_leader { Some(0) } else { self.leaderless.map(|ticks| ticks + 1) };
    }

    pub fn heard(&mut self, id: u64) {
        self.silent.entry(id).and_modify(|ticks| *ticks = 0);
    }

    /// A new leader starts afresh, because followers do not talk to each other.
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

    /// Whether there has been no leader for an election timeout, and there is no quorum to elect one.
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
    fn isolation_needs_a_lost_leader_and_a_silent_majority() {
        let contacts = &mut Contacts::new(10);
        assert!(!pass(contacts, 50, &[], false), "it has only started");
        assert!(!pass(contacts, 50, &[2], true));
        assert!(!pass(contacts, 9, &[3, 9], false));
        assert!(pass(contacts, 11, &[3, 9], false));
        assert!(!pass(contacts, 50, &[3, 4], false), "an election is under way");
    }
}
