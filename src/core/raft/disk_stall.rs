//! Detects when this member's own disk has stalled, and decides how a leader reacts.
//!
//! The detector counts ticks and reads no clock, so a process that was paused entirely does not
//! blame its disk.
//!
//! A disk is *stalled* when a write has waited for it longer than an election timeout, and no write
//! has finished meanwhile. A disk that is only slow would stall again and again, so each short
//! stall doubles the threshold, until the disk has been healthy for a while.

/// The highest stall threshold for a slow disk, in election timeouts.
const TIMEOUT_MAX: usize = 8;
/// The stall threshold is reset after this many election timeouts without a stall.
const BEHAVED_AFTER: usize = 60;

/// The end of a leader's log: in memory, and on its disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tail {
    pub(super) last: u64,
    pub(super) persisted: u64,
}

/// The leader's knowledge of another voter.
#[derive(Clone, Copy, Debug)]
pub(super) struct Voter {
    pub(super) id: u64,
    /// The last entry that the voter has on disk.
    pub(super) matched: u64,
    /// Whether the leader has heard from the voter since the last check of the quorum.
    pub(super) active: bool,
}

/// The leader's reaction to its disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LeaderAction {
    GoOn,
    /// Transfer leadership to this voter.
    HandOver(u64),
    /// Stop leading, so that the others elect another leader.
    StepDown,
}

/// Detects disk stalls from the pending writes and their completions.
pub(super) struct DiskStallDetector {
    election_ticks: usize,
    /// The stall threshold: the disk is stalled after this many ticks without a completed write.
    patience: usize,
    /// Ticks since the disk was last idle or completed a write.
    silent: usize,
    /// Ticks since the last stall.
    behaved: usize,
    /// The value of `silent` when a leadership transfer was started.
    asked_at: Option<usize>,
}

impl DiskStallDetector {
    pub(super) fn new(election_ticks: usize) -> DiskStallDetector {
        DiskStallDetector {
            election_ticks,
            patience: election_ticks,
            silent: 0,
            behaved: 0,
            asked_at: None,
        }
    }

    /// Advances by one tick. `waits` is whether a write is pending.
    pub(super) fn tick(&mut self, waits: bool) {
        self.silent = if waits { self.silent + 1 } else { 0 };
        self.asked_at = self.asked_at.filter(|_| waits);
        self.behaved = if self.is_stalled() { 0 } else { self.behaved + 1 };
        if self.behaved >= BEHAVED_AFTER * self.election_ticks {
            self.patience = self.election_ticks;
        }
    }

    /// Records that the disk has completed a write.
    pub(super) fn answered(&mut self) {
        // The disk was slow, not dead, so raise the threshold.
        if self.is_stalled() && self.silent <= 2 * self.patience {
            self.patience = (2 * self.patience).min(TIMEOUT_MAX * self.election_ticks);
        }
        self.silent = 0;
        self.asked_at = None;
    }

    /// Whether a write has waited for the disk since before the last tick.
    pub(super) fn lags(&self) -> bool {
        self.silent > 1
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.silent > self.patience
    }

