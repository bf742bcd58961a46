//! Requests and results.
//!
//! In JSON, bytes are base64, and revisions, versions and lease IDs are decimal strings. Counts and
//! sizes are numbers. A request may leave out any field. Revision 0 stands for the newest revision,
//! and limit 0 for the default.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::json::{base64, base64_list, base64_option, decimal};
use crate::span::Spans;
use crate::spool::Spool;

/// A key, or all keys with a prefix. The empty prefix matches all keys.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Keys {
    Key(#[serde(with = "base64")] Bytes),
    Prefix(#[serde(with = "base64")] Bytes),
}

impl Default for Keys {
    fn default() -> Self {
        Keys::Prefix(Bytes::new())
    }
}

/// The revisions that can be read.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Revisions {
    #[serde(with = "decimal")]
    pub oldest: i64,
    #[serde(with = "decimal")]
    pub newest: i64,
    /// Whether sizes and searches run in the server.
    pub server_side: bool,
}

/// Requests a page of the keys with a prefix, in byte order.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
#[serde(default, deny_unknown_fields)]
pub struct ListRequest {
    #[serde(with = "base64")]
    pub prefix: Bytes,
    /// Keys that contain the delimiter after the prefix are grouped into directories. An empty
    /// delimiter disables grouping. A search ignores it.
    #[serde(with = "base64")]
    pub delimiter: Bytes,
    #[serde(with = "decimal")]
    pub revision: i64,
    /// [`Listing::next`] of the previous page, or any key to start at.
    #[serde(with = "base64")]
    pub start: Bytes,
    /// By default 100, at most 1,000.
    pub limit: u32,
    pub search: Option<Search>,
}

/// Selects the keys whose name or value contains `text`.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
#[serde(default, deny_unknown_fields)]
pub struct Search {
    /// At most 4,096 bytes.
    #[serde(with = "base64")]
    pub text: Bytes,
    pub within: Within,
    pub ignore_case: bool,
}

/// Where a search looks.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Default, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Within {
    #[default]
    Keys,
    Values,
    Both,
}

/// A page of keys and directories. A page ends early when its time budget is spent, so it may be
/// short or empty and still have `next`.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Listing {
    /// The revision to use when requesting further pages.
    #[serde(with = "decimal")]
    pub revision: i64,
    pub entries: Vec<Entry>,
    /// The `start` of the next page, or `None` on the last page.
    #[serde(with = "base64_option")]
    pub next: Option<Bytes>,
    /// Whether the caller's roles allow only some of the requested keys.
    pub restricted: bool,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum Entry {
    Key(KeyInfo),
    /// All keys with a prefix, which ends in the delimiter.
    Directory {
        #[serde(with = "base64")]
        prefix: Bytes,
        keys: u64,
    },
}

/// A key without its value.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct KeyInfo {
    #[serde(with = "base64")]
    pub key: Bytes,
    pub value_bytes: u64,
    #[serde(with = "decimal")]
    pub create_revision: i64,
    #[serde(with = "decimal")]
    pub mod_revision: i64,
    #[serde(with = "decimal")]
    pub version: i64,
    /// The ID of the key's lease, or 0 if it has none.
    #[serde(with = "decimal")]
    pub lease: i64,
}

/// Requests a breakdown of space usage.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
#[serde(default, deny_unknown_fields)]
pub struct UsageRequest {
    pub keys: Keys,
    /// An empty delimiter disables grouping into directories.
    #[serde(with = "base64")]
    pub delimiter: Bytes,
    #[serde(with = "decimal")]
    pub revision: i64,
    /// The levels of directories, at most 16. With 0, there is only the total.
    pub depth: u32,
    /// The maximum number of children per directory, and of entries in [`Usage::largest`]. By
    /// default 100, at most 1,000.
    pub limit: u32,
    /// Whether to fill [`Usage::kinds`].
    pub kinds: bool,
}

/// The bytes of keys and values at a revision. Older revisions and the engine's overhead do not
/// count.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Usage {
    #[serde(with = "decimal")]
    pub revision: i64,
    pub total: Directory,
    /// The largest keys, the largest first.
    pub largest: Vec<KeyInfo>,
    /// Kubernetes objects by kind, the largest first. Other keys are not included.
    pub kinds: Vec<Kind>,
    pub restricted: bool,
}

/// The space used by versions that were overwritten or deleted but not yet compacted. In its
/// directories, `keys` counts versions.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct OldVersions {
    /// The revision at which the history begins.
    #[serde(with = "decimal")]
    pub oldest: i64,
    pub total: Directory,
    /// The keys with the most history, the largest first. If there are very many keys, the figures
    /// are lower bounds.
    pub largest: Vec<Directory>,
}

