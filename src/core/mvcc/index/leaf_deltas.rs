//! Histories that stand in for entries of a leaf, until the leaf is copied.
//!
//! To change a record takes a copy of the leaf, and of each branch above it, because readers share them. In a large index
//! none of these is in the CPU cache. So the writer notes the key's longer history beside the leaf, and a single copy
//! takes in several such notes. Readers of older clones see the notes too. This does no harm: a longer history gives the same
//! answers about their revisions.

use std::sync::{Arc, OnceLock};

use crate::mvcc::key_index::KeyIndex;

/// A leaf has room for so many. Each search in the leaf reads them all.
pub(super) const DELTAS_MAX: usize = 8;

/// The place of an entry in its leaf, and the history that counts for it.
pub(super) type LeafDelta = (usize, Arc<KeyIndex>);

#[derive(Default, Debug)]
pub(super) struct LeafDeltas(OnceLock<Box<[OnceLock<LeafDelta>; DELTAS_MAX]>>);

impl LeafDeltas {
    /// All of them, the oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = &LeafDelta> {
        self.0.get().map_or(&[][..], |all| &all[..]).iter().map_while(OnceLock::get)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// The history that stands in for entry `at`.
    pub(super) fn of(&self, at: usize) -> Option<&KeyIndex> {
        self.iter().filter(|(place, _)| *place == at).last().map(|(_, history)| &**history)
    }

    /// The deltas that count, in the order of their entries.
    pub(super) fn newest(&self) -> smallvec::SmallVec<[&LeafDelta; DELTAS_MAX]> {
        let mut newest = smallvec::SmallVec::<[&LeafDelta; DELTAS_MAX]>::new();
        for delta in self.iter() {
            match newest.binary_search_by_key(&delta.0, |(at, _)| *at) {
                Ok(older) => newest[older] = delta,
                Err(place) => newest.insert(place, delta),
            }
        }
        newest
    }

    /// Lets the answer of `history` stand in for entry `at`. Answers false if there is no room. Only for the writer.
    pub(super) fn add(&self, at: usize, history: impl FnOnce() -> KeyIndex) -> bool {
        let all = self.0.get_or_init(Box::default);
        let Some(free) = all.iter().find(|place| place.get().is_none()) else { return false };
        free.set((at, Arc::new(history()))).expect("there is a single writer");
        true
    }
}
