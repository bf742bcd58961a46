//! When a leader may acknowledge the renewal of a lease, and what its successor owes that lease.
//!
//! A keep-alive never enters the raft log, so a successor knows nothing of it. It restarts every
//! lease instead, and adds an extension. That covers each renewal that was sent before the
//! successor's election plus the extension. A leader cannot know when it was replaced, but a
//! read-index round that a quorum has answered shows that it was not replaced before the round
//! *began*. The arrival of the answers shows nothing, because they may have been delayed.

use std::collections::VecDeque;

use crate::types::{Term, Uptime};

/// Returns the time by which a new leader extends every lease.
///
/// One election timeout covers the renewals that [`Confirmation::covers`] allows. A leader that
/// runs etcd or Quorate up to 0.6 renews leases for two election timeouts after it is cut off.
/// Without fast elections, one of them passes before a successor is elected. A new leader cannot
/// tell whether a fast election has just happened: it may have missed that election, or a voter may
/// have granted its vote early. So the leader always assumes a fast election.
pub fn lease_extension_ms(election_ms: u64, fast_elections: bool) -> u64 {
    if fast_elections { 2 * election_ms } else { election_ms }
}

/// The fact that no leader of a term after `term` was elected before `began`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct Confirmation {
    pub term: Term,
    pub began: Uptime,
}

impl Confirmation {
    /// Whether the leader of `term` may answer a keep-alive that has `arrived` at this time.
    ///
    /// A confirmation reaches four fifths of the shortest extension. So it also holds if the clock
    /// of a successor runs up to 25 % faster than this member's. That assumes that the successor's
    /// election timeout is no shorter.
    pub fn covers(self, term: Term, arrived: Uptime, election_ms: u64) -> bool {
        let reach_ms = lease_extension_ms(election_ms, false) * 4 / 5;
        self.term == term && arrived <= self.began.plus_ms(reach_ms)
    }
}

/// The read-index rounds that a leader has begun in its term, in order to get confirmations.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub struct Rounds {
    /// The term of the last round.
    term: Term,
    /// The number and the beginning of each unanswered round, oldest first.
    open: VecDeque<(u64, Uptime)>,
}

impl Rounds {
    pub fn has_begun_in(&self, term: Term) -> bool {
        self.term == term
    }

    /// Records a round before its first message leaves. Each round has a higher `number`.
    pub fn begin(&mut self, term: Term, number: u64, now: Uptime) {
        if std::mem::replace(&mut self.term, term) != term {
            self.open.clear();
        }
        self.open.push_back((number, now));
    }

    /// Returns what a quorum has confirmed by answering the round with this `number`.
    pub fn answered(&mut self, number: u64) -> Option<Confirmation> {
        let at = self.open.iter().position(|(open, _)| *open == number)?;
        let (_, began) = self.open.drain(..=at).next_back()?;
        Some(Confirmation { term: self.term, began })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_confirmation_dates_from_the_beginning_of_its_round() {
        let mut rounds = Rounds::default();
        (1..=3).for_each(|number| rounds.begin(Term(2), number, Uptime(100 * number)));
        assert_eq!(rounds.answered(2), Some(Confirmation { term: Term(2), began: Uptime(200) }));
        assert_eq!(rounds.answered(1), None, "a later round says more");
        rounds.begin(Term(4), 4, Uptime(400));
        assert_eq!(rounds.answered(3), None, "it belongs to an earlier term");
    }

    #[test]
    fn a_confirmation_covers_its_own_term_for_less_than_any_extension() {
        let confirmation = Confirmation { term: Term(2), began: Uptime(5000) };
        let covers = |term, arrived| confirmation.covers(Term(term), Uptime(arrived), 1000);
        assert!(covers(2, 0) && covers(2, 5800));
        assert!(!covers(2, 5801) && !covers(1, 5000) && !covers(3, 5000));
        assert_eq!([false, true].map(|is_fast| lease_extension_ms(1000, is_fast)), [1000, 2000]);
    }
}
