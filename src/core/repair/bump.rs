//! The revision bump after a recovery that has discarded writes.
//!
//! Clients may have seen later revisions than the surviving copy has. Bumping the revision and
//! compacting everything below it makes their watches fail, so that they list again.

use serde::{Deserialize, Serialize};

use super::progress::Position;
use crate::types::{Index, Term};

/// The amount of a recovery for which the operator has given none. A cluster at 10,000 writes a
/// second takes a day to use this many revisions.
pub const ADVISED_AMOUNT: u64 = 1_000_000_000;
/// The largest bump. A revision's 63 bits have room for thousands of bumps of this size.
pub const AMOUNT_MAX: u64 = 1_000_000_000_000_000;

/// A bump that a recovery needs, and that the next start has to apply.
///
/// It records the last entry of the recovered raft log. So it lapses if the recovery never reached
/// the WAL, or once the bump itself has extended the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PendingBump {
    pub amount: u64,
    pub term: Term,
    pub index: Index,
}

impl PendingBump {
    /// Returns `None` if `amount` is 0.
    pub fn new(amount: u64, Position { term, index }: Position) -> Option<Self> {
        (amount > 0).then_some(PendingBump { amount, term, index })
    }

    /// Whether the bump applies to a log that ends at `end` and has this commit index. All entries
    /// of a member that `is_alone` count as committed.
    pub fn is_due(self, end: Position, commit: Index, is_alone: bool) -> bool {
        (self.term, self.index) == (end.term, end.index) && (commit == end.index || is_alone)
    }
}
