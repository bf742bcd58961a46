//! Checks the models with all rules on, and then with each rule and each assumption off.

use stateright::Model;

use super::case::Situation;
use super::lone_founder::{self, LoneFounder};
use super::state::Name::{A, B, C};
use super::state::{Cluster, Disk};
use super::{Assumption, Bounds, Case, Promise, Rule, Step};
use crate::check::{fails, holds};

const NOTHING: Bounds = Bounds {
    commits: 0,
    elections: 0,
    exchanges: 0,
    copies: 0,
    partial_copies: 0,
    wipes: 0,
    lost_engines: 0,
    acceptances: 0,
    give_ways: 0,
};

/// Single members are put back, wiped or damaged, and no operator helps.
const DAMAGE: Bounds = Bounds {
    commits: 3,
    exchanges: 1,
    copies: 1,
    partial_copies: 1,
    wipes: 1,
    lost_engines: 1,
    ..NOTHING
};
/// A member is put back before or after an acceptance.
const SECOND_ROLLBACK: Bounds =
    Bounds { commits: 2, copies: 1, acceptances: 1, give_ways: 3, ..NOTHING };
/// The same, with reports instead of a repeated command.
const OLD_REPORTS: Bounds = Bounds { commits: 3, exchanges: 1, give_ways: 2, ..SECOND_ROLLBACK };
/// The operator accepts two copies, and names either one on any member.
const TWO_ACCEPTANCES: Bounds = Bounds { commits: 2, acceptances: 2, give_ways: 3, ..NOTHING };
/// An election commits nothing, and the operator repeats the command on one of its voters.
const LONE_VOTE: Bounds =
    Bounds { commits: 1, elections: 1, acceptances: 1, give_ways: 3, ..NOTHING };
/// An old log is put back beside the files of an acceptance.
const OLD_LOG: Bounds = Bounds { partial_copies: 1, give_ways: 2, ..SECOND_ROLLBACK };
/// An engine is lost while some members do not know of an acceptance.
const FORGOTTEN_MEMBER: Bounds =
    Bounds { commits: 2, exchanges: 1, lost_engines: 1, acceptances: 1, give_ways: 1, ..NOTHING };

/// Whether a member that has lost something to a rollback has files for which `is_so` holds.
fn after_loss(cluster: &Cluster, is_so: impl Fn(&Disk) -> bool) -> bool {
    let mut members = cluster.disks.iter().zip(cluster.observer.losses);
    members.any(|(disk, losses)| losses.lost.0 > 0 && is_so(disk))
}

fn has_committed(cluster: &Cluster, era: usize) -> bool {
    cluster.observer.eras.get(era).is_some_and(|era| era.has_committed())
}

const PEER_STOPS: Situation = ("a peer stops a member that was put back", |_, it| {
    after_loss(it, |disk| disk.is_marked && disk.log.has_run() && disk.awaits.is_none())
});
const OWN_LEDGER_STOPS: Situation = ("a member's own ledger stops it", |case, it| {
    after_loss(it, |disk| disk.lacks_wal(case) && !disk.is_marked)
});
const OWN_LINEAGE_STOPS: Situation = ("a member's own lineage stops it", |_, it| {
    it.disks.iter().any(|disk| !disk.is_marked && disk.lineage().is_newer_than_wal(disk.term))
});
const FOUNDER_STOPS: Situation = ("a wiped founder stops", |_, it| {
    it.disks.iter().any(|disk| disk.is_marked && !disk.log.has_run())
});
const BARRIER_REPAIRS: Situation = ("a member that was put back is repaired", |case, it| {
    let is_level = it.disks.iter().all(|disk| disk.log == it.disks[0].log && disk.is_sound(case));
    is_level && after_loss(it, |disk| disk.log.end.term.0 > 2)
});
const GOES_ON: Situation = ("a quorum goes on from an accepted copy", |_, it| has_committed(it, 1));
const GOES_ON_TWICE: Situation = ("a quorum goes on from each of two copies", |_, it| {
    has_committed(it, 1) && has_committed(it, 2)
});
const FORGOTTEN_STOPS: Situation = ("a forgotten member stops", |_, it| {
    let is_forgotten = |disk: &Disk| disk.is_marked && disk.awaits.is_none() && disk.notes.era == 0;
    has_committed(it, 1) && it.disks.iter().any(is_forgotten)
});
const REFUSES_THE_COPY: Situation = ("a member awaits a copy that it must not take", |_, it| {
    it.disks.iter().any(|source| {
        source.claim().pending_rollback().is_some_and(|offered| {
            let awaits = |disk: &Disk| disk.awaits.is_some_and(|it| it.id() == offered.source);
            after_loss(it, |disk| awaits(disk) && disk.reached > offered.term)
        })
    })
});

