//! Model tests that compare the index with a map of histories.

use std::collections::BTreeMap;

use super::node::{Branch, CHILDREN};
use super::*;
use crate::lease::LeaseTable;
use crate::mvcc::Store;
use crate::mvcc::saved_index::{Encoder, Mark, SavedIndex};

/// The reference model.
#[derive(Clone, Default)]
struct Model(BTreeMap<Vec<u8>, KeyIndex>);

impl Model {
    fn put(&mut self, key: &[u8], revision: Revision) {
        match self.0.get_mut(key) {
            Some(history) => history.put(revision),
            None => drop(self.0.insert(key.into(), SingleRevision::created(revision).into())),
        }
    }

    fn compact(&mut self, key: &[u8], at: i64, limit: usize) -> Vec<(Revision, bool)> {
        let mut dropped = Vec::new();
        let Some(history) = self.0.get_mut(key) else { return dropped };
        if !history.compact(at, limit, &mut |revision, tomb| dropped.push((revision, tomb))) {
            self.0.remove(key);
        }
        dropped
    }

    /// Returns each key within the bounds, with the results of querying its history at `at`.
    fn seen(&self, from: Bound<&[u8]>, to: Option<&[u8]>, at: i64) -> Vec<(Vec<u8>, Seen)> {
        let within = |key: &[u8]| {
            to.is_none_or(|to| key < to)
                && match from {
                    Bound::Included(from) => key >= from,
                    Bound::Excluded(from) => key > from,
                    Bound::Unbounded => true,
                }
        };
        let within = self.0.iter().filter(|(key, _)| within(key));
        within.map(|(key, history)| (key.clone(), Seen::of(History::Long(history), at))).collect()
    }
}

/// The results of all queries on a history at one revision.
#[derive(Clone, PartialEq, Debug)]
struct Seen {
    found: Option<KeyRevision>,
    kept: [Option<Revision>; 2],
    superseded: usize,
}

impl Seen {
    fn of(history: History<'_>, at: i64) -> Self {
        Seen {
            found: history.get(at),
            kept: [history.kept(at), history.kept_for_hash(at)],
            superseded: history.superseded(at),
        }
    }
}

/// The result that `Index::put` should return for a key whose previous change is the argument.
fn key_version(KeyRevision { created, version, .. }: KeyRevision) -> KeyVersion {
    KeyVersion { created, version }
}

/// Keys with common prefixes and very different lengths.
fn key(rng: &mut fastrand::Rng, keys: usize) -> Vec<u8> {
    let n = rng.usize(..keys);
    match n % 7 {
        0 => format!("/registry/pods/default/{n:06}").into(),
        1 => format!("/registry/leases/{n}").into(),
        2 => n.to_be_bytes().into(),
        3 if n.is_multiple_of(5) => [&[b'k'; 1000][..], &n.to_le_bytes()].concat(),
        4 => vec![b'a'; n % 300],
        _ => format!("{n}").into(),
    }
}

/// Checks counts and visits, with and without a work limit.
fn check_scans(
    index: &Index,
    from: Bound<&[u8]>,
    to: Option<&[u8]>,
    at: i64,
    expected: &[(Vec<u8>, KeyRevision)],
) {
    for max in [0, 7, 100, usize::MAX] {
        let total = |slice: &mut dyn FnMut(Bound<&[u8]>) -> Scan| {
            let (mut scan, mut live) = (slice(from), 0);
            loop {
                assert!(scan.examined <= max.max(1), "{} examined of {max}", scan.examined);
                live += scan.live;
                let Some(resume) = scan.resume else { return live };
                scan = slice(Bound::Included(&resume[..]));
                assert!(scan.resume.as_ref().is_none_or(|next| *next > resume), "no progress");
            }
        };
        let counted = total(&mut |from| index.count_live(from, to, at, max));
        let mut rest = expected.iter().map(|(key, found)| (&key[..], *found));
        let visited = total(&mut |from| {
            index.visit_live(from, to, at, max, |key, found| {
                assert_eq!(Some((key, found)), rest.next(), "at {at} in slices of {max}");
                true
            })
        });
        assert_eq!([counted, visited], [expected.len(); 2], "at {at} in slices of {max}");
    }
}

