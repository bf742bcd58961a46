//! The promises, and the assumption that rollbacks meet evidence. The observer knows what has
//! really happened. It calls no decision of the product, and no member reads what it knows.
//!
//! An *era* begins with the founding of the cluster, and with each acceptance. The operator gives
//! up the writes of earlier eras that the accepted copy lacks, and nothing else.

use quorate_core::types::Term;
use stateright::Property;

use super::state::{Cluster, Disk, Log, Name};
use super::{Assumption, Case};

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Promise {
    /// Each leader has the accepted copy of its era, and all that was committed since. No member
    /// has to replace an entry that it has applied.
    NoWriteIsLost,
    /// The terms of an era's leaders rise.
    NoTermIsWonTwice,
    /// An era commits nothing once a later one has, and never by a member on which the operator
    /// has named a later copy.
    NoAbandonedCopyCommits,
    /// A member stops for a rollback only if it has lost something, or a later era has committed.
    NoSoundMemberIsStopped,
    /// Whatever has happened, the command on all members lets them go on from any intact copy.
    ANewAcceptanceWorks,
}

impl Promise {
    pub const fn name(self) -> &'static str {
        match self {
            Self::NoWriteIsLost => "no write is lost",
            Self::NoTermIsWonTwice => "no term is won twice",
            Self::NoAbandonedCopyCommits => "no abandoned copy commits",
            Self::NoSoundMemberIsStopped => "no healthy member is stopped",
            Self::ANewAcceptanceWorks => "a new acceptance works",
        }
    }
}

pub(super) fn promises() -> Vec<Property<Case>> {
    use Promise::*;
    vec![
        Property::always(NoWriteIsLost.name(), |_, it: &Cluster| it.keeps(NoWriteIsLost)),
        Property::always(NoTermIsWonTwice.name(), |_, it: &Cluster| it.keeps(NoTermIsWonTwice)),
        Property::always(NoAbandonedCopyCommits.name(), |_, it: &Cluster| {
            it.keeps(NoAbandonedCopyCommits)
        }),
        Property::always(NoSoundMemberIsStopped.name(), |_, it: &Cluster| {
            it.keeps(NoSoundMemberIsStopped)
        }),
        Property::always(ANewAcceptanceWorks.name(), |case, it: &Cluster| {
            let is_any_waiting = it.disks.iter().any(|disk| disk.lacks_wal(case));
            !is_any_waiting || Name::ALL.into_iter().all(|source| it.goes_on_from(case, source))
        }),
    ]
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Era {
    /// The member whose copy was accepted.
    source: Option<Name>,
    /// The term of the acceptance.
    began: Term,
    /// The term of the last election.
    elected: Term,
    committed: Log,
}

impl Era {
    pub(super) fn has_committed(&self) -> bool {
        self.committed.end.term > self.began
    }
}

/// What the observer knows about the files of a directory. A copy includes it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub(super) struct Notes {
    /// The era of the log.
    pub(super) era: u8,
    /// The era of the copy that the operator has last named here.
    named: u8,
    /// The last term in which the WAL holds a vote or a leader's entry.
    promised: Term,
}

impl Notes {
    pub(super) fn with_log_of(self, copy: Notes) -> Notes {
        Notes { named: self.named, ..copy }
    }

    /// The quarantine needs no assumption. But a copy that replaces the empty directory may lack
    /// what the member had promised before the wipe.
    pub(super) fn of_empty_directory(self) -> Notes {
        Notes { promised: self.promised, ..Notes::default() }
    }
}

/// What rollbacks have taken from a member, and what it has been shown since the last one.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub(super) struct Losses {
    /// The last term in which it has lost a vote or an entry.
    pub(super) lost: Term,
    /// The highest term in the evidence that it has met.
    shown: Term,
    /// Whether it has met evidence of any loss, and the operator has not named a copy on it since.
    is_warned: bool,
}

