//! The decisions of continuous backup. The crate `quorate-backup` carries them out.
//!
//! A *history* is an unbroken run of one cluster's committed entries in an object store, with
//! snapshots to replay them on. A new cluster, a restore and a gap in the entries each begin a new
//! history.
//!
//! | module | decides |
//! | --- | --- |
//! | [`backlog`] | which entries still have to be shipped, and whether an entry is in this member's log |
//! | [`layout`] | how objects are named |
//! | [`records`] | which histories are open, and which precede each other |
//! | [`succession`] | whether a member appends to a history or begins one, and which it closes |
//! | [`upkeep`] | when to take a snapshot, which segments to merge, and what retention deletes |
//! | [`clock`] | the current time for retention, even if the system date is wrong |
//! | [`check`] | what state is kept between backup checks, and how much a check may download |
//! | [`choice`] | which history has a moment, and how far a restore bumps the revision |
//! | [`times`] | which entry corresponds to a time, even if a member's clock was wrong |
//! | [`digest`] | which digests a replay must reproduce |
//! | [`redact`] | which secrets are removed from entries before they are shipped |

pub mod backlog;
pub mod check;
pub mod choice;
pub mod clock;
pub mod digest;
pub mod layout;
pub mod records;
pub mod redact;
pub mod succession;
pub mod times;
pub mod upkeep;

use serde::{Deserialize, Serialize};

use self::layout::HistoryId;

/// Milliseconds since 1970.
pub type UnixMs = i64;

const DAY: i64 = 24 * 3_600_000;

/// Identifies an entry among the logs of all clusters. Index and term alone repeat after each
/// restore.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug, Serialize, Deserialize)]
pub struct EntryId {
    pub index: u64,
    pub term: u64,
    /// The ID of the last request at or before this entry; 0 if it is not known. Members start
    /// these IDs at a random number, and the IDs reveal nothing about keys or values.
    pub request: u64,
}

/// The state right after an entry.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug, Serialize, Deserialize)]
pub struct Point {
    pub index: u64,
    pub revision: i64,
    /// When the member that shipped the entry applied it, by that member's clock.
    pub time: UnixMs,
}

/// The end of a history.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug, Serialize, Deserialize)]
pub struct Head {
    pub entry: EntryId,
    pub revision: i64,
    pub time: UnixMs,
    /// The sum of [`backlog::AppliedEntry::cost`] since the history began.
    pub log_bytes: u64,
    /// The number of keys after the entry, if the member knew it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys: Option<u64>,
}

impl Head {
    pub fn point(&self) -> Point {
        Point { index: self.entry.index, revision: self.revision, time: self.time }
    }
}

/// Why a history began.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Cause {
    /// The member had no proof that any history of the store is its cluster's.
    Founding,
    /// The cluster was restored from the parent.
    Restore,
    /// The parent is proven to be this cluster's, but the member could not append to it.
    Gap,
    /// Another cluster has appended to the parent history.
    Conflict,
}

/// How a history began.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Origin {
    pub cluster: u64,
    pub cause: Cause,
    pub parent: Option<HistoryId>,
    /// The position that the first segment follows.
    pub start: Head,
}