fn compare(index: &Index, model: &Model, rng: &mut fastrand::Rng, keys: usize, now: i64) {
    check_tree(index);
    let (a, b, at) = (key(rng, keys), key(rng, keys), rng.i64(0..=now));
    let from = match rng.u8(..3) {
        0 => Bound::Unbounded,
        1 => Bound::Included(&a[..]),
        _ => Bound::Excluded(&a[..]),
    };
    let to = rng.bool().then_some(&b[..]);
    let mut seen = Vec::new();
    index.visit(from, to, |key, history| {
        seen.push((key.to_vec(), Seen::of(history, at)));
        true
    });
    assert_eq!(seen, model.seen(from, to, at), "{from:?} to {to:?} at {at}");
    for at in [at, now] {
        let seen = model.seen(from, to, at);
        let exist = seen.into_iter().filter_map(|(key, seen)| Some((key, seen.found?)));
        check_scans(index, from, to, at, &exist.collect::<Vec<_>>());
    }
    let found = index.get(&a).map(|history| Seen::of(history, at));
    assert_eq!(found, model.0.get(&a).map(|history| Seen::of(History::Long(history), at)));
    assert_eq!(index.len(), model.0.len());
    assert_eq!(index.live(), model.0.values().filter(|history| history.is_alive()).count());
    let revisions: usize = model.0.values().map(|history| history.changes().count()).sum();
    assert_eq!(index.revisions(), revisions);
}

#[test]
fn an_index_answers_as_a_map_of_histories_does() {
    needs::require!(Slow);
    for (seed, keys) in [(1, 5), (2, 100), (3, 3000), (4, 3000)] {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (mut index, mut model) = (Index::default(), Model::default());
        let mut readers = Vec::new();
        let mut now = 1;
        for step in 0..12_000 {
            let key = key(&mut rng, keys);
            // Alternate between phases of growth and shrinkage.
            let puts = if step / 3000 % 2 == 0 { 70 } else { 20 };
            if rng.u32(..100) < puts {
                now += 1;
                let before = model.0.get(&key).and_then(|history| history.get(i64::MAX));
                assert_eq!(index.put(&key, Revision::main(now)), before.map(key_version));
                model.put(&key, Revision::main(now));
            } else if rng.bool() && model.0.get(&key).is_some_and(KeyIndex::is_alive) {
                now += 1;
                index.tombstone(&key, Revision::main(now));
                model.0.get_mut(&key).unwrap().tombstone(Revision::main(now));
            } else {
                let (at, limit) = (rng.i64(now / 2..=now), rng.usize(1..4));
                let mut dropped = Vec::new();
                index
                    .compact(&key, at, limit, &mut |revision, tomb| dropped.push((revision, tomb)));
                assert_eq!(dropped, model.compact(&key, at, limit));
            }
            if step % 500 == 0 {
                readers.push((index.clone(), model.clone(), now));
                compare(&index, &model, &mut rng, keys, now);
            }
        }
        for (index, model, now) in &readers {
            compare(index, model, &mut rng, keys, *now);
        }
        // Delete and compact all keys, one at a time.
        for (key, history) in std::mem::take(&mut model.0) {
            if history.is_alive() {
                now += 1;
                index.tombstone(&key, Revision::main(now));
            }
            index.compact(&key, now + 1, usize::MAX, &mut |_, _| {});
            assert!(index.get(&key).is_none());
        }
        assert!(index.is_empty());
        compare(&index, &model, &mut rng, keys, now);
    }
}