/// The totals for all keys with a prefix. Whatever `children` do not account for is in keys
/// directly under the prefix, or in omitted directories.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
pub struct Directory {
    #[serde(with = "base64")]
    pub prefix: Bytes,
    pub keys: u64,
    pub bytes: u64,
    /// The subdirectories, the largest first.
    pub children: Vec<Directory>,
    /// The number of smaller children that are left out.
    pub omitted: u64,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Kind {
    /// `Pod`, `Deployment.apps`, or `secrets (encrypted)`.
    pub name: String,
    pub keys: u64,
    pub bytes: u64,
}

/// Requests a page of the revisions that changed a key or a prefix, the newest first.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
#[serde(default, deny_unknown_fields)]
pub struct HistoryRequest {
    pub keys: Keys,
    /// The newest revision to list. For further pages, [`History::next`] of the previous page.
    #[serde(with = "decimal")]
    pub revision: i64,
    /// By default 100, at most 1,000.
    pub limit: u32,
}

/// A page may be short or empty and still have `next`.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct History {
    pub revisions: Vec<Revision>,
    /// The `revision` of the next page, or 0 on the last page.
    #[serde(with = "decimal")]
    pub next: i64,
    /// The oldest revision that can be read. If it is above 1, earlier history has been compacted.
    #[serde(with = "decimal")]
    pub oldest: i64,
    pub restricted: bool,
}

/// The changes that one revision made to the requested keys.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
pub struct Revision {
    #[serde(with = "decimal")]
    pub revision: i64,
    pub puts: u64,
    pub deletes: u64,
    /// The common prefix of all changed keys.
    #[serde(with = "base64")]
    pub common_prefix: Bytes,
    /// The first 10 events.
    pub events: Vec<Event>,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Event {
    #[serde(with = "base64")]
    pub key: Bytes,
    /// `None` if the key was deleted. The history of a prefix has at most 256 bytes of each value.
    pub put: Option<Value>,
}

/// A version of a key.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Value {
    /// The value, which is truncated if it is shorter than `value_bytes`.
    #[serde(with = "base64")]
    pub value: Bytes,
    pub value_bytes: u64,
    #[serde(with = "decimal")]
    pub create_revision: i64,
    #[serde(with = "decimal")]
    pub mod_revision: i64,
    #[serde(with = "decimal")]
    pub version: i64,
    #[serde(with = "decimal")]
    pub lease: i64,
}

/// Requests a page of the keys whose value or lease differs between two states.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
#[serde(default, deny_unknown_fields)]
pub struct DiffRequest {
    pub keys: Keys,
    /// The revision of the old state. It is ignored if that state is given as
    /// [`Saved`](crate::Saved).
    #[serde(with = "decimal")]
    pub from: i64,
    #[serde(with = "decimal")]
    pub to: i64,
    /// [`Diff::next`] of the previous page.
    #[serde(with = "base64")]
    pub start: Bytes,
    /// By default 100, at most 1,000.
    pub limit: u32,
}

/// A page may be short or empty and still have `next`.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Diff {
    /// The revision to use as `to` when requesting further pages.
    #[serde(with = "decimal")]
    pub to: i64,
    pub changes: Vec<Change>,
    #[serde(with = "base64_option")]
    pub next: Option<Bytes>,
    pub restricted: bool,
}

/// A key in two states. A side is `None` if the key does not exist in that state.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Change {
    #[serde(with = "base64")]
    pub key: Bytes,
    pub before: Option<Value>,
    pub after: Option<Value>,
}

/// Requests a plan that restores keys to an earlier state.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
#[serde(default, deny_unknown_fields)]
pub struct RevertRequest {
    pub keys: Keys,
    /// The revision of the target state. It is ignored if that state is given as
    /// [`Saved`](crate::Saved).
    #[serde(with = "decimal")]
    pub revision: i64,
    /// The revision that is compared with the target state. It becomes [`Plan::base`].
    #[serde(with = "decimal")]
    pub base: i64,
    /// Whether to delete the keys that the target state lacks.
    pub delete_newer: bool,
    pub options: PlanOptions,
}

/// Requests a plan that undoes the revisions `first..=last`.
#[derive(Clone, Default, Debug)]
pub struct UndoRequest {
    /// Only changes to these keys are undone.
    pub keys: Keys,
    pub first: i64,
    pub last: i64,
    pub options: PlanOptions,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Default, Debug)]
#[serde(default, deny_unknown_fields)]
pub struct PlanOptions {
    /// Leaves all existing keys alone.
    pub only_missing: bool,
    /// Also restores keys whose lease is still alive, and deletes leased keys.
    pub with_leases: bool,
    /// Restores an object that has a `deletionTimestamp` from the last revision without it.
    pub unmarked: bool,
    /// Plans as a user would who may write all keys that the caller may read.
    pub is_review: bool,
    /// The memory limit for the plan. By default 1 GiB.
    pub max_bytes: u64,
}

/// The user's exclusions and overwrites for a plan.
#[derive(Clone, Default, Debug)]
pub struct Selection {
    /// Keys to skip. This takes precedence over the other fields.
    pub exclude: Vec<Bytes>,
    /// Conflicting keys to write anyway.
    pub overwrite: Vec<Bytes>,
    pub overwrite_all: bool,
}

