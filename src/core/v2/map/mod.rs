//! An ordered map by paths whose clones share their pages: a B+ tree that copies a page before it changes it.
//!
//! A request spends most of its time here waiting for memory. So a search reads little of each page (`keys.rs`), and
//! [`Map::get_all`] lets the searches of several requests wait together.
//!
//! **Invariants**: all leaves are equally deep. No page is empty, but for a root that is a leaf. In a branch, each key is
//! at most the least key of its child, and above all keys before this child. A child that is a branch begins with the same
//! key, and the root with the least of all paths.

mod keys;

use std::hint::black_box;

use smallvec::SmallVec;
// Without weak references, a plain read tells that a page has a single owner.
use triomphe::Arc;

use self::keys::Keys;
use super::path::Path;

/// The entries that a page has room for. A write may copy a page on each level.
const ROOM: usize = 16;
/// A page that falls below so many entries takes those of its neighbour.
const FEW: usize = ROOM / 4;

/// A value that counts its owners.
pub(super) trait Counted: Clone {
    /// Reads the counter that a clone would raise.
    fn owners(&self) -> usize;
}

/// Entries in the order of their keys.
struct Page<T> {
    keys: Keys,
    items: SmallVec<[T; ROOM]>,
}

enum Child<V> {
    Leaf(Arc<Page<V>>),
    Branch(Arc<Page<Child<V>>>),
}

impl<T> Default for Page<T> {
    fn default() -> Self {
        Page { keys: Keys::default(), items: SmallVec::new() }
    }
}

impl<T: Counted> Clone for Page<T> {
    fn clone(&self) -> Self {
        // The counters lie scattered in memory. The processor waits here for all of them together.
        black_box(self.items.iter().map(T::owners).fold(0, usize::wrapping_add));
        Page { keys: self.keys.clone(), items: self.items.clone() }
    }
}

impl<V> Clone for Child<V> {
    fn clone(&self) -> Self {
        match self {
            Child::Leaf(page) => Child::Leaf(page.clone()),
            Child::Branch(page) => Child::Branch(page.clone()),
        }
    }
}

impl<V> Counted for Child<V> {
    fn owners(&self) -> usize {
        match self {
            Child::Leaf(page) => Arc::strong_count(page),
            Child::Branch(page) => Arc::strong_count(page),
        }
    }
}

impl<T> Page<T> {
    /// The item of `key` in a leaf.
    fn get(&self, key: &Path) -> Option<&T> {
        self.keys.search(key).ok().map(|at| &self.items[at])
    }

    /// The place of the child of a branch that has `key`, if any has it.
    fn child_of(&self, key: &Path) -> usize {
        self.keys.search(key).unwrap_or_else(|behind| behind - 1)
    }

    fn last_child(&self) -> usize {
        self.items.len() - 1
    }

    /// Adds an entry. A full page is cut in two first, and the answer is the second part. If the entry goes to the end of a
    /// full page, this keeps `kept` entries.
    fn insert(&mut self, at: usize, key: Path, item: T, kept: usize) -> Option<Self> {
        if self.keys.len() < ROOM {
            self.keys.insert(at, key);
            self.items.insert(at, item);
            return None;
        }
        let cut = if at == ROOM { kept } else { ROOM / 2 };
        let mut second = Page { keys: Keys::default(), items: self.items.drain(cut..).collect() };
        second.keys.change(|keys| self.keys.change(|own| keys.extend(own.drain(cut..))));
        match at >= cut {
            true => second.insert(at - cut, key, item, kept),
            false => self.insert(at, key, item, kept),
        };
        Some(second)
    }

    /// Takes all entries of the next page if they fit, and otherwise shares them evenly. Answers the first key that the
    /// next page has then.
    fn share(&mut self, next: &mut Self) -> Option<Path> {
        let all = self.keys.len() + next.keys.len();
        let own = if all <= ROOM { all } else { all / 2 };
        self.keys.change(|keys| next.keys.change(|behind| move_border(keys, behind, own)));
        move_border(&mut self.items, &mut next.items, own);
        next.keys.first().cloned()
    }
}

