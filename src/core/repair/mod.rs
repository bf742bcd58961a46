//! The kinds of damage, and the decisions involved in repairing it. src/server/repair/mod.rs has
//! the protocol and its safety argument.
//!
//! A member needs this evidence before it acts by itself:
//!
//! - To mark itself damaged: a failed checksum or read, or a rollback shown by its own files or by
//!   a peer in its member list.
//! - To replace its engine: such a finding, and a donor in its member list that descends from the
//!   same restore.
//! - To replace its WAL too: in addition, a committed barrier entry. Or the operator has named an
//!   accepted copy on this member, and nothing has ever shown it a later term.
//! - To fill an empty directory: a peer knows that the member has run before, no peer reports its
//!   volume as missing, and a barrier entry is committed.
//! - To stop as the sole founder of a cluster: a peer that dials it lists its URL as a member that
//!   has run before. To replace its data then: in addition, it holds no client data.
//! - To delete the files of an earlier repair early: a donor is ready, nothing else frees enough
//!   space, and newer files exist.
//! - To truncate a torn tail when the disk is too full to save a copy of it: the WAL's sync mark is
//!   before the tail.
//! - To start on a copy of a running member's directory: it is the sole voter, the sync mark is a
//!   copy, and the WAL has no hole.
//! - To refuse a peer without a lineage as a former member: the peer's member list still has the
//!   client URLs, which a restore drops.

pub mod accepted;
pub mod bump;
pub mod founders;
pub mod hard_state;
pub mod history;
pub mod lineage;
pub mod mounts;
pub mod policy;
pub mod progress;
pub mod trust;

use std::fmt;

use crate::types::{ClusterId, MemberId, Term};
use crate::wal::SYNC_MARK;

/// What a member can no longer trust. Repairing a later variant also repairs the earlier ones.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum DamageKind {
    /// The engine, or the snapshot that the WAL begins with, is unreadable or fails its checksums.
    Engine,
    /// The engine is readable, but differs from the engines of a quorum.
    Diverged,
    /// The WAL is damaged, missing or rolled back. Votes and acknowledged entries may be lost.
    Wal,
}

impl DamageKind {
    pub const ALL: [DamageKind; 3] = [Self::Engine, Self::Diverged, Self::Wal];

    /// The name in files, log lines and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Engine => "engine",
            Self::Diverged => "diverged",
            Self::Wal => "wal",
        }
    }
}

/// Damage that was detected.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
#[error("{cause}")]
pub struct Finding {
    pub kind: DamageKind,
    /// What is wrong and where, for the operator.
    pub cause: String,
    pub evidence: Evidence,
    /// A term that the cluster has reached according to the evidence, or 0.
    pub reached: Term,
}

/// How the damage was detected. Only the cases that affect the repair or its advice are
/// distinguished.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Evidence {
    /// The files pass their checksums, but are older than what the member has acknowledged.
    RolledBack,
    /// A lone founder without data belongs to another cluster.
    FoundedApart,
    /// The cluster knows the member, but its directory is empty.
    AlreadyBootstrapped,
    /// The WAL ends before its sync mark, or that mark cannot be read.
    SyncMark,
    Other,
}

// A damage marker file holds only a finding's text, so these words and `SYNC_MARK` are part of the
// file format.
const ROLLED_BACK: &str = "the data directory was rolled back";
const FOUNDED_APART: &str = "this member has founded a cluster in an empty directory";
const ALREADY_BOOTSTRAPPED: &str = "has already been bootstrapped";

impl Finding {
    /// Decodes a finding that an earlier process has stored as text.
    pub fn decode(kind: DamageKind, cause: &str) -> Self {
        let evidence = match kind {
            DamageKind::Engine | DamageKind::Diverged => Evidence::Other,
            DamageKind::Wal if cause.starts_with(ROLLED_BACK) => Evidence::RolledBack,
            DamageKind::Wal if cause.starts_with(FOUNDED_APART) => Evidence::FoundedApart,
            DamageKind::Wal if cause.contains(ALREADY_BOOTSTRAPPED) => {
                Evidence::AlreadyBootstrapped
            }
            DamageKind::Wal if cause.contains(SYNC_MARK) => Evidence::SyncMark,
            DamageKind::Wal => Evidence::Other,
        };
        Finding { kind, cause: cause.to_owned(), evidence, reached: Term(0) }
    }

    /// Creates a finding about the WAL.
    ///
    /// # Panics
    /// In a debug build, if [`Finding::decode`] would not recognise the evidence in `cause` after a
    /// restart.
    pub fn of_wal(evidence: Evidence, cause: impl fmt::Display) -> Self {
        let finding = Finding::decode(DamageKind::Wal, &cause.to_string());
        debug_assert_eq!(finding.evidence, evidence, "a mark would lose the evidence of: {cause}");
        Finding { evidence, ..finding }
    }

    /// Creates the finding for a sole founder that holds no client data, and has run in the
    /// `cluster` of `peer` before.
    pub fn founded_apart(cluster: ClusterId, peer: MemberId) -> Self {
        let cause = format_args!(
            "{FOUNDED_APART}, but member {peer} knows it as a member of cluster {cluster}: its WAL is \
             lost, or --data-dir or --wal-dir is wrong"
        );
        Finding::of_wal(Evidence::FoundedApart, cause)
    }

    /// Whether this finding was created by [`Finding::founded_apart`].
    pub fn is_founded_apart(&self) -> bool {
        self.evidence == Evidence::FoundedApart
    }

    /// Creates the finding for files that pass their checksums, but are older than what the member
    /// has acknowledged.
    pub fn rollback(proof: impl fmt::Display) -> Self {
        Finding::of_wal(Evidence::RolledBack, format_args!("{ROLLED_BACK} or wiped: {proof}"))
    }

    /// Whether this finding was created by [`Finding::rollback`].
    pub fn is_rollback(&self) -> bool {
        self.evidence == Evidence::RolledBack
    }

    pub fn new(kind: DamageKind, cause: impl fmt::Display) -> Self {
        Finding { kind, cause: cause.to_string(), evidence: Evidence::Other, reached: Term(0) }
    }

    /// Adds that the evidence shows the cluster in `term`.
    #[must_use]
    pub fn in_term(self, term: Term) -> Self {
        Finding { reached: self.reached.max(term), ..self }
    }
}
