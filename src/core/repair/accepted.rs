//! Decides which copy a damaged member may take in a cluster with an accepted rollback.
//!
//! A barrier makes up for lost votes and acknowledgements. By naming a copy on a member, the
//! operator gives up those that the member gave before the acceptance, but no later ones. So a
//! member skips the barrier only if the operator has named the copy on this very member, and
//! nothing has ever shown it a later term.

use super::lineage::{AcceptedRollback, Claim, Lineage};
use super::policy::{Need, Obstacle};
use crate::types::{MemberId, Term};

/// What a peer has answered to a damaged member.
#[derive(Clone, Copy, Debug)]
pub struct Answer {
    pub claim: Claim,
    pub has_leader: bool,
    /// The highest term in the reports that the peer has recorded.
    pub reported: Term,
}

impl Answer {
    /// The highest term that the cluster has reached according to this answer.
    pub fn reached(self) -> Term {
        let Claim { lineage, term } = self.claim;
        // The peer need not have applied an entry of its leader yet.
        let leader = lineage.rollback.filter(|_| self.has_leader).map(|it| Term(it.term.0 + 1));
        lineage.reached([term, self.reported].into_iter().chain(leader))
    }
}

/// What a damaged member knows from its own files.
#[derive(Clone, Copy, Debug)]
pub struct DamagedMember {
    pub lineage: Lineage,
    /// The member whose copy the operator has named on this member.
    pub awaits: Option<MemberId>,
    /// The highest term of an entry or a snapshot.
    pub last_term: Term,
    /// The highest term that anything has ever shown to this member. The peer that showed it may be
    /// down now, so it has to come from the disk.
    pub reached: Term,
}

impl DamagedMember {
    /// Returns the accepted rollback whose copy may replace this member's WAL without a barrier.
    pub fn accepted_copy(&self, answers: &[Answer]) -> Option<AcceptedRollback> {
        let accepted = pending(answers).filter(|it| self.awaits == Some(it.source)).max()?;
        let is_ahead = |peer: &Answer| peer.has_leader || peer.claim.term > accepted.term;
        let has_gone_on = self.reached > accepted.term || answers.iter().any(is_ahead);
        (!has_gone_on).then_some(accepted)
    }

    /// Whether the copy of a peer with `claim` can meet `need`. `accepted` is the result of
    /// [`DamagedMember::accepted_copy`].
    pub fn can_use(&self, need: Need, accepted: Option<AcceptedRollback>, claim: Claim) -> bool {
        match need {
            // A copy from the other side of an accepted rollback would splice two different logs
            // together.
            Need::AtLeast(_) => {
                let is_behind = |ours: AcceptedRollback| claim.term < ours.term;
                let is_ahead = |theirs: AcceptedRollback| self.last_term < theirs.term;
                !self.lineage.rollback.is_some_and(is_behind)
                    && !claim.lineage.rollback.is_some_and(is_ahead)
            }
            Need::Barrier => true,
            Need::Accepted(end) => claim.lineage.rollback == accepted && claim.term == end,
        }
    }

    /// Says why this member waits for a barrier although a peer offers an accepted copy. Returns
    /// `None` if no peer offers one.
    pub fn obstacle(&self, answers: &[Answer]) -> Option<Obstacle> {
        let offered = pending(answers).max_by_key(|it| (self.awaits == Some(it.source), *it))?;
        Some(match self.awaits == Some(offered.source) || self.reached > offered.term {
            true => Obstacle::GoneOn(offered.source),
            false => Obstacle::NotNamed(offered.source),
        })
    }
}

fn pending(answers: &[Answer]) -> impl Iterator<Item = AcceptedRollback> {
    answers.iter().filter_map(|peer| peer.claim.pending_rollback())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: MemberId = MemberId(3);
    const ACCEPTED: AcceptedRollback = AcceptedRollback { term: Term(900), source: SOURCE };
    const LINEAGE: Lineage = Lineage { restore: None, rollback: Some(ACCEPTED) };
    const PENDING: Answer = Answer {
        claim: Claim { lineage: LINEAGE, term: Term(900) },
        has_leader: false,
        reported: Term(5),
    };
    const AWAITING: DamagedMember = DamagedMember {
        lineage: Lineage { restore: None, rollback: None },
        awaits: Some(SOURCE),
        last_term: Term(4),
        reached: Term(5),
    };

    #[test]
    fn only_the_copy_that_was_named_on_the_member_needs_no_barrier() {
        assert_eq!(AWAITING.accepted_copy(&[PENDING]), Some(ACCEPTED));
        assert_eq!((AWAITING.accepted_copy(&[]), AWAITING.obstacle(&[])), (None, None));
        for awaits in [None, Some(MemberId(2))] {
            let member = DamagedMember { awaits, ..AWAITING };
            assert_eq!(member.accepted_copy(&[PENDING]), None);
            assert_eq!(member.obstacle(&[PENDING]), Some(Obstacle::NotNamed(SOURCE)));
        }
    }

    #[test]
    fn a_later_term_needs_a_barrier_also_when_its_peer_is_down() {
        let claim = Claim { term: Term(901), ..PENDING.claim };
        for later in [
            Answer { claim, ..PENDING },
            Answer { has_leader: true, ..PENDING },
            Answer { reported: Term(901), ..PENDING },
        ] {
            let member = DamagedMember { reached: later.reached(), ..AWAITING };
            assert_eq!(member.accepted_copy(&[PENDING]), None, "{later:?}");
            assert_eq!(member.obstacle(&[PENDING]), Some(Obstacle::GoneOn(SOURCE)));
        }
    }

    #[test]
    fn an_acceptance_alone_shows_no_progress() {
        assert_eq!(PENDING.reached(), Term(5));
    }
}
