//! Decides whose raft messages a member accepts, and which peers may stop it or overwrite its data.
//!
//! All such rules are here: [`may_stop_or_overwrite`] for the peers of a member, and
//! [`Founder::is_contested_by`] for a cluster that a sole founder does not know.

use serde::{Deserialize, Serialize};

use super::Finding;
use super::lineage::{Claim, Lineage, RestoreId};
use super::progress::{Position, Report};
use crate::cluster::membership::{MemberRecord, Membership};
use crate::types::{ClusterId, MemberId};

/// The state of the member that decides, and what it knows of the peer in that state.
#[derive(Clone, Copy, Debug)]
pub enum Situation {
    /// The member's raft is running. For `is_listed`, see [`is_listed`].
    Running { is_listed: bool },
    /// The member is damaged and has no intact WAL, so it may know of no peers except through
    /// incoming connections.
    WalLost,
    /// The member is damaged, but its WAL is intact. `has_run` is whether the peer lists it as a
    /// member that has run.
    WalWhole { has_run: bool },
    /// Like `WalWhole`, but the WAL holds only a restore, whose identity the member has not derived
    /// yet.
    JustRestored { has_run: bool },
}

/// Whether a peer's report may stop this member, and whether the peer's copy may replace this
/// member's data. `ours` and `theirs` are the restores that the two descend from.
pub fn may_stop_or_overwrite(
    ours: Option<RestoreId>,
    theirs: Option<RestoreId>,
    situation: Situation,
) -> bool {
    if ours.is_some() && ours != theirs {
        return false;
    }
    match situation {
        Situation::Running { is_listed } => is_listed,
        _ if ours.is_some() => true,
        Situation::WalLost => true,
        // Without a restore identity, the member checks that both sides agree on whether it has
        // run.
        Situation::WalWhole { has_run } => has_run || theirs.is_none(),
        Situation::JustRestored { has_run } => !has_run,
    }
}

/// Whether member `own` counts `peer` as a member. After a start without a WAL every peer counts,
/// until the raft log adds `own`.
pub fn is_listed(members: &Membership, own: MemberId, peer: MemberId) -> bool {
    members.get(peer).is_some() || members.get(own).is_none()
}

/// What a member knows about having founded its cluster alone.
///
/// Such a member may really belong to a larger cluster, and have found its directory empty at a
/// start.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Founding {
    /// The member founded its cluster in an empty directory, and has not been restored or forced
    /// into a new cluster since.
    Alone,
    /// Member `peer` of `cluster` has shown that this member belongs to that cluster. This member
    /// must not serve.
    Contested { cluster: ClusterId, peer: MemberId },
}

/// A member that another cluster dials.
#[derive(Clone, Copy, Debug)]
pub struct Founder<'a> {
    pub founding: Option<Founding>,
    pub members: &'a Membership,
    /// Whether the member has not voted yet, so that it has never served.
    pub is_quarantined: bool,
}

impl Founder<'_> {
    /// Whether another cluster may claim this member. This is true unless an operator has shown
    /// that the member is meant to form its own cluster, by restoring a backup, forcing a new
    /// cluster, or adding a member.
    pub fn may_be_contested(&self) -> bool {
        self.founding == Some(Founding::Alone)
            && self.members.members().count() + self.members.removed().count() == 1
    }

    /// Whether `list`, the member list of `peer`, shows that this member belongs to that cluster.
    /// `is_own` recognises this member's record by its peer URL. IDs are not compared, because a
    /// founder computes new ones.
    ///
    /// A member can vote before it has published its client URLs, so no list shows that a voter has
    /// never run. Only a learner without them may be a mistaken addition, for which a cluster that
    /// serves is not stopped. In quarantine even that counts: the list may lag behind a promotion.
    pub fn is_contested_by(
        &self,
        peer: MemberId,
        list: &[MemberRecord],
        is_own: impl Fn(&MemberRecord) -> bool,
    ) -> bool {
        // The dialling peer may give this member's own URL, in which case `list` is this member's
        // own list.
        let lists_peer = list.iter().any(|member| member.id == peer.0 && !is_own(member));
        let may_have_run = |it: &MemberRecord| !it.is_learner || !it.client_urls.is_empty();
        let claims = |it: &MemberRecord| is_own(it) && (self.is_quarantined || may_have_run(it));
        // Founders that wait beside this cluster list it too, but have never had a leader.
        let has_served = list.iter().any(|member| !member.client_urls.is_empty());
        self.may_be_contested() && lists_peer && has_served && list.iter().any(claims)
    }
}

