//! Requests and results.
//!
//! In JSON, bytes are base64, and revisions, versions and lease IDs are decimal strings. Counts and sizes are numbers.
//! A request may leave out any field. Revision 0 stands for the newest revision, and limit 0 for the default.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::json::{base64, base64_list, base64_option, decimal};
use crate::span::Spans;
use crate::spool::Spool;

/// A key, or all keys with a prefix. The empty prefix has all keys.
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

/// Asks for a page of the keys with a prefix, in the order of their bytes.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
#[serde(default, deny_unknown_fields)]
pub struct ListRequest {
    #[serde(with = "base64")]
    pub prefix: Bytes,
    /// Keys that have it behind the prefix are folded into directories. If it is empty, none are. A search ignores it.
    #[serde(with = "base64")]
    pub delimiter: Bytes,
    #[serde(with = "decimal")]
    pub revision: i64,
    /// [`Listing::next`] of the page before, or any key to begin at.
    #[serde(with = "base64")]
    pub start: Bytes,
    /// By default 100, at most 1,000.
    pub limit: u32,
    pub search: Option<Search>,
}

/// Selects the keys that contain some bytes.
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

/// A page of keys and directories. It ends early if it takes long, so it may be short or empty and still have `next`.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Listing {
    /// Further pages have to ask for this revision.
    #[serde(with = "decimal")]
    pub revision: i64,
    pub entries: Vec<Entry>,
    /// The `start` of the next page. `None` on the last.
    #[serde(with = "base64_option")]
    pub next: Option<Bytes>,
    /// Whether the caller's roles allow only a part of the keys that were asked for.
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
    /// 0 for none.
    #[serde(with = "decimal")]
    pub lease: i64,
}

/// Asks what takes the space.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
#[serde(default, deny_unknown_fields)]
pub struct UsageRequest {
    pub keys: Keys,
    /// If it is empty, there are no directories.
    #[serde(with = "base64")]
    pub delimiter: Bytes,
    #[serde(with = "decimal")]
    pub revision: i64,
    /// The levels of directories, at most 16. With 0, there is only the total.
    pub depth: u32,
    /// The most children of a directory, and the most of [`Usage::largest`]. By default 100, at most 1,000.
    pub limit: u32,
    /// Whether to fill [`Usage::kinds`].
    pub kinds: bool,
}

/// The bytes of keys and values at a revision. Older revisions and the engine's overhead do not count.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Usage {
    #[serde(with = "decimal")]
    pub revision: i64,
    pub total: Directory,
    /// The largest keys, the largest first.
    pub largest: Vec<KeyInfo>,
    /// Kubernetes objects by kind, the largest first. Other keys are in none.
    pub kinds: Vec<Kind>,
    pub restricted: bool,
}

/// The bytes of the versions that were overwritten or deleted, and are not compacted yet. The `keys` of its directories
/// count versions.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct OldVersions {
    /// The revision at which the history begins.
    #[serde(with = "decimal")]
    pub oldest: i64,
    pub total: Directory,
    /// The keys with the most history, the largest first. Among very many keys, their figures are lower bounds.
    pub largest: Vec<Directory>,
}

/// All keys with a prefix. What the children leave of it is in keys directly below it, and in omitted directories.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
pub struct Directory {
    #[serde(with = "base64")]
    pub prefix: Bytes,
    pub keys: u64,
    pub bytes: u64,
    /// The largest first.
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

/// Asks for a page of the revisions that changed a key or a prefix, the newest first.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
#[serde(default, deny_unknown_fields)]
pub struct HistoryRequest {
    pub keys: Keys,
    /// The newest revision of interest: [`History::next`] of the page before.
    #[serde(with = "decimal")]
    pub revision: i64,
    /// By default 100, at most 1,000.
    pub limit: u32,
}

/// A page may be short or empty and still have `next`.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct History {
    pub revisions: Vec<Revision>,
    /// The `revision` of the next page. 0 on the last.
    #[serde(with = "decimal")]
    pub next: i64,
    /// The oldest revision that can be read. Above 1, compaction has removed what was before.
    #[serde(with = "decimal")]
    pub oldest: i64,
    pub restricted: bool,
}

/// What a revision did to the keys.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
pub struct Revision {
    #[serde(with = "decimal")]
    pub revision: i64,
    pub puts: u64,
    pub deletes: u64,
    /// The bytes with which all of their keys begin.
    #[serde(with = "base64")]
    pub common_prefix: Bytes,
    /// The first 10 of them.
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
    /// Only its beginning, if it is shorter than `value_bytes`.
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

/// Asks for a page of the keys whose value or lease differs between two states.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
#[serde(default, deny_unknown_fields)]
pub struct DiffRequest {
    pub keys: Keys,
    /// The revision of the old state. It is ignored if that state is given as [`Saved`](crate::Saved).
    #[serde(with = "decimal")]
    pub from: i64,
    #[serde(with = "decimal")]
    pub to: i64,
    /// [`Diff::next`] of the page before.
    #[serde(with = "base64")]
    pub start: Bytes,
    /// By default 100, at most 1,000.
    pub limit: u32,
}

/// A page may be short or empty and still have `next`.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Diff {
    /// Further pages have to ask for this revision.
    #[serde(with = "decimal")]
    pub to: i64,
    pub changes: Vec<Change>,
    #[serde(with = "base64_option")]
    pub next: Option<Bytes>,
    pub restricted: bool,
}

