//! How a member notices that its directory was rolled back: by the progress ledgers, and by the
//! lineage of a peer. The product does this in `src/server/peer/ledger`.

use quorate_core::repair::Finding;
use quorate_core::repair::progress::{Position, ProgressLedger, Report};
use quorate_core::repair::trust::{Receiver, Sender, Verdict};
use quorate_core::types::Term;

use super::state::{Cluster, Disk, Ledger, Log, Name, require};
use super::{Case, Rule};

impl Ledger {
    /// The report that this ledger has from an earlier run of `member`.
    pub(super) fn report(&self, member: Name) -> Option<Report> {
        let applied = self.reports[member as usize];
        (applied != Position::default()).then_some(Report { run: 0, applied })
    }

    /// A member sets its ledger aside if its new `log` cannot be the one that the ledger describes.
    pub(super) fn for_log(self, log: Log) -> Ledger {
        if log.end.reaches(self.own) { self } else { Ledger::default() }
    }

    fn record(&mut self, member: Name, applied: Position) {
        let known = self.report(member).map(|report| (member.id(), report));
        let mut ledger = ProgressLedger { reports: known.into_iter().collect(), ..<_>::default() };
        ledger.record(member.id(), Report { run: 1, applied });
        self.reports[member as usize] = ledger.reports[&member.id()].applied;
    }
}

impl Disk {
    /// Whether a start finds the WAL marked, or older than the member's own ledger or lineage.
    pub(super) fn lacks_wal(&self, case: &Case) -> bool {
        let own = self.ledger.own;
        let is_explained = !self.log.has_run() || self.lineage().has_given_up(own);
        let is_behind = !self.log.end.reaches(own) && !is_explained;
        let is_abandoned = self.lineage().is_newer_than_wal(self.term);
        self.is_marked
            || (is_behind && case.follows(Rule::OwnLedgerIsChecked))
            || (is_abandoned && case.follows(Rule::OwnLineageIsChecked))
    }

    /// Whether the member starts, and answers its peers.
    pub(super) fn is_sound(&self, case: &Case) -> bool {
        self.has_engine && !self.lacks_wal(case)
    }

    pub(super) fn runs_raft(&self, case: &Case) -> bool {
        self.is_sound(case) && !self.is_quarantined
    }

    pub(super) fn receiver(&self) -> Receiver {
        Receiver { lineage: self.lineage(), log_end: self.log.end, is_sole_voter: false }
    }
}

impl Cluster {
    /// Two members record each other's last applied entry.
    pub(super) fn exchange_reports(&mut self, case: &Case, a: Name, b: Name) -> Option<()> {
        require(self[a].runs_raft(case) && self[b].runs_raft(case))?;
        for (keeper, member) in [(a, b), (b, a)] {
            // A member reports only once it has published itself, which takes a commit.
            if self[member].claim().pending_rollback().is_none() {
                let applied = self[member].log.end;
                self[keeper].ledger.own = self[keeper].log.end;
                self[keeper].ledger.record(member, applied);
            }
        }
        Some(())
    }

    /// `member` judges a stream from `peer`, and stops if that shows a rollback.
    pub(super) fn meet(&mut self, case: &Case, member: Name, peer: Name) -> Option<()> {
        require(self[member].runs_raft(case) && self[peer].is_sound(case))?;
        self.observe_evidence_of_loss(member, peer);
        if let Verdict::RolledBack(finding) = self.verdict(case, member, peer) {
            self.mark(case, member, &finding);
        }
        Some(())
    }

    /// Whether the raft of `member` gets the messages of `peer`.
    pub(super) fn admits(&self, case: &Case, member: Name, peer: Name) -> bool {
        self[member].runs_raft(case)
            && match self.verdict(case, member, peer) {
                Verdict::Admit => true,
                Verdict::Refuse(_) => !case.follows(Rule::OtherLineageIsRefused),
                Verdict::RolledBack(_) => false,
            }
    }

    fn verdict(&self, case: &Case, member: Name, peer: Name) -> Verdict {
        let (receiver, mut claim) = (self[member].receiver(), self[peer].claim());
        let report = self[peer].ledger.report(member);
        let report = report.filter(|_| case.follows(Rule::PeersLedgerIsChecked));
        if !case.follows(Rule::OldReportsAreVoid)
            && let Some(Err(finding)) = report.map(|it| it.check(peer.id(), receiver.log_end))
        {
            return Verdict::RolledBack(finding);
        }
        if !case.follows(Rule::OnlyAQuorumStopsAForgottenMember) {
            claim.term = Term(claim.term.0 + 1);
        }
        let (is_listed, has_joined, was_restored) = (true, true, false);
        receiver.judge(&Sender {
            id: peer.id(),
            claim,
            report,
            is_listed,
            has_joined,
            was_restored,
        })
    }

    /// Records a finding on the member's disk.
    pub(super) fn mark(&mut self, case: &Case, member: Name, finding: &Finding) {
        self.observe_stop(member);
        self[member].is_marked = true;
        self[member].remember(case, finding.reached);
    }
}
