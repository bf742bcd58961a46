//! The history of a key: its puts and tombstones that are not compacted yet.
//!
//! ```text
//! put 2, put 4, delete 6, put 8      2, 4, 6t, 8
//! the same, compacted at 5           4, 6t, 8
//! compacted at 6                     6t, 8
//! compacted at 7                     8
//! put 2, delete 3, compacted at 4    nothing: the key is removed
//! ```
//!
//! As in etcd, a generation is the changes from a creation to a tombstone. Each put stores its
//! version, which counts the puts of its generation and so also locates the generation's start. A
//! change therefore costs the same however many generations the key has had. This matters for a
//! lock key, which is created and deleted repeatedly.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};

use crate::types::Revision;

/// The number of newest changes that are searched linearly before falling back to a binary search.
/// Most reads want one of the newest changes.
const NEAR: usize = 8;

/// One change. Its fields are atomic because the writer fills slots of an array that readers share.
#[derive(Default, Debug)]
struct RevisionSlot {
    main: AtomicI64,
    sub: AtomicI64,
    /// The key's version after this change: 1 for a creation, and 0 for a tombstone.
    version: AtomicI64,
}

impl RevisionSlot {
    fn main(&self) -> i64 {
        self.main.load(Ordering::Relaxed)
    }

    fn revision(&self) -> Revision {
        Revision { main: self.main(), sub: self.sub.load(Ordering::Relaxed) }
    }

    fn version(&self) -> i64 {
        self.version.load(Ordering::Relaxed)
    }

    fn is_tombstone(&self) -> bool {
        self.version() == 0
    }

    fn set(&self, revision: Revision, version: i64) {
        self.main.store(revision.main, Ordering::Relaxed);
        self.sub.store(revision.sub, Ordering::Relaxed);
        self.version.store(version, Ordering::Relaxed);
    }
}

/// The position of the newest change whose main revision is at most `main`.
fn newest(all: &[RevisionSlot], main: i64) -> Option<usize> {
    let later = all.iter().rev().take(NEAR).take_while(|place| place.main() > main).count();
    let end = if later < NEAR {
        all.len() - later
    } else {
        all.partition_point(|place| place.main() <= main)
    };
    end.checked_sub(1)
}

/// The revision of a key that a reader at some point in history sees.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyRevision {
    pub modified: Revision,
    /// The main revision of the key's creation.
    pub created: i64,
    pub version: i64,
}

/// A key's create revision and version as of one put.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyVersion {
    /// The main revision of the key's creation.
    pub created: i64,
    pub version: i64,
}

/// The history of a live key with a single revision, which is the common case.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SingleRevision {
    pub modified: Revision,
    /// The main revision of the key's creation.
    pub created: i64,
    pub version: i64,
}

impl SingleRevision {
    /// A key created at `revision`.
    pub fn created(revision: Revision) -> Self {
        SingleRevision { modified: revision, created: revision.main, version: 1 }
    }

    /// As [`KeyIndex::get`].
    pub fn get(&self, at: i64) -> Option<KeyRevision> {
        let SingleRevision { modified, created, version } = *self;
        (modified.main <= at).then_some(KeyRevision { modified, created, version })
    }

    /// As [`KeyIndex::kept`].
    pub fn kept(&self, at: i64) -> Option<Revision> {
        (self.modified.main <= at).then_some(self.modified)
    }
}

impl From<SingleRevision> for KeyIndex {
    fn from(SingleRevision { modified, created, version }: SingleRevision) -> Self {
        // A restore that bumps the revision leaves a row with version 0, which must not be mistaken
        // for a tombstone.
        KeyIndex::beginning(modified, version.max(1), created)
    }
}

