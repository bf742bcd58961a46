//! Decides when a working leader transfers leadership: when its disk is slow, or a voter has a
//! higher priority.
//!
//! A member is *late* at a tick if its disk still lacks an entry that was committed at the previous
//! tick. Lateness shows that a faster quorum exists. Detecting it needs no new message type, and so
//! works with etcd members too. A leader is not late while it applies such entries ahead of its
//! disk.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::MoveCause;
use super::backoff::MoveBackoff;
use super::probation::Probations;
use crate::raft::Config;

/// A member is slow after this many late election timeouts in a row.
const SLOW_AFTER: usize = 3;
/// An election timeout counts as late if at least one in this many of its ticks is late.
const LATE_SHARE: usize = 5;

/// What the leader knows of another voter.
#[derive(Clone, Copy, Debug)]
pub struct Follower {
    pub id: u64,
    pub matched: u64,
    /// The ticks since the voter's last response.
    pub silent: usize,
    /// The voter's leader priority, or `None` until it has connected.
    pub priority: Option<i64>,
}

/// How well one member has kept up in this term.
#[derive(Default)]
struct Lag {
    late_ticks: usize,
    late_timeouts: usize,
    /// The last index on the member's disk, and for how many late ticks that index has not moved.
    stuck: (u64, usize),
}

impl Lag {
    /// Records one tick. `persisted` is the last index on the member's disk, and `committed` is the
    /// commit index at the previous tick.
    fn observe(&mut self, persisted: u64, committed: u64, tick: usize, election_ticks: usize) {
        let is_late = persisted < committed;
        let is_stuck = is_late && persisted == self.stuck.0;
        self.stuck = (persisted, if is_stuck { self.stuck.1 + 1 } else { 0 });
        self.late_ticks += usize::from(is_late);
        if tick.is_multiple_of(election_ticks) {
            let was_late = std::mem::take(&mut self.late_ticks) * LATE_SHARE >= election_ticks;
            self.late_timeouts = if was_late { self.late_timeouts + 1 } else { 0 };
        }
    }

    fn is_slow(&self) -> bool {
        self.late_timeouts >= SLOW_AFTER
    }
}

pub struct Placement {
    config: Config,
    pub backoff: MoveBackoff,
    pub probations: Probations,
    /// The ticks since this member was elected.
    ticks: usize,
    /// The commit index at the previous tick.
    committed: u64,
    own: Lag,
    followers: BTreeMap<u64, Lag>,
}

impl Placement {
    /// `is_new` is true if the cluster has not had a leader yet.
    pub fn new(config: &Config, is_new: bool) -> Self {
        Placement {
            config: config.clone(),
            backoff: MoveBackoff::new(config.ticks_per_minute),
            probations: Probations::new(config.ticks_per_minute, is_new),
            ticks: 0,
            committed: 0,
            own: Lag::default(),
            followers: BTreeMap::new(),
        }
    }

    /// Resets the measurements when this member becomes the leader.
    pub fn elected(&mut self) {
        (self.ticks, self.committed, self.own) = (0, 0, Lag::default());
        self.followers.clear();
    }

    /// Advances a leader by one tick. `reached` is the last index that it has persisted or applied.
    /// Returns the voter to transfer leadership to, if any, and why.
    pub fn tick(
        &mut self,
        committed: u64,
        reached: u64,
        followers: &[Follower],
    ) -> Option<(u64, MoveCause)> {
        let election_ticks = self.config.election_ticks;
        self.ticks += 1;
        self.own.observe(reached, self.committed, self.ticks, election_ticks);
        self.followers.retain(|id, _| followers.iter().any(|it| it.id == *id));
        for follower in followers {
            let lag = self.followers.entry(follower.id).or_default();
            lag.observe(follower.matched, self.committed, self.ticks, election_ticks);
            if lag.is_slow() || follower.silent.max(lag.stuck.1) >= election_ticks {
                self.probations.failed(follower.id);
            }
        }
        let decision = self.decide(followers);
        self.committed = committed;
        match decision? {
            (_, MoveCause::SlowDisk) => self.backoff.moved(),
            // A transfer blocks writes, so the target goes on probation to keep a failed transfer
            // from being repeated soon.
            (to, _) => self.probations.failed(to),
        }
        decision
    }

    fn decide(&self, followers: &[Follower]) -> Option<(u64, MoveCause)> {
        // The backoff also suspends priority moves, or leadership would return to the slow disk.
        if self.backoff.is_paused() || self.ticks < self.config.election_ticks {
            return None;
        }
        let mut ready = self.successors(followers).into_iter().filter(|it| self.is_ready(it));
        if self.config.fast_failover && self.own.is_slow() {
            let faster = ready.find(|it| !self.followers[&it.id].is_slow());
            return faster.map(|it| (it.id, MoveCause::SlowDisk));
        }
        let preferred = ready.find(|it| {
            it.priority > Some(self.config.leader_priority)
                && !self.probations.is_on_probation(it.id)
                && self.followers[&it.id].late_timeouts == 0
        });
        preferred.map(|it| (it.id, MoveCause::Priority))
    }

    /// Whether a transfer to `follower` would be quick.
    fn is_ready(&self, follower: &Follower) -> bool {
        self.responds(follower) && follower.matched >= self.committed
    }