fn check(name: &str, bounds: Bounds, reaches: &'static [Situation]) {
    holds(&format!("{name}, {bounds:?}"), Case { bounds, reaches, ..Case::default() });
}

#[test]
fn damage_without_an_operator() {
    check("damage", DAMAGE, &[PEER_STOPS, OWN_LEDGER_STOPS, FOUNDER_STOPS, BARRIER_REPAIRS]);
}

#[test]
fn a_second_rollback() {
    check("second rollback", SECOND_ROLLBACK, &[GOES_ON, PEER_STOPS, REFUSES_THE_COPY]);
}

#[test]
fn old_reports() {
    check("old reports", OLD_REPORTS, &[GOES_ON, PEER_STOPS, REFUSES_THE_COPY, BARRIER_REPAIRS]);
}

#[test]
fn two_acceptances() {
    check("two acceptances", TWO_ACCEPTANCES, &[GOES_ON_TWICE, FORGOTTEN_STOPS]);
}

#[test]
fn an_old_log() {
    check("old log", OLD_LOG, &[GOES_ON, OWN_LINEAGE_STOPS]);
}

#[test]
fn a_lone_vote() {
    check("lone vote", LONE_VOTE, &[GOES_ON]);
}

#[test]
fn a_forgotten_member() {
    check("forgotten member", FORGOTTEN_MEMBER, &[GOES_ON, FORGOTTEN_STOPS]);
}

fn without(rules_off: &'static [Rule], bounds: Bounds, broken: Promise) {
    let case = Case { bounds, rules_off, ..Case::default() };
    fails(&format!("without {rules_off:?}"), case, broken.name());
}

/// The rules that releases 0.4.0 to 0.6.0 lack.
const BARRIER_RULES: &[Rule] = &[
    Rule::CopyIsNamedOnTheMember,
    Rule::ReachedTermIsDurable,
    Rule::VoteShowsProgress,
    Rule::AcceptanceKeepsReachedTerm,
];

#[test]
fn a_second_rollback_loses_a_write_without_the_rules_for_the_barrier() {
    without(BARRIER_RULES, Bounds { give_ways: 2, ..SECOND_ROLLBACK }, Promise::NoWriteIsLost);
}

/// The schedule that `tests/faults/repair/accepted.rs` runs on real processes.
#[test]
fn a_member_that_was_put_back_again_takes_no_copy_from_an_unaware_source() {
    use Step::*;
    let steps = [
        TakeCopy(B),
        Accept(C),
        GiveWay { member: A, source: C },
        GiveWay { member: B, source: C },
        AskOne { member: B, peer: C },
        AskOne { member: A, peer: B },
        Commit(A, B),
        PutBack(B),
        Meet { member: B, peer: A },
        AskOne { member: B, peer: C },
        Commit(B, C),
    ];
    let run = |rules_off, steps: &[Step]| {
        let case = Case { bounds: SECOND_ROLLBACK, rules_off, ..Case::default() };
        steps.iter().try_fold(Cluster::new(case.bounds), |it, step| case.next_state(&it, *step))
    };
    assert!(!run(BARRIER_RULES, &steps).unwrap().keeps(Promise::NoWriteIsLost));
    assert!(run(&[], &steps[..9]).unwrap()[B].is_marked);
    assert_eq!(run(&[], &steps), None);
}

#[test]
fn each_rule_of_the_accepted_copy_is_needed() {
    use Promise::*;
    without(&[Rule::ReachedTermIsDurable], SECOND_ROLLBACK, NoWriteIsLost);
    without(&[Rule::CopyIsNamedOnTheMember], OLD_REPORTS, NoWriteIsLost);
    without(&[Rule::VoteShowsProgress], LONE_VOTE, NoTermIsWonTwice);
    without(&[Rule::AcceptanceKeepsReachedTerm], TWO_ACCEPTANCES, NoWriteIsLost);
    without(&[Rule::GivingWayLeavesAMark], FORGOTTEN_MEMBER, NoAbandonedCopyCommits);
}

