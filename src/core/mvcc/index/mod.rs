//! The key index: all keys in order, each with its history.
//!
//! It is a copy-on-write B+ tree, so a clone is O(1). A write copies its key's leaf and the
//! branches above it, unless they were already copied since the last clone. Leaves are packed
//! (`leaf.rs`), because there may be millions of keys, and most have a single revision.
//!
//! Overwriting a live key usually copies nothing. The put is appended to the key's history in
//! place, or attached to the leaf as a delta (`leaf_deltas.rs`). Either way, older clones can see
//! the put. So a clone is a stable snapshot only up to the revision at which it was made.
//!
//! **Invariant**: only the newest clone is written to.
//!
//! **Invariant**: creating or deleting a key never modifies a node or history that is shared with a
//! clone. So each node can store its number of live keys (`summary.rs`).
//!
//! A leaf packs about 100 short keys into one allocation, or about 30 with histories. A map with
//! one allocation per key would use several times the memory, and copy more on each write. Each
//! node also stores the revision of its last creation or deletion, so a count can skip whole
//! subtrees.

mod block;
pub mod bulk_load;
mod leaf;
mod leaf_deltas;
mod node;
mod scan;
mod summary;
#[cfg(test)]
mod tests;

use std::ops::Bound;
use std::sync::Arc;

use self::leaf::Leaf;
use self::node::{Bounds, Node};
pub use self::scan::Scan;
use self::summary::Summary;
use super::key_index::{KeyIndex, KeyRevision, KeyVersion, SingleRevision};
use crate::types::Revision;

/// The history of a key, as a reader sees it.
#[derive(Clone, Copy, Debug)]
pub enum History<'a> {
    /// A live key with a single revision.
    Single(SingleRevision),
    Long(&'a KeyIndex),
}

/// The state of a key before a change.
enum OldState<'a> {
    Nothing,
    Single(SingleRevision),
    Long(&'a mut KeyIndex),
}

/// The state of a key after a change.
enum NewState {
    /// Nothing to store. A long history may have been modified in place.
    Same,
    Nothing,
    Single(SingleRevision),
    Long(KeyIndex),
}

impl NewState {
    /// The summary of the new state, or `None` for `Same`.
    fn summary(&self) -> Option<Summary> {
        match self {
            NewState::Same => None,
            NewState::Nothing => Some(Summary::default()),
            NewState::Single(only) => Some(Summary::of(History::Single(*only))),
            NewState::Long(history) => Some(Summary::of(History::Long(history))),
        }
    }
}

/// All keys and their histories.
#[derive(Clone, Default, Debug)]
pub struct Index {
    root: Arc<Node>,
    keys: usize,
    revisions: usize,
    changes: u64,
}

/// The error for a tombstone on a key that is already deleted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DoubleTombstone;

impl History<'_> {
    /// The change that a reader at main revision `at` sees, or `None` if the key does not exist at
    /// that revision.
    #[inline]
    pub fn get(&self, at: i64) -> Option<KeyRevision> {
        match self {
            History::Single(only) => only.get(at),
            History::Long(history) => history.get(at),
        }
    }

    /// As [`KeyIndex::kept_for_hash`].
    pub fn kept_for_hash(&self, at: i64) -> Option<Revision> {
        match self {
            History::Single(only) => only.kept(at),
            History::Long(history) => history.kept_for_hash(at),
        }
    }

    /// As [`KeyIndex::kept`].
    pub fn kept(&self, at: i64) -> Option<Revision> {
        match self {
            History::Single(only) => only.kept(at),
            History::Long(history) => history.kept(at),
        }
    }

    /// As [`KeyIndex::superseded`].
    pub fn superseded(&self, at: i64) -> usize {
        match self {
            History::Single(_) => 0,
            History::Long(history) => history.superseded(at),
        }
    }
}

/// Returns the *head* of a key: its first 8 bytes as a big-endian integer, padded with zeros. Two
/// different heads compare in the same order as their keys, which saves a search most of its
/// `memcmp` calls.
pub(super) fn head(key: &[u8]) -> u64 {
    if let Some(head) = key.first_chunk() {
        return u64::from_be_bytes(*head);
    }
    let mut head = [0; 8];
    head[..key.len()].copy_from_slice(key);
    u64::from_be_bytes(head)
}

