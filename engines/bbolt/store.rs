//! Reads, verifies and caches the pages of a bbolt file for all of its versions.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use engine_api::EngineError;
use parking_lot::Mutex;

use crate::cache::Cache;
use crate::checksums::Checksums;
use crate::disk::Disk;
use crate::format::{
    HEADER_BYTES, META_BYTES, Meta, PAGE_SHIFTS, Page, PageDamage, u32_at, u64_at,
};
use crate::space::DoubleFree;

/// The state that all versions of a file share.
#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) disk: Box<dyn Disk>,
    /// The name of the file in error messages.
    pub(crate) path: PathBuf,
    pub(crate) page_bytes: usize,
    pub(crate) cache: Cache,
    pub(crate) checksums: Checksums,
    /// The number of snapshots of each version.
    pins: Mutex<BTreeMap<u64, usize>>,
    size: AtomicU64,
    size_in_use: AtomicU64,
}

impl Store {
    pub(crate) fn new(
        disk: Box<dyn Disk>,
        path: &Path,
        page_bytes: usize,
        cache_bytes: usize,
    ) -> Self {
        Store {
            disk,
            path: path.to_path_buf(),
            page_bytes,
            cache: Cache::new(cache_bytes),
            checksums: Checksums::default(),
            pins: Mutex::default(),
            size: AtomicU64::new(0),
            size_in_use: AtomicU64::new(0),
        }
    }

    /// Returns the size in bytes of all pages up to the high-water mark, free or not.
    pub(crate) fn size(&self) -> u64 {
        self.size.load(Ordering::Acquire)
    }

    /// Returns the size in bytes of the pages reachable from the newest version.
    pub(crate) fn size_in_use(&self) -> u64 {
        self.size_in_use.load(Ordering::Acquire)
    }

    /// Records the total number of pages, and the number reachable from the newest version.
    pub(crate) fn set_sizes(&self, pages: u64, pages_in_use: u64) {
        let page_bytes = self.page_bytes as u64;
        self.size.store(pages * page_bytes, Ordering::Release);
        self.size_in_use.store(pages_in_use * page_bytes, Ordering::Release);
    }

    /// Registers a new snapshot of `version`.
    pub(crate) fn pin(&self, version: u64) {
        *self.pins.lock().entry(version).or_default() += 1;
    }

    /// Unregisters a snapshot of `version`.
    pub(crate) fn unpin(&self, version: u64) {
        let mut pins = self.pins.lock();
        if let Some(count) = pins.get_mut(&version) {
            *count -= 1;
            if *count == 0 {
                pins.remove(&version);
            }
        }
    }

    pub(crate) fn damaged(&self, page: u64, damage: impl fmt::Display) -> EngineError {
        let at = format!("{}, page {page}", self.path.display());
        EngineError::Corrupt { at, what: damage.to_string() }
    }

    pub(crate) fn corrupt(&self, what: impl fmt::Display) -> EngineError {
        EngineError::Corrupt { at: self.path.display().to_string(), what: what.to_string() }
    }

    pub(crate) fn io(&self, doing: &str, source: io::Error) -> EngineError {
        EngineError::Io { what: format!("{doing} {}", self.path.display()), source }
    }

    pub(crate) fn freed_twice(&self, DoubleFree(page): DoubleFree) -> EngineError {
        self.damaged(page, PageDamage::Shared)
    }

    /// Returns branch or leaf `id` of a file of `pages` pages. Validates its content, but not its
    /// position in the tree.
    pub(crate) fn page(&self, id: u64, pages: u64) -> Result<Page<Bytes>, EngineError> {
        if let Some(page) = self.cache.get(id) {
            return Ok(page);
        }
        let bytes = Bytes::from(self.read_page(id, pages)?);
        let page = Page::check(bytes).map_err(|damage| self.damaged(id, damage))?;
        self.cache.put_read(id, page.clone());
        Ok(page)
    }

    /// Reads a page with its overflow pages, and verifies the checksums, page number and length.
    pub(crate) fn read_page(&self, id: u64, pages: u64) -> Result<Vec<u8>, EngineError> {
        if id < 2 || id >= pages {
            return Err(self.damaged(id, PageDamage::OutOfRange { pages }));
        }
        let mut bytes = vec![0; self.page_bytes];
        self.read_verified(&mut bytes, id)?;
        let overflow = self.check_header(id, &bytes, pages)?;
        if overflow > 0 {
            bytes.resize(self.page_bytes * (1 + overflow as usize), 0);
            self.read_verified(&mut bytes[self.page_bytes..], id + 1)?;
        }
        Ok(bytes)
    }

