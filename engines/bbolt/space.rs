//! Tracks free pages, and pending pages, which become free once no view can see them.
//!
//! Each commit of this process has a version number, starting at 1. Version 0 is the content of the
//! file when it was opened. A page that version `b` wrote and version `f` replaced is visible to
//! the versions in `[b, f)`. While an open view or the last durable state has such a version, the
//! page is pending and is never overwritten.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use engine_shared::shrink::Vacated;
use rustc_hash::FxHashMap;

/// Runs of free pages.
#[derive(Default, Debug)]
struct FreeExtents {
    /// The length of each run, keyed by its first page. Adjacent runs are merged.
    by_start: BTreeMap<u64, u64>,
    /// (length, first page)
    by_length: BTreeSet<(u64, u64)>,
    pages: u64,
    /// Set during a shrink.
    vacated: Option<Vacated>,
}

impl FreeExtents {
    fn add(&mut self, start: u64, length: u64) {
        self.by_start.insert(start, length);
        self.by_length.insert((length, start));
        self.pages += length;
    }

    fn remove(&mut self, start: u64, length: u64) {
        self.by_start.remove(&start);
        self.by_length.remove(&(length, start));
        self.pages -= length;
    }

    /// Adds a run of pages. Fails with the first page that is already free.
    fn insert(&mut self, id: u64, length: u64) -> Result<(), u64> {
        let (mut start, mut whole) = (id, length);
        if let Some((&before, &long)) = self.by_start.range(..=id).next_back() {
            if before + long > id {
                return Err(id);
            }
            if before + long == id {
                self.remove(before, long);
                (start, whole) = (before, long + whole);
            }
        }
        if let Some((&after, &long)) = self.by_start.range(id..).next() {
            if after < id + length {
                return Err(after);
            }
            if after == id + length {
                self.remove(after, long);
                whole += long;
            }
        }
        self.add(start, whole);
        Ok(())
    }

    /// Allocates `length` consecutive pages. A single page is the lowest free one, so that the end
    /// of the file becomes free. Several pages come from the shortest run that is long enough, but
    /// during a shrink from its frontier, if they fit there.
    fn take(&mut self, length: u64) -> Option<u64> {
        let is_allowed = |(start, _): &(u64, u64)| self.vacated.is_none_or(|it| it.allows(*start));
        let run = |(start, long): (&u64, &u64)| (*start, *long);
        let (start, long) = if length == 1 {
            self.by_start.iter().map(run).find(is_allowed)?
        } else {
            let near = self.vacated.and_then(|it| self.by_start.range(..=it.frontier).next_back());
            let fitting = self.by_length.range((length, 0)..).map(|(long, start)| (*start, *long));
            let near = near.map(run).filter(|(_, long)| *long >= length);
            near.into_iter().chain(fitting).find(is_allowed)?
        };
        self.remove(start, long);
        if long > length {
            self.add(start + length, long - length);
        }
        Some(start)
    }
}

/// The version that wrote a page (0 if too old to matter), and the version that replaced the page.
type VersionSpan = (u64, u64);

/// Allocates and frees the pages of one file.
#[derive(Debug)]
pub(crate) struct PageAllocator {
    /// The high-water mark: the number of pages, in use or free.
    pages: u64,
    free: FreeExtents,
    /// The pending runs as (first page, length), grouped by the versions that can see them.
    pending: BTreeMap<VersionSpan, Vec<(u64, u64)>>,
    pending_pages: u64,
    /// The version that wrote each page, kept only for pages that may be newer than an open view or
    /// the durable state.
    born: FxHashMap<u64, u64>,
}

/// The error for a page that was freed twice, which means that the file's trees overlap.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct DoubleFree(pub(crate) u64);

