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
    holds("leases, three leaders", Leases { members: 3, terms: 3, keep_alives: 1, ..SMALL });
}

#[test]
fn each_rule_is_needed() {
    let once = Leases { rounds: 1, keep_alives: 1, ..SMALL };
    for (rule, bounds, property) in [
        (Rule::AwaitConfirmation, once, LASTS),
        (Rule::DateByBeginning, once, LASTS),
        (Rule::Hold, once, HELD),
        (Rule::Extend, once, LASTS),
        (Rule::KeepExtension, Leases { ticks: 2, ..SMALL }, LASTS),
        (Rule::ProposeInOwnTerm, once, LASTS),
        (Rule::NeverRepeatRevoke, once, LASTS),
    ] {
        let model = Leases { without: Some(rule), ..bounds };
        fails(&format!("leases without {rule:?}"), model, property);
    }
}

#[test]
fn the_bound_on_the_drift_is_needed() {
    let model = Leases { clocks: [250, 500], rounds: 1, keep_alives: 1, ..SMALL };
    fails("leases, a clock twice as fast", model, LASTS);
}
