//! The bounds within which the model is checked, and the counterexample for each rule.

use super::*;
use crate::check::{fails, holds};

/// The TTL and the election timeout are two ticks of the fast clock, which is 25 % faster.
const SMALL: Leases = Leases {
    members: 2,
    terms: 2,
    ticks: 4,
    ttl_s: 1,
    rounds: Some(2),
    keep_alives: 2,
    writes: 0,
    checkpoints: 0,
    clocks: [400, 500],
    without: None,
};

/// Clients revoke and grant, and ask a leader that may be replaced.
const ANSWERS: Leases = Leases { ticks: 0, rounds: Some(1), keep_alives: 1, writes: 3, ..SMALL };

/// Clients revoke and grant while leases expire. The TTL is one tick.
const REGRANTS: Leases =
    Leases { ticks: 2, rounds: None, keep_alives: 1, writes: 2, clocks: [1000, 1000], ..SMALL };

/// The TTL is three ticks, so that a checkpoint can take more than the extension gives.
const CHECKPOINTS: Leases = Leases {
    members: 1,
    ticks: 5,
    ttl_s: 3,
    keep_alives: 2,
    writes: 0,
    checkpoints: 3,
    ..REGRANTS
};

/// A checkpoint meets a revoke and a grant.
const LATE_CHECKPOINTS: Leases =
    Leases { ticks: 5, keep_alives: 0, writes: 2, checkpoints: 1, ..CHECKPOINTS };

#[test]
fn no_lease_ends_early() {
    holds("leases", SMALL);
}

#[test]
fn no_living_lease_is_called_gone() {
    holds("leases, answers", ANSWERS);
    let model = Leases { without: Some(Rule::ReadIndexBeforeGone), ..ANSWERS };
    let steps = fails("leases without a read index", model, GONE);
    assert!(steps.iter().any(|step| matches!(step, Step::Elect(_))), "a replaced leader");
}

#[test]
fn no_expiry_hits_a_later_lease() {
    holds("leases, regrants", REGRANTS);
    let model = Leases { without: Some(Rule::CheckExpiry), ..REGRANTS };
    fails("leases without the check of expiries", model, SPARED);
}

#[test]
fn no_checkpoint_ends_a_lease_early() {
    holds("leases, checkpoints", CHECKPOINTS);
    holds("leases, late checkpoints", LATE_CHECKPOINTS);
    for (rule, model, property) in [
        (Rule::HoldForWithdrawal, CHECKPOINTS, HELD),
        (Rule::CheckCheckpoint, CHECKPOINTS, LASTS),
        (Rule::CheckCheckpoint, LATE_CHECKPOINTS, LASTS),
    ] {
        fails(
            &format!("leases without {rule:?}"),
            Leases { without: Some(rule), ..model },
            property,
        );
    }
}

#[test]
#[ignore = "large bounds: scripts/check-models"]
fn no_lease_ends_early_within_large_bounds() {
    holds("leases, more time", Leases { ticks: 6, ..SMALL });
    holds("leases, three leaders", Leases { members: 3, terms: 3, rounds: Some(1), ..SMALL });
}

#[test]
fn each_rule_is_needed() {
    for (rule, property) in [
        (Rule::AwaitConfirmation, LASTS),
        (Rule::DateByBeginning, LASTS),
        (Rule::Hold, HELD),
        (Rule::Extend, LASTS),
        (Rule::KeepExtension, LASTS),
        (Rule::ProposeInOwnTerm, LASTS),
        (Rule::NeverRepeatRevoke, LASTS),
    ] {
        let model = Leases { without: Some(rule), ..SMALL };
        fails(&format!("leases without {rule:?}"), model, property);
    }
}

#[test]
fn the_bound_on_the_drift_is_needed() {
    let model = Leases { clocks: [250, 500], ..SMALL };
    fails("leases, a clock twice as fast", model, LASTS);
}