/// Ascending inserts leave branches full. So when the smallest keys are removed, the first branch
/// is dropped rather than merged, and the second branch becomes the first. That branch must then
/// accept keys smaller than any it has held.
#[test]
fn keys_are_found_that_are_lower_than_all_that_are_left() {
    needs::require!(Slow);
    let key = |family: &str, n: i64| format!("{family}/{n:05}").into_bytes();
    for gone in (1600..3200).step_by(200) {
        let mut index = Index::default();
        for n in 0..5000 {
            index.put(&key("m", n), Revision::main(n));
        }
        for n in 0..gone {
            index.tombstone(&key("m", n), Revision::main(5000 + n));
            index.compact(&key("m", n), 10_000, usize::MAX, &mut |_, _| {});
        }
        for n in 0..1000 {
            assert_eq!(index.put(&key("a", n), Revision::main(10_000 + n)), None);
        }
        let left = (0..1000).map(|n| key("a", n)).chain((gone..5000).map(|n| key("m", n)));
        let left: Vec<_> = left.collect();
        let lost: Vec<_> = left.iter().filter(|key| index.get(key).is_none()).collect();
        assert!(lost.is_empty(), "{} keys are lost after {gone} were deleted", lost.len());
        let mut visited = Vec::new();
        index.visit(Bound::Unbounded, None, |key, _| {
            visited.push(key.to_vec());
            true
        });
        assert!(visited == left, "{} keys are visited after {gone} were deleted", visited.len());
    }
}

/// Checks the invariants of `node.rs` and `leaf.rs` for a node whose keys are all in `from..to`.
/// Returns its height.
fn check_node(node: &Node, from: &[u8], to: Option<&[u8]>) -> usize {
    let is_below_end = |key: &[u8]| to.is_none_or(|to| key < to);
    match node {
        Node::Leaf(leaf) => {
            assert!(leaf.len() > 0, "an empty leaf stays");
            // Cloning merges the deltas.
            let leaf = &leaf.clone();
            let sound = Leaf::checked(leaf.block().bytes(), leaf.histories().to_vec());
            check_summary(node, sound.expect("keys in order, and one for each history").summary());
            let parts = leaf.block().parts();
            let (first, last) = (parts.key(0), parts.key(parts.len() - 1));
            assert!(&first[..] >= from && is_below_end(&last), "a key is in the wrong leaf");
            0
        }
        Node::Branch(branch) => {
            let parts = branch.firsts.parts();
            let firsts: Vec<Vec<u8>> = (0..parts.len()).map(|at| parts.key(at)).collect();
            assert!(branch.children.len() <= CHILDREN, "a branch is not cut");
            assert_eq!(firsts.len() + 1, branch.children.len(), "all children but one have a key");
            assert!(firsts.is_sorted_by(|a, b| a < b), "the children are in disorder");
            let is_within = |key: &Vec<u8>| &key[..] > from && is_below_end(key);
            assert!(firsts.iter().all(is_within), "a child is in the wrong branch");
            let mut heights = branch.children.iter().enumerate().map(|(at, child)| {
                let from = at.checked_sub(1).map_or(from, |before| &firsts[before][..]);
                check_node(child, from, firsts.get(at).map(|first| &first[..]).or(to))
            });
            let height = heights.next().expect("there is one child more than keys");
            assert!(heights.all(|other| other == height), "the leaves are not equally deep");
            check_summary(
                node,
                Node::Branch(Branch::new(branch.firsts.clone(), branch.children.clone())).summary(),
            );
            height + 1
        }
    }
}

fn check_summary(node: &Node, recomputed: Summary) {
    assert_eq!(node.summary().live, recomputed.live);
    assert!(node.summary().stable_since >= recomputed.stable_since, "a change is not noted");
}

/// Checks the whole tree.
fn check_tree(index: &Index) {
    if let Node::Branch(root) = &*index.root {
        assert!(root.children.len() > 1, "the tree is higher than it needs to be");
    }
    if !index.is_empty() {
        check_node(&index.root, &[], None);
    }
}

