//! What one run of the checker covers: its bounds, and the rules and assumptions that are off.

use super::Step;
use super::state::Cluster;

/// A rule of the product.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// A founder stops if a peer knows that it has run.
    FounderBelievesPeers,
    /// A founder stays in quarantine until a quorum has answered.
    FounderAwaitsQuorum,
    /// A member checks its log against the report that a peer has kept.
    PeersLedgerIsChecked,
    /// A member checks its log against its own ledger.
    OwnLedgerIsChecked,
    /// A member checks its WAL against its own lineage file.
    OwnLineageIsChecked,
    /// A member checks its log against the peers' ledgers before it replaces its engine.
    EngineRepairChecksLedgers,
    /// An engine is not replaced from the other side of an accepted rollback.
    EngineRepairKeepsLineage,
    /// A report from before an accepted rollback stops no member that descends from it.
    OldReportsAreVoid,
    /// Members that disagree about an accepted rollback refuse each other's messages.
    OtherLineageIsRefused,
    /// An accepted copy stops a forgotten member only once a quorum has gone on from it.
    OnlyAQuorumStopsAForgottenMember,
    /// The command marks the members that give way.
    GivingWayLeavesAMark,
    /// Only a member on which the operator has named the copy skips the barrier.
    CopyIsNamedOnTheMember,
    /// A member stores the term that the cluster is known to have reached.
    ReachedTermIsDurable,
    /// The term of a member's last vote shows that the cluster has gone on.
    VoteShowsProgress,
    /// The command stores the source's own term, before the new one hides it.
    AcceptanceKeepsReachedTerm,
}

/// A condition of the promises. No member can tell that it is broken. docs/repair.md lists them
/// under "What cannot be detected".
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Assumption {
    /// A member that has lost a vote or an entry to a rollback meets evidence of that before it
    /// votes again. `Losses::is_unnoticed` has the exact condition.
    RollbacksMeetEvidence,
    /// No majority of the founders is empty at the same time.
    NoMajorityIsEmpty,
    /// A later acceptance reads a later time from its clock, by more than a second.
    ClocksAreRight,
}

/// How often each kind of step may happen. The other steps are unbounded.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct Bounds {
    /// Commits, including barriers.
    pub commits: u8,
    /// Elections without a commit.
    pub elections: u8,
    pub exchanges: u8,
    /// Copies, each of which may be put back once.
    pub copies: u8,
    /// How many of those may be put back in part.
    pub partial_copies: u8,
    pub wipes: u8,
    pub lost_engines: u8,
    pub acceptances: u8,
    pub give_ways: u8,
}

impl Bounds {
    /// Returns what is left after `step`, or `None` if it exceeds the bounds.
    pub(super) fn spend(mut self, step: Step) -> Option<Self> {
        let left = match step {
            Step::Commit(..) | Step::RepairWithBarrier(_) => &mut self.commits,
            Step::Elect(..) => &mut self.elections,
            Step::ExchangeReports(..) => &mut self.exchanges,
            Step::TakeCopy(_) => &mut self.copies,
            Step::PutBackLog(_) => &mut self.partial_copies,
            Step::Wipe(_) => &mut self.wipes,
            Step::LoseEngine(_) => &mut self.lost_engines,
            Step::Accept(_) | Step::AcceptWithWrongClock(_) => &mut self.acceptances,
            Step::GiveWay { .. } => &mut self.give_ways,
            Step::PutBack(_)
            | Step::Meet { .. }
            | Step::AskAsFounder { .. }
            | Step::AskOne { .. }
            | Step::AskBoth(_) => return Some(self),
        };
        *left = left.checked_sub(1)?;
        Some(self)
    }
}

/// A situation that some state has to show, with its name.
pub type Situation = (&'static str, fn(&Case, &Cluster) -> bool);

/// The model, for one run of the checker.
#[derive(Clone, Copy, Default, Debug)]
pub struct Case {
    pub bounds: Bounds,
    pub rules_off: &'static [Rule],
    pub assumption_off: Option<Assumption>,
    pub reaches: &'static [Situation],
}

impl Case {
    pub(super) fn follows(&self, rule: Rule) -> bool {
        !self.rules_off.contains(&rule)
    }

    pub(super) fn assumes(&self, assumption: Assumption) -> bool {
        self.assumption_off != Some(assumption)
    }
}