#[test]
fn each_rule_of_the_lineage_is_needed() {
    use Promise::*;
    without(&[Rule::OnlyAQuorumStopsAForgottenMember], FORGOTTEN_MEMBER, NoSoundMemberIsStopped);
    without(&[Rule::OtherLineageIsRefused], FORGOTTEN_MEMBER, NoWriteIsLost);
    without(&[Rule::EngineRepairKeepsLineage], FORGOTTEN_MEMBER, NoWriteIsLost);
    without(&[Rule::OwnLineageIsChecked], OLD_LOG, NoWriteIsLost);
    without(&[Rule::OldReportsAreVoid], OLD_REPORTS, NoSoundMemberIsStopped);
}

#[test]
fn each_rule_of_the_ledgers_and_the_founders_is_needed() {
    without(&[Rule::PeersLedgerIsChecked], DAMAGE, Promise::NoWriteIsLost);
    without(&[Rule::OwnLedgerIsChecked], DAMAGE, Promise::NoWriteIsLost);
    without(&[Rule::EngineRepairChecksLedgers], DAMAGE, Promise::NoWriteIsLost);
    without(&[Rule::FounderBelievesPeers], DAMAGE, Promise::NoWriteIsLost);
    without(&[Rule::FounderAwaitsQuorum], DAMAGE, Promise::NoWriteIsLost);
}

#[test]
fn each_assumption_is_needed() {
    use Assumption::*;
    for (assumption, bounds, broken) in [
        (RollbacksMeetEvidence, DAMAGE, Promise::NoWriteIsLost),
        (NoMajorityIsEmpty, Bounds { wipes: 2, ..DAMAGE }, Promise::NoWriteIsLost),
        (ClocksAreRight, TWO_ACCEPTANCES, Promise::NoAbandonedCopyCommits),
    ] {
        let case = Case { bounds, assumption_off: Some(assumption), ..Case::default() };
        fails(&format!("without {assumption:?}"), case, broken.name());
    }
}

#[test]
#[ignore = "large bounds: scripts/check-models"]
fn large_second_rollback() {
    let bounds = Bounds { partial_copies: 1, give_ways: 3, ..OLD_REPORTS };
    check("large second rollback", bounds, &[GOES_ON, REFUSES_THE_COPY, BARRIER_REPAIRS]);
}

#[test]
#[ignore = "large bounds: scripts/check-models"]
fn large_two_acceptances() {
    let bounds = Bounds { commits: 3, copies: 1, partial_copies: 1, ..TWO_ACCEPTANCES };
    check("large two acceptances", bounds, &[GOES_ON_TWICE, REFUSES_THE_COPY]);
}

#[test]
#[ignore = "large bounds: scripts/check-models"]
fn large_all_members_put_back() {
    let bounds = Bounds { copies: 3, give_ways: 2, ..SECOND_ROLLBACK };
    check("large all put back", bounds, &[GOES_ON, REFUSES_THE_COPY]);
}

#[test]
#[ignore = "large bounds: scripts/check-models"]
fn large_damage_beside_an_acceptance() {
    let bounds = Bounds { copies: 1, wipes: 1, ..FORGOTTEN_MEMBER };
    check("large damage", bounds, &[GOES_ON, FORGOTTEN_STOPS, FOUNDER_STOPS]);
}

#[test]
fn a_lone_founder() {
    holds("lone founder", LoneFounder { rule_off: None });
}

#[test]
fn each_rule_of_a_lone_founder_is_needed() {
    use lone_founder::Rule::*;
    for (rule, broken) in [
        (AsksBeforeItServes, lone_founder::STOPS_FOR_GOOD),
        (WritesAreKept, lone_founder::KEEPS_WRITES),
        (VerdictIsDurable, lone_founder::STOPS_FOR_GOOD),
        (FlagIsObeyed, lone_founder::FOUNDS_NOTHING),
        (NewLearnerIsSpared, lone_founder::SERVES_ALONE),
        (VoterMayHaveRun, lone_founder::STOPS_FOR_GOOD),
        (QuarantineIsStrict, lone_founder::STOPS_FOR_GOOD),
    ] {
        fails(&format!("without {rule:?}"), LoneFounder { rule_off: Some(rule) }, broken);
    }
}