    /// Checks a page's number and length, and returns the number of its overflow pages.
    pub(crate) fn check_header(
        &self,
        id: u64,
        page: &[u8],
        pages: u64,
    ) -> Result<u32, EngineError> {
        let found = u64_at(page, 0);
        if found != id {
            return Err(self.damaged(id, PageDamage::Id { found }));
        }
        let overflow = u32_at(page, 12);
        if u64::from(overflow) >= pages - id {
            return Err(self.damaged(id, PageDamage::Overflow { overflow }));
        }
        Ok(overflow)
    }

    /// Compares the pages in `bytes`, from page `first` on, with their checksums.
    pub(crate) fn verify(&self, bytes: &[u8], first: u64) -> Result<(), EngineError> {
        for (id, page) in (first..).zip(bytes.chunks(self.page_bytes)) {
            if !self.checksums.accept(id, page) {
                return Err(self.damaged(id, "it does not match its checksum"));
            }
        }
        Ok(())
    }

    /// Reads and verifies the pages from `first` on, which must all be in use.
    pub(crate) fn read_verified(&self, bytes: &mut [u8], first: u64) -> Result<(), EngineError> {
        self.read(bytes, first * self.page_bytes as u64)?;
        self.verify(bytes, first)
    }

    /// Fills `bytes` from offset `at`, without verifying checksums.
    pub(crate) fn read(&self, bytes: &mut [u8], at: u64) -> Result<(), EngineError> {
        let read = self.disk.read_at(bytes, at).map_err(|error| self.io("read", error))?;
        if read < bytes.len() {
            let end = at + read as u64;
            let page = end / self.page_bytes as u64;
            return Err(self.damaged(page, format_args!("the file ends before byte {end}")));
        }
        Ok(())
    }

    /// Rewrites and syncs the meta page that was read, because its writer may have crashed before
    /// the fsync. The page is then only in the OS page cache, and the disk may still point to the
    /// previous version, whose pages the new version treats as free. An fsync alone is not enough,
    /// because the kernel marks a page clean after a failed writeback. The pages reachable from the
    /// meta page were synced before it was written.
    pub(crate) fn settle_meta(&self, meta_page: u64) -> Result<(), EngineError> {
        let at = meta_page * self.page_bytes as u64;
        let mut page = vec![0; self.page_bytes];
        self.read(&mut page, at)?;
        self.disk.write_at(&[&page], at).map_err(|error| self.io("write", error))?;
        self.disk.sync().map_err(|error| self.io("sync", error))
    }

    /// Returns the versions that have snapshots, in ascending order.
    pub(crate) fn pinned(&self) -> Vec<u64> {
        self.pins.lock().keys().copied().collect()
    }

    /// Returns the meta in the page at offset `at`, if it is intact.
    pub(crate) fn meta_at(&self, at: u64) -> Result<Option<Meta>, EngineError> {
        let mut page = [0; HEADER_BYTES + META_BYTES];
        let read = self.disk.read_at(&mut page, at).map_err(|error| self.io("read", error))?;
        Ok(if read < page.len() { None } else { Meta::decode(&page) })
    }

    /// Returns the newer of the two metas, and its page number.
    pub(crate) fn read_meta(&self) -> Result<Option<(Meta, u64)>, EngineError> {
        let at = |at| self.meta_at(at);
        let first = at(0)?;
        let second = match first {
            Some(meta) => at(u64::from(meta.page_bytes))?
                .filter(|second| second.page_bytes == meta.page_bytes),
            // The first meta page is damaged, so the page size, which is the offset of the second
            // meta page, is unknown.
            None => {
                let mut found = None;
                for shift in PAGE_SHIFTS {
                    found = found.or(at(1 << shift)?.filter(|meta| meta.page_bytes == 1 << shift));
                }
                found
            }
        };
        Ok([(first, 0), (second, 1)]
            .into_iter()
            .filter_map(|(meta, page)| Some((meta?, page)))
            .max_by_key(|(meta, page)| (meta.transaction, meta.transaction % 2 == *page)))
    }
}