/// The writes of a revert, an undo or an import. A plan holds its values, so a compaction does not
/// invalidate it. Its lists are sorted by key.
#[derive(Clone, Default, Debug)]
pub struct Plan {
    /// Applying the plan skips any key that has changed since this revision.
    pub base: i64,
    pub summary: Summary,
    /// `before` is the key at `base`, and `after` is what it will be. Read the values through
    /// [`Plan::load`].
    pub changes: Vec<Change>,
    /// Keys that differ but will not be written.
    pub skipped: Vec<Skipped>,
    /// Keys that have changed since the undone revisions or the export. They are written only if
    /// selected.
    pub conflicts: Vec<Change>,
    /// Warnings about `changes` and `conflicts`.
    pub warnings: Vec<Warning>,
    pub restricted: bool,
    /// See [`Inspector::schedule`](crate::Inspector::schedule). Without one, the changes are
    /// written in the order of their keys.
    pub schedule: Option<crate::Schedule>,
    pub(crate) spool: Spool,
    /// The requested keys, and the parts of them that the plan's creator could read and write.
    pub(crate) keys: Keys,
    pub(crate) readable: Spans,
    pub(crate) writable: Spans,
}

#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct Warning {
    #[serde(with = "base64")]
    pub key: Bytes,
    pub risk: Risk,
    /// With [`Risk::Marked`] and [`Risk::EmptyNamespace`], the last revision without a
    /// `deletionTimestamp`, or 0 if it is not known.
    #[serde(with = "decimal")]
    pub unmarked_revision: i64,
    /// The value at that revision.
    #[serde(skip)]
    pub(crate) unmarked: Option<Box<Value>>,
}

#[derive(Serialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Risk {
    /// A Kubernetes object is deleted without its finalizers.
    DeletesObject,
    /// The object has a `deletionTimestamp`, so Kubernetes deletes it again.
    Marked,
    /// The object is encrypted at rest, or compressed in a way that cannot be read, so it cannot be
    /// checked for a `deletionTimestamp`.
    Encrypted,
    /// A Namespace is created, but none of the objects that were in it.
    EmptyNamespace,
    /// The key is attached to its old lease, which can revive a lock.
    RevivesLease,
    /// The key has a lease, and will have none.
    DetachesLease,
    /// A key with a lease is deleted, which can take a lock from its holder.
    DeletesLeased,
    /// A conflict was selected, so a later write is lost.
    DiscardsWrite,
}

impl Risk {
    pub const ALL: [Risk; 8] = [
        Risk::DiscardsWrite,
        Risk::DeletesLeased,
        Risk::DetachesLease,
        Risk::RevivesLease,
        Risk::Encrypted,
        Risk::Marked,
        Risk::EmptyNamespace,
        Risk::DeletesObject,
    ];
}

/// The number of keys in each category of a plan.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Summary {
    pub create: u64,
    pub update: u64,
    pub delete: u64,
    pub leased: u64,
    pub newer: u64,
    pub read_only: u64,
    pub conflict: u64,
    pub lease_ended: u64,
    pub exists: u64,
    pub excluded: u64,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Skipped {
    #[serde(with = "base64")]
    pub key: Bytes,
    pub reason: Reason,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// The key had a lease, or has one and would be deleted.
    Leased,
    /// The target state lacks the key, and `delete_newer` is off.
    Newer,
    /// The caller may not write the key.
    ReadOnly,
    /// `with_leases` is on, but the key's lease has expired or was revoked.
    LeaseEnded,
    /// The key exists, and `only_missing` is on.
    Exists,
    /// The user has excluded the key.
    Excluded,
}

/// The result of applying a plan. Each change is in exactly one of `applied`, `conflicts`,
/// `uncertain` and `remaining`.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
pub struct Outcome {
    pub applied: u64,
    /// `created`, `updated` and `deleted` add up to `applied`.
    pub created: u64,
    pub updated: u64,
    pub deleted: u64,
    /// Keys that another client changed after the plan was made. They were not written.
    #[serde(with = "base64_list")]
    pub conflicts: Vec<Bytes>,
    /// The keys of a transaction whose result is unknown. Either all of them were written, or none.
    #[serde(with = "base64_list")]
    pub uncertain: Vec<Bytes>,
    /// Keys that were not written because of `error`.
    #[serde(with = "base64_list")]
    pub remaining: Vec<Bytes>,
    /// The number of transactions that were applied.
    pub batches: u64,
    /// The revision of the last applied transaction, or 0.
    #[serde(with = "decimal")]
    pub revision: i64,
    /// Why some changes were not applied.
    pub error: Option<String>,
    /// Whether `error` is due to the NOSPACE alarm.
    #[serde(skip)]
    pub lacks_space: bool,
    /// Whether `error` is the refusal by a limit.
    #[serde(skip)]
    pub is_limited: bool,
}

impl Outcome {
    /// Whether every change of the plan was made.
    pub fn is_complete(&self) -> bool {
        self.conflicts.is_empty() && self.uncertain.is_empty() && self.remaining.is_empty()
    }
}