/// Moves entries between two neighbours, so that the first has `own` of them.
fn move_border<T>(first: &mut SmallVec<[T; ROOM]>, second: &mut SmallVec<[T; ROOM]>, own: usize) {
    match own.checked_sub(first.len()) {
        Some(more) => first.extend(second.drain(..more)),
        None => second.insert_many(0, first.drain(own..)),
    }
}

impl<V: Counted> Child<V> {
    fn keys(&self) -> &Keys {
        match self {
            Child::Leaf(page) => &page.keys,
            Child::Branch(page) => &page.keys,
        }
    }

    /// Answers the value that `key` had, and the second part of this child if it was cut in two.
    ///
    /// `is_last`: no page is behind this one on its level. Such a page stays full if a key comes to its end. Otherwise keys
    /// that ascend, as those of a snapshot, would leave every page half empty.
    fn insert(&mut self, key: Path, value: V, is_last: bool) -> (Option<V>, Option<Self>) {
        match self {
            Child::Leaf(page) => {
                let page = Arc::make_mut(page);
                match page.keys.search(&key) {
                    Ok(at) => (Some(std::mem::replace(&mut page.items[at], value)), None),
                    Err(at) => {
                        let second =
                            page.insert(at, key, value, if is_last { ROOM } else { ROOM / 2 });
                        (None, second.map(|page| Child::Leaf(Arc::new(page))))
                    }
                }
            }
            Child::Branch(page) => {
                let page = Arc::make_mut(page);
                let mut at = page.child_of(&key);
                if let Some(second) = Child::relief(page, at, &key) {
                    Child::join(page, second);
                    at = page.child_of(&key);
                }
                let ends = is_last && at + 1 == page.items.len();
                let (old, new) = page.items[at].insert(key, value, ends);
                // A branch has two children at least.
                let kept = if is_last { ROOM - 1 } else { ROOM / 2 };
                let second =
                    new.and_then(|new| page.insert(at + 1, new.keys()[0].clone(), new, kept));
                (old, second.map(|page| Child::Branch(Arc::new(page))))
            }
        }
    }

    /// If `key` would cut the leaf at `at` in two, and a neighbour has room: the place of the second of both. With cuts
    /// alone, keys that come evenly would leave all leaves half empty at the same time.
    fn relief(branch: &Page<Self>, at: usize, key: &Path) -> Option<usize> {
        let Child::Leaf(leaf) = &branch.items[at] else { return None };
        if leaf.keys.len() < ROOM || leaf.get(key).is_some() {
            return None;
        }
        let has_room = |child: &Self| child.keys().len() <= ROOM - FEW;
        if branch.items.get(at + 1).is_some_and(has_room) {
            return Some(at + 1);
        }
        branch.items[..at].last().is_some_and(has_room).then_some(at)
    }

    fn remove(&mut self, key: &Path) -> Option<V> {
        match self {
            Child::Leaf(page) => {
                let at = page.keys.search(key).ok()?;
                let page = Arc::make_mut(page);
                page.keys.remove(at);
                Some(page.items.remove(at))
            }
            Child::Branch(page) => {
                let page = Arc::make_mut(page);
                let at = page.child_of(key);
                let old = page.items[at].remove(key)?;
                if page.items[at].keys().len() < FEW {
                    Child::join(page, at.max(1));
                }
                Some(old)
            }
        }
    }

