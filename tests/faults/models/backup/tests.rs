use super::Event::*;
use super::judge::*;
use super::*;
use crate::check::{fails, holds};

const ORDINARY: [Event; 8] = [
    Write(0),
    Outage(0),
    Restart(0),
    CatchUp,
    Stop(0),
    Return(0),
    ReturnWithoutQuorum(0),
    Retention(0),
];
const SECOND_SITE: [Event; 6] =
    [Write(1), Outage(1), OutageWithoutAnchor(1), Stop(1), Return(1), Retention(1)];
const COPIES: [Event; 5] = [Image, DrillFromImage, Rollback, OutageWithoutAnchor(0), Close];
const RESTORES: [Event; 4] = [DrillFromRestore, Restore, Found, Close];

fn case(events: &[&[Event]], depth: u8, has_peer: bool) -> Backups {
    Backups { rule_off: None, guesses: false, has_peer, events: events.concat(), depth }
}

#[test]
fn a_restore_gives_the_data_of_production_or_asks() {
    holds("backups, all events", case(&[&ORDINARY, &SECOND_SITE, &COPIES, &RESTORES], 3, false));
    holds("backups, two shippers", case(&[&ORDINARY, &[Restore]], 2, true));
}

#[test]
#[ignore = "large bounds"]
fn a_restore_gives_the_data_of_production_or_asks_within_large_bounds() {
    let all: [&[Event]; 4] = [&ORDINARY, &SECOND_SITE, &COPIES, &RESTORES];
    holds("backups, all events", case(&all, 4, false));
    holds("backups, all events with two shippers", case(&all, 3, true));
    holds("backups, ordinary life with two shippers", case(&[&ORDINARY, &[Restore]], 4, true));
}

#[test]
fn guesses_restore_the_wrong_data_and_delete_the_right_one() {
    let guessing = |events: &[Event], rule_off| Backups {
        guesses: true,
        rule_off,
        ..case(&[events], 3, false)
    };
    for (hole, model, property) in [
        ("a rollback", guessing(&[OutageWithoutAnchor(0), Rollback], None), IS_PRODUCTION),
        (
            "a copy with a gap",
            guessing(&[DrillFromImage, OutageWithoutAnchor(1)], None),
            IS_PRODUCTION,
        ),
        (
            "a founding",
            guessing(&[Found, OutageWithoutAnchor(0), Retention(0)], None),
            ONLY_ANCESTORS,
        ),
        (
            "a copy of an idle cluster",
            guessing(&[DrillFromImage], Some(Rule::IdleLooks)),
            IS_PRODUCTION,
        ),
    ] {
        fails(&format!("guessing after {hole}"), model, property);
    }
}

#[test]
fn each_rule_is_needed() {
    use Rule::*;
    for (rule, events, has_peer, property) in [
        (RecordsAreConditional, &[Outage(0)][..], true, NO_QUESTION),
        (ProofIsTheHead, &[Found, OutageWithoutAnchor(0), Retention(0)], false, ONLY_ANCESTORS),
        (Anchor, &[Outage(0)], false, NO_QUESTION),
        (ReadIndexFirst, &[Restore, ReturnWithoutQuorum(0)], false, NO_QUESTION),
        (ClosingNeedsProof, &[Found, Retention(0)], false, ONLY_ANCESTORS),
        (SealFirst, &[DrillFromRestore, Write(0)], false, NOTHING_LOST),
        (Waits, &[CatchUp], true, NO_QUESTION),
        (IdleLooks, &[DrillFromImage], false, IS_PRODUCTION),
        (RestoreCloses, &[Restore], false, NO_QUESTION),
        (OnlyUnmoved, &[DrillFromRestore, Write(0)], false, NOTHING_LOST),
        (ReadersAsk, &[DrillFromRestore, Write(0)], false, NOTHING_LOST),
        (ProvenLinks, &[Stop(0), DrillFromRestore, Retention(1)], false, LAST_STATE_STAYS),
    ] {
        let model = Backups { rule_off: Some(rule), ..case(&[events], 3, has_peer) };
        fails(&format!("without {rule:?}"), model, property);
    }
}
