//! Applies changes to the trees of a version.
//!
//! Changes are copy-on-write: they create new pages up to the root, and leave the old pages to the
//! views that still see them. All changes of a batch descend the tree together, in key order, so
//! each page on their paths is built once:
//!
//! ```text
//! edit       merges the changes into a leaf, or passes them on to the children of a branch
//! settle     merges a child that is underfull after deletions with a sibling; a child without
//!            siblings waits until its parent has been merged
//! place      splits each changed child into pages and allocates their page IDs
//! ```

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use engine_api::EngineError;

use super::{Bounds, EVERYTHING, Root, Tree, child_bounds};
use crate::format::{
    BRANCH, BUCKET_BYTES, Builder, ELEMENT_BYTES, HEADER_BYTES, IS_BUCKET, LEAF, Page, PageDamage,
};
use crate::space::PageAllocator;

/// A put or delete of one key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Change<'a> {
    pub(crate) key: &'a Bytes,
    /// The new value; `None` deletes the key.
    pub(crate) value: Option<&'a Bytes>,
}

/// Pages that are not yet in the file.
#[derive(Default, Debug)]
pub(crate) struct DirtyPages {
    pub(crate) pages: BTreeMap<u64, Page<Bytes>>,
    pub(crate) bytes: usize,
}

impl DirtyPages {
    pub(crate) fn remove(&mut self, id: u64) -> bool {
        let removed = self.pages.remove(&id);
        self.bytes -= removed.as_ref().map_or(0, |page| page.bytes().len());
        removed.is_some()
    }
}

/// The kind of tree that is being edited.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// The bucket tree, whose values are buckets. Its root always has a page of its own.
    Buckets,
    /// A bucket whose keys are appended in order, so its pages get a higher fill factor.
    Ascending,
    /// Any other bucket.
    Any,
    /// Any bucket during a shrink. Changed leaves are merged with their changed neighbours, and
    /// pages are filled completely, so that their number cannot grow.
    Repacked,
}

/// Changes the trees of one version.
pub(crate) struct Editor<'a> {
    pub(crate) tree: Tree<'a>,
    pub(crate) space: &'a mut PageAllocator,
    pub(crate) unwritten: &'a mut DirtyPages,
    pub(crate) version: u64,
    pub(crate) kind: Kind,
}

/// A row of a leaf that is being built. Shares the bytes of the page or batch that it comes from.
struct Row {
    flags: u32,
    key: Bytes,
    value: Bytes,
}

/// An element of a branch that is being built.
struct Child {
    key: Bytes,
    id: u64,
}

/// A modified page, which has no size limit and no page number yet. The children of a branch have
/// page numbers, except in `Items::Only`.
struct Node {
    items: Items,
    /// Whether content was removed, so that the node may be underfull.
    shrunk: bool,
}

enum Items {
    Rows(Vec<Row>),
    Children(Vec<Child>),
    /// An only child that is underfull. It gets no page until its parent has been merged with a
    /// sibling branch, where the child can merge too. Otherwise it would stay alone in a branch,
    /// which makes bbolt panic.
    Only(Box<Node>),
}

impl Items {
    fn into_slots(self) -> Vec<Slot> {
        match self {
            Items::Rows(_) => unreachable!("a leaf has no children"),
            Items::Children(children) => children.into_iter().map(Slot::Kept).collect(),
            Items::Only(only) => vec![Slot::Changed(*only)],
        }
    }
}

/// A child of a branch that is being changed.
enum Slot {
    Kept(Child),
    Changed(Node),
}

impl Row {
    fn bytes(&self) -> usize {
        ELEMENT_BYTES + self.key.len() + self.value.len()
    }
}

impl Child {
    fn bytes(&self) -> usize {
        ELEMENT_BYTES + self.key.len()
    }
}

impl Node {
    fn len(&self) -> usize {
        match &self.items {
            Items::Rows(rows) => rows.len(),
            Items::Children(children) => children.len(),
            Items::Only(_) => 1,
        }
    }

    /// Returns the size that the node would have as a single page.
    fn bytes(&self) -> usize {
        HEADER_BYTES
            + match &self.items {
                Items::Rows(rows) => rows.iter().map(Row::bytes).sum::<usize>(),
                Items::Children(children) => children.iter().map(Child::bytes).sum(),
                Items::Only(_) => 0,
            }
    }