    /// Joins the child at `second` with the one before it, or evens them out.
    fn join(branch: &mut Page<Self>, second: usize) {
        let first_key = match &mut branch.items[second - 1..=second] {
            [Child::Leaf(a), Child::Leaf(b)] => Arc::make_mut(a).share(Arc::make_mut(b)),
            [Child::Branch(a), Child::Branch(b)] => Arc::make_mut(a).share(Arc::make_mut(b)),
            _ => unreachable!("all leaves are equally deep"),
        };
        if let Some(key) = first_key {
            branch.keys.change(|keys| keys[second] = key);
        } else {
            branch.keys.remove(second);
            branch.items.remove(second);
        }
    }
}

/// The way from the root to an entry. It spares further searches, until a key is added or removed.
pub(super) struct Way {
    /// The place of the child in each branch.
    children: SmallVec<[u8; 16]>,
    /// The place of the entry in its leaf.
    at: usize,
}

impl Way {
    /// Names the child of one branch after the other.
    fn chooser<T>(&self) -> impl FnMut(&Page<T>) -> usize + use<'_, T> {
        let mut children = self.children.iter();
        move |_| {
            usize::from(*children.next().expect("the map is as deep as when the way was found"))
        }
    }
}

/// Values by their paths. A clone costs the same whatever the size, and changes of either leave the other as it is.
#[derive(Clone)]
pub(super) struct Map<V> {
    root: Child<V>,
    len: usize,
}

impl<V> Default for Map<V> {
    fn default() -> Self {
        Map { root: Child::Leaf(Arc::default()), len: 0 }
    }
}

impl<V: Counted> Map<V> {
    /// The bytes of a leaf, with its counter.
    #[cfg(test)]
    pub const LEAF_BYTES: usize = size_of::<Page<V>>() + size_of::<usize>();

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn get(&self, key: &Path) -> Option<&V> {
        self.leaf_by(|branch| branch.child_of(key)).get(key)
    }

    /// The value of `key`, and the way to it.
    pub fn find(&self, key: &Path) -> Option<(&V, Way)> {
        let mut children = SmallVec::new();
        let leaf = self.leaf_by(|branch| {
            let at = branch.child_of(key);
            children.push(at as u8);
            at
        });
        let at = leaf.keys.search(key).ok()?;
        Some((&leaf.items[at], Way { children, at }))
    }

    /// The value at the end of a way, and all values of its leaf. A change of one clones all of these.
    pub fn among(&self, way: &Way) -> (&V, &[V]) {
        let leaf = self.leaf_by(way.chooser());
        (&leaf.items[way.at], &leaf.items)
    }

    /// The value at the end of a way, which no clone shares.
    pub fn own(&mut self, way: &Way) -> &mut V {
        &mut self.own_leaf_by(way.chooser()).items[way.at]
    }

    /// The leaf below the children that `choose` names, from the root down.
    fn leaf_by(&self, mut choose: impl FnMut(&Page<Child<V>>) -> usize) -> &Page<V> {
        let mut child = &self.root;
        loop {
            match child {
                Child::Leaf(page) => return page,
                Child::Branch(page) => child = &page.items[choose(page)],
            }
        }
    }

    /// The same leaf, which no clone shares.
    fn own_leaf_by(&mut self, mut choose: impl FnMut(&Page<Child<V>>) -> usize) -> &mut Page<V> {
        let mut child = &mut self.root;
        loop {
            match child {
                Child::Leaf(page) => return Arc::make_mut(page),
                Child::Branch(page) => {
                    let at = choose(page);
                    child = &mut Arc::make_mut(page).items[at];
                }
            }
        }
    }

    /// The value of each key. All searches go down a level together.
    pub fn get_all(&self, keys: &[Path]) -> Vec<Option<&V>> {
        let mut children = vec![&self.root; keys.len()];
        let mut values = Vec::with_capacity(keys.len());
        while values.len() < keys.len() {
            children.iter().for_each(|child| child.keys().fetch());
            for (child, key) in children.iter_mut().zip(keys) {
                match *child {
                    Child::Leaf(page) => values.push(page.get(key)),
                    Child::Branch(page) => *child = &page.items[page.child_of(key)],
                }
            }
        }
        values
    }