impl Losses {
    /// Whether the member has lost something of `era`, and no protocol could know.
    fn is_unnoticed(self, era: &Era) -> bool {
        self.lost > era.began && self.shown <= era.began && !self.is_warned
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Observer {
    pub(super) eras: Vec<Era>,
    pub(super) losses: [Losses; 3],
    /// One bit for each promise.
    broken: u8,
}

impl Observer {
    pub(super) fn new() -> Self {
        let term = Log::SERVING.end.term;
        let founded = Era { source: None, began: term, elected: term, committed: Log::SERVING };
        Observer { eras: vec![founded], losses: Default::default(), broken: 0 }
    }

    pub(super) fn acceptances(&self) -> usize {
        self.eras.len() - 1
    }

    fn check(&mut self, promise: Promise, holds: bool) {
        self.broken |= u8::from(!holds) << promise as u8;
    }

    fn is_superseded(&self, era: u8) -> bool {
        self.eras[usize::from(era) + 1..].iter().any(Era::has_committed)
    }
}

/// The promises.
impl Cluster {
    pub(super) fn keeps(&self, promise: Promise) -> bool {
        self.observer.broken & (1 << promise as u8) == 0
    }

    pub(super) fn observe_election(&mut self, leader: Name, follower: Name) {
        let Disk { log, term, .. } = self[leader];
        let era = *self.era_of(leader);
        self.observer.check(Promise::NoWriteIsLost, log.includes(era.committed));
        self.observer.check(Promise::NoTermIsWonTwice, term > era.elected);
        self.era_of_mut(leader).elected = term;
        (self[leader].notes.promised, self[follower].notes.promised) = (term, term);
    }

    pub(super) fn observe_commit(&mut self, leader: Name, follower: Name, log: Log) {
        let era = self[leader].notes.era;
        let has_given_way = self[leader].notes.named.max(self[follower].notes.named) > era;
        let is_abandoned = has_given_way || self.observer.is_superseded(era);
        self.observer.check(Promise::NoAbandonedCopyCommits, !is_abandoned);
        self.observer.check(Promise::NoWriteIsLost, log.includes(self[follower].log));
        self.era_of_mut(leader).committed = log;
    }

    pub(super) fn observe_stop(&mut self, member: Name) {
        let has_lost = self.observer.losses[member as usize].lost > self.era_of(member).began;
        let is_due = has_lost || self.observer.is_superseded(self[member].notes.era);
        self.observer.check(Promise::NoSoundMemberIsStopped, is_due);
    }
}

/// The eras.
impl Cluster {
    fn era_of(&self, member: Name) -> &Era {
        &self.observer.eras[usize::from(self[member].notes.era)]
    }

    fn era_of_mut(&mut self, member: Name) -> &mut Era {
        let era = usize::from(self[member].notes.era);
        &mut self.observer.eras[era]
    }

    pub(super) fn observe_acceptance(&mut self, source: Name) {
        let (committed, began) = (self[source].log, self[source].term);
        self.observer.eras.push(Era { source: Some(source), began, elected: began, committed });
        let era = self.observer.acceptances() as u8;
        (self[source].notes.era, self[source].notes.named) = (era, era);
        self.losses(source).is_warned = false;
    }

    /// Returns `None` if no copy of `source` was ever accepted.
    pub(super) fn observe_giving_way(&mut self, member: Name, source: Name) -> Option<()> {
        let era = self.observer.eras.iter().rposition(|era| era.source == Some(source))?;
        self[member].notes.named = era as u8;
        self.losses(member).is_warned = false;
        Some(())
    }

    pub(super) fn observe_new_wal(&mut self, member: Name, donor: Name) {
        let era = self[donor].notes.era;
        (self[member].notes.era, self[member].notes.named) = (era, era);
        self.observe_new_engine(member);
    }

    /// The member may report the entries of its copy.
    pub(super) fn observe_new_engine(&mut self, member: Name) {
        let term = self[member].log.end.term;
        if term > self.era_of(member).began {
            self[member].notes.promised = self[member].notes.promised.max(term);
        }
    }
}

/// The assumption that rollbacks meet evidence.
impl Cluster {
    fn losses(&mut self, member: Name) -> &mut Losses {
        &mut self.observer.losses[member as usize]
    }

    /// Whether the assumption lets `member` take part in an election.
    pub(super) fn is_assumed_to_vote(&self, case: &Case, member: Name) -> bool {
        !self.observer.losses[member as usize].is_unnoticed(self.era_of(member))
            || !case.assumes(Assumption::RollbacksMeetEvidence)
    }

    /// `files` replace those of `member`. A ledger among them that is ahead of their log is
    /// evidence.
    pub(super) fn observe_rollback(&mut self, member: Name, files: &Disk) {
        let promised = self[member].notes.promised;
        let lost = if promised > files.notes.promised { promised } else { Term(0) };
        let own = files.ledger.own;
        let shown = if own > files.log.end { own.term } else { Term(0) };
        let losses = self.losses(member);
        *losses = Losses { lost: losses.lost.max(lost), shown, is_warned: false };
    }

    /// A member with an intact WAL meets `peer`. The evidence is a report from its own era or a
    /// later one that is beyond its log, or a commit of a later era.
    pub(super) fn observe_evidence_of_loss(&mut self, member: Name, peer: Name) {
        let report = self[peer].ledger.reports[member as usize];
        if report > self[member].log.end && report.term > self.era_of(member).began {
            self.show(member, report.term, true);
        }
        let term = self[peer].log.end.term;
        if self[peer].notes.era > self[member].notes.era && term > self.era_of(peer).began {
            self.show(member, term, true);
        }
    }

    /// A member that waits for a WAL meets `peers`. The evidence is any commit or report of theirs.
    pub(super) fn observe_evidence_of_progress(&mut self, member: Name, peers: &[Name]) {
        for &peer in peers {
            let Disk { log, ledger, .. } = self[peer];
            for term in ledger.reports.into_iter().chain([log.end]).map(|entry| entry.term) {
                if term != self.era_of(peer).began {
                    self.show(member, term, false);
                }
            }
        }
    }

    fn show(&mut self, member: Name, term: Term, is_of_a_loss: bool) {
        // What a member without a loss has seen makes no difference, and would only add states.
        let losses = self.losses(member);
        if losses.lost > Term(0) {
            losses.shown = losses.shown.max(term);
            losses.is_warned |= is_of_a_loss;
        }
    }
}
