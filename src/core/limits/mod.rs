//! Limits by prefix, user and address (docs/limits.md).
//!
//! A [`Rule`] selects requests, and limits some [`Measure`]s of them. With [`Each`], it counts
//! every directory, user or address separately, under its own *name*. A rule has at most
//! [`NAMES_MAX`] names.
//!
//! - `rule.rs` and `amount.rs` parse rules as people write them.
//! - `demand.rs` computes what a request costs under a rule.
//! - `rates.rs` has the token buckets.
//! - `ledger.rs` counts stored keys and bytes, and `storage.rs` judges a write by these counts.
//!
//! Every limit is checked before the request is proposed, so members with different rules apply the
//! same log.

mod amount;
mod demand;
mod ledger;
mod rates;
mod refusal;
mod rule;
mod storage;
#[cfg(test)]
mod tests;

pub use amount::size;
pub use demand::{Action, Charge, Client, Operation, Operations, is_exempt, operations_of_txn};
pub use ledger::{Ledger, Tally, stored_bytes};
pub use rates::{Buckets, WAIT_MAX};
pub use refusal::{Excess, Refusal};
pub use rule::{Each, Measure, Rule, RuleError, digest};
pub use storage::{Growth, Put, REVISION_BYTES, Reservations, Scope};

/// The most rules in a file, and the most temporary rules.
pub const RULES_MAX: usize = 100;
/// The most directories, users or addresses that one rule counts at a time.
pub const NAMES_MAX: usize = 10_000;
/// Only this many bytes of a user or directory name, after the rule's prefix, distinguish it from
/// others.
pub const NAME_BYTES_MAX: usize = 256;
/// The longest life of a temporary rule.
pub const DURATION_MAX: std::time::Duration = std::time::Duration::from_hours(30 * 24);
/// The fraction of a limit at which it needs an operator's attention.
pub const NEARLY_FULL: f64 = 0.85;

/// Returns `used` as a fraction of `max`. With a limit of 0, any usage counts as full.
pub fn share(used: f64, max: f64) -> f64 {
    if max > 0.0 { used / max } else { f64::from(used > 0.0) }
}
