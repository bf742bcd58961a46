//! The changes with which a shrink moves pages. None of them changes a row.

use std::ops::{Bound, ControlFlow, Range};

use bytes::Bytes;
use engine_api::{EngineError, Table};

use super::Committer;
use crate::tree::{Change, Kind, Root, Tree};

/// The next pages that a shrink moves.
pub(crate) struct Window {
    ids: Range<u64>,
    /// The first key of each page, in ascending order. It leads from a root to that page.
    keys: Vec<Bytes>,
    pub(crate) bytes: u64,
    /// Whether no page in use follows.
    pub(crate) is_last: bool,
}

impl Committer {
    /// Begins a pass at the start of the file, or ends it. Meanwhile no freelist is stored, because
    /// each one would leave a long gap among the packed pages.
    pub(crate) fn set_shrinking(&mut self, is_shrinking: bool) {
        self.space.set_shrinking(is_shrinking);
        self.put_in_use();
    }

    /// Runs `work`, and makes a durable commit.
    pub(crate) fn step<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        self.release()?;
        let result = work(self)?;
        self.flush_again()?;
        Ok(result)
    }

    /// Merges the neighbouring leaves of `table` into full pages, for about `bytes` of the leaves
    /// that hold `keys`. Returns the key at which to go on, if any is left.
    pub(crate) fn repack(
        &mut self,
        table: Table,
        keys: (&[u8], &[u8]),
        bytes: u64,
    ) -> Result<Option<Bytes>, EngineError> {
        let root @ Root::Page(_) = self.bucket(table).root else { return Ok(None) };
        let (mut firsts, mut leaf, mut read, mut next) = (Vec::new(), 0, 0, None);
        let (from, to) = (Bound::Included(keys.0), Bound::Included(keys.1));
        self.tree().scan(&root, from, to, &mut |page, index| {
            if std::mem::replace(&mut leaf, page.id()) == leaf {
                return Ok(ControlFlow::Continue(()));
            }
            let key = Bytes::copy_from_slice(page.key(index));
            if read >= bytes {
                next = Some(key);
                return Ok(ControlFlow::Break(()));
            }
            read += page.bytes().len() as u64;
            // A leaf with overflow pages has less than one page to gain, and might fit no gap.
            if page.bytes().len() == self.store.page_bytes {
                firsts.push((key, page.bytes().slice(page.value_range(index))));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        let puts = firsts.iter().map(|(key, value)| Change { key, value: Some(value) });
        let root = self.editor(Kind::Repacked).apply(&root, &Vec::from_iter(puts))?;
        self.set_roots(Vec::from_iter(root.map(|root| (table, root))))?;
        Ok(next)
    }

    /// Returns about `bytes` of the pages in use that follow the vacated range.
    pub(crate) fn next_window(&self, bytes: u64) -> Result<Window, EngineError> {
        let (vacated, next_used) = (self.space.vacated(), self.space.used_pages());
        let mut id = next_used(vacated.frontier);
        if id < vacated.end {
            return Err(EngineError::Unusable(format!(
                "page {id} of {} is neither free nor in a bucket, so only a copy can free its \
                 space; make room on the disk",
                self.store.path.display()
            )));
        }
        let mut window = Window { ids: id..id, keys: Vec::new(), bytes: 0, is_last: false };
        while id < self.space.pages() && window.bytes < bytes {
            let page = self.store.page(id, self.space.pages())?;
            let key = if page.count() == 0 { &[] } else { page.key(0) };
            window.keys.push(Bytes::copy_from_slice(key));
            window.bytes += page.bytes().len() as u64;
            window.ids.end = id + (page.bytes().len() / self.store.page_bytes) as u64;
            id = next_used(window.ids.end);
        }
        window.keys.sort_unstable();
        window.is_last = id >= self.space.pages();
        Ok(window)
    }

    /// Moves the pages of `window` out of it.
    pub(crate) fn vacate(&mut self, Window { ids, keys, .. }: &Window) -> Result<(), EngineError> {
        self.space.vacate_to(ids.end);
        let mut roots = Vec::new();
        for table in Table::ALL {
            if let Root::Page(root) = self.bucket(table).root {
                let moved = self.editor(Kind::Any).relocate(root, keys, ids)?;
                roots.extend(moved.map(|root| (table, Root::Page(root))));
            }
        }
        let root = self.version.root;
        self.version.root = self.editor(Kind::Buckets).relocate(root, keys, ids)?.unwrap_or(root);
        self.version.pages = self.space.pages();
        self.set_roots(roots).map(drop)
    }

    /// Cuts the free pages off the end of the file.
    pub(crate) fn truncate(&mut self) -> Result<(), EngineError> {
        let pages = self.space.drop_free_end();
        self.version.pages = pages;
        self.unsummed = self.unsummed.start.min(pages)..self.unsummed.end.min(pages);
        // A file that is shorter than either meta page says does not open.
        self.write_both_metas()?;
        let bytes = self.space.pages() * self.store.page_bytes as u64;
        self.store.disk.set_len(bytes).map_err(|error| self.store.io("truncate", error))?;
        self.file_bytes = bytes;
        self.sync()
    }

    /// Overwrites about `bytes` of the free pages from `from` on with zeros. Returns the page at
    /// which to go on, if any is left.
    pub(crate) fn erase(&mut self, from: u64, bytes: u64) -> Result<Option<u64>, EngineError> {
        // Afterwards, each page has been written since its allocation, or neither meta needs it.
        self.write_both_metas()?;
        let page_bytes = self.store.page_bytes as u64;
        let (mut at, mut left) = (from, bytes.div_ceil(page_bytes));
        while left > 0 {
            let Some(free) = self.space.next_free(at) else { return Ok(None) };
            let length = left.min(free.end - free.start);
            self.write(&[&vec![0; (length * page_bytes) as usize]], free.start)?;
            (at, left) = (free.start + length, left - length);
        }
        Ok(Some(at))
    }

    fn write_both_metas(&mut self) -> Result<(), EngineError> {
        self.flush_again()?;
        self.flush_again()
    }

    fn tree(&self) -> Tree<'_> {
        Tree { store: &self.store, pages: self.version.pages }
    }
}
