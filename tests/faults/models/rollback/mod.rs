//! A model of rollbacks: how three voters notice that a data directory was put back or wiped, and
//! how they go on from a copy that an operator has accepted.
//!
//! | file | subject |
//! | --- | --- |
//! | `state.rs` | what a member has on its disk |
//! | `raft.rs` | elections and commits, each as one step |
//! | `faults.rs` | copies that are taken and put back, wipes, and lost engines |
//! | `ledger.rs` | the progress ledger and the lineage, by which a member notices a rollback |
//! | `founders.rs` | the quarantine of a member that starts on an empty directory |
//! | `operator.rs` | `quorate utl accept-rollback` |
//! | `repair.rs` | the copy from a peer, with or without a barrier |
//! | `observer.rs` | the promises, and the assumptions under which they hold |
//! | `case.rs` | the bounds, and a switch for each rule and each assumption |
//! | `lone_founder.rs` | a second, small model: a wiped member that knows no peers |
//!
//! The state has only what is durable. A step involves only the members that it names, and each of
//! them acts as if it had just started. So the other members may be down or cut off, and any member
//! may restart between any two steps.
//!
//! # What the model leaves out
//!
//! - Raft's messages, uncommitted entries, membership changes and the barrier's own safety. The
//!   model in `log` has those.
//! - Crashes within a step, such as within a repair or the command. The simulator has those.
//! - Restores of backups, peers that run etcd, late mounts, and damage to the files that hold the
//!   evidence.

mod case;
mod faults;
mod founders;
mod ledger;
pub mod lone_founder;
mod observer;
mod operator;
mod raft;
mod repair;
mod state;
#[cfg(test)]
mod tests;

use stateright::{Model, Property};

pub use self::case::{Assumption, Bounds, Case, Rule};
pub use self::observer::Promise;
use self::state::{Cluster, Name, PAIRS};

/// Something that happens in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// Two members elect one of them, and commit nothing.
    Elect(Name, Name),
    /// Two members elect one of them, and commit a write.
    Commit(Name, Name),
    TakeCopy(Name),
    PutBack(Name),
    /// Only the WAL and the engine of the copy are put back.
    PutBackLog(Name),
    Wipe(Name),
    LoseEngine(Name),
    ExchangeReports(Name, Name),
    /// `member` gets the headers of a raft stream from `peer`.
    Meet {
        member: Name,
        peer: Name,
    },
    /// `founder` is in quarantine, and only `peer` answers it, or nobody.
    AskAsFounder {
        founder: Name,
        peer: Option<Name>,
    },
    /// The operator runs the command on a member, and names that member.
    Accept(Name),
    /// The same, with a clock that was reset.
    AcceptWithWrongClock(Name),
    /// The operator runs the command on `member`, and names `source`.
    GiveWay {
        member: Name,
        source: Name,
    },
    /// The damaged `member` asks for a copy, and only `peer` answers, which has no leader.
    AskOne {
        member: Name,
        peer: Name,
    },
    /// The same, but both peers answer.
    AskBoth(Name),
    /// The peers of a damaged member commit a barrier, and give it a copy.
    RepairWithBarrier(Name),
}

impl Case {
    /// Whether `step` only begins runs that others repeat with the names exchanged. Any run can be
    /// renamed so that its first copy is taken of B, and its first acceptance is not that of A.
    fn is_mirror(&self, cluster: &Cluster, step: Step) -> bool {
        match step {
            Step::TakeCopy(member) => {
                member != Name::B && cluster.left.copies == self.bounds.copies
            }
            Step::Accept(Name::A) | Step::AcceptWithWrongClock(Name::A) => {
                cluster.observer.acceptances() == 0
            }
            _ => false,
        }
    }
}

impl Model for Case {
    type State = Cluster;
    type Action = Step;

    fn init_states(&self) -> Vec<Cluster> {
        vec![Cluster::new(self.bounds)]
    }

    fn actions(&self, cluster: &Cluster, steps: &mut Vec<Step>) {
        use Step::*;
        for (a, b) in PAIRS {
            steps.extend([Commit(a, b), Elect(a, b), ExchangeReports(a, b)]);
        }
        for member in Name::ALL {
            steps.extend([TakeCopy(member), PutBack(member), PutBackLog(member)]);
            steps.extend([Wipe(member), LoseEngine(member)]);
            steps.extend([Accept(member), AcceptWithWrongClock(member)]);
            steps.extend([AskBoth(member), RepairWithBarrier(member)]);
            steps.push(AskAsFounder { founder: member, peer: None });
            for peer in member.peers() {
                steps.extend([Meet { member, peer }, AskOne { member, peer }]);
                steps.push(AskAsFounder { founder: member, peer: Some(peer) });
                steps.push(GiveWay { member, source: peer });
            }
        }
        steps.retain(|step| cluster.left.spend(*step).is_some() && !self.is_mirror(cluster, *step));
    }

    /// Each step returns `None` if it cannot happen in this state.
    fn next_state(&self, cluster: &Cluster, step: Step) -> Option<Cluster> {
        let mut next = Cluster { left: cluster.left.spend(step)?, ..cluster.clone() };
        match step {
            Step::Elect(a, b) => next.elect(self, a, b).map(drop),
            Step::Commit(a, b) => next.commit(self, a, b),
            Step::TakeCopy(member) => next.take_copy(member),
            Step::PutBack(member) => next.put_back(member),
            Step::PutBackLog(member) => next.put_back_log(member),
            Step::Wipe(member) => next.wipe(self, member),
            Step::LoseEngine(member) => next.lose_engine(member),
            Step::ExchangeReports(a, b) => next.exchange_reports(self, a, b),
            Step::Meet { member, peer } => next.meet(self, member, peer),
            Step::AskAsFounder { founder, peer } => next.ask_as_founder(self, founder, peer),
            Step::Accept(source) => next.accept(self, source, next.clock()),
            Step::AcceptWithWrongClock(_) if self.assumes(Assumption::ClocksAreRight) => None,
            Step::AcceptWithWrongClock(source) => next.accept(self, source, 0),
            Step::GiveWay { member, source } => next.give_way(self, member, source),
            Step::AskOne { member, peer } => next.ask_for_copy(self, member, &[peer], false),
            Step::AskBoth(member) => next.ask_for_copy(self, member, &member.peers(), false),
            Step::RepairWithBarrier(member) => next.repair_with_barrier(self, member),
        }?;
        // A step without an effect would only spend the bounds.
        next.differs_from(cluster).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = observer::promises();
        properties.extend(self.reaches.iter().map(|&(name, is)| Property::sometimes(name, is)));
        properties
    }
}
