//! The bounds within which the model is checked, and the counterexample for each rule.

use super::*;
use crate::check::{fails, holds};

/// The TTL and the election timeout are two ticks of the fast clock, which is 25 % faster.
const SMALL: Leases = Leases {
    members: 2,
    terms: 2,
    ticks: 4,
    rounds: 2,
    keep_alives: 2,
    clocks: [400, 500],
    without: None,
};

#[test]
fn no_lease_ends_early() {
    holds("leases", SMALL);
}

#[test]
#[ignore = "large bounds: scripts/check-models"]
fn no_lease_ends_early_within_large_bounds() {
    holds("leases, more time", Leases { ticks: 6, ..SMALL });
    holds("leases, three leaders", Leases { members: 3, terms: 3, rounds: 1, ..SMALL });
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