/// Maps numbers to keys, preserving order. Neighbours share a long prefix, and some keys are a
/// prefix of the next. Many are so long that few fit in a leaf, so a few hundred keys make a tree
/// of several levels.
fn ordered_key(n: i64) -> Vec<u8> {
    let (family, place) = (n / 200, n % 200);
    let mut key = format!("{family:04}").into_bytes();
    key.resize(key.len() + [0, 9, 300, 900][family as usize % 4], b'x');
    key.extend(format!("{:02}", place / 4).bytes());
    key.resize(key.len() + [0, 1, 700, 1500][place as usize % 4], b'/');
    key
}

/// The number of the first key that a test inserts. It leaves room for keys on both sides.
const MIDDLE: i64 = 1_000_000;

/// Where a run of consecutive keys lies among all keys.
#[derive(Clone, Copy)]
enum Place {
    Lowest,
    Between,
    Highest,
}

/// An index, and a plain map with the same keys as its model. The map holds the changes of each
/// key, with version 0 for a tombstone.
#[derive(Clone, Default)]
struct Twins {
    index: Index,
    plain: BTreeMap<i64, Vec<KeyRevision>>,
    now: i64,
}

impl Twins {
    fn put(&mut self, n: i64) {
        self.now += 1;
        let modified = Revision::main(self.now);
        let changes = self.plain.entry(n).or_default();
        let before = changes.last().copied().filter(|before| before.version > 0);
        let (created, version) = before.map_or((self.now, 1), |b| (b.created, b.version + 1));
        changes.push(KeyRevision { modified, created, version });
        let previous = self.index.put(&ordered_key(n), modified);
        assert_eq!(previous, before.map(key_version), "before the put of {n}");
    }

    /// Deletes a key, if it is alive.
    fn delete(&mut self, n: i64) {
        let changes = self.plain.get_mut(&n).expect("a key of the map");
        if changes.last().is_some_and(|newest| newest.version > 0) {
            self.now += 1;
            let modified = Revision::main(self.now);
            changes.push(KeyRevision { modified, created: 0, version: 0 });
            self.index.tombstone(&ordered_key(n), modified);
        }
    }

    /// Deletes the live keys `from <= n <= last` in a single revision.
    fn delete_range(&mut self, from: i64, last: i64) {
        self.now += 1;
        let mut modified = Revision { main: self.now, sub: 3 };
        self.index.tombstone_range(&ordered_key(from), Some(&ordered_key(last + 1)), modified);
        for (n, changes) in self.plain.range_mut(from..=last) {
            if changes.last().is_some_and(|newest| newest.version > 0) {
                changes.push(KeyRevision { modified, created: 0, version: 0 });
                assert_eq!(
                    self.index.get(&ordered_key(*n)).unwrap().kept(self.now),
                    Some(modified)
                );
                modified.sub += 1;
            }
        }
    }

    /// Compacts a key, `limit` changes at a time.
    fn compact(&mut self, n: i64, at: i64, limit: usize) {
        let changes = self.plain.get_mut(&n).expect("a key of the map");
        let until = changes.partition_point(|change| change.modified.main <= at);
        // The newest change up to `at` is kept, unless it is a tombstone before `at`.
        let is_gone = |newest: &KeyRevision| newest.version == 0 && newest.modified.main < at;
        let stays = changes[..until].last().is_some_and(|newest| !is_gone(newest));
        let superseded = until - usize::from(stays);
        changes.drain(..superseded);
        if changes.is_empty() {
            self.plain.remove(&n);
        }
        let (key, mut dropped) = (ordered_key(n), 0);
        while self.index.get(&key).is_some_and(|history| history.superseded(at) > 0) {
            self.index.compact(&key, at, limit, &mut |_, _| dropped += 1);
        }
        assert_eq!(dropped, superseded, "dropped of {n} at {at}");
    }

