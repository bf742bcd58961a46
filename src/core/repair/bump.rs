//! The raise of the revision after a recovery that has given up writes.
//!
//! Clients may have seen later revisions than the surviving copy has. A raised revision with all
//! below it compacted makes their watches fail, so that they list again.

use serde::{Deserialize, Serialize};

use super::witness::Position;
use crate::types::{Index, Term};

/// The amount that printed commands use. A cluster at 10,000 writes a second takes a day for it.
pub const ADVISED_AMOUNT: u64 = 1_000_000_000;
/// Leaves room for thousands of recoveries in a revision's 63 bits.
pub const AMOUNT_MAX: u64 = 1_000_000_000_000_000;

/// A bump that an operator has asked for, and that a start has yet to make.
///
/// It names the entry that ends the recovered raft log. So it lapses if the recovery never reached
/// the WAL, and once the bump itself has moved the end.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PendingBump {
    pub amount: u64,
    pub term: Term,
    pub index: Index,
}

impl PendingBump {
    /// `None` for the amount 0.
    pub fn new(amount: u64, Position { term, index }: Position) -> Option<Self> {
        (amount > 0).then_some(PendingBump { amount, term, index })
    }

    /// Whether it belongs to a log that ends at `end`, with this commit index.
    pub fn is_due(self, end: Position, commit: Index) -> bool {
        (self.term, self.index) == (end.term, end.index) && commit == end.index
    }
}
