//! Decides whose raft messages a member takes, and whose word can stop it.

use super::Finding;
use super::lineage::{Claim, Lineage};
use super::witness::{Position, Report};
use crate::membership::MemberRecord;
use crate::types::MemberId;

/// The member that decides.
#[derive(Clone, Copy, Debug)]
pub struct Receiver {
    pub lineage: Lineage,
    /// The end of its raft log at the start.
    pub log_end: Position,
    pub is_sole_voter: bool,
}

/// A peer with the same cluster ID, as the receiver sees it.
#[derive(Clone, Copy, Debug)]
pub struct Sender {
    pub id: MemberId,
    pub claim: Claim,
    /// What it has witnessed of an earlier run of the receiver.
    pub report: Option<Report>,
    pub is_listed: bool,
    /// Whether it is known to have joined since the receiver's restore, whatever it claims.
    pub has_joined: bool,
    /// Whether it has ever named the receiver's restore.
    pub was_restored: bool,
}

/// Why a member takes no messages from a peer, and goes on.
#[derive(thiserror::Error, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Distrust {
    #[error(
        "the two members were restored from different backups; restore all from one, or replace the wrong member"
    )]
    OtherRestore,
    #[error(
        "the sender is not known to have joined since the receiver's restore; if it has older data, stop and replace it"
    )]
    Unconfirmed,
    #[error(
        "the sender has lost the identity of its restore; start it on the restored directory, or on an empty one"
    )]
    Reverted,
    #[error(
        "the two members disagree about a rollback; stop all, and run `quorate utl accept-rollback` with the same --from on each"
    )]
    OtherRollback,
    #[error(
        "the receiver is the only voter of its cluster, and does not list the sender; stop and replace the wrong one"
    )]
    Unlisted,
    #[error(
        "the receiver's WAL lacks an entry that the sender has witnessed; unless the receiver repairs itself, replace the wrong one"
    )]
    Witnessed,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    Admit,
    Refuse(Distrust),
    /// The receiver has to stop.
    RolledBack(Finding),
}

impl Receiver {
    /// Checks that `sender` can descend from the same restore.
    pub fn check_restore(&self, sender: &Sender) -> Result<(), Distrust> {
        match (self.lineage.restore, sender.claim.lineage.restore) {
            (Some(ours), Some(theirs)) if ours != theirs => Err(Distrust::OtherRestore),
            (Some(_), None) if sender.was_restored && sender.claim.is_given() => {
                Err(Distrust::Reverted)
            }
            (Some(_), None) if !sender.has_joined => Err(Distrust::Unconfirmed),
            _ => Ok(()),
        }
    }

    /// Judges `sender` before raft gets its messages.
    pub fn judge(&self, sender: &Sender) -> Verdict {
        if let Err(distrust) = self.check_restore(sender) {
            return Verdict::Refuse(distrust);
        }
        // Any other member may have missed the addition of its leader.
        if self.is_sole_voter && !sender.is_listed {
            return Verdict::Refuse(Distrust::Unlisted);
        }
        let theirs = sender.claim.lineage;
        if theirs.rollback.is_some() && theirs.rollback < self.lineage.rollback {
            return Verdict::Refuse(Distrust::OtherRollback);
        }
        let is_heeded = sender.is_listed && self.lineage.heeds(theirs);
        match self.rollback(sender.id, sender.claim, sender.report) {
            Some(finding) if is_heeded => Verdict::RolledBack(finding),
            Some(_) => Verdict::Refuse(Distrust::Witnessed),
            None if self.has_missed_rollback(theirs) => Verdict::Refuse(Distrust::OtherRollback),
            None => Verdict::Admit,
        }
    }

    /// The finding that follows from the word of `peer`, if that counts.
    pub fn rollback(
        &self,
        peer: MemberId,
        claim: Claim,
        report: Option<Report>,
    ) -> Option<Finding> {
        // Without a quorum on the other side, this side may be the one that serves.
        if self.has_missed_rollback(claim.lineage) && claim.pending_rollback().is_none() {
            return Some(Finding::rollback(format_args!(
                "member {peer} and a quorum have gone on from another copy, which an operator has accepted"
            )));
        }
        let report = report.filter(|report| !self.lineage.has_given_up(report.applied))?;
        report.check(peer, self.log_end).err()
    }

    /// Whether this log may have committed entries that the rollback of `theirs` has given up.
    fn has_missed_rollback(&self, theirs: Lineage) -> bool {
        theirs.rollback > self.lineage.rollback
            && self.log_end.index.0 > 0
            && theirs.rollback.is_some_and(|rollback| self.log_end.term <= rollback.term)
    }
}

/// Whether `members` shows that `id` has published its client URLs. A restore drops them.
pub fn has_run(members: &[MemberRecord], id: MemberId) -> bool {
    members.iter().any(|member| member.id == id.0 && !member.client_urls.is_empty())
}

/// Whether `members`, the list of `peer`, is younger than the restore of `own`. In the list of a
/// former member, both have run.
pub fn is_after_restore(members: &[MemberRecord], peer: MemberId, own: MemberId) -> bool {
    let lists_own = members.iter().any(|member| member.id == own.0);
    !has_run(members, peer) || (lists_own && !has_run(members, own))
}