/// The uncompacted history of a key. A clone shares the slot array but has its own length, so it
/// never sees later changes.
///
/// Changes can also be appended in place (`append`). Readers that share the same `KeyIndex`, rather
/// than a clone, do see those changes, so they must query only up to their snapshot's revision.
///
/// **Invariant**: only the newest clone is appended to.
#[derive(Debug)]
pub struct KeyIndex {
    /// The slot array, which holds the changes in ascending order.
    places: Arc<[RevisionSlot]>,
    /// The number of leading slots whose changes are compacted away.
    dropped: usize,
    /// The number of slots in use, including the dropped ones.
    used: AtomicUsize,
    /// The create revision of the oldest generation, whose first put may have been compacted. For a
    /// later generation, the create revision is read from the slot of its first put.
    created: i64,
    /// A copy of the newest change's version, so that a put need not read that change's slot, which
    /// would probably miss the CPU cache.
    newest_version: AtomicI64,
}

impl Clone for KeyIndex {
    fn clone(&self) -> Self {
        KeyIndex {
            places: self.places.clone(),
            dropped: self.dropped,
            used: AtomicUsize::new(self.used()),
            created: self.created,
            newest_version: AtomicI64::new(self.newest_version()),
        }
    }
}

impl KeyIndex {
    /// A history with a single change, and capacity for one more.
    fn beginning(revision: Revision, version: i64, created: i64) -> Self {
        let places = [RevisionSlot::default(), RevisionSlot::default()];
        places[0].set(revision, version);
        KeyIndex {
            places: places.into(),
            dropped: 0,
            used: AtomicUsize::new(1),
            created,
            newest_version: AtomicI64::new(version),
        }
    }

    /// Creates the history of a key whose oldest stored change is a tombstone, because its puts
    /// were compacted.
    pub fn restored_tombstone(revision: Revision) -> Self {
        KeyIndex::beginning(revision, 0, revision.main)
    }

    fn used(&self) -> usize {
        // Pairs with the `Release` stores: a reader that sees the length also sees the slots.
        self.used.load(Ordering::Acquire)
    }

    fn newest_version(&self) -> i64 {
        self.newest_version.load(Ordering::Relaxed)
    }

    fn all(&self) -> &[RevisionSlot] {
        &self.places[self.dropped..self.used()]
    }

    /// The create revision and version of the put at this position. Returns `None` for a tombstone,
    /// or past the end.
    fn key_version(&self, place: usize) -> Option<KeyVersion> {
        self.key_version_with(place, self.all().get(place).map_or(0, RevisionSlot::version))
    }

    /// Like `key_version`, when the slot's version is already known.
    fn key_version_with(&self, place: usize, version: i64) -> Option<KeyVersion> {
        if version <= 0 {
            return None;
        }
        // Versions within a generation are consecutive, so `version` gives the position of the
        // generation's first put. For the oldest generation, that position is 0 or negative.
        let creation = place as i64 + 1 - version;
        let oldest = creation <= 0;
        let created = if oldest { self.created } else { self.all()[creation as usize].main() };
        Some(KeyVersion { created, version })
    }

    /// Returns the inline form of this history, if the key is alive and has a single revision.
    pub fn only(&self) -> Option<SingleRevision> {
        let [change] = self.all() else { return None };
        let KeyVersion { created, version } = self.key_version(0)?;
        Some(SingleRevision { modified: change.revision(), created, version })
    }

    /// The create revision and version of the oldest change, if it is a put.
    pub fn oldest_put(&self) -> Option<KeyVersion> {
        self.key_version(0)
    }

    /// The create revision and version of the newest change, if it is a put. Only the writer may
    /// call this.
    pub(super) fn newest_put(&self) -> Option<KeyVersion> {
        self.key_version_with(self.all().len().checked_sub(1)?, self.newest_version())
    }