    /// The greatest key.
    pub fn last(&self) -> Option<&Path> {
        self.leaf_by(Page::last_child).keys.last()
    }

    /// Answers the value that `key` had.
    pub fn insert(&mut self, key: Path, value: V) -> Option<V> {
        // The keys of a snapshot ascend, and need no search.
        if self.last().is_some_and(|last| *last < key)
            && let leaf = self.own_leaf_by(Page::last_child)
            && leaf.keys.len() < ROOM
        {
            leaf.insert(leaf.keys.len(), key, value, ROOM);
            self.len += 1;
            return None;
        }
        let (old, second) = self.root.insert(key, value, true);
        if let Some(second) = second {
            let mut keys = Keys::default();
            keys.change(|keys| keys.extend([Path::from_parts(&[]), second.keys()[0].clone()]));
            let items = [self.root.clone(), second].into_iter().collect();
            self.root = Child::Branch(Arc::new(Page { keys, items }));
        }
        self.len += usize::from(old.is_none());
        old
    }

    /// Answers the value that `key` had.
    pub fn remove(&mut self, key: &Path) -> Option<V> {
        let old = self.root.remove(key)?;
        if let Child::Branch(page) = &self.root
            && let [only] = &page.items[..]
        {
            self.root = only.clone();
        }
        self.len -= 1;
        Some(old)
    }

    /// The entries from the key `first` on, in order.
    pub fn from(&self, first: &Path) -> Entries<'_, V> {
        let (mut child, mut above) = (&self.root, SmallVec::new());
        loop {
            match child {
                Child::Leaf(leaf) => {
                    let (Ok(at) | Err(at)) = leaf.keys.search(first);
                    return Entries { above, leaf, at };
                }
                Child::Branch(page) => {
                    let at = page.child_of(first);
                    above.push(page.items[at + 1..].iter());
                    child = &page.items[at];
                }
            }
        }
    }

    /// Whether nothing was changed in either since one was cloned from the other.
    #[cfg(test)]
    pub fn is_same(&self, other: &Self) -> bool {
        std::ptr::eq(self.root.keys(), other.root.keys())
    }
}

/// Entries of a [`Map`] in order.
pub(super) struct Entries<'m, V> {
    /// The children that are still to come, for each branch from the root down.
    above: SmallVec<[std::slice::Iter<'m, Child<V>>; 8]>,
    leaf: &'m Page<V>,
    at: usize,
}

impl<'m, V> Iterator for Entries<'m, V> {
    type Item = (&'m Path, &'m V);