/// Prefetches the reference counts of `parts`. Call this before cloning the slice, which increments
/// each count. The counts are scattered in memory. Prefetching overlaps their cache misses, whereas
/// the clone would wait for each in turn.
fn fetch_counters<T>(parts: &[Arc<T>]) {
    std::hint::black_box(parts.iter().map(Arc::strong_count).fold(0, usize::wrapping_add));
}

/// Whether no key can lie between the bounds.
fn is_empty(from: Bound<&[u8]>, to: Option<&[u8]>) -> bool {
    match from {
        Bound::Included(from) | Bound::Excluded(from) => to.is_some_and(|to| to <= from),
        Bound::Unbounded => false,
    }
}

impl Index {
    /// The number of keys, including deleted keys that are not compacted yet.
    pub fn len(&self) -> usize {
        self.keys
    }

    /// Whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.keys == 0
    }

    /// The number of keys that exist now.
    pub fn live(&self) -> usize {
        self.root.summary().live
    }

    /// The number of revisions in all histories. The engine has one row per revision, except during
    /// a compaction.
    pub fn revisions(&self) -> usize {
        self.revisions
    }

    /// The number of puts and tombstones since this index was created or loaded from a file.
    /// Compactions do not reduce it.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// The history of `key`.
    pub fn get(&self, key: &[u8]) -> Option<History<'_>> {
        self.root.leaf_of(key).get(key)
    }

    /// Calls `visit` with each key from `from` up to but excluding `to`, in order, until `visit`
    /// returns false. If `to` is `None`, there is no upper bound.
    pub fn visit<'s>(
        &'s self,
        from: Bound<&[u8]>,
        to: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], History<'s>) -> bool,
    ) {
        if !is_empty(from, to) {
            self.root.visit(Bounds { from, to }, &mut Vec::new(), &mut visit);
        }
    }

    fn edit(&mut self, key: &[u8], change: impl FnOnce(OldState<'_>) -> NewState) {
        self.edit_leaf(key, |leaf| leaf.edit(key, change));
    }

    fn edit_leaf(&mut self, key: &[u8], change: impl FnOnce(&mut Leaf)) {
        self.root.edit(key, change);
        self.root.grow_or_shrink(key);
    }

    fn count_changes(&mut self, changes: usize) {
        self.revisions += changes;
        self.changes += changes as u64;
    }

    /// The fast path of [`Index::put`] for a live key. Returns `None`, with nothing changed, if the
    /// leaf has to be copied.
    fn overwrite(&mut self, key: &[u8], revision: Revision) -> Option<KeyVersion> {
        let before = self.root.leaf_of(key).overwrite(key, revision)?;
        self.count_changes(1);
        Some(before)
    }

    /// Adds a put. Returns the key's previous create revision and version, if it existed.
    pub fn put(&mut self, key: &[u8], revision: Revision) -> Option<KeyVersion> {
        if let Some(before) = self.overwrite(key, revision) {
            return Some(before);
        }
        let (mut is_new, mut before) = (false, None);
        self.edit(key, |was| match was {
            OldState::Nothing => {
                is_new = true;
                NewState::Single(SingleRevision::created(revision))
            }
            OldState::Single(only) => {
                before = Some(KeyVersion { created: only.created, version: only.version });
                let mut history = KeyIndex::from(only);
                history.put(revision);
                NewState::Long(history)
            }
            OldState::Long(history) => {
                before = history.newest_put();
                history.put(revision);
                NewState::Same
            }
        });
        self.keys += usize::from(is_new);
        self.count_changes(1);
        before
    }

    /// Rolls back the changes to `key` after main revision `main`. A clone that has been discarded
    /// may have appended such changes to a history that this index shares.
    pub(super) fn withdraw(&mut self, key: &[u8], main: i64) {
        if let Some(History::Long(history)) = self.get(key) {
            history.withdraw(main);
        }
    }

    /// Adds a tombstone to a key that is alive.
    pub fn tombstone(&mut self, key: &[u8], revision: Revision) {
        self.edit_leaf(key, |leaf| {
            let at = leaf.block().parts().search(key).expect("only a live key is deleted");
            let mut next = revision;
            leaf.tombstone(at..at + 1, &mut next);
            assert!(next != revision, "tombstone at {revision} for a dead key");
        });
        self.count_changes(1);
    }

    /// Adds a tombstone to each live key in `from..to`, editing each leaf only once. The first key
    /// gets the revision `next`, and the others the following sub revisions.
    pub fn tombstone_range(&mut self, from: &[u8], to: Option<&[u8]>, mut next: Revision) {
        let (live, mut key) = (self.live(), from.to_vec());
        while let Some(first) = self.first_live(&key, to) {
            key = first;
            let bounds = Bounds { from: Bound::Included(&key[..]), to };
            self.edit_leaf(&key, |leaf| leaf.tombstone(bounds.entries(leaf), &mut next));
        }
        self.count_changes(live - self.live());
    }

    fn first_live(&self, from: &[u8], to: Option<&[u8]>) -> Option<Vec<u8>> {
        let mut first = None;
        self.visit_live(Bound::Included(from), to, i64::MAX, usize::MAX, |key, _| {
            first = Some(key.to_vec());
            false
        });
        first
    }

    /// Adds the next change to `key` that was read from the engine: a put, or a tombstone if
    /// `key_version` is `None`. Returns whether the change continues the key's history in the index
    /// without a gap. There is a gap if a compaction has dropped the changes in between.
    ///
    /// # Errors
    /// [`DoubleTombstone`] if the key is already deleted. The index is then unchanged.
    pub fn restore(
        &mut self,
        key: &[u8],
        revision: Revision,
        key_version: Option<KeyVersion>,
    ) -> Result<bool, DoubleTombstone> {
        let next = |before: Option<KeyVersion>| match before {
            Some(KeyVersion { created, version }) => KeyVersion { created, version: version + 1 },
            None => KeyVersion { created: revision.main, version: 1 },
        };
        // A put with version 1 creates its key, so the fast path for live keys would only waste a
        // lookup.
        if key_version.is_some_and(|key_version| key_version.version > 1)
            && let Some(before) = self.overwrite(key, revision)
        {
            return Ok(key_version == Some(next(Some(before))));
        }
        // The key's newest state before this change: `None` if it is not in the index, and
        // `Some(None)` if it is deleted.
        let mut newest: Option<Option<KeyRevision>> = None;
        self.edit(key, |was| {
            newest = match &was {
                OldState::Nothing => None,
                OldState::Single(only) => Some(only.get(i64::MAX)),
                OldState::Long(history) => Some(history.get(i64::MAX)),
            };
            let mut history = match (was, key_version) {
                (OldState::Nothing, Some(KeyVersion { created, version })) => {
                    return NewState::Single(SingleRevision {
                        modified: revision,
                        created,
                        version,
                    });
                }
                (OldState::Nothing, None) => {
                    return NewState::Long(KeyIndex::restored_tombstone(revision));
                }
                (OldState::Long(history), Some(_)) => {
                    history.put(revision);
                    return NewState::Same;
                }
                (OldState::Long(history), None) => {
                    if history.is_alive() {
                        history.tombstone(revision);
                    }
                    return NewState::Same;
                }
                (OldState::Single(only), _) => KeyIndex::from(only),
            };
            match key_version {
                Some(_) => history.put(revision),
                None => history.tombstone(revision),
            }
            NewState::Long(history)
        });
        let follows = match (key_version, newest.flatten()) {
            (None, _) if newest == Some(None) => return Err(DoubleTombstone),
            (None, _) => newest.is_some(),
            (Some(key_version), before) => {
                key_version
                    == next(before.map(|KeyRevision { created, version, .. }| KeyVersion {
                        created,
                        version,
                    }))
            }
        };
        self.keys += usize::from(newest.is_none());
        self.count_changes(1);
        Ok(follows)
    }

    /// Compacts the history of `key`, as [`KeyIndex::compact`] does. Removes the key if no revision
    /// is left.
    pub fn compact(
        &mut self,
        key: &[u8],
        at: i64,
        limit: usize,
        dropped: &mut impl FnMut(Revision, bool),
    ) {
        let (mut is_gone, mut count) = (false, 0);
        let mut counted = |revision, tombstone| {
            count += 1;
            dropped(revision, tombstone);
        };
        self.edit(key, |was| match was {
            OldState::Nothing | OldState::Single(_) => NewState::Same,
            OldState::Long(history) => {
                is_gone = !history.compact(at, limit, &mut counted);
                match history.only() {
                    _ if is_gone => NewState::Nothing,
                    Some(only) => NewState::Single(only),
                    None => NewState::Same,
                }
            }
        });
        self.keys -= usize::from(is_gone);
        self.revisions -= count;
    }
}