    /// All changes, the oldest first, and whether each is a tombstone.
    pub fn changes(&self) -> impl ExactSizeIterator<Item = (Revision, bool)> + '_ {
        self.all().iter().map(|place| (place.revision(), place.is_tombstone()))
    }

    /// Appends a put or a tombstone in place. Returns false, with nothing changed, if the slot
    /// array is full.
    ///
    /// # Panics
    /// On a tombstone for a deleted key: the caller deletes only keys that exist.
    pub(super) fn append(&self, revision: Revision, tombstone: bool) -> bool {
        let newest = self.newest_version();
        assert!(newest > 0 || !tombstone, "tombstone at {revision} for a dead key");
        let used = self.used();
        let Some(place) = self.places.get(used) else { return false };
        let version = if tombstone { 0 } else { newest + 1 };
        place.set(revision, version);
        self.newest_version.store(version, Ordering::Relaxed);
        self.used.store(used + 1, Ordering::Release);
        true
    }

    /// Rolls back the changes after main revision `main` that were appended in place.
    pub(super) fn withdraw(&self, main: i64) {
        let all = self.all();
        let stay = all.partition_point(|place| place.main() <= main);
        let newest = all[..stay].last().map_or(0, RevisionSlot::version);
        self.newest_version.store(newest, Ordering::Relaxed);
        self.used.store(self.dropped + stay, Ordering::Release);
    }

    /// Appends a put or a tombstone, and grows the slot array if needed.
    pub(super) fn push(&mut self, revision: Revision, tombstone: bool) {
        if !self.append(revision, tombstone) {
            // Double the capacity of a short history, and grow a long one by about a quarter.
            let changes = self.all().len();
            self.relocate((changes + 2).min(32 + changes / 4));
            self.append(revision, tombstone);
        }
    }

    /// Copies the changes to a new array with `spare` free slots.
    fn relocate(&mut self, spare: usize) {
        let all = self.all();
        let used = all.len();
        let place = |at: usize| {
            let place = RevisionSlot::default();
            if let Some(old) = all.get(at) {
                place.set(old.revision(), old.version());
            }
            place
        };
        self.places = (0..used + spare).map(place).collect();
        (self.dropped, self.used) = (0, AtomicUsize::new(used));
    }

    /// Adds a put.
    pub fn put(&mut self, revision: Revision) {
        self.push(revision, false);
    }

    /// Adds a tombstone.
    ///
    /// # Panics
    /// If the key is dead: the caller deletes only keys that exist.
    pub fn tombstone(&mut self, revision: Revision) {
        self.push(revision, true);
    }

    /// Whether the newest change is a put.
    pub fn is_alive(&self) -> bool {
        self.newest_version() > 0
    }

    /// The main revision since which the key has been continuously live or continuously deleted, as
    /// [`KeyIndex::get`] reports it. Only the writer may call this.
    pub(super) fn stable_since(&self) -> i64 {
        let (all, changes) = (self.all(), self.newest_version().max(1) as usize);
        all.get(all.len().saturating_sub(changes)).map_or(0, RevisionSlot::main)
    }

    /// The change that a reader at main revision `at` sees, or `None` if the key does not exist at
    /// that revision.
    #[inline]
    pub fn get(&self, at: i64) -> Option<KeyRevision> {
        let newest = newest(self.all(), at)?;
        let KeyVersion { created, version } = self.key_version(newest)?;
        Some(KeyRevision { modified: self.all()[newest].revision(), created, version })
    }

    /// The newest change up to main revision `at`, and whether it is a tombstone.
    pub fn last_change(&self, at: i64) -> Option<(Revision, bool)> {
        let all = self.all();
        newest(all, at).map(|place| (all[place].revision(), all[place].is_tombstone()))
    }

    /// Prefetches the newest change into the CPU cache. Two fields are read, because the slot may
    /// span two cache lines.
    pub(super) fn fetch_newest(&self) {
        std::hint::black_box(self.all().last().map(|newest| newest.main() ^ newest.version()));
    }

    /// Returns the number of changes that a compaction at `at` drops, and the change at or below
    /// `at` that the compaction keeps, if any.
    fn kept_at(&self, at: i64) -> (usize, Option<&RevisionSlot>) {
        let all = self.all();
        let Some(newest) = newest(all, at) else { return (0, None) };
        // The transaction at `at` may have deleted the key and put it again. As in etcd, the change
        // that is kept is then the transaction's first tombstone.
        let at_once = all[..=newest].iter().rev().take_while(|place| place.main() == at);
        let tombstones = at_once.enumerate().filter(|(_, place)| place.is_tombstone());
        let kept = newest - tombstones.last().map_or(0, |(back, _)| back);
        if all[kept].is_tombstone() && all[kept].main() < at {
            return (kept + 1, None);
        }
        (kept, Some(&all[kept]))
    }

    /// Like `kept`, but returns `None` for a tombstone, as `HashKV` requires.
    pub fn kept_for_hash(&self, at: i64) -> Option<Revision> {
        self.kept_at(at).1.filter(|place| !place.is_tombstone()).map(RevisionSlot::revision)
    }

    /// The revision at or below `at` that a compaction at `at` keeps, if any.
    pub fn kept(&self, at: i64) -> Option<Revision> {
        self.kept_at(at).1.map(RevisionSlot::revision)
    }

    /// The number of revisions that [`KeyIndex::compact`] at `at` would drop.
    pub fn superseded(&self, at: i64) -> usize {
        self.kept_at(at).0
    }

    /// The revisions above `after` that a compaction at `at` drops, oldest first, and whether each
    /// is a tombstone.
    pub(super) fn superseded_after(
        &self,
        at: i64,
        after: Option<Revision>,
    ) -> impl Iterator<Item = (Revision, bool)> + '_ {
        let slots = &self.all()[..self.superseded(at)];
        let first = slots.partition_point(|slot| Some(slot.revision()) <= after);
        slots[first..].iter().map(|slot| (slot.revision(), slot.is_tombstone()))
    }

    /// Drops up to `limit` revisions that no reader at `at` or later can see, oldest first. Calls
    /// `dropped` with each revision and whether it is a tombstone. Returns false if the key has no
    /// revisions left.
    ///
    /// Stopping at the limit leaves the history as if it were compacted at a lower revision.
    pub fn compact(
        &mut self,
        at: i64,
        limit: usize,
        dropped: &mut impl FnMut(Revision, bool),
    ) -> bool {
        let count = self.superseded(at).min(limit);
        for place in &self.all()[..count] {
            dropped(place.revision(), place.is_tombstone());
        }
        if let Some(oldest) = self.key_version(count) {
            self.created = oldest.created;
        }
        self.dropped += count;
        // Copy the remaining changes to a new array only if they are few, or no more than the
        // dropped ones. This keeps the cost amortised O(1).
        if count > 0 && self.all().len() <= self.dropped.max(32) {
            self.relocate(0);
        }
        !self.all().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn r(main: i64) -> Revision {
        Revision::main(main)
    }

    fn created(main: i64) -> KeyIndex {
        SingleRevision::created(r(main)).into()
    }

    fn seen(index: &KeyIndex, at: i64) -> Option<(i64, i64, i64)> {
        index.get(at).map(|f| (f.modified.main, f.created, f.version))
    }

    fn example() -> KeyIndex {
        let mut index = created(2);
        index.put(r(4));
        index.tombstone(r(6));
        index.put(r(8));
        index
    }

    fn compacted(index: &mut KeyIndex, at: i64) -> (Vec<(i64, bool)>, bool) {
        let mut dropped = Vec::new();
        let mut drop = |revision: Revision, tomb| dropped.push((revision.main, tomb));
        let left = index.compact(at, usize::MAX, &mut drop);
        (dropped, left)
    }

    /// Returns a history with generations of different lengths, and the next unused main revision.
    fn long_lived() -> (KeyIndex, i64) {
        let mut index = created(1);
        let mut main = 2;
        for puts in [0, 1, 40, 3, 200, 31, 90] {
            for _ in 0..puts {
                index.put(r(main));
                main += 1;
            }
            index.tombstone(r(main));
            index.put(r(main + 1));
            main += 2;
        }
        (index, main)
    }

    #[test]
    fn compaction_in_parts_ends_where_it_would_at_once() {
        let (index, end) = long_lived();
        for at in [1, 2, 3, 45, 46, 47, 100, 250, end - 1, end] {
            let mut at_once = index.clone();
            let (expected, expected_left) = compacted(&mut at_once, at);
            for limit in [1, 2, 7, 33, 1000] {
                let mut parts = index.clone();
                let (mut dropped, mut left) = (Vec::new(), true);
                while parts.superseded(at) > 0 {
                    let before = dropped.len();
                    left =
                        parts.compact(at, limit, &mut |rev, tomb| dropped.push((rev.main, tomb)));
                    let more = dropped.len() - before;
                    assert!((1..=limit).contains(&more), "{more} of {limit}");
                    for seen_at in at..=end {
                        assert_eq!(seen(&parts, seen_at), seen(&index, seen_at), "at {seen_at}");
                    }
                }
                assert_eq!((&dropped, left), (&expected, expected_left || expected.is_empty()));
                assert_eq!(parts.kept(at), at_once.kept(at));
            }
        }
    }

    #[test]
    fn a_history_is_dropped_from_without_copying_it_each_time() {
        let mut index = created(1);
        for main in 2..=100_000 {
            index.put(r(main));
        }
        let mut expected = 1;
        while index.superseded(100_000) > 0 {
            index.compact(100_000, 13, &mut |revision, _| {
                assert_eq!(revision.main, expected);
                expected += 1;
            });
            let (held, left) = (index.places.len(), index.all().len());
            assert!(held <= 3 * left + 32, "{held} are held for {left}");
        }
        assert_eq!(expected, 100_000);
    }

    #[test]
    fn a_reader_sees_the_newest_change_before_it() {
        let index = example();
        assert_eq!(seen(&index, 1), None);
        assert_eq!(seen(&index, 2), Some((2, 2, 1)));
        assert_eq!(seen(&index, 5), Some((4, 2, 2)));
        assert_eq!(seen(&index, 6), None);
        assert_eq!(seen(&index, 7), None);
        assert_eq!(seen(&index, 100), Some((8, 8, 1)));
    }

    #[test]
    fn compaction_keeps_what_later_readers_see() {
        let mut index = example();
        assert_eq!(compacted(&mut index, 1), (vec![], true));
        assert_eq!(compacted(&mut index, 5), (vec![(2, false)], true));
        assert_eq!(seen(&index, 5), Some((4, 2, 2)));
        assert_eq!(compacted(&mut index, 6), (vec![(4, false)], true));
        assert_eq!(compacted(&mut index, 7), (vec![(6, true)], true));
        assert_eq!(seen(&index, 8), Some((8, 8, 1)));
        assert_eq!(index.superseded(8), 0);
    }

    /// A naive reference model of a key's history, following docs/internals/etcd/formats.md ("Key
    /// index").
    struct Plain(Vec<(Revision, bool)>);

    impl Plain {
        fn until(&self, at: i64) -> &[(Revision, bool)] {
            &self.0[..self.0.partition_point(|(revision, _)| revision.main <= at)]
        }

        fn seen(&self, at: i64) -> Option<(i64, i64, i64)> {
            let puts = self.until(at).rsplit(|(_, tombstone)| *tombstone).next()?;
            Some((puts.last()?.0.main, puts[0].0.main, puts.len() as i64))
        }

        fn kept(&self, at: i64) -> Option<(Revision, bool)> {
            let ends = |(revision, tombstone): &(Revision, bool)| *tombstone && revision.main >= at;
            let closed = self.0.split_inclusive(|(_, tombstone)| *tombstone);
            let generation = closed
                .filter(|generation| generation.last().is_some_and(ends))
                .chain(self.0.rsplit(|(_, tombstone)| *tombstone))
                .next()?;
            generation.iter().rfind(|(revision, _)| revision.main <= at).copied()
        }

        fn superseded(&self, at: i64) -> usize {
            let until = self.until(at);
            let kept = self.kept(at);
            until.iter().position(|change| Some(*change) == kept).unwrap_or(until.len())
        }
    }

    #[test]
    fn a_history_follows_the_rules_of_etcd_however_its_changes_were_added() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut in_place = 0;
        for _ in 0..200 {
            let mut revision = r(rng.i64(1..4));
            let mut plain = Plain(vec![(revision, false)]);
            let mut index = created(revision.main);
            for _ in 0..30 {
                revision = match rng.u8(..4) {
                    0 => Revision { sub: revision.sub + 1, ..revision },
                    _ => r(revision.main + rng.i64(1..4)),
                };
                let tombstone = index.is_alive() && rng.bool();
                plain.0.push((revision, tombstone));
                if index.append(revision, tombstone) {
                    in_place += 1;
                } else {
                    index.push(revision, tombstone);
                }
                assert!(index.changes().eq(plain.0.iter().copied()));
                let newest = index
                    .newest_put()
                    .map(|key_version| (key_version.created, key_version.version));
                let found = index.get(i64::MAX).map(|found| (found.created, found.version));
                assert_eq!(newest, found, "{:?}", plain.0);
            }
            let end = revision.main + 1;
            for at in 0..=end {
                assert_eq!(seen(&index, at), plain.seen(at), "at {at} of {:?}", plain.0);
                let kept = plain.kept(at);
                assert_eq!(index.kept(at), kept.map(|(revision, _)| revision), "at {at}");
                let hashed = kept.filter(|(_, tombstone)| !tombstone);
                assert_eq!(index.kept_for_hash(at), hashed.map(|(revision, _)| revision));
                assert_eq!(index.superseded(at), plain.superseded(at), "at {at}");
                let mut rest = index.clone();
                rest.compact(at, rng.usize(1..40), &mut |_, _| {});
                for later in at..=end {
                    assert_eq!(seen(&rest, later), plain.seen(later), "{later} after {at}");
                }
            }
        }
        assert!(in_place > 4000, "{in_place} of 6000");
    }

    #[test]
    fn what_is_added_in_place_is_not_in_a_clone_and_can_be_withdrawn() {
        let mut index = created(2);
        index.put(r(3));
        index.put(r(4));
        let clone = index.clone();
        assert!(index.append(r(5), true) && index.append(r(6), false));
        assert_eq!(seen(&index, 4), Some((4, 2, 3)));
        assert_eq!(seen(&index, i64::MAX), Some((6, 6, 1)));
        for _ in 0..2 {
            index.withdraw(4);
            assert_eq!(seen(&index, i64::MAX), Some((4, 2, 3)));
        }
        assert!(index.append(r(5), false));
        assert_eq!(seen(&index, i64::MAX), Some((5, 2, 4)));
        assert_eq!(seen(&clone, i64::MAX), Some((4, 2, 3)));
    }

    #[test]
    fn a_dead_key_goes_once_its_tombstone_is_before_the_compaction() {
        let mut index = created(2);
        index.tombstone(r(3));
        assert_eq!(index.kept_for_hash(3), None);
        assert_eq!(compacted(&mut index, 3), (vec![(2, false)], true));
        assert_eq!(index.superseded(4), 1);
        assert_eq!(compacted(&mut index, 4), (vec![(3, true)], false));
        let mut restored = KeyIndex::restored_tombstone(r(3));
        assert_eq!(compacted(&mut restored, 4), (vec![(3, true)], false));
    }

    #[test]
    fn long_histories_answer_as_a_plain_list_does() {
        let mut index = created(2);
        let mut versions = vec![index.clone()];
        for main in 3..2000 {
            index.put(r(main));
            versions.push(index.clone());
        }
        for at in [2, 3, 31, 32, 33, 34, 500, 1998, 1999, 5000] {
            let expected = at.min(1999);
            assert_eq!(seen(&index, at), Some((expected, 2, expected - 1)));
        }
        assert_eq!(seen(&versions[500], 9999), Some((502, 2, 501)), "an old version is untouched");
        let (dropped, left) = compacted(&mut index, 1500);
        assert!(left && dropped.len() == 1498);
        assert_eq!(seen(&index, 1999), Some((1999, 2, 1998)));
        assert_eq!(seen(&index, 1499), None);
        index.put(r(2000));
        assert_eq!(seen(&index, 2000), Some((2000, 2, 1999)));
    }
}