/// A key in two states. `None`: it does not exist there.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Change {
    #[serde(with = "base64")]
    pub key: Bytes,
    pub before: Option<Value>,
    pub after: Option<Value>,
}

/// Asks what it takes to put keys back as they were.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
#[serde(default, deny_unknown_fields)]
pub struct RevertRequest {
    pub keys: Keys,
    /// The revision of the wanted state. It is ignored if that state is given as [`Saved`](crate::Saved).
    #[serde(with = "decimal")]
    pub revision: i64,
    /// The revision that is compared with the wanted state. It becomes [`Plan::base`].
    #[serde(with = "decimal")]
    pub base: i64,
    /// Whether to delete the keys that the wanted state lacks.
    pub delete_newer: bool,
    pub options: PlanOptions,
}

/// Asks what it takes to take back the revisions `first..=last`.
#[derive(Clone, Default, Debug)]
pub struct UndoRequest {
    /// Their changes to other keys stay.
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
    /// Also restores the keys whose lease lives, and deletes keys that have one.
    pub with_leases: bool,
    /// Takes an object that has a `deletionTimestamp` from the last revision without it.
    pub unmarked: bool,
    /// The most memory for the plan. By default 1 GiB.
    pub max_bytes: u64,
}

/// A choice among the keys of a plan.
#[derive(Clone, Default, Debug)]
pub struct Selection {
    /// Keys to leave alone, whatever the other fields say.
    pub exclude: Vec<Bytes>,
    /// Conflicts to write.
    pub overwrite: Vec<Bytes>,
    pub overwrite_all: bool,
}

/// The writes of a revert, an undo or an import. It holds the values, so a compaction does it no
/// harm. Its lists are sorted by key.
#[derive(Clone, Default, Debug)]
pub struct Plan {
    /// A key that has changed since this revision will be left alone.
    pub base: i64,
    pub summary: Summary,
    /// `before` is the key at `base`, and `after` is what it will be. Read the values through
    /// [`Plan::load`].
    pub changes: Vec<Change>,
    /// Keys that differ and stay as they are.
    pub skipped: Vec<Skipped>,
    /// Keys that have changed since the undone revisions. They are written only if selected.
    pub conflicts: Vec<Change>,
    /// About `changes` and `conflicts`.
    pub warnings: Vec<Warning>,
    pub restricted: bool,
    pub(crate) spool: Spool,
    /// What was asked for, and the part of it that its maker could read.
    pub(crate) keys: Keys,
    pub(crate) readable: Spans,
}

#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct Warning {
    #[serde(with = "base64")]
    pub key: Bytes,
    pub risk: Risk,
    /// With [`Risk::Marked`], the last revision without the mark. 0 if it cannot be read.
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
    /// The object is encrypted at rest, so it may have that mark.
    Encrypted,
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
    pub const ALL: [Risk; 7] = [
        Risk::DiscardsWrite,
        Risk::DeletesLeased,
        Risk::DetachesLease,
        Risk::RevivesLease,
        Risk::Encrypted,
        Risk::Marked,
        Risk::DeletesObject,
    ];
}

/// The numbers of keys in a plan.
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
    /// The wanted state lacks the key, and `delete_newer` is off.
    Newer,
    /// The caller may not write the key.
    ReadOnly,
    /// `with_leases` is on, but the key's lease has ended.
    LeaseEnded,
    /// The key exists, and `only_missing` is on.
    Exists,
    /// The user has left the key out.
    Excluded,
}

/// What became of a plan. Each of its changes is in exactly one of `applied`, `conflicts`, `uncertain` and `remaining`.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Default, Debug)]
pub struct Outcome {
    pub applied: u64,
    /// These three add up to `applied`.
    pub created: u64,
    pub updated: u64,
    pub deleted: u64,
    /// Keys that somebody else has changed since the plan. They were left alone.
    #[serde(with = "base64_list")]
    pub conflicts: Vec<Bytes>,
    /// The keys of a transaction that got no answer. Either all of them were written, or none.
    #[serde(with = "base64_list")]
    pub uncertain: Vec<Bytes>,
    /// Keys that were not written, because the revert ended early.
    #[serde(with = "base64_list")]
    pub remaining: Vec<Bytes>,
    /// The transactions that were applied.
    pub batches: u64,
    /// The revision of the last of them, or 0.
    #[serde(with = "decimal")]
    pub revision: i64,
    /// Why the revert ended early.
    pub error: Option<String>,
    /// Whether that is the alarm NOSPACE.
    #[serde(skip)]
    pub lacks_space: bool,
}

impl Outcome {
    /// Whether every change of the plan was made.
    pub fn is_complete(&self) -> bool {
        self.conflicts.is_empty() && self.uncertain.is_empty() && self.remaining.is_empty()
    }
}