/// The member that judges a peer's messages.
#[derive(Clone, Copy, Debug)]
pub struct Receiver {
    pub lineage: Lineage,
    /// The end of the receiver's raft log at startup.
    pub log_end: Position,
    pub is_sole_voter: bool,
}

/// A peer with the same cluster ID, as the receiver sees it.
#[derive(Clone, Copy, Debug)]
pub struct Sender {
    pub id: MemberId,
    pub claim: Claim,
    /// The report that the sender has kept from an earlier run of the receiver.
    pub report: Option<Report>,
    pub is_listed: bool,
    /// Whether the sender is known to have joined since the receiver's restore, whatever it claims.
    pub has_joined: bool,
    /// Whether the sender has ever claimed the receiver's restore.
    pub was_restored: bool,
}

/// Why a member ignores a peer's messages while it keeps running.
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
        "the two members disagree about a rollback; start the other members. If that does not help, stop all, compare all copies anew with `quorate utl accept-rollback DIR`, and name the newest on each member with --from, which gives up the writes that it lacks"
    )]
    OtherRollback,
    #[error(
        "the receiver is the only voter of its cluster, and does not list the sender; stop and replace the wrong one"
    )]
    Unlisted,
    #[error(
        "the receiver's WAL lacks an entry that the sender has recorded for it; unless the receiver repairs itself, replace the wrong one"
    )]
    LostEntry,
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
        // Only a sole voter refuses unlisted senders. Any other member may have missed the addition
        // of its leader.
        if self.is_sole_voter && !sender.is_listed {
            return Verdict::Refuse(Distrust::Unlisted);
        }
        let theirs = sender.claim.lineage;
        if theirs.rollback.is_some() && theirs.rollback < self.lineage.rollback {
            return Verdict::Refuse(Distrust::OtherRollback);
        }
        let running = Situation::Running { is_listed: sender.is_listed };
        let is_trusted = may_stop_or_overwrite(self.lineage.restore, theirs.restore, running);
        match self.rollback(sender.id, sender.claim, sender.report) {
            Some(finding) if is_trusted => Verdict::RolledBack(finding),
            Some(_) => Verdict::Refuse(Distrust::LostEntry),
            None if self.has_missed_rollback(theirs) => Verdict::Refuse(Distrust::OtherRollback),
            None => Verdict::Admit,
        }
    }

    /// Returns a rollback finding if the claim or report of `peer` shows one. The caller decides
    /// whether to trust the peer.
    pub fn rollback(
        &self,
        peer: MemberId,
        claim: Claim,
        report: Option<Report>,
    ) -> Option<Finding> {
        // Ignore the peer's rollback until a quorum has continued from it, because this member's
        // side may still be serving clients.
        if self.has_missed_rollback(claim.lineage) && claim.pending_rollback().is_none() {
            return Some(Finding::rollback(format_args!(
                "member {peer} and a quorum have gone on from another copy, which an operator has accepted"
            ))
            .in_term(claim.term));
        }
        let report = report.filter(|report| !self.lineage.has_given_up(report.applied))?;
        let finding = report.check(peer, self.log_end).err()?;
        Some(finding.in_term(claim.lineage.reached([claim.term])))
    }

    /// Whether this log may have committed entries that the rollback in `theirs` has discarded.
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