    fn next(&mut self) -> Option<Self::Item> {
        while self.at == self.leaf.keys.len() {
            match self.above.last_mut()?.next() {
                Some(Child::Leaf(leaf)) => (self.leaf, self.at) = (leaf, 0),
                Some(Child::Branch(page)) => self.above.push(page.items.iter()),
                None => drop(self.above.pop()),
            }
        }
        self.at += 1;
        Some((&self.leaf.keys[self.at - 1], &self.leaf.items[self.at - 1]))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use fastrand::Rng;

    use super::*;

    impl Counted for u32 {
        fn owners(&self) -> usize {
            1
        }
    }

    /// Paths in the order of their numbers. Some are too long to be in place.
    fn path(number: u32) -> Path {
        Path::new(format!("/{number:06}{}", "x".repeat(number as usize % 3 * 20)))
    }

    /// Checks the invariants. Answers the depth and the number of leaves.
    fn shape(child: &Child<u32>, is_root: bool) -> (usize, usize) {
        let Child::Branch(page) = child else {
            assert!(child.keys().len() <= ROOM && (is_root || !child.keys().is_empty()));
            return (0, 1);
        };
        assert!(page.items.len() >= 2 && !page.items.spilled());
        assert_eq!(page.keys.len(), page.items.len());
        for (at, (key, child)) in page.keys.iter().zip(&page.items).enumerate() {
            match child {
                Child::Leaf(leaf) => assert!(*key <= leaf.keys[0]),
                Child::Branch(branch) => assert_eq!(*key, branch.keys[0]),
            }
            let before = at.checked_sub(1).map(|at| Map { root: page.items[at].clone(), len: 0 });
            assert!(before.is_none_or(|before| before.last() < Some(key)));
        }
        assert!(!is_root || page.keys[0] == Path::new("/"));
        let below: Vec<_> = page.items.iter().map(|child| shape(child, false)).collect();
        assert!(below.iter().all(|(depth, _)| *depth == below[0].0));
        (below[0].0 + 1, below.iter().map(|(_, leaves)| leaves).sum())
    }

    fn compare(map: &Map<u32>, model: &BTreeMap<Path, u32>, probes: &[Path]) {
        shape(&map.root, true);
        assert!(map.from(&Path::new("/")).eq(model));
        assert_eq!((map.len(), map.last()), (model.len(), model.keys().next_back()));
        for (probe, found) in probes.iter().zip(map.get_all(probes)) {
            assert_eq!((found, map.get(probe)), (model.get(probe), model.get(probe)));
            let by_way = map.find(probe).map(|(value, way)| (value, map.among(&way).0));
            assert_eq!(by_way, found.zip(found));
            assert!(map.from(probe).take(40).eq(model.range(probe.clone()..).take(40)));
        }
    }

    #[test]
    fn a_map_and_its_clones_agree_with_a_plain_one() {
        for seed in 0..12 {
            let mut rng = Rng::with_seed(seed);
            let keys = [20, 400, 6000][seed as usize % 3];
            let (mut map, mut model, mut clones) = (Map::default(), BTreeMap::new(), Vec::new());
            for _ in 0..30 {
                // Runs upwards, downwards and all over, which fill and empty whole branches.
                let (first, step) = (rng.u32(..keys), [1, keys - 1, 7919][rng.usize(..3)]);
                let inserts = rng.bool();
                for number in (0..rng.u32(..=keys)).map(|n| (first + n * step) % keys) {
                    let (key, value) = (path(number), rng.u32(..));
                    match inserts {
                        true if let Some((_, way)) = map.find(&key).filter(|_| rng.bool()) => {
                            let old = std::mem::replace(map.own(&way), value);
                            assert_eq!(Some(old), model.insert(key, value));
                        }
                        true => {
                            assert_eq!(map.insert(key.clone(), value), model.insert(key, value))
                        }
                        false => assert_eq!(map.remove(&key), model.remove(&key)),
                    }
                }
                clones.push((map.clone(), model.clone()));
            }
            for key in model.keys() {
                assert!(map.remove(key).is_some(), "seed {seed}");
            }
            clones.push((map, BTreeMap::new()));
            for (map, model) in &clones {
                let probes: Vec<_> = (0..50).map(|_| path(rng.u32(..=keys))).collect();
                compare(map, model, &probes);
            }
        }
    }

    #[test]
    fn keys_that_ascend_fill_their_leaves_and_no_order_wastes_more_than_half() {
        let leaves = |numbers: &mut dyn Iterator<Item = u32>| {
            let mut map = Map::default();
            numbers.for_each(|number| assert!(map.insert(path(number), number).is_none()));
            shape(&map.root, true).1
        };
        assert_eq!(leaves(&mut (0..1600)), 1600 / ROOM);
        assert!(leaves(&mut (0..1600).rev()) <= 1600 / (ROOM / 2));
        assert!(leaves(&mut (0..16).chain((16..1600).rev())) <= 1600 / (ROOM / 2) + 1);
        for count in (1000..3000).step_by(100) {
            let evenly = leaves(&mut (0..count).map(|number| number * 7919 % count));
            assert!(evenly <= count as usize / 11, "{evenly} leaves for {count} keys");
        }
    }
}
