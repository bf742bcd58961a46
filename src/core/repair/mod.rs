//! Damage, and the decisions of its repair. src/server/repair/mod.rs has the protocol and its
//! safety argument.
//!
//! A member needs this evidence before it acts by itself:
//!
//! - To mark itself damaged: a failed checksum or read, or a rollback that its own files or a
//!   listed peer show.
//! - To replace its engine: such a finding, and a listed donor of the same restore.
//! - To replace its WAL too: also a committed barrier, or an accepted rollback.
//! - To fill an empty directory: a peer knows that it has run, none misses its volume, and a
//!   barrier is committed.
//! - To stop as a lone founder: the member list of a peer that dials it has its URL as a member that
//!   has run. To replace its data then: also that it holds nothing of a client's.
//! - To delete the files of an earlier repair in advance: a donor is ready, only this frees enough
//!   space, and newer files exist.
//! - To cut off a torn tail that a full disk cannot keep: a sync mark before it.
//! - To start on a live copy: it is the sole voter, the sync mark is a copy, and the WAL has no
//!   hole.
//! - To refuse a peer without a lineage as a former member: its member list still has the client
//!   URLs, which a restore drops.

pub mod bump;
pub mod history;
pub mod lineage;
pub mod mounts;
pub mod policy;
pub mod trust;
pub mod witness;

use std::fmt;

use crate::types::{ClusterId, MemberId};

/// What a member can no longer trust. A repair of a later kind includes the earlier kinds.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum DamageKind {
    /// The engine, or the snapshot that the WAL begins with, is unreadable or fails its checksums.
    Engine,
    /// The engine is readable, but differs from that of a quorum.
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
}

/// How the cause of a rollback begins. Marks keep a finding as text, so this is part of their format.
const ROLLED_BACK: &str = "the data directory was rolled back";
/// The same for a lone founder without data, which belongs to another cluster.
const FOUNDED_APART: &str = "this member has founded a cluster in an empty directory";

impl Finding {
    /// A lone founder holds nothing of a client's, and has run in the `cluster` of `peer` before.
    pub fn founded_apart(cluster: ClusterId, peer: MemberId) -> Self {
        let cause = format_args!(
            "{FOUNDED_APART}, but member {peer} knows it as a member of cluster {cluster}: its WAL is \
             lost, or --data-dir or --wal-dir is wrong"
        );
        Finding::new(DamageKind::Wal, cause)
    }

    /// Whether [`Finding::founded_apart`] has made it.
    pub fn is_founded_apart(&self) -> bool {
        self.kind == DamageKind::Wal && self.cause.starts_with(FOUNDED_APART)
    }

    /// The files pass their checksums, but are older than what the member has acknowledged.
    pub fn rollback(evidence: impl fmt::Display) -> Self {
        Finding::new(DamageKind::Wal, format_args!("{ROLLED_BACK} or wiped: {evidence}"))
    }

    /// Whether [`Finding::rollback`] has made it.
    pub fn is_rollback(&self) -> bool {
        self.kind == DamageKind::Wal && self.cause.starts_with(ROLLED_BACK)
    }

    pub fn new(kind: DamageKind, cause: impl fmt::Display) -> Self {
        Finding { kind, cause: cause.to_string() }
    }
}