    /// Puts a run of keys, and returns their numbers. With `Place::Between`, some may already
    /// exist.
    fn put_run(&mut self, place: Place, rng: &mut fastrand::Rng) -> Vec<i64> {
        let (count, stride) = (rng.i64(1..1000), rng.i64(1..4));
        let ends = self.plain.keys().next().zip(self.plain.keys().next_back());
        let (lowest, highest) = ends.map_or((MIDDLE, MIDDLE), |(a, b)| (*a, *b));
        let start = match place {
            Place::Lowest => lowest - count * stride,
            Place::Between => rng.i64(lowest..=highest),
            Place::Highest => highest + 1,
        };
        let mut run: Vec<i64> = (0..count).map(|at| start + at * stride).collect();
        match rng.u8(..3) {
            0 => {}
            1 => run.reverse(),
            _ => rng.shuffle(&mut run),
        }
        run.iter().for_each(|n| self.put(*n));
        run
    }

    /// Deletes a run of keys, and either compacts each at once or leaves them to a later
    /// compaction.
    fn delete_run(&mut self, place: Place, rng: &mut fastrand::Rng) {
        let count = rng.usize(..=self.plain.len());
        let others = self.plain.len() - count;
        let start = match place {
            Place::Lowest => 0,
            Place::Between => rng.usize(..=others),
            Place::Highest => others,
        };
        let run: Vec<i64> = self.plain.keys().copied().skip(start).take(count).collect();
        if let [from, .., last] = run[..]
            && rng.bool()
        {
            self.delete_range(from, last);
        }
        let at_once = rng.bool();
        for n in run {
            self.delete(n);
            if at_once {
                self.now += 1;
                self.compact(n, self.now, usize::MAX);
            }
        }
    }

    /// Makes changes and rolls them back, like a transaction that fails halfway.
    fn undo_run(&mut self, place: Place, rng: &mut fastrand::Rng) {
        let before = self.clone();
        let run = self.put_run(place, rng);
        run.iter().step_by(2).for_each(|n| self.delete(*n));
        self.delete_range(run[0], run[0] + 100);
        *self = before;
        run.iter().for_each(|n| self.index.withdraw(&ordered_key(*n), self.now));
    }

    /// Saves the index, and replaces it with the reloaded copy.
    fn restart(&mut self) {
        let mut store = Store::default();
        (store.now.index, store.now.revision) = (self.index.clone(), self.now);
        let pieces = Encoder::new(Mark { id: 1, applied: 1 }, &store.now, &LeaseTable::new(1));
        let file = pieces.collect::<Vec<_>>().concat();
        self.index = SavedIndex::read(&mut &file[..]).expect("a sound file").index;
    }

    fn step(&mut self, rng: &mut fastrand::Rng) {
        let place = [Place::Lowest, Place::Between, Place::Highest][rng.usize(..3)];
        if rng.u8(..3) > 0 {
            self.delete_run(place, rng);
        }
        if rng.u8(..3) > 0 {
            self.put_run(place, rng);
        }
        match rng.u8(..6) {
            0 => self.restart(),
            1 => self.undo_run(place, rng),
            2 | 3 => {
                let (at, limit) = (rng.i64(self.now / 2..=self.now), rng.usize(1..4));
                let all: Vec<i64> = self.plain.keys().copied().collect();
                all.into_iter().for_each(|n| self.compact(n, at, limit));
            }
            _ => {}
        }
    }

