//! How a damaged member gets the copy of a peer, as in `src/server/repair`.

use quorate_core::repair::accepted::{Answer, DamagedMember};
use quorate_core::repair::lineage::AcceptedRollback;
use quorate_core::repair::policy::{self, Health, Need, Offer, Peer};
use quorate_core::types::Term;

use super::state::{Cluster, Disk, Name, require};
use super::{Case, Rule};

impl Disk {
    /// Raises the file `reached-term`.
    pub(super) fn remember(&mut self, case: &Case, term: Term) {
        if term.0 >= AcceptedRollback::STEP && case.follows(Rule::ReachedTermIsDurable) {
            self.reached = self.reached.max(term);
        }
    }

    /// The highest term that the cluster has reached according to these files.
    pub(super) fn reached(&self, case: &Case) -> Term {
        let vote = case.follows(Rule::VoteShowsProgress).then_some(self.term);
        let terms = [self.log.end.term, self.ledger.own.term, self.highest_report()];
        self.lineage().reached(terms.into_iter().chain(vote)).max(self.reached)
    }

    fn highest_report(&self) -> Term {
        self.ledger.reports.iter().map(|applied| applied.term).max().unwrap_or_default()
    }

    fn answer(&self, has_leader: bool) -> Answer {
        Answer { claim: self.claim(), has_leader, reported: self.highest_report() }
    }
}

impl Cluster {
    /// The two other members commit an entry, and the damaged one asks them while they have a
    /// leader.
    pub(super) fn repair_with_barrier(&mut self, case: &Case, member: Name) -> Option<()> {
        require(self[member].lacks_wal(case))?;
        let [a, b] = member.peers();
        self.commit(case, a, b)?;
        self.ask_for_copy(case, member, &[a, b], true)
    }

    /// One round of a repair, in which `peers` answer.
    pub(super) fn ask_for_copy(
        &mut self,
        case: &Case,
        member: Name,
        peers: &[Name],
        have_leader: bool,
    ) -> Option<()> {
        require(peers.iter().all(|peer| self[*peer].is_sound(case)))?;
        if self[member].lacks_wal(case) {
            self.repair_wal(case, member, peers, have_leader)
        } else {
            require(!self[member].has_engine)?;
            self.repair_engine(case, member, peers)
        }
    }

    /// The member stores what the answers show, and takes a copy if it may.
    fn repair_wal(
        &mut self,
        case: &Case,
        member: Name,
        peers: &[Name],
        have_leader: bool,
    ) -> Option<()> {
        self.observe_evidence_of_progress(member, peers);
        let answers: Vec<_> = peers.iter().map(|peer| self[*peer].answer(have_leader)).collect();
        let own = self.damaged_member(case, member, &answers);
        if self[member].log.has_run() {
            self[member].remember(case, own.reached);
        }
        let accepted = own.accepted_copy(&answers);
        let need = accepted.map_or(Need::Barrier, |accepted| Need::Accepted(accepted.term));
        let fits = |peer| peers.contains(&peer) && own.can_use(need, accepted, self[peer].claim());
        if let Some(donor) = self.donor(member, need, have_leader, fits) {
            self.replace_wal(member, donor);
        }
        Some(())
    }

    /// The member checks its log against the answers first, because a copy would hide a rollback.
    fn repair_engine(&mut self, case: &Case, member: Name, peers: &[Name]) -> Option<()> {
        for &peer in peers {
            self.observe_evidence_of_loss(member, peer);
            let (claim, report) = (self[peer].claim(), self[peer].ledger.report(member));
            if let Some(finding) = self[member].receiver().rollback(peer.id(), claim, report)
                && case.follows(Rule::EngineRepairChecksLedgers)
            {
                self.mark(case, member, &finding);
                return Some(());
            }
        }
        let (own, need) = (self.damaged_member(case, member, &[]), Need::AtLeast(2));
        let is_same_side = |peer: Name| {
            own.can_use(need, None, self[peer].claim())
                || !case.follows(Rule::EngineRepairKeepsLineage)
        };
        let fits = |peer| peers.contains(&peer) && is_same_side(peer);
        self.replace_engine(member, self.donor(member, need, false, fits)?);
        Some(())
    }

    /// What `member` knows, once it has got `answers`.
    fn damaged_member(&self, case: &Case, member: Name, answers: &[Answer]) -> DamagedMember {
        let disk = &self[member];
        let mut awaits = disk.awaits.map(Name::id);
        if !case.follows(Rule::CopyIsNamedOnTheMember) && disk.log.has_run() {
            let offered = answers.iter().filter_map(|it| it.claim.pending_rollback()).max();
            awaits = awaits.or(offered.map(|rollback| rollback.source));
        }
        let known = disk.reached(case);
        let reached = answers.iter().map(|answer| answer.reached()).fold(known, Term::max);
        DamagedMember { lineage: disk.lineage(), awaits, last_term: disk.log.end.term, reached }
    }

    /// The best donor among the peers that answer with a copy that `fits`.
    fn donor(
        &self,
        member: Name,
        need: Need,
        has_leader: bool,
        fits: impl Fn(Name) -> bool,
    ) -> Option<Name> {
        let offer = |peer: Name| Offer {
            applied: self[peer].log.end.index.0,
            has_leader,
            is_leader: false,
            live_bytes: 0,
            stored_bytes: None,
        };
        let health = |peer| if fits(peer) { Health::Sound(offer(peer)) } else { Health::Unknown };
        let peers = member.peers().map(|peer| Peer { is_voter: true, health: health(peer) });
        let (best, _) = *policy::donors(need, true, &peers).ok()?.first()?;
        Some(member.peers()[best])
    }

    /// The member gets the log, the term and the lineage of `donor`.
    fn replace_wal(&mut self, member: Name, donor: Name) {
        let (Disk { log, term, rollback, .. }, old) = (self[donor], self[member]);
        let ledger = old.ledger.for_log(log);
        let sound = Disk { is_quarantined: false, reached: old.reached, ..Disk::founded() };
        self[member] = Disk { log, term, rollback, ledger, notes: old.notes, ..sound };
        self.observe_new_wal(member, donor);
    }

    /// The member installs the copy as raft installs a snapshot, and keeps its lineage.
    fn replace_engine(&mut self, member: Name, donor: Name) {
        let Disk { log, term, .. } = self[donor];
        let disk = &mut self[member];
        if !disk.log.includes(log) {
            disk.log = log;
        }
        (disk.term, disk.has_engine) = (disk.term.max(term), true);
        self.observe_new_engine(member);
    }
}