impl PageAllocator {
    /// Creates the allocator for a file of `pages` pages. `free` lists the free runs as (first
    /// page, length).
    pub(crate) fn new(
        pages: u64,
        free: impl IntoIterator<Item = (u64, u64)>,
    ) -> Result<Self, DoubleFree> {
        let mut space = PageAllocator {
            pages,
            free: FreeExtents::default(),
            pending: BTreeMap::new(),
            pending_pages: 0,
            born: FxHashMap::default(),
        };
        for (id, length) in free {
            space.free.insert(id, length).map_err(DoubleFree)?;
        }
        Ok(space)
    }

    pub(crate) fn pages(&self) -> u64 {
        self.pages
    }

    /// Returns the number of pages that the newest version uses, including the meta pages.
    pub(crate) fn pages_in_use(&self) -> u64 {
        // The subtraction saturates because a corrupt freelist may list pages that are in use. Once
        // such a page is replaced, it counts as unused twice.
        self.pages.saturating_sub(self.pages_unused())
    }

    /// Allocates `length` consecutive pages for `version`, and returns the first.
    pub(crate) fn allocate(&mut self, length: u64, version: u64) -> u64 {
        let id = self.free.take(length).unwrap_or_else(|| {
            let id = self.pages;
            self.pages += length;
            id
        });
        if let Some(vacated) = &mut self.free.vacated {
            vacated.note(id..id + length);
        }
        self.born.insert(id, version);
        id
    }

    /// Marks a run of pages that were allocated together as pending, because `version` no longer
    /// uses them.
    pub(crate) fn replace(&mut self, id: u64, length: u64, version: u64) {
        let born = self.born.remove(&id).unwrap_or(0);
        self.pending.entry((born, version)).or_default().push((id, length));
        self.pending_pages += length;
    }

    /// Frees the pending pages that no version in `pinned` (ascending) can see. Returns the first
    /// page of each freed run.
    pub(crate) fn release(&mut self, pinned: &[u64]) -> Result<Vec<u64>, DoubleFree> {
        let mut released = Vec::new();
        let unseen = |seen: &VersionSpan, _: &mut Vec<(u64, u64)>| {
            let (born, replaced) = *seen;
            let next = pinned.partition_point(|version| *version < born);
            pinned.get(next).is_none_or(|version| *version >= replaced)
        };
        for (_, pages) in self.pending.extract_if(.., unseen) {
            for (id, length) in pages {
                self.free.insert(id, length).map_err(DoubleFree)?;
                self.pending_pages -= length;
                released.push(id);
            }
        }
        Ok(released)
    }

    /// Forgets which version wrote a page, for the versions up to `oldest`. No version before
    /// `oldest` may be pinned, now or later.
    pub(crate) fn forget_births(&mut self, oldest: u64) {
        self.born.retain(|_, version| *version > oldest);
    }

    /// Returns the free and pending runs as (first page, length), in no particular order.
    pub(crate) fn unused(&self) -> impl Iterator<Item = (u64, u64)> {
        let free = self.free.by_start.iter().map(|(id, length)| (*id, *length));
        free.chain(self.pending.values().flatten().copied())
    }

    /// Like [`PageAllocator::unused`], but may omit runs that do not overlap `ids`.
    pub(crate) fn unused_near(&self, ids: Range<u64>) -> impl Iterator<Item = (u64, u64)> {
        let free = self.free.by_start.range(..ids.end).rev().map(|(id, length)| (*id, *length));
        free.take_while(move |(id, length)| id + length > ids.start)
            .chain(self.pending.values().flatten().copied())
    }

    pub(crate) fn pages_unused(&self) -> u64 {
        self.free.pages + self.pending_pages
    }

    /// Begins a shrink behind the meta pages, or ends it.
    pub(crate) fn set_shrinking(&mut self, is_shrinking: bool) {
        self.free.vacated = is_shrinking.then(|| Vacated::at(2));
    }

    pub(crate) fn is_shrinking(&self) -> bool {
        self.free.vacated.is_some()
    }

    pub(crate) fn vacated(&self) -> Vacated {
        self.free.vacated.expect("a shrink is running")
    }