    fn responds(&self, follower: &Follower) -> bool {
        follower.silent <= self.config.election_ticks.div_ceil(3)
    }

    /// Sorts `followers`, the best successor first. A follower on probation comes after all others
    /// that are ready.
    pub fn successors(&self, followers: &[Follower]) -> Vec<Follower> {
        let mut sorted = followers.to_vec();
        sorted.sort_by_key(|it| {
            let is_proven = !self.probations.is_on_probation(it.id);
            let rank = self.is_ready(it).then(|| (is_proven, it.priority.unwrap_or_default()));
            Reverse((rank, self.responds(it), it.matched, it.id))
        });
        sorted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::MemberId;

    /// A leader that commits one entry with each tick.
    struct Leader {
        placement: Placement,
        committed: u64,
        /// How many entries the disks of members 1 (the leader), 2 and 3 lack.
        behind: [u64; 3],
        silent: [usize; 3],
        priorities: [i64; 3],
    }

    impl Leader {
        fn new(priorities: [i64; 3], fast_failover: bool) -> Leader {
            let leader_priority = priorities[0];
            let config = Config { leader_priority, fast_failover, ..Config::new(MemberId(1), 0) };
            let placement = Placement::new(&config, true);
            Leader { placement, committed: 100, behind: [0; 3], silent: [0; 3], priorities }
        }

        fn followers(&self) -> [Follower; 2] {
            [1, 2].map(|at| Follower {
                id: at as u64 + 1,
                matched: self.committed - self.behind[at],
                silent: self.silent[at],
                priority: Some(self.priorities[at]),
            })
        }

        /// Returns the first move within `ticks`, and its tick.
        fn run(&mut self, ticks: usize) -> Option<(usize, u64, MoveCause)> {
            (1..=ticks).find_map(|tick| {
                self.committed += 1;
                self.placement.backoff.tick();
                self.placement.probations.tick(&[1, 2, 3]);
                let (persisted, followers) = (self.committed - self.behind[0], self.followers());
                let (to, cause) = self.placement.tick(self.committed, persisted, &followers)?;
                Some((tick, to, cause))
            })
        }
    }

    #[test]
    fn nothing_moves_with_equal_priorities_and_short_delays() {
        let mut leader = Leader::new([-1; 3], true);
        for (behind, ticks) in [(1, 2000), (2, 20), (0, 10), (2, 20), (0, 2000)] {
            leader.behind[0] = behind;
            assert_eq!(leader.run(ticks), None);
        }
    }

    #[test]
    fn a_slow_disk_hands_over_despite_its_priority_and_backs_off() {
        let mut leader = Leader::new([9, 1, 0], true);
        leader.behind[0] = 2;
        for ticks in [30, 600, 1200] {
            assert_eq!(leader.run(5000), Some((ticks, 2, MoveCause::SlowDisk)));
        }
        let mut switched_off = Leader::new([0; 3], false);
        switched_off.behind[0] = 2;
        assert_eq!(switched_off.run(5000), None);
    }

    #[test]
    fn a_tie_breaker_hands_over_at_once_but_not_to_its_predecessor() {
        let mut leader = Leader::new([-1, 5, 0], false);
        leader.placement.probations.lost_leadership(2);
        assert_eq!(leader.run(5000), Some((10, 3, MoveCause::Priority)));
        assert_eq!(leader.run(5000), Some((590, 2, MoveCause::Priority)));
    }

    #[test]
    fn a_preferred_voter_that_was_away_or_slow_has_to_keep_up_for_a_minute() {
        for (silent, behind) in [(10, 0), (0, 2)] {
            let mut leader = Leader::new([0, 1, 0], true);
            (leader.silent[1], leader.behind[1]) = (silent, behind);
            assert_eq!(leader.run(1000), None);
            (leader.silent[1], leader.behind[1]) = (0, 0);
            assert!(matches!(leader.run(5000), Some((600..=610, 2, MoveCause::Priority))));
        }
    }

    #[test]
    fn a_preferred_voter_whose_disk_stalls_briefly_is_on_probation() {
        let mut leader = Leader::new([0, 1, 0], true);
        for behind in 2..15 {
            leader.behind[1] = behind;
            assert_eq!(leader.run(1), None);
        }
        leader.behind[1] = 0;
        assert_eq!(leader.run(5000), Some((600, 2, MoveCause::Priority)));
    }

    #[test]
    fn a_voter_on_probation_is_the_successor_only_if_no_other_is_ready() {
        let mut leader = Leader::new([0, 1, -1], true);
        leader.placement.probations.failed(2);
        leader.run(1);
        assert_eq!(leader.placement.successors(&leader.followers())[0].id, 3);
        leader.behind[2] = 5;
        assert_eq!(leader.placement.successors(&leader.followers())[0].id, 2);
    }

    #[test]
    fn a_successor_has_to_respond_and_to_have_the_log() {
        let mut leader = Leader::new([9, 1, 0], true);
        leader.run(1);
        for (silent, behind, best) in [(0, 0, 2), (9, 0, 3), (0, 5, 3)] {
            (leader.silent[1], leader.behind[1]) = (silent, behind);
            assert_eq!(leader.placement.successors(&leader.followers())[0].id, best);
        }
    }
}