/// Whether `members`, the member list of `peer`, dates from after the restore of `own`. A former
/// member's list shows both as having run.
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
    fn who_may_stop_or_overwrite_a_member() {
        use Situation::*;
        let (one, two) = (Some(RestoreId(1)), Some(RestoreId(2)));
        // The columns: the restores of this member and of the peer.
        let restores = [(None, None), (None, one), (one, one), (one, None), (one, two)];
        for (situation, expected) in [
            (Running { is_listed: true }, [true, true, true, false, false]),
            (Running { is_listed: false }, [false, false, false, false, false]),
            (WalLost, [true, true, true, false, false]),
            (WalWhole { has_run: true }, [true, true, true, false, false]),
            (WalWhole { has_run: false }, [true, false, true, false, false]),
            (JustRestored { has_run: true }, [false, false, true, false, false]),
            (JustRestored { has_run: false }, [true, true, true, false, false]),
        ] {
            let found =
                restores.map(|(ours, theirs)| may_stop_or_overwrite(ours, theirs, situation));
            assert_eq!(found, expected, "{situation:?}");
        }
    }

    #[test]
    fn who_may_stop_a_lone_founder() {
        let record = |&(id, host, has_run): &(u64, &str, bool)| MemberRecord {
            id,
            peer_urls: vec![host.to_owned()],
            client_urls: vec![host.to_owned(); usize::from(has_run)],
            ..MemberRecord::default()
        };
        let is_own = |it: &MemberRecord| it.peer_urls == ["own"];
        let alone = Some(Founding::Alone);
        let own = (1, "own", true);
        let peer = (2, "peer", true);
        // Each case has the founding, the founder's members and removed members, and the list of
        // member 2.
        type Listed<'a> = &'a [(u64, &'a str, bool)];
        let cases: [(_, Listed, &[u64], Listed, _); 10] = [
            (alone, &[own], &[], &[own, peer], true),
            (alone, &[own], &[], &[(7, "own", true), peer], true),
            // A voter may have voted without publishing itself.
            (alone, &[own], &[], &[(7, "own", false), peer], true),
            // Nobody has published anything, so that cluster has never served.
            (alone, &[own], &[], &[(7, "own", false), (2, "peer", false)], false),
            // Only the founder's ID matches.
            (alone, &[own], &[], &[(1, "other", true), peer], false),
            // The list does not come from the member that dialled.
            (alone, &[own], &[], &[own], false),
            (alone, &[own], &[], &[(2, "own", true)], false),
            (None, &[own], &[], &[own, peer], false),
            (alone, &[own, (3, "third", false)], &[], &[own, peer], false),
            (alone, &[own], &[3], &[own, peer], false),
        ];
        for (nth, (founding, listed, removed, list, is_contested)) in cases.into_iter().enumerate()
        {
            let mut members = Membership::new(ClusterId(9), MemberId(1), 1);
            members.restore(listed.iter().map(record), removed.iter().copied().map(MemberId));
            let list: Vec<_> = list.iter().map(record).collect();
            for is_quarantined in [false, true] {
                let founder = Founder { founding, members: &members, is_quarantined };
                let found = founder.is_contested_by(MemberId(2), &list, is_own);
                assert_eq!(found, is_contested, "case {nth}");
            }
        }

        let mut members = Membership::new(ClusterId(9), MemberId(1), 1);
        members.restore([record(&own)], []);
        for (has_run, is_quarantined, is_contested) in
            [(true, false, true), (false, true, true), (false, false, false)]
        {
            let learner = MemberRecord { is_learner: true, ..record(&(7, "own", has_run)) };
            let founder = Founder { founding: alone, members: &members, is_quarantined };
            let found = founder.is_contested_by(MemberId(2), &[learner, record(&peer)], is_own);
            assert_eq!(found, is_contested, "a learner: {has_run}, {is_quarantined}");
        }
    }

    #[test]
    fn only_a_listed_member_stops_another() {
        let unlisted = |report| Sender { is_listed: false, ..sender(FOUNDED, report) };
        let own = receiver(FOUNDED);
        assert!(matches!(own.judge(&sender(FOUNDED, LATER)), RolledBack(it) if it.is_rollback()));
        assert_eq!(own.judge(&unlisted(LATER)), Refuse(LostEntry));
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
        assert_eq!(own.judge(&sender(FOUNDED, LATER)), Refuse(LostEntry));
        assert_eq!(own.judge(&sender(FOUNDED, None)), Admit);
        let former = Sender { has_joined: false, ..sender(FOUNDED, None) };
        assert_eq!(own.judge(&former), Refuse(Unconfirmed));
        let reverted = Sender { was_restored: true, ..sender(FOUNDED, None) };
        assert_eq!(own.judge(&reverted), Refuse(Reverted));
        // The sender has been downgraded to etcd.
        assert_eq!(own.judge(&Sender { claim: Claim::default(), ..reverted }), Admit);
    }

    #[test]
    fn a_copy_gives_way_to_an_accepted_one_only_once_that_has_a_quorum() {
        let mut source = sender(accepted(900, 2), None);
        assert_eq!(receiver(FOUNDED).judge(&source), Refuse(OtherRollback));
        source.claim.term = Term(901);
        assert!(matches!(receiver(FOUNDED).judge(&source), RolledBack(_)));
        // The logs of a new member, and of a member that joined while it ran etcd.
        for log_end in [at(0, 0), at(901, 7)] {
            assert_eq!(Receiver { log_end, ..receiver(FOUNDED) }.judge(&source), Admit);
        }
    }

    #[test]
    fn an_accepted_copy_ignores_older_reports_and_refuses_a_rival() {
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