    pub(crate) fn vacate_to(&mut self, end: u64) {
        self.free.vacated = Some(Vacated { end, ..self.vacated() });
    }

    /// Returns a function that finds the first page in use from a page on, or else the high-water
    /// mark.
    pub(crate) fn used_pages(&self) -> impl Fn(u64) -> u64 {
        let pending = BTreeMap::from_iter(self.pending.values().flatten().copied());
        move |mut id| loop {
            let end = |runs: &BTreeMap<u64, u64>| {
                runs.range(..=id).next_back().map_or(0, |(start, length)| start + length)
            };
            match end(&self.free.by_start).max(end(&pending)) {
                end if end > id => id = end,
                _ => return id,
            }
        }
    }

    /// Returns the first run of free pages from `from` on.
    pub(crate) fn next_free(&self, from: u64) -> Option<Range<u64>> {
        let runs = self.free.by_start.range(..from).next_back().into_iter();
        let mut runs = runs.chain(self.free.by_start.range(from..));
        let (start, length) = runs.find(|(start, length)| *start + *length > from)?;
        Some(from.max(*start)..start + length)
    }

    /// Lowers the high-water mark past the free pages at the end, and returns it.
    pub(crate) fn drop_free_end(&mut self) -> u64 {
        if let Some((&start, &length)) = self.free.by_start.last_key_value()
            && start + length == self.pages
        {
            self.free.remove(start, length);
            self.pages = start;
        }
        self.pages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_join_and_are_taken_where_they_fit() {
        let mut runs = FreeExtents::default();
        for (id, length) in [(10, 1), (12, 2), (20, 5), (11, 1)] {
            runs.insert(id, length).unwrap();
        }
        assert_eq!(runs.by_start, BTreeMap::from([(10, 4), (20, 5)]));
        for (id, length, found) in [(13, 1, 13), (9, 2, 10), (24, 1, 24), (15, 9, 20)] {
            assert_eq!(runs.insert(id, length), Err(found));
        }
        assert_eq!(runs.take(5), Some(20));
        assert_eq!(runs.take(1), Some(10));
        assert_eq!(runs.take(4), None);
        assert_eq!(runs.take(2), Some(11));
        assert_eq!(runs.pages, 1);
        assert_eq!(runs.by_start.len(), runs.by_length.len());
    }

    #[test]
    fn a_wrong_list_of_free_pages_is_no_panic() {
        let mut space = PageAllocator::new(6, [(2, 4)]).unwrap();
        space.replace(2, 3, 1);
        assert_eq!((space.pages_in_use(), space.pages_unused()), (0, 7));
        assert_eq!(space.release(&[1]), Err(DoubleFree(2)));
    }

    #[test]
    fn pages_are_free_once_no_pinned_version_sees_them() {
        let mut space = PageAllocator::new(4, []).unwrap();
        // Version 1 replaces a page of the original file.
        space.replace(3, 1, 1);
        assert_eq!(space.allocate(1, 1), 4);
        assert_eq!(space.release(&[0, 1]), Ok(vec![]));
        // Version 1 wrote this page and version 2 replaces it, so the durable version 0 does not
        // see it.
        space.replace(4, 1, 2);
        assert_eq!(space.allocate(2, 2), 5);
        assert_eq!(space.release(&[0, 1]), Ok(vec![]));
        assert_eq!(space.release(&[0, 2]), Ok(vec![4]));
        assert_eq!((space.pages_in_use(), space.pages_unused()), (5, 2));
        assert_eq!(space.allocate(1, 3), 4);
        assert_eq!(space.release(&[3]), Ok(vec![3]));
        // No version before 3 is pinned, so it no longer matters which of them wrote a page.
        space.forget_births(3);
        space.replace(5, 2, 4);
        assert_eq!(space.release(&[3]), Ok(vec![]));
        assert_eq!(space.release(&[4]), Ok(vec![5]));
        space.replace(5, 1, 5);
        assert_eq!(space.release(&[]), Err(DoubleFree(5)));
    }
}
