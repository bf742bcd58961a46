//! Deltas: histories that override entries of a leaf until the leaf is next copied.
//!
//! Changing a record means copying the leaf and every branch above it, because readers share them.
//! In a large index, none of these nodes is in the CPU cache. So the writer instead attaches the
//! key's extended history to the leaf as a delta, and one later copy of the leaf merges several
//! deltas. Readers of older snapshots see the deltas too. That is harmless, because an extended
//! history returns the same results at older revisions.

use std::sync::{Arc, OnceLock};

use crate::mvcc::key_index::KeyIndex;

/// The maximum number of deltas per leaf. Every lookup in the leaf scans them all.
pub(super) const DELTAS_MAX: usize = 8;

/// The position of an entry in its leaf, and the history that overrides it.
pub(super) type LeafDelta = (usize, Arc<KeyIndex>);

#[derive(Default, Debug)]
pub(super) struct LeafDeltas(OnceLock<Box<[OnceLock<LeafDelta>; DELTAS_MAX]>>);

impl LeafDeltas {
    /// All deltas, oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = &LeafDelta> {
        self.0.get().map_or(&[][..], |all| &all[..]).iter().map_while(OnceLock::get)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// The history that overrides entry `at`, if any.
    pub(super) fn of(&self, at: usize) -> Option<&KeyIndex> {
        self.iter().filter(|(place, _)| *place == at).last().map(|(_, history)| &**history)
    }

    /// The newest delta of each entry, in entry order.
    pub(super) fn newest(&self) -> smallvec::SmallVec<&LeafDelta, DELTAS_MAX> {
        let mut newest = smallvec::SmallVec::<&LeafDelta, DELTAS_MAX>::new();
        for delta in self.iter() {
            match newest.binary_search_by_key(&delta.0, |(at, _)| *at) {
                Ok(older) => newest[older] = delta,
                Err(place) => newest.insert(place, delta),
            }
        }
        newest
    }

    /// Overrides entry `at` with the result of `history`. Returns false if all slots are taken.
    /// Only the writer may call this.
    pub(super) fn add(&self, at: usize, history: impl FnOnce() -> KeyIndex) -> bool {
        let all = self.0.get_or_init(Box::default);
        let Some(free) = all.iter().find(|place| place.get().is_none()) else { return false };
        free.set((at, Arc::new(history()))).expect("there is a single writer");
        true
    }
}