    /// Returns the leader's reaction; called at each tick. `others` are all voters except the
    /// leader, the best successor first.
    ///
    /// The leader keeps leading until a quorum of the others is known to have persisted the entry
    /// that its own disk is stuck on. Until then no other member could lead either, and
    /// linearizable reads are still answered.
    pub(super) fn decide(&mut self, tail: Tail, others: &[Voter]) -> LeaderAction {
        if !self.is_stalled() {
            return LeaderAction::GoOn;
        }
        if let Some(asked_at) = self.asked_at {
            let given = self.election_ticks / 2;
            return if self.silent - asked_at > given {
                LeaderAction::StepDown
            } else {
                LeaderAction::GoOn
            };
        }
        let waits = tail.last.min(tail.persisted + 1);
        let able = |voter: &&Voter| voter.active && voter.matched >= waits;
        let quorum = others.len().div_ceil(2) + 1;
        if others.iter().filter(able).count() < quorum {
            return LeaderAction::GoOn;
        }
        let best = others.iter().find(able);
        self.asked_at = Some(self.silent);
        best.map_or(LeaderAction::GoOn, |voter| LeaderAction::HandOver(voter.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELECTION: usize = 10;

    fn silent(watch: &mut DiskStallDetector, ticks: usize) {
        for _ in 0..ticks {
            watch.tick(true);
        }
    }

    /// Asserts that the disk counts as stalled on the tick after `ticks`, and not before.
    #[track_caller]
    fn stalls_after(watch: &mut DiskStallDetector, ticks: usize) {
        silent(watch, ticks);
        assert!(!watch.is_stalled(), "stalled within {ticks} ticks");
        watch.tick(true);
        assert!(watch.is_stalled(), "not stalled after {ticks} ticks");
    }

    const TAIL: Tail = Tail { last: 9, persisted: 5 };

    fn voter(id: u64, matched: u64) -> Voter {
        Voter { id, matched, active: true }
    }

    #[test]
    fn only_a_disk_that_is_waited_for_is_stalled() {
        let mut watch = DiskStallDetector::new(ELECTION);
        for _ in 0..100 {
            watch.tick(false);
        }
        assert!(!watch.lags() && !watch.is_stalled());
        // Each completed write restarts the count, even if much is left to write.
        for _ in 0..10 {
            silent(&mut watch, ELECTION);
            watch.answered();
        }
        stalls_after(&mut watch, ELECTION);
        watch.tick(false);
        assert!(!watch.is_stalled());
    }

    #[test]
    fn a_slow_disk_is_given_more_time_and_a_dead_one_is_not() {
        let mut watch = DiskStallDetector::new(ELECTION);
        for patience in [1, 2, 4, 8, 8, 8] {
            stalls_after(&mut watch, patience * ELECTION);
            watch.answered();
        }
        // Sixty election timeouts without a stall reset the threshold, whether or not the disk is
        // idle.
        for _ in 0..30 * ELECTION {
            watch.tick(false);
            watch.tick(true);
            watch.answered();
        }
        for _ in 0..3 {
            stalls_after(&mut watch, ELECTION);
            silent(&mut watch, ELECTION);
            watch.answered();
        }
    }

    #[test]
    fn a_leader_hands_over_to_the_best_successor_and_steps_down_if_that_fails() {
        let mut watch = DiskStallDetector::new(ELECTION);
        let others = [voter(3, 8), voter(2, 9)];
        silent(&mut watch, ELECTION);
        assert_eq!(watch.decide(TAIL, &others), LeaderAction::GoOn);
        watch.tick(true);
        assert_eq!(watch.decide(TAIL, &others), LeaderAction::HandOver(3));
        for _ in 0..ELECTION / 2 {
            watch.tick(true);
            assert_eq!(watch.decide(TAIL, &others), LeaderAction::GoOn);
        }
        watch.tick(true);
        assert_eq!(watch.decide(TAIL, &others), LeaderAction::StepDown);
        // A completed write resets the detector.
        watch.answered();
        assert_eq!(watch.decide(TAIL, &others), LeaderAction::GoOn);
    }

    #[test]
    fn a_leader_goes_on_where_nobody_else_could() {
        let cases: [(&[Voter], LeaderAction); 8] = [
            // A sole voter has no successor, and a cluster of two needs both voters.
            (&[], LeaderAction::GoOn),
            (&[voter(2, 9)], LeaderAction::GoOn),
            // At least one of the other disks is no further than the leader's.
            (&[voter(2, 5), voter(3, 5)], LeaderAction::GoOn),
            (&[voter(2, 9), voter(3, 5)], LeaderAction::GoOn),
            (&[voter(3, 6), voter(2, 6)], LeaderAction::HandOver(3)),
            // The leader has not heard from one voter.
            (&[voter(2, 9), Voter { active: false, ..voter(3, 9) }], LeaderAction::GoOn),
            (&[voter(2, 9), voter(3, 9), voter(4, 5), voter(5, 5)], LeaderAction::GoOn),
            (&[voter(5, 5), voter(3, 7), voter(4, 8), voter(2, 9)], LeaderAction::HandOver(3)),
        ];
        for (others, expected) in cases {
            let mut watch = DiskStallDetector::new(ELECTION);
            silent(&mut watch, ELECTION + 1);
            assert_eq!(watch.decide(TAIL, others), expected, "{others:?}");
            // The decision is repeated at each tick, because the others may have become able to
            // lead.
            if expected == LeaderAction::GoOn {
                watch.tick(true);
                let able = [voter(2, 9), voter(3, 9)];
                assert!(matches!(watch.decide(TAIL, &able), LeaderAction::HandOver(_)));
            }
        }
        // The pending write may be only a term or a commit index. The others then need the entire
        // log on disk.
        let mut watch = DiskStallDetector::new(ELECTION);
        silent(&mut watch, ELECTION + 1);
        let whole = Tail { last: 9, persisted: 9 };
        assert_eq!(watch.decide(whole, &[voter(2, 8), voter(3, 9)]), LeaderAction::GoOn);
        assert_eq!(watch.decide(whole, &[voter(3, 9), voter(2, 9)]), LeaderAction::HandOver(3));
    }
}