    /// Checks the tree's invariants, and compares the results of all kinds of read with the map.
    fn check(&self, rng: &mut fastrand::Rng) {
        check_tree(&self.index);
        let at = if rng.bool() { self.now } else { rng.i64(0..=self.now) };
        let mut rest = self.plain.iter();
        self.index.visit(Bound::Unbounded, None, |key, history| {
            let (n, changes) = rest.next().expect("no key comes after the last");
            assert!(key == ordered_key(*n), "another key is visited instead of {n}");
            let newest = changes.iter().rfind(|change| change.modified.main <= at);
            let seen = newest.copied().filter(|change| change.version > 0);
            assert_eq!(history.get(at), seen, "{n} at {at}");
            assert!(self.index.get(key).is_some(), "{n} is not found");
            true
        });
        assert_eq!(rest.next(), None, "the last keys are not visited");
        let live =
            |changes: &&Vec<KeyRevision>| changes.last().is_some_and(|last| last.version > 0);
        assert_eq!(self.index.len(), self.plain.len());
        assert_eq!(self.index.live(), self.plain.values().filter(live).count());
        assert_eq!(self.index.revisions(), self.plain.values().map(Vec::len).sum::<usize>());
        let from = MIDDLE + rng.i64(-2000..2000);
        let to = from + rng.i64(1..2000);
        let (first, end, mut visited) = (ordered_key(from), ordered_key(to), 0);
        self.index.visit(Bound::Included(&first[..]), Some(&end[..]), |_, _| {
            visited += 1;
            true
        });
        assert_eq!(visited, self.plain.range(from..to).count(), "{from} to {to}");
        for at in [at, self.now - rng.i64(0..50)] {
            let exist = self.plain.range(from..to).filter_map(|(n, changes)| {
                let newest = changes.iter().rfind(|change| change.modified.main <= at)?;
                (newest.version > 0).then(|| (ordered_key(*n), *newest))
            });
            check_scans(
                &self.index,
                Bound::Included(&first[..]),
                Some(&end[..]),
                at,
                &exist.collect::<Vec<_>>(),
            );
        }
    }
}

/// Clients create and delete runs of consecutive keys, such as a prefix, one day's keys, or a
/// queue. Entire branches then fill up and disappear, at either end of the tree or inside it, which
/// never happens with random keys. Set `INDEX_SEEDS` to try more seeds.
#[test]
fn runs_of_keys_come_and_go_anywhere() {
    needs::require!(Slow);
    let seeds = std::env::var("INDEX_SEEDS");
    let seeds = seeds.map_or(2, |seeds| seeds.parse().expect("INDEX_SEEDS is a number"));
    for seed in 0..seeds {
        println!("seed {seed}");
        let mut rng = fastrand::Rng::with_seed(seed);
        let (mut twins, mut readers) = (Twins::default(), Vec::new());
        for _ in 0..40 {
            twins.step(&mut rng);
            twins.check(&mut rng);
            readers.push(twins.clone());
            if readers.len() > 3 {
                readers.swap_remove(rng.usize(..readers.len())).check(&mut rng);
            }
        }
    }
}

/// Models a lock that is acquired repeatedly. If each change copied the history, this would take
/// minutes.
#[test]
fn a_key_that_was_often_deleted_changes_as_fast_as_any_other() {
    let mut index = Index::default();
    for main in 0..200_000 {
        let _reader = index.clone();
        if main % 2 == 0 {
            index.put(b"lock", Revision::main(main));
        } else {
            index.tombstone(b"lock", Revision::main(main));
        }
    }
    assert_eq!((index.len(), index.live(), index.revisions()), (1, 0, 200_000));
    let mut dropped = 0;
    while !index.is_empty() {
        let _reader = index.clone();
        index.compact(b"lock", 200_000, 64, &mut |_, _| dropped += 1);
    }
    assert_eq!(dropped, 200_000);
}

