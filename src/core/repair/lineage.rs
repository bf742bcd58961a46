//! The restore and the accepted rollback that a member's raft log descends from.
//!
//! Both can keep the cluster ID and the member IDs, so these do not tell a member from a former one.

use engine_api::View;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::witness::Position;
use crate::apply::StateMachine;
use crate::compare::State;
use crate::mvcc::ReadError;
use crate::types::{MemberId, Term};

/// The identity of a restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RestoreId(pub u64);

impl RestoreId {
    /// Derives it from a restored member that has applied nothing yet. It depends neither on the
    /// tool nor on the engine, nor on the progress of a pending compaction.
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

/// An operator's decision that the cluster continues from one member's copy. A later one is greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct AcceptedRollback {
    /// The term of the entry that ends this copy. No leader has it, and every later leader has a higher one.
    pub term: Term,
    pub source: MemberId,
}

impl AcceptedRollback {
    /// The least by which a decision raises the term.
    pub const STEP: u64 = 1_000_000;

    /// The decision for a copy in `term`.
    ///
    /// The new term has to exceed those of all other copies, which are unknown here and may
    /// descend from an earlier rollback to the same copy. The time does. The step covers a clock
    /// that was reset. In microseconds, a step leads only a second into the future, where it would
    /// outrank later decisions.
    pub fn new(source: MemberId, term: Term, unix_ms: u64) -> Self {
        let unix_us = unix_ms.saturating_mul(1000);
        AcceptedRollback { term: Term(unix_us.max(term.0.saturating_add(Self::STEP))), source }
    }
}

/// The default is that of a founded cluster, and all that is known of etcd or an older release.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Lineage {
    pub restore: Option<RestoreId>,
    pub rollback: Option<AcceptedRollback>,
}

impl Lineage {
    /// Whether `entry` is from before the accepted rollback, so that its loss is no finding.
    pub fn has_given_up(self, entry: Position) -> bool {
        self.rollback.is_some_and(|rollback| entry.term < rollback.term)
    }
}

/// What a member tells its peers about its lineage.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Claim {
    pub lineage: Lineage,
    /// The term of its last applied entry.
    pub term: Term,
}

impl Claim {
    /// Whether the peer has told it. etcd and older releases tell nothing.
    pub fn is_given(self) -> bool {
        self != Claim::default()
    }

    /// Its accepted rollback, as long as it knows of no quorum that has gone on from there.
    pub fn pending_rollback(self) -> Option<AcceptedRollback> {
        self.lineage.rollback.filter(|rollback| self.term <= rollback.term)
    }
}
