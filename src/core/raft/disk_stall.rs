//! Decides whether this member's own disk still answers, and what a leader does if it does not.
//!
//! It counts ticks and reads no clock. So a process that was paused as a whole does not blame its disk.
//!
//! A disk is *stalled* when a write has waited for it longer than an election timeout, and no write was finished
//! meanwhile. A disk that is only slow would be stalled again and again. So each stall that ends soon doubles the
//! patience, until the disk has behaved for a while.

/// Election timeouts that a slow disk may come to be waited for.
const PATIENCE_MAX: usize = 8;
/// Election timeouts without a stall after which a disk is judged as at the start.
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
    /// The last entry that it has on disk.
    pub(super) matched: u64,
    /// Whether the leader has heard from the voter since the last check of the quorum.
    pub(super) active: bool,
}

/// The leader's reaction to its disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LeaderAction {
    GoOn,
    /// Let this voter lead.
    HandOver(u64),
    /// Stop leading, so that the others elect another leader.
    StepDown,
}

/// Judges the disk by its open writes and the times of its answers.
pub(super) struct DiskStallDetector {
    election_ticks: usize,
    /// Ticks of silence after which the disk is stalled.
    patience: usize,
    /// Ticks since the disk was last idle or finished something.
    silent: usize,
    /// Ticks since the last stall.
    behaved: usize,
    /// The length of the silence when another voter was asked to lead.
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

    /// A tick has passed; `waits`: something is on its way to the disk.
    pub(super) fn tick(&mut self, waits: bool) {
        self.silent = if waits { self.silent + 1 } else { 0 };
        self.asked_at = self.asked_at.filter(|_| waits);
        self.behaved = if self.is_stalled() { 0 } else { self.behaved + 1 };
        if self.behaved >= BEHAVED_AFTER * self.election_ticks {
            self.patience = self.election_ticks;
        }
    }

    /// The disk has finished something.
    pub(super) fn answered(&mut self) {
        // The disk was slow, not dead: a little more patience would have been right.
        if self.is_stalled() && self.silent <= 2 * self.patience {
            self.patience = (2 * self.patience).min(PATIENCE_MAX * self.election_ticks);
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

    /// The leader's reaction now, asked at each tick. `others` are all voters except the leader, the best
    /// successor first.
    ///
    /// The leader goes on while no quorum of the others is known to have the entries on disk that its own disk has not
    /// taken. Then no other member could lead either, and linearizable reads are still answered.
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

    /// The disk is stalled from the tick after `ticks` on, and not before.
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
        // Each answer begins the count anew, even if much is left to write.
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
        // Sixty election timeouts of good behaviour, idle or not.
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
        // With an answer it begins again.
        watch.answered();
        assert_eq!(watch.decide(TAIL, &others), LeaderAction::GoOn);
    }

    #[test]
    fn a_leader_goes_on_where_nobody_else_could() {
        let cases: [(&[Voter], LeaderAction); 8] = [
            // Alone; of two, both are needed.
            (&[], LeaderAction::GoOn),
            (&[voter(2, 9)], LeaderAction::GoOn),
            // The other disks have taken no more than this disk, or one of them has not.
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
            // The leader asks again with each tick, because the others may have become able to lead.
            if expected == LeaderAction::GoOn {
                watch.tick(true);
                let able = [voter(2, 9), voter(3, 9)];
                assert!(matches!(watch.decide(TAIL, &able), LeaderAction::HandOver(_)));
            }
        }
        // The waiting write may be a term or a commit index. Then the others need the whole log on disk.
        let mut watch = DiskStallDetector::new(ELECTION);
        silent(&mut watch, ELECTION + 1);
        let whole = Tail { last: 9, persisted: 9 };
        assert_eq!(watch.decide(whole, &[voter(2, 8), voter(3, 9)]), LeaderAction::GoOn);
        assert_eq!(watch.decide(whole, &[voter(3, 9), voter(2, 9)]), LeaderAction::HandOver(3));
    }
}