#[test]
fn counts_and_pages_examine_few_of_many_keys_with_history() {
    needs::require!(Slow);
    const KEYS: usize = 100_000;
    /// The work allowed for the two ends of the range: two leaves, and the siblings along their
    /// paths from the root.
    const EDGES: usize = 200;
    let key = |n: usize| format!("/registry/pods/{n:06}").into_bytes();
    let put_all = |index: &mut Index, main| {
        for n in 0..KEYS {
            index.put(&key(n), Revision { main, sub: n as i64 });
        }
    };
    let (from, to) = (key(10), key(KEYS - 10));
    let (from, to) = (Bound::Included(&from[..]), Some(&to[..]));
    let check = |index: &Index, at, live, examined_max| {
        let scan = index.count_live(from, to, at, usize::MAX);
        assert_eq!(scan.live, live, "at {at}");
        assert!(scan.examined <= examined_max, "{} examined at {at}", scan.examined);
    };
    let mut index = Index::default();
    (1..=3).for_each(|main| put_all(&mut index, main));
    // Overwrites add no work to a count, however old its revision.
    (1..=3).for_each(|at| check(&index, at, KEYS - 20, EDGES));

    for n in 1..=10 {
        index.tombstone(&key(n * 9000), Revision { main: 4, sub: n as i64 });
    }
    let mut restarted = Twins { index: index.clone(), now: 4, ..Twins::default() };
    restarted.restart();
    (0..KEYS).for_each(|n| index.compact(&key(n), 2, usize::MAX, &mut |_, _| {}));
    for index in [&index, &restarted.index] {
        check(index, 4, KEYS - 30, EDGES);
        check(index, 2, KEYS - 20, EDGES + 10 * EDGES / 2);
    }

    index.tombstone_range(&key(100), Some(&key(KEYS - 100)), Revision::main(5));
    check(&index, 5, 180, EDGES);
    let page = index.visit_live(from, to, 5, usize::MAX, |_, _| true);
    assert_eq!(page.live, 180);
    assert!(page.examined <= 180 + EDGES, "{} examined", page.examined);
}

#[test]
fn overwrites_share_a_copy_of_their_leaf() {
    let mut index = Index::default();
    for n in 0..20 {
        index.put(&[n], Revision::main(1));
    }
    let mut copies = 0;
    for n in 0..20 {
        let (before, revision) = (index.clone(), Revision::main(2 + i64::from(n)));
        assert_eq!(index.put(&[n], revision), Some(KeyVersion { created: 1, version: 1 }));
        copies += usize::from(!Arc::ptr_eq(&index.root, &before.root));
    }
    assert_eq!(copies, 20 / (leaf_deltas::DELTAS_MAX + 1));
}

#[test]
fn restored_puts_to_keys_that_exist_share_a_copy_of_their_leaf() {
    let mut index = Index::default();
    for n in 0..20 {
        index.put(&[n], Revision::main(1));
    }
    let mut copies = 0;
    for n in 0..20 {
        let before = index.clone();
        // Every second put skips a version.
        let key_version = KeyVersion { created: 1, version: 2 + i64::from(n % 2) };
        assert_eq!(index.restore(&[n], Revision::main(2), Some(key_version)), Ok(n % 2 == 0));
        copies += usize::from(!Arc::ptr_eq(&index.root, &before.root));
    }
    assert_eq!(copies, 20 / (leaf_deltas::DELTAS_MAX + 1));
    assert_eq!((index.len(), index.live(), index.revisions()), (20, 20, 40));
}

#[test]
fn what_an_engine_holds_makes_the_same_index() {
    let mut index = Index::default();
    let key_version = |created, version| Some(KeyVersion { created, version });
    // Compactions have dropped the changes before 5.
    assert_eq!(index.restore(b"a", Revision::main(5), key_version(2, 4)), Ok(false));
    assert_eq!(index.restore(b"a", Revision::main(7), key_version(2, 5)), Ok(true));
    assert_eq!(index.restore(b"b", Revision::main(6), None), Ok(false));
    assert_eq!(index.restore(b"b", Revision::main(8), None), Err(DoubleTombstone));
    assert_eq!(index.restore(b"b", Revision::main(8), key_version(8, 1)), Ok(true));
    assert_eq!(index.restore(b"b", Revision::main(9), key_version(8, 3)), Ok(false));
    assert_eq!(index.restore(b"c", Revision::main(10), key_version(10, 1)), Ok(true));
    assert_eq!(index.restore(b"c", Revision::main(11), None), Ok(true));
    assert_eq!((index.len(), index.live()), (3, 2));
    // The rejected tombstone is not counted.
    assert_eq!((index.revisions(), index.changes()), (7, 7));
    let found = index.get(b"a").and_then(|history| history.get(7));
    assert_eq!(found, Some(KeyRevision { modified: Revision::main(7), created: 2, version: 5 }));
}
