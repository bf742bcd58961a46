//! The B+tree of a bucket. This module reads it, and [`editor`] changes it.

mod editor;
mod lengths;

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use engine_api::EngineError;

pub(crate) use self::editor::{Change, DirtyPages, Editor, Kind, empty};
use crate::format::{DEPTH_MAX, Page, PageDamage};
use crate::store::Store;

/// The location of a bucket's rows.
#[derive(Clone, Debug)]
pub(crate) enum Root {
    Page(u64),
    /// A small bucket's leaf, and the number of the bucket tree's page that embeds it.
    Inline(Page<Bytes>, u64),
}

/// The bounds of the keys under a page: an inclusive lower bound and an exclusive upper bound.
type Bounds<'k> = (&'k [u8], Option<&'k [u8]>);

const EVERYTHING: Bounds<'static> = (&[], None);

/// Read access to the trees of one version.
#[derive(Clone, Copy)]
pub(crate) struct Tree<'a> {
    pub(crate) store: &'a Store,
    /// The number of pages in the file, as of that version.
    pub(crate) pages: u64,
}

/// A visitor, called with a leaf and the index of an element in that leaf.
type Visit<'v> = dyn FnMut(&Page<Bytes>, usize) -> Result<ControlFlow<()>, PageDamage> + 'v;

impl Tree<'_> {
    fn open(&self, id: u64, bounds: Bounds<'_>, depth: usize) -> Result<Page<Bytes>, EngineError> {
        if depth > DEPTH_MAX {
            return Err(self.store.damaged(id, PageDamage::Depth));
        }
        let page = self.store.page(id, self.pages)?;
        page.check_place(bounds, depth == 0).map_err(|damage| self.store.damaged(id, damage))?;
        Ok(page)
    }

    /// Returns the leaf that contains `key`, and the key's index in that leaf.
    pub(crate) fn find(
        &self,
        root: &Root,
        key: &[u8],
    ) -> Result<Option<(Page<Bytes>, usize)>, EngineError> {
        match root {
            Root::Page(id) => self.find_under(*id, key, EVERYTHING, 0),
            Root::Inline(page, _) => Ok(find_in(page, key).map(|at| (page.clone(), at))),
        }
    }

    fn find_under(
        &self,
        id: u64,
        key: &[u8],
        bounds: Bounds<'_>,
        depth: usize,
    ) -> Result<Option<(Page<Bytes>, usize)>, EngineError> {
        let page = self.open(id, bounds, depth)?;
        if page.is_leaf() {
            return Ok(find_in(&page, key).map(|at| (page, at)));
        }
        let Some(at) = page.first_not(|first| first <= key).checked_sub(1) else {
            return Ok(None);
        };
        self.find_under(page.child(at), key, child_bounds(&page, at, bounds), depth + 1)
    }

    /// Visits the elements within the bounds in key order.
    pub(crate) fn scan(
        &self,
        root: &Root,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<(), EngineError> {
        match root {
            Root::Page(id) => self.scan_under(*id, (from, to), EVERYTHING, 0, visit).map(|_| ()),
            Root::Inline(page, id) => scan_leaf(page, (from, to), visit)
                .map(|_| ())
                .map_err(|damage| self.store.damaged(*id, damage)),
        }
    }

    fn scan_under(
        &self,
        id: u64,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        bounds: Bounds<'_>,
        depth: usize,
        visit: &mut Visit<'_>,
    ) -> Result<ControlFlow<()>, EngineError> {
        let page = self.open(id, bounds, depth)?;
        if page.is_leaf() {
            return scan_leaf(&page, range, visit).map_err(|damage| self.store.damaged(id, damage));
        }
        let first = match range.0 {
            Bound::Unbounded => 0,
            Bound::Included(from) | Bound::Excluded(from) => {
                page.first_not(|key| key <= from).saturating_sub(1)
            }
        };
        for at in first..page.count() {
            if is_above(page.key(at), range.1) {
                return Ok(ControlFlow::Break(()));
            }
            let bounds = child_bounds(&page, at, bounds);
            let flow = self.scan_under(page.child(at), range, bounds, depth + 1, visit)?;
            if flow.is_break() {
                return Ok(flow);
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Returns the leaf that contains the greatest key, and the key's index in that leaf.
    pub(crate) fn last(&self, root: &Root) -> Result<Option<(Page<Bytes>, usize)>, EngineError> {
        let page = match root {
            Root::Page(id) => self.last_under(*id, EVERYTHING, 0)?,
            Root::Inline(page, _) => page.clone(),
        };
        Ok(page.count().checked_sub(1).map(|at| (page, at)))
    }

    fn last_under(
        &self,
        id: u64,
        bounds: Bounds<'_>,
        depth: usize,
    ) -> Result<Page<Bytes>, EngineError> {
        let page = self.open(id, bounds, depth)?;
        if page.is_leaf() {
            return Ok(page);
        }
        let at = page.count() - 1;
        self.last_under(page.child(at), child_bounds(&page, at, bounds), depth + 1)
    }

    /// Visits every page of the tree, with its number, each branch before its children.
    pub(crate) fn pages_under(
        &self,
        id: u64,
        visit: &mut dyn FnMut(u64, &Page<Bytes>) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        self.visit_pages(id, EVERYTHING, 0, visit)
    }

    fn visit_pages(
        &self,
        id: u64,
        bounds: Bounds<'_>,
        depth: usize,
        visit: &mut dyn FnMut(u64, &Page<Bytes>) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let page = self.open(id, bounds, depth)?;
        visit(id, &page)?;
        if !page.is_leaf() {
            for at in 0..page.count() {
                let bounds = child_bounds(&page, at, bounds);
                self.visit_pages(page.child(at), bounds, depth + 1, visit)?;
            }
        }
        Ok(())
    }
}

fn child_bounds<'k>(page: &'k Page<Bytes>, at: usize, (_, upper): Bounds<'k>) -> Bounds<'k> {
    let next = (at + 1 < page.count()).then(|| page.key(at + 1));
    (page.key(at), next.or(upper))
}

fn find_in(page: &Page<Bytes>, key: &[u8]) -> Option<usize> {
    let at = page.first_not(|other| other < key);
    (at < page.count() && page.key(at) == key).then_some(at)
}

fn scan_leaf(
    page: &Page<Bytes>,
    (from, to): (Bound<&[u8]>, Bound<&[u8]>),
    visit: &mut Visit<'_>,
) -> Result<ControlFlow<()>, PageDamage> {
    let first = match from {
        Bound::Unbounded => 0,
        Bound::Included(from) => page.first_not(|key| key < from),
        Bound::Excluded(from) => page.first_not(|key| key <= from),
    };
    for at in first..page.count() {
        if is_above(page.key(at), to) || visit(page, at)?.is_break() {
            return Ok(ControlFlow::Break(()));
        }
    }
    Ok(ControlFlow::Continue(()))
}

fn is_above(key: &[u8], to: Bound<&[u8]>) -> bool {
    match to {
        Bound::Included(to) => key > to,
        Bound::Excluded(to) => key >= to,
        Bound::Unbounded => false,
    }
}