#[cfg(test)]
mod tests {
    use super::Distrust::*;
    use super::Verdict::{Admit, Refuse, RolledBack};
    use super::*;
    use crate::repair::lineage::{AcceptedRollback, RestoreId};
    use crate::types::{Index, Term};

    const FOUNDED: Lineage = Lineage { restore: None, rollback: None };
    const LATER: Option<Report> = Some(Report { run: 1, applied: at(4, 200) });

    const fn at(term: u64, index: u64) -> Position {
        Position { term: Term(term), index: Index(index) }
    }

    fn restored(id: u64) -> Lineage {
        Lineage { restore: Some(RestoreId(id)), ..FOUNDED }
    }

    fn accepted(term: u64, source: u64) -> Lineage {
        let rollback = AcceptedRollback { term: Term(term), source: MemberId(source) };
        Lineage { rollback: Some(rollback), ..FOUNDED }
    }

    fn receiver(lineage: Lineage) -> Receiver {
        let term = lineage.rollback.map_or(3, |rollback| rollback.term.0);
        Receiver { lineage, log_end: at(term, 100), is_sole_voter: false }
    }

    fn sender(lineage: Lineage, report: Option<Report>) -> Sender {
        let claim = Claim { lineage, term: receiver(lineage).log_end.term };
        Sender {
            id: MemberId(2),
            claim,
            report,
            is_listed: true,
            has_joined: true,
            was_restored: false,
        }
    }

    #[test]
    fn only_a_listed_member_stops_another() {
        let unlisted = |report| Sender { is_listed: false, ..sender(FOUNDED, report) };
        let own = receiver(FOUNDED);
        assert!(matches!(own.judge(&sender(FOUNDED, LATER)), RolledBack(it) if it.is_rollback()));
        assert_eq!(own.judge(&unlisted(LATER)), Refuse(Witnessed));
        assert_eq!(own.judge(&unlisted(None)), Admit);
        assert_eq!(
            Receiver { is_sole_voter: true, ..own }.judge(&unlisted(None)),
            Refuse(Unlisted)
        );
    }

    #[test]
    fn only_the_same_restore_stops_a_restored_member() {
        let own = receiver(restored(1));
        assert!(matches!(own.judge(&sender(restored(1), LATER)), RolledBack(_)));
        assert_eq!(own.judge(&sender(restored(2), LATER)), Refuse(OtherRestore));
        assert_eq!(own.judge(&sender(FOUNDED, LATER)), Refuse(Witnessed));
        assert_eq!(own.judge(&sender(FOUNDED, None)), Admit);
        let former = Sender { has_joined: false, ..sender(FOUNDED, None) };
        assert_eq!(own.judge(&former), Refuse(Unconfirmed));
        let reverted = Sender { was_restored: true, ..sender(FOUNDED, None) };
        assert_eq!(own.judge(&reverted), Refuse(Reverted));
        // It has gone back to etcd.
        assert_eq!(own.judge(&Sender { claim: Claim::default(), ..reverted }), Admit);
    }

    #[test]
    fn a_copy_gives_way_to_an_accepted_one_only_once_that_has_a_quorum() {
        let mut source = sender(accepted(900, 2), None);
        assert_eq!(receiver(FOUNDED).judge(&source), Refuse(OtherRollback));
        source.claim.term = Term(901);
        assert!(matches!(receiver(FOUNDED).judge(&source), RolledBack(_)));
        // A new member, and one that has joined while it ran etcd.
        for log_end in [at(0, 0), at(901, 7)] {
            assert_eq!(Receiver { log_end, ..receiver(FOUNDED) }.judge(&source), Admit);
        }
    }

    #[test]
    fn an_accepted_copy_ignores_older_witnesses_and_refuses_a_rival() {
        let own = receiver(accepted(900, 2));
        assert_eq!(own.judge(&sender(FOUNDED, LATER)), Admit);
        for rival in [accepted(899, 3), accepted(900, 1), accepted(900, 3), accepted(901, 1)] {
            assert_eq!(own.judge(&sender(rival, None)), Refuse(OtherRollback));
        }
        let since = Some(Report { run: 1, applied: at(901, 102) });
        assert!(matches!(own.judge(&sender(own.lineage, since)), RolledBack(_)));
    }

    #[test]
    fn a_former_member_has_seen_both_run() {
        let is_after = |listed: &[(u64, usize)]| {
            let member = |&(id, urls)| MemberRecord {
                id,
                client_urls: vec!["http://a:1".to_owned(); urls],
                ..MemberRecord::default()
            };
            is_after_restore(
                &listed.iter().map(member).collect::<Vec<_>>(),
                MemberId(2),
                MemberId(1),
            )
        };
        assert!(is_after(&[]) && is_after(&[(1, 0), (2, 1)]) && is_after(&[(1, 1), (2, 0)]));
        assert!(!is_after(&[(1, 1), (2, 1)]) && !is_after(&[(2, 1)]));
    }
}
