//! The restore and the accepted rollback that a member's raft log descends from.
//!
//! A restore or a rollback can keep the cluster ID and the member IDs, so those IDs cannot
//! distinguish a current member from a former member.

use engine_api::View;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::progress::Position;
use crate::apply::StateMachine;
use crate::compare::State;
use crate::mvcc::ReadError;
use crate::types::{MemberId, Term};

/// The identity of a restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RestoreId(pub u64);

impl RestoreId {
    /// Derives the ID from a restored member that has applied nothing yet. The ID depends neither
    /// on the restore tool nor on the engine, nor on the progress of a pending compaction.
    pub fn of(machine: &StateMachine, view: &dyn View) -> Result<Self, ReadError> {
        let keys = machine.store.now().hash_kv(view, 0)?;
        let mut sha = Sha256::new();
        sha.update(machine.members.cluster_id.0.to_be_bytes());
        sha.update(keys.revision.to_be_bytes());
        sha.update(keys.hash.to_be_bytes());
        for digest in State::of(machine).digests().values() {
            sha.update(digest.to_be_bytes());
        }
        let first = sha.finalize()[..8].try_into().expect("a SHA-256 has 32 bytes");
        Ok(RestoreId(u64::from_be_bytes(first)))
    }
}

/// An operator's decision that the cluster continues from one member's copy. A later decision
/// compares greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct AcceptedRollback {
    /// The term of this copy's last entry. No leader has this term, and every later leader has a
    /// higher one.
    pub term: Term,
    pub source: MemberId,
}

impl AcceptedRollback {
    /// The minimum by which a decision raises the term.
    pub const STEP: u64 = 1_000_000;

    /// Creates the decision for the copy of `source`, whose current term is `term`.
    ///
    /// The new term has to exceed the terms of all other copies, which are unknown here and may
    /// descend from an earlier rollback to the same copy. Using the current time as the term
    /// achieves that, and the minimum step covers a clock that was reset. The time is in
    /// microseconds so that a step moves the term only a second into the future, since a term in
    /// the future would outrank later decisions.
    pub fn new(source: MemberId, term: Term, unix_ms: u64) -> Self {
        let unix_us = unix_ms.saturating_mul(1000);
        AcceptedRollback { term: Term(unix_us.max(term.0.saturating_add(Self::STEP))), source }
    }
}

/// The default describes a cluster that was never restored or rolled back. It is also assumed for
/// etcd and for older releases.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Lineage {
    pub restore: Option<RestoreId>,
    pub rollback: Option<AcceptedRollback>,
}

impl Lineage {
    /// Whether `entry` is from before the accepted rollback, so that losing it does not count as
    /// damage.
    pub fn has_given_up(self, entry: Position) -> bool {
        self.rollback.is_some_and(|rollback| entry.term < rollback.term)
    }

    /// Whether a WAL whose hard state has `term` is from before the accepted rollback. The last
    /// entry cannot tell, because a new member gets the earlier entries too. Its term is 0 until it
    /// hears from the cluster.
    pub fn is_newer_than_wal(self, term: Term) -> bool {
        self.rollback.is_some_and(|rollback| (1..rollback.term.0).contains(&term.0))
    }

    /// Returns the highest of `terms` that a cluster has reached, or 0. They come from a member of
    /// this lineage. The term of the acceptance does not count, because the operator may still name
    /// another copy.
    pub fn reached(self, terms: impl IntoIterator<Item = Term>) -> Term {
        let accepted = self.rollback.map(|rollback| rollback.term);
        terms.into_iter().filter(|term| Some(*term) != accepted).max().unwrap_or_default()
    }
}

/// The lineage that a member reports to its peers.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Claim {
    pub lineage: Lineage,
    /// The term of the member's last applied entry.
    pub term: Term,
}

impl Claim {
    /// Whether the peer has sent a claim. etcd and older releases send none.
    pub fn is_given(self) -> bool {
        self != Claim::default()
    }

    /// Returns the peer's accepted rollback, unless the peer knows that a quorum has since
    /// continued from it.
    pub fn pending_rollback(self) -> Option<AcceptedRollback> {
        self.lineage.rollback.filter(|rollback| self.term <= rollback.term)
    }
}