    fn is_small(&self, page_bytes: usize) -> bool {
        let few = !matches!(&self.items, Items::Rows(_)) && self.len() < 2;
        few || self.shrunk && self.bytes() < page_bytes / 4
    }
}

/// Returns element `at` of a leaf as a row that shares the page's bytes.
fn shared(page: &Page<Bytes>, at: usize) -> Row {
    Row {
        flags: page.flags(at),
        key: page.bytes().slice(page.key_range(at)),
        value: page.bytes().slice(page.value_range(at)),
    }
}

fn shared_child(page: &Page<Bytes>, at: usize) -> Child {
    Child { key: page.bytes().slice(page.key_range(at)), id: page.child(at) }
}

impl Editor<'_> {
    fn page_bytes(&self) -> usize {
        self.tree.store.page_bytes
    }

    fn damaged(&self, id: u64, damage: PageDamage) -> EngineError {
        self.tree.store.damaged(id, damage)
    }

    /// Applies `changes`, which must be sorted by key, with one change per key. Returns the new
    /// root, or `None` if the tree is unchanged.
    pub(crate) fn apply(
        &mut self,
        root: &Root,
        changes: &[Change<'_>],
    ) -> Result<Option<Root>, EngineError> {
        let changed = match root {
            Root::Page(id) => self.edit(*id, changes, EVERYTHING, 0)?,
            Root::Inline(page, id) => self.merge(*id, page, changes)?,
        };
        let Some(mut node) = changed else { return Ok(None) };
        let page_bytes = self.page_bytes();
        loop {
            let bytes = node.bytes();
            let children = match node.items {
                Items::Rows(rows) => {
                    // bbolt has the same size limit for inline buckets.
                    if self.kind != Kind::Buckets && bytes <= page_bytes / 4 {
                        return Ok(Some(Root::Inline(inline(&rows), 0)));
                    }
                    if bytes <= page_bytes || rows.len() < 2 {
                        return Ok(Some(Root::Page(self.place_leaf(&rows))));
                    }
                    self.place_leaves(&rows)
                }
                Items::Children(mut children) => match children.len() {
                    0 => {
                        node = Node { items: Items::Rows(Vec::new()), shrunk: true };
                        continue;
                    }
                    1 => return Ok(children.pop().map(|child| Root::Page(child.id))),
                    count if bytes <= page_bytes || count < 4 => {
                        return Ok(Some(Root::Page(self.place_branch(&children))));
                    }
                    _ => self.place_branches(&children),
                },
                Items::Only(only) => {
                    node = *only;
                    continue;
                }
            };
            node = Node { items: Items::Children(children), shrunk: false };
        }
    }

    /// Applies `changes` to the subtree of page `id`. Returns `None` if the subtree is unchanged.
    fn edit(
        &mut self,
        id: u64,
        changes: &[Change<'_>],
        bounds: Bounds<'_>,
        depth: usize,
    ) -> Result<Option<Node>, EngineError> {
        let page = self.tree.open(id, bounds, depth)?;
        if page.is_leaf() {
            let node = self.merge(id, &page, changes)?;
            if node.is_some() {
                self.replace(id, &page);
            }
            return Ok(node);
        }
        let mut rest = changes;
        let mut slots = Vec::with_capacity(page.count());
        let mut changed = false;
        for at in 0..page.count() {
            let next = (at + 1 < page.count()).then(|| page.key(at + 1));
            let here = match next {
                // A page seldom has many changes, so a linear search beats a binary search.
                Some(next) => rest.iter().take_while(|change| &change.key[..] < next).count(),
                None => rest.len(),
            };
            let (mine, others) = rest.split_at(here);
            rest = others;
            let node = if mine.is_empty() {
                None
            } else {
                self.edit(page.child(at), mine, child_bounds(&page, at, bounds), depth + 1)?
            };
            changed |= node.is_some();
            slots.push(node.map_or_else(|| Slot::Kept(shared_child(&page, at)), Slot::Changed));
        }
        if !changed {
            return Ok(None);
        }
        self.replace(id, &page);
        let is_packed = self.kind == Kind::Repacked && pack(&mut slots);
        let shrunk = self.settle(&mut slots)? || is_packed;
        if depth == 0 && slots.len() == 1 {
            // A root with a single child is replaced by that child.
            match slots.pop() {
                Some(Slot::Changed(node)) => return Ok(Some(node)),
                kept => slots.extend(kept),
            }
        }
        Ok(Some(self.branch(slots, shrunk)))
    }

    /// Copies the pages in `ids` that lie on the paths from `root` to the ascending `keys`, with
    /// their ancestors. Returns the new root, or `None` if no page has moved.
    pub(crate) fn relocate(
        &mut self,
        root: u64,
        keys: &[Bytes],
        ids: &Range<u64>,
    ) -> Result<Option<u64>, EngineError> {
        self.relocate_under(root, keys, ids, EVERYTHING, 0)
    }

    fn relocate_under(
        &mut self,
        id: u64,
        mut keys: &[Bytes],
        ids: &Range<u64>,
        bounds: Bounds<'_>,
        depth: usize,
    ) -> Result<Option<u64>, EngineError> {
        let page = self.tree.open(id, bounds, depth)?;
        let mut moves = ids.contains(&id);
        if page.is_leaf() {
            if !moves {
                return Ok(None);
            }
            let rows = (0..page.count()).map(|at| self.row(id, &page, at));
            let rows: Vec<Row> = rows.collect::<Result<_, _>>()?;
            self.replace(id, &page);
            return Ok(Some(self.place_leaf(&rows)));
        }
        let mut children = Vec::from_iter((0..page.count()).map(|at| shared_child(&page, at)));
        for (at, child) in children.iter_mut().enumerate() {
            let bounds = child_bounds(&page, at, bounds);
            let here = keys.partition_point(|key| bounds.1.is_none_or(|next| &key[..] < next));
            let mine;
            (mine, keys) = keys.split_at(here);
            if !mine.is_empty()
                && let Some(new) = self.relocate_under(child.id, mine, ids, bounds, depth + 1)?
            {
                (child.id, moves) = (new, true);
            }
        }
        Ok(moves.then(|| {
            self.replace(id, &page);
            self.place_branch(&children)
        }))
    }

    /// Builds a branch from children that `settle` has already rebalanced.
    fn branch(&mut self, mut slots: Vec<Slot>, shrunk: bool) -> Node {
        let page_bytes = self.page_bytes();
        let only =
            slots.pop_if(|slot| matches!(slot, Slot::Changed(node) if node.is_small(page_bytes)));
        let items = match only {
            Some(Slot::Changed(only)) if slots.is_empty() => Items::Only(Box::new(only)),
            other => {
                slots.extend(other);
                Items::Children(self.place(slots))
            }
        };
        Node { items, shrunk }
    }

    /// Merges changes into a leaf.
    fn merge(
        &self,
        id: u64,
        page: &Page<Bytes>,
        changes: &[Change<'_>],
    ) -> Result<Option<Node>, EngineError> {
        let mut rows = Vec::with_capacity(page.count() + changes.len());
        let (mut changed, mut shrunk) = (false, false);
        let mut at = 0;
        for change in changes {
            while at < page.count() && page.key(at) < &change.key[..] {
                rows.push(self.row(id, page, at)?);
                at += 1;
            }
            let old = (at < page.count() && page.key(at) == &change.key[..]).then_some(at);
            if let Some(old) = old {
                let old = self.row(id, page, old)?;
                changed = true;
                shrunk |= change.value.is_none_or(|value| value.len() < old.value.len());
                at += 1;
            }
            if let Some(value) = change.value {
                let flags = if self.kind == Kind::Buckets { IS_BUCKET } else { 0 };
                rows.push(Row { flags, key: change.key.clone(), value: value.clone() });
                changed = true;
            }
        }
        if !changed {
            return Ok(None);
        }
        for at in at..page.count() {
            rows.push(self.row(id, page, at)?);
        }
        Ok(Some(Node { items: Items::Rows(rows), shrunk }))
    }

    /// Returns an element of a leaf. Fails if it is a bucket in a tree of rows, or the reverse.
    fn row(&self, id: u64, page: &Page<Bytes>, index: usize) -> Result<Row, EngineError> {
        let row = shared(page, index);
        let is_bucket = row.flags & IS_BUCKET != 0;
        if self.kind == Kind::Buckets && (!is_bucket || row.value.len() < BUCKET_BYTES) {
            return Err(self.damaged(id, PageDamage::NotABucket { index }));
        }
        if self.kind != Kind::Buckets && is_bucket {
            return Err(self.damaged(id, PageDamage::Nested { index }));
        }
        Ok(row)
    }

    fn replace(&mut self, id: u64, page: &Page<Bytes>) {
        let length = page.bytes().len() / self.page_bytes();
        self.space.replace(id, length as u64, self.version);
    }

    /// Drops empty children, and merges each underfull child with its left sibling, or with its
    /// right sibling if it is the first. Returns whether the number of children fell.
    fn settle(&mut self, slots: &mut Vec<Slot>) -> Result<bool, EngineError> {
        let page_bytes = self.page_bytes();
        let mut shrunk = false;
        let mut at = 0;
        while at < slots.len() {
            let small = match &slots[at] {
                Slot::Kept(_) => false,
                Slot::Changed(node) if node.len() == 0 => {
                    slots.remove(at);
                    shrunk = true;
                    continue;
                }
                Slot::Changed(node) => slots.len() > 1 && node.is_small(page_bytes),
            };
            if !small {
                at += 1;
                continue;
            }
            at = at.saturating_sub(1);
            let right = slots.remove(at + 1);
            let left = std::mem::replace(&mut slots[at], Slot::Changed(Node::nothing()));
            slots[at] = Slot::Changed(self.join(left, right)?);
            shrunk = true;
        }
        Ok(shrunk)
    }

    fn join(&mut self, left: Slot, right: Slot) -> Result<Node, EngineError> {
        let kept = match (&left, &right) {
            (Slot::Kept(child), _) | (_, Slot::Kept(child)) => child.id,
            _ => 0,
        };
        let items = match (self.take_up(left)?, self.take_up(right)?) {
            (Items::Rows(mut rows), Items::Rows(more)) => {
                rows.extend(more);
                Items::Rows(rows)
            }
            (Items::Rows(_), _) | (_, Items::Rows(_)) => {
                return Err(self.damaged(kept, PageDamage::Level));
            }
            (left, right) => {
                let mut slots = left.into_slots();
                slots.extend(right.into_slots());
                // An underfull only child now has siblings to merge with.
                self.settle(&mut slots)?;
                return Ok(self.branch(slots, true));
            }
        };
        Ok(Node { items, shrunk: true })
    }

    /// Returns the content of a child. If the child has a page, marks that page as replaced.
    fn take_up(&mut self, slot: Slot) -> Result<Items, EngineError> {
        let child = match slot {
            Slot::Changed(node) => return Ok(node.items),
            Slot::Kept(child) => child,
        };
        // Any depth above 0 will do for a page that is not the root. Its ancestors were checked on
        // the way down.
        let page = self.tree.open(child.id, (&child.key, None), 1)?;
        self.replace(child.id, &page);
        if !page.is_leaf() {
            let children = (0..page.count()).map(|at| shared_child(&page, at)).collect();
            return Ok(Items::Children(children));
        }
        let rows = (0..page.count()).map(|at| self.row(child.id, &page, at));
        Ok(Items::Rows(rows.collect::<Result<_, _>>()?))
    }

    /// Allocates pages for all changed children. A child that is a branch has at least two children
    /// itself: `settle` leaves a smaller branch only if it has no sibling, and that branch becomes
    /// `Items::Only` instead.
    fn place(&mut self, slots: Vec<Slot>) -> Vec<Child> {
        let mut children = Vec::with_capacity(slots.len());
        for slot in slots {
            match slot {
                Slot::Kept(child) => children.push(child),
                Slot::Changed(Node { items: Items::Rows(rows), .. }) => {
                    children.extend(self.place_leaves(&rows));
                }
                Slot::Changed(Node { items: Items::Children(below), .. }) => {
                    children.extend(self.place_branches(&below));
                }
                Slot::Changed(Node { items: Items::Only(_), .. }) => {
                    unreachable!("a branch whose only child waits is too small to be placed")
                }
            }
        }
        children
    }

    /// Returns how many bytes to put into each page when a node is split.
    fn fill_bytes(&self) -> usize {
        match self.kind {
            Kind::Ascending => self.page_bytes() / 10 * 9,
            Kind::Buckets | Kind::Any => self.page_bytes() / 2,
            Kind::Repacked => self.page_bytes(),
        }
    }

    fn place_leaves(&mut self, rows: &[Row]) -> Vec<Child> {
        let fill = self.fill_bytes();
        let cuts = cut(rows.iter().map(Row::bytes), self.page_bytes(), fill, 1);
        let mut from = 0;
        let place = |to| {
            let rows = &rows[from..to];
            from = to;
            Child { key: rows[0].key.clone(), id: self.place_leaf(rows) }
        };
        cuts.into_iter().map(place).collect()
    }

    fn place_branches(&mut self, children: &[Child]) -> Vec<Child> {
        let fill = self.fill_bytes();
        // Each branch needs two children, because bbolt panics when it removes an only child.
        let cuts = cut(children.iter().map(Child::bytes), self.page_bytes(), fill, 2);
        let mut from = 0;
        let place = |to| {
            let children = &children[from..to];
            from = to;
            Child { key: children[0].key.clone(), id: self.place_branch(children) }
        };
        cuts.into_iter().map(place).collect()
    }

    fn place_leaf(&mut self, rows: &[Row]) -> u64 {
        self.place_page(LEAF, rows.len(), rows.iter().map(Row::bytes).sum(), |page| {
            rows.iter().for_each(|row| page.row(row.flags, &row.key, &row.value));
        })
    }

    fn place_branch(&mut self, children: &[Child]) -> u64 {
        self.place_page(BRANCH, children.len(), children.iter().map(Child::bytes).sum(), |page| {
            children.iter().for_each(|child| page.child(&child.key, child.id));
        })
    }

    fn place_page(
        &mut self,
        flags: u16,
        count: usize,
        content_bytes: usize,
        fill: impl FnOnce(&mut Builder),
    ) -> u64 {
        let page_bytes = self.page_bytes();
        let length = (HEADER_BYTES + content_bytes).div_ceil(page_bytes);
        let id = self.space.allocate(length as u64, self.version);
        let mut builder = Builder::new(id, flags, count, content_bytes, page_bytes);
        fill(&mut builder);
        let page = Page::made(Bytes::from(builder.finish(page_bytes)));
        self.unwritten.bytes += page.bytes().len();
        self.unwritten.pages.insert(id, page.clone());
        self.tree.store.cache.put_unwritten(id, page);
        id
    }
}

impl Node {
    fn nothing() -> Node {
        Node { items: Items::Rows(Vec::new()), shrunk: false }
    }
}

/// Joins each run of changed leaves into one node. Returns whether there was such a run.
fn pack(slots: &mut Vec<Slot>) -> bool {
    let count = slots.len();
    slots.dedup_by(|right, left| match (left, right) {
        (
            Slot::Changed(Node { items: Items::Rows(rows), .. }),
            Slot::Changed(Node { items: Items::Rows(more), .. }),
        ) => {
            rows.append(more);
            true
        }
        _ => false,
    });
    slots.len() < count
}

fn inline(rows: &[Row]) -> Page<Bytes> {
    let bytes = rows.iter().map(Row::bytes).sum();
    let mut builder = Builder::inline(rows.len(), bytes, 0);
    rows.iter().for_each(|row| builder.row(row.flags, &row.key, &row.value));
    Page::made(builder.finish(1).into())
}

/// An empty leaf.
pub(crate) fn empty() -> Page<Bytes> {
    inline(&[])
}

/// Splits elements of these sizes into pages, and returns the end index of each page. Like bbolt,
/// splits off pages of about `fill` bytes until the rest fits into one page. Each page gets at
/// least `least` elements.
fn cut(
    sizes: impl ExactSizeIterator<Item = usize> + Clone,
    page_bytes: usize,
    fill: usize,
    least: usize,
) -> Vec<usize> {
    let count = sizes.len();
    let mut rest = HEADER_BYTES + sizes.clone().sum::<usize>();
    if rest <= page_bytes {
        return vec![count];
    }
    let mut cuts = Vec::new();
    let (mut from, mut bytes) = (0, HEADER_BYTES);
    for (at, size) in sizes.enumerate() {
        let enough = at - from >= least && count - at >= least;
        if enough && bytes + size > fill && rest > page_bytes {
            cuts.push(at);
            rest -= bytes - HEADER_BYTES;
            (from, bytes) = (at, HEADER_BYTES);
        }
        bytes += size;
    }
    cuts.push(count);
    cuts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_are_cut_into_pages() {
        let cut = |sizes: &[usize], least| cut(sizes.iter().copied(), 100, 50, least);
        assert_eq!(cut(&[84], 1), [1]);
        assert_eq!(cut(&[20; 4], 1), [4]);
        assert_eq!(cut(&[20; 5], 1), [1, 5]);
        assert_eq!(cut(&[20; 5], 2), [2, 5]);
        assert_eq!(cut(&[10; 9], 1), [3, 9]);
        assert_eq!(cut(&[10; 13], 1), [3, 6, 13]);
        assert_eq!(cut(&[500, 10, 10, 500], 1), [1, 3, 4]);
        assert_eq!(cut(&[500, 500], 2), [2]);
    }
}
