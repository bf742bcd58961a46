//! The overlay: applied changes that the engine may not hold yet, in revision order.
//!
//! The applier appends to chunks that it shares with readers, so a clone is O(1) and no earlier
//! change is copied. A clone sees only the changes that existed when it was made.

use std::sync::{Arc, OnceLock};

use quorate_proto::KeyValueBytes;

use crate::types::Revision;

/// A change that the engine may not hold yet.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Change {
    pub revision: Revision,
    pub tombstone: bool,
    /// The value that the engine will store under the change's revision key.
    pub value: KeyValueBytes,
}

/// The number of changes per chunk.
const PART: usize = 256;

type Part = Arc<[OnceLock<Change>]>;

/// Changes in ascending order, with no gaps in their main revisions.
///
/// **Invariant**: only the newest clone is appended to.
#[derive(Clone, Default)]
pub(super) struct Overlay {
    /// The chunks. All but the last are full.
    parts: Arc<Vec<Part>>,
    len: usize,
    bytes: usize,
}

impl Overlay {
    pub fn len(&self) -> usize {
        self.len
    }

    /// The total size of all values.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends a change, whose revision must be higher than all others.
    pub fn push(&mut self, change: Change) {
        let (part, place) = (self.len / PART, self.len % PART);
        if place == 0 {
            let empty = (0..PART).map(|_| OnceLock::new()).collect();
            Arc::make_mut(&mut self.parts).push(empty);
        }
        self.len += 1;
        self.bytes += change.value.0.len();
        assert!(self.parts[part][place].set(change).is_ok(), "an older clone gets no changes");
    }

    fn at(&self, at: usize) -> &Change {
        let change = self.parts[at / PART][at % PART].get();
        change.expect("all places up to the length are filled")
    }

    /// The change that was added last.
    pub fn last(&self) -> Option<&Change> {
        self.len.checked_sub(1).map(|last| self.at(last))
    }

    /// The changes at or after `revision`.
    pub fn since(&self, revision: Revision) -> impl Iterator<Item = &Change> {
        let is_before = |at: usize| at < self.len && self.at(at).revision < revision;
        // Each main revision has at least one change, so `revision.main - first` is a lower bound
        // on the position. Most main revisions have exactly one change, so the bound is usually
        // exact.
        let first = if self.len > 0 { self.at(0).revision.main } else { 0 };
        let ahead = usize::try_from(revision.main.saturating_sub(first)).unwrap_or(0);
        let (mut low, mut high) = (ahead.min(self.len), self.len);
        if !is_before(low) {
            high = low;
        }
        while low < high {
            let middle = low.midpoint(high);
            if is_before(middle) { low = middle + 1 } else { high = middle }
        }
        (low..self.len).map(move |at| self.at(at))
    }

    /// The change at `revision`.
    pub fn get(&self, revision: Revision) -> Option<&Change> {
        self.since(revision).next().filter(|change| change.revision == revision)
    }

    /// Makes this clone writable again after a rollback: copies the last chunk without the changes
    /// that later clones appended.
    pub fn separate(&mut self) {
        let Some(shared) = Arc::make_mut(&mut self.parts).pop() else { return };
        let all = std::mem::replace(&mut self.len, self.parts.len() * PART);
        for change in shared[..all - self.len].iter().filter_map(OnceLock::get) {
            self.bytes -= change.value.0.len();
            self.push(change.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(main: i64, sub: i64) -> Change {
        let value = KeyValueBytes(format!("{main} {sub}").into());
        Change { revision: Revision { main, sub }, tombstone: sub == 1, value }
    }

    #[test]
    fn changes_are_found_whatever_the_number_of_changes_of_a_revision() {
        for subs in [1, 2, 3, 50] {
            let (mut overlay, mut all) = (Overlay::default(), Vec::new());
            assert_eq!((overlay.last(), overlay.since(Revision::default()).next()), (None, None));
            for main in 100..600 {
                for sub in 0..=main % subs {
                    overlay.push(change(main, sub));
                    all.push(change(main, sub));
                }
            }
            assert_eq!((overlay.len(), overlay.last()), (all.len(), all.last()));
            assert_eq!(overlay.bytes(), all.iter().map(|c| c.value.0.len()).sum::<usize>());
            for main in [-5, 0, 99, 100, 101, 333, 598, 599, 600, i64::MAX] {
                for sub in [0, 1, 2, 49, 50] {
                    let revision = Revision { main, sub };
                    let rest = &all[all.partition_point(|change| change.revision < revision)..];
                    assert!(overlay.since(revision).eq(rest), "{revision}");
                    let found = rest.first().filter(|change| change.revision == revision);
                    assert_eq!(overlay.get(revision), found);
                }
            }
        }
    }

    #[test]
    fn a_clone_has_the_changes_of_its_time() {
        let mut overlay = Overlay::default();
        let clones: Vec<Overlay> = (0..300)
            .map(|main| {
                let clone = overlay.clone();
                overlay.push(change(main, 0));
                clone
            })
            .collect();
        for (n, clone) in clones.iter().enumerate() {
            assert_eq!((clone.len(), clone.since(Revision::default()).count()), (n, n));
            assert_eq!(clone.get(Revision::main(n as i64)), None);
        }
        // After `separate`, a clone can be appended to independently.
        for n in [0, 1, 100, PART - 1, PART, PART + 1, 299] {
            let mut other = clones[n].clone();
            other.separate();
            let (main, new) = (n as i64, change(n as i64, 7));
            other.push(new.clone());
            assert_eq!((other.len(), other.last()), (n + 1, Some(&new)));
            assert_eq!(other.bytes(), clones[n].bytes() + new.value.0.len());
            assert!((0..main).all(|n| other.get(Revision::main(n)) == Some(&change(n, 0))));
            assert_eq!(overlay.get(Revision::main(main)), Some(&change(main, 0)));
        }
    }
}
