//! The only writer of a file.
//!
//! A commit builds new pages in memory, and a new version of the trees. A durable commit writes all
//! pages built since the last durable commit and syncs. Then it writes the meta page that the last
//! durable commit did not write, and syncs again. So after a power loss, at least one meta page is
//! intact and all pages reachable from it are as they were synced. The invariant is:
//!
//! > No page that the last durable version reaches is overwritten before the next version is
//! > durable.
//!
//! Only durable commits increase the transaction ID in the file, so consecutive durable commits
//! never share a meta page. Pages of buffered commits may be written early to free memory, because
//! they are unreachable from the durable version.
//!
//! Checksums are identified by their meta, so no other file may have the same meta. But all
//! programs count transactions from 0 after a defragmentation or a restore, and copies of a file
//! continue from the same ID. So each durable commit skips a random number of IDs, and checksums
//! are stored only for metas that this engine wrote.

mod shrink;

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::ops::{ControlFlow, Range};
use std::path::Path;
use std::sync::{Arc, OnceLock};

use bytes::{BufMut, Bytes};
use engine_api::{Batch, Durability, EngineError, Op, Table};
use engine_shared::extents::{ExtentRewriter, ROUND_BYTES};
use engine_shared::refresh::FOLIO_BYTES_MAX;

use crate::check::{self, CheckStats, PageSet};
use crate::checksums::log::ChecksumLog;
use crate::disk::Disk;
use crate::format::{
    BUCKET_BYTES, Builder, FREELIST, IS_BUCKET, LEAF, Meta, NO_FREELIST, PAGE_BYTES,
    VALUE_BYTES_MAX, decode_freelist, encode_freelist, freelist_pages, put_header,
};
use crate::opening::Opened;
use crate::space::PageAllocator;
use crate::store::Store;
use crate::tree::{Change, DirtyPages, Editor, Kind, Root, Tree, empty};
use crate::version::{Bucket, Snapshot, Version, read_buckets};

/// Above this transaction ID, no IDs are skipped, because bbolt's API exposes them as signed
/// integers.
const SKIP_BELOW: u64 = 1 << 62;

/// The most bytes that a scrub or [`Committer::add_checksums`] reads at once. A smaller slice
/// would evict the pages that the scrub has just read for its neighbour.
const SLICE_BYTES: u64 = FOLIO_BYTES_MAX;

/// A file doubles in size up to this many bytes, and then grows in steps of this size.
const GROW_BYTES: u64 = 16 << 20;

/// The settings for a file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    pub(crate) cache_bytes: usize,
    pub(crate) sync_freelist: bool,
}

/// The only writer of a file.
pub(crate) struct Committer {
    pub(crate) log: ChecksumLog,
    /// The pages that were written since the last durable commit.
    written: Vec<Range<u64>>,
    /// The pages that may be in use but have no checksum yet.
    unsummed: Range<u64>,
    /// Set once the file is in use. It has a value on a file system that copies on write.
    extents: OnceLock<Option<(ExtentRewriter, File)>>,
    store: Arc<Store>,
    settings: Settings,
    version: Version,
    space: PageAllocator,
    unwritten: DirtyPages,
    /// The number of the version that the newer meta page points to.
    durable: u64,
    /// The page number and transaction ID of the newer meta page.
    meta_page: u64,
    transaction: u64,
    /// The first page and the length of the stored freelist.
    freelist: Option<(u64, u64)>,
    file_bytes: u64,
}

impl Committer {
    /// Initialises an empty file with empty buckets. Syncs the file, but not its directory entry.
    pub(crate) fn create(
        disk: Box<dyn Disk>,
        path: &Path,
        settings: Settings,
        log: ChecksumLog,
    ) -> Result<Committer, EngineError> {
        let failed =
            |error| EngineError::Io { what: format!("create {}", path.display()), source: error };
        let (freelist, root, pages) = (2, 3, 4);
        let mut names: Vec<&[u8]> =
            Table::ALL.iter().map(|table| table.name().as_bytes()).collect();
        names.sort_unstable();
        let value = bucket_value(&Bucket { root: Root::Inline(empty(), root), sequence: 0 });
        let content = names.iter().map(|name| 16 + name.len() + value.len()).sum();
        let mut leaf = Builder::new(root, LEAF, names.len(), content, PAGE_BYTES);
        names.iter().for_each(|name| leaf.row(IS_BUCKET, name, &value));
        let leaf = leaf.finish(PAGE_BYTES);
        let mut list = vec![0; PAGE_BYTES];
        put_header(&mut list, freelist, FREELIST, 0, 0);
        let [first, second] = [0, 1].map(|transaction| {
            let page_bytes = PAGE_BYTES as u32;
            let meta = Meta { page_bytes, root, sequence: 0, freelist, pages, transaction };
            meta.encode(transaction)
        });
        disk.write_at(&[&first, &second, &list, &leaf], 0).map_err(failed)?;
        disk.sync().map_err(failed)?;
        let opened = Opened::read(disk, path, settings.cache_bytes)?;
        opened.store.checksums.set(freelist, &list);
        opened.store.checksums.set(root, &leaf);
        Ok(Committer { unsummed: 0..0, ..Committer::new(opened, settings, log)? })
    }

    /// Opens an existing file. `path` is its name in error messages.
    ///
    /// # Errors
    /// `Unusable` if the file is not a bbolt file, `Corrupt` if it is damaged, or `Io`.
    pub(crate) fn open(
        disk: Box<dyn Disk>,
        path: &Path,
        settings: Settings,
        log: ChecksumLog,
    ) -> Result<Committer, EngineError> {
        let opened = Opened::read(disk, path, settings.cache_bytes)?;
        let (found, meta) = (opened.checksums.clone(), opened.meta);
        let mut committer = Committer::new(opened, settings, log)?;
        committer.log.resume(found, meta)?;
        Ok(committer)
    }

    fn new(opened: Opened, settings: Settings, log: ChecksumLog) -> Result<Committer, EngineError> {
        let Opened { store, file_bytes, meta, meta_page, checksums } = opened;
        let Meta { root, sequence, freelist, pages, transaction, .. } = meta;
        // Without a freelist, the search for free pages reads all used pages and so computes their
        // checksums.
        let unsummed = if checksums.is_some() || freelist == NO_FREELIST { 0..0 } else { 0..pages };
        let store = Arc::new(store);
        let mut version = Version { number: 0, root, sequence, pages, buckets: Default::default() };
        read_buckets(&store, &mut version)?;
        let (free, freelist) = if freelist == NO_FREELIST {
            (check::unreached(&store, root, pages)?, None)
        } else {
            let page = store.read_page(freelist, pages)?;
            let ids =
                decode_freelist(&page, pages).map_err(|damage| store.damaged(freelist, damage))?;
            let length = (page.len() / store.page_bytes) as u64;
            (ids.into_iter().map(|id| (id, 1)).collect(), Some((freelist, length)))
        };
        let space = PageAllocator::new(pages, free).map_err(|error| store.freed_twice(error))?;
        // This fsync is only needed before the first write, so it comes last. If the file was just
        // copied, its writeback can then overlap with the reads above.
        store.settle_meta(meta_page)?;
        let committer = Committer {
            log,
            written: Vec::new(),
            unsummed,
            extents: OnceLock::new(),
            store,
            settings,
            version,
            space,
            unwritten: DirtyPages::default(),
            durable: 0,
            meta_page,
            transaction,
            freelist,
            file_bytes,
        };
        committer.publish_sizes();
        Ok(committer)
    }

    /// Changes the path shown in error messages. No snapshot of the file may exist yet.
    pub(crate) fn rename(&mut self, path: &Path) {
        let store = Arc::get_mut(&mut self.store).expect("no snapshots of a file in the making");
        store.path = path.to_path_buf();
    }

    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    /// Checks the newest version.
    ///
    /// # Errors
    /// `Corrupt`, naming the page, or `Io`.
    pub(crate) fn check(&self) -> Result<CheckStats, EngineError> {
        check::check(&self.store, &self.version, &self.space, self.freelist)
    }

    /// Computes checksums for about `bytes` bytes of pages. Once every page has a checksum,
    /// persists them all and returns `Break`.
    pub(crate) fn add_checksums(&mut self, bytes: u64) -> Result<ControlFlow<()>, EngineError> {
        let pages = (bytes / self.store.page_bytes as u64).max(1);
        let end = self.unsummed.end.min(self.unsummed.start + pages);
        while self.unsummed.start < end {
            let ids = self.slice(self.unsummed.start..end);
            self.verify(ids.clone())?;
            self.unsummed.start = ids.end;
        }
        if !self.unsummed.is_empty() {
            return Ok(ControlFlow::Continue(()));
        }
        if !self.log.is_begun() {
            self.flush_again()?;
        }
        Ok(ControlFlow::Break(()))
    }

    /// Starts a scrub. Verifies the path, the newer meta page and the file length, and returns the
    /// pages to scrub.
    pub(crate) fn begin_scrub(&mut self) -> Result<Range<u64>, EngineError> {
        self.store.disk.verify_path(&self.store.path)?;
        // Rewriting the checksum log costs no more than verifying it.
        self.log.rewrite_next();
        let page_bytes = self.store.page_bytes as u64;
        self.store.disk.evict(0, 2 * page_bytes);
        let meta = self.store.meta_at(self.meta_page * page_bytes)?;
        let Some(meta) = meta.filter(|meta| meta.transaction == self.transaction) else {
            return Err(self
                .store
                .damaged(self.meta_page, "it is not the last commit's meta page"));
        };
        // A truncated file fails to open, even if only free pages are missing.
        self.store.read(&mut [0], meta.pages * page_bytes - 1)?;
        Ok(0..self.space.pages())
    }

    /// Verifies the first slice of the pages in `left` on disk, and removes that slice from `left`.
    /// Returns the number of bytes read.
    pub(crate) fn scrub(&self, left: &mut Range<u64>) -> Result<u64, EngineError> {
        // A reclaim may have replaced the file with a shorter one.
        left.end = left.end.min(self.space.pages());
        if left.start >= left.end {
            return Ok(0);
        }
        let (ids, page_bytes) = (self.slice(left.clone()), self.store.page_bytes as u64);
        left.start = ids.end;
        self.store.disk.evict(ids.start * page_bytes, (ids.end - ids.start) * page_bytes);
        self.verify(ids)
    }

    fn slice(&self, ids: Range<u64>) -> Range<u64> {
        ids.start..ids.end.min(ids.start + SLICE_BYTES / self.store.page_bytes as u64)
    }

    /// Verifies the pages in `ids` that the newest version uses and that are already on disk.
    /// Returns the number of bytes read.
    fn verify(&self, ids: Range<u64>) -> Result<u64, EngineError> {
        let page_bytes = self.store.page_bytes;
        let unwritten = self.unwritten.pages.range(..ids.end).rev();
        let unwritten = unwritten
            .map(|(id, page)| (*id, (page.bytes().len() / page_bytes) as u64))
            .take_while(|(id, length)| id + length > ids.start);
        let mut skipped = PageSet::new(ids.end - ids.start);
        for (id, length) in self.space.unused_near(ids.clone()).chain(unwritten).chain([(0, 2)]) {
            for id in id.max(ids.start)..ids.end.min(id + length) {
                // A page can be both unused and unwritten, so duplicates are ignored.
                let _ = skipped.add(id - ids.start, 1);
            }
        }
        let mut read = 0;
        for (offset, length) in skipped.missing() {
            let mut bytes = vec![0; length as usize * page_bytes];
            self.store.read_verified(&mut bytes, ids.start + offset)?;
            read += bytes.len() as u64;
        }
        Ok(read)
    }

    /// Returns a snapshot of the newest version. Before the next commit starts, the caller must
    /// publish the snapshot as the source of new views.
    pub(crate) fn snapshot(&self) -> Snapshot {
        Snapshot::new(&self.store, &self.version)
    }

    fn publish_sizes(&self) {
        self.store.set_sizes(self.space.pages(), self.space.pages_in_use());
    }

    /// Applies `batch`, and returns whether that created a new version.
    ///
    /// # Errors
    /// `Unusable` is returned before anything has changed. After any other error, the committer
    /// must not be used again.
    pub(crate) fn commit(
        &mut self,
        batch: &Batch,
        durability: Durability,
    ) -> Result<bool, EngineError> {
        refuse_long(batch)?;
        self.release()?;
        let changed = self.apply(batch)?;
        match durability {
            Durability::Durable => self.flush()?,
            Durability::Buffered if self.unwritten.bytes > self.settings.cache_bytes / 2 => {
                self.write_pages()?;
            }
            Durability::Buffered => {}
        }
        self.publish_sizes();
        Ok(changed)
    }

    /// Frees the pages that no snapshot sees any more.
    fn release(&mut self) -> Result<(), EngineError> {
        let mut pinned = self.store.pinned();
        if let Err(place) = pinned.binary_search(&self.durable) {
            pinned.insert(place, self.durable);
        }
        let released =
            self.space.release(&pinned).map_err(|error| self.store.freed_twice(error))?;
        for id in released {
            if self.unwritten.remove(id) {
                self.store.cache.written(id);
            }
        }
        Ok(())
    }

    fn apply(&mut self, batch: &Batch) -> Result<bool, EngineError> {
        let mut roots = Vec::new();
        for (table, changes) in changes_of(batch) {
            let kind = if table == Table::Key { Kind::Ascending } else { Kind::Any };
            let old = self.bucket(table).root;
            roots.extend(self.editor(kind).apply(&old, &changes)?.map(|root| (table, root)));
        }
        self.set_roots(roots)
    }

    /// Returns the bucket of `table`, or an empty one if the file has none.
    fn bucket(&self, table: Table) -> Bucket {
        let empty = || Bucket { root: Root::Inline(empty(), self.version.root), sequence: 0 };
        self.version.buckets[table as usize].clone().unwrap_or_else(empty)
    }

    /// Creates the next version, in which these tables have new roots. Returns false, and does
    /// nothing, if there are none.
    fn set_roots(&mut self, roots: Vec<(Table, Root)>) -> Result<bool, EngineError> {
        let mut next = self.version.clone();
        let mut values = Vec::new();
        for (table, root) in roots {
            let bucket = Bucket { root, sequence: self.bucket(table).sequence };
            let name = Bytes::from_static(table.name().as_bytes());
            values.push((name, Bytes::from(bucket_value(&bucket))));
            next.buckets[table as usize] = Some(bucket);
        }
        if values.is_empty() {
            return Ok(false);
        }
        values.sort_unstable();
        let changes: Vec<Change<'_>> =
            values.iter().map(|(key, value)| Change { key, value: Some(value) }).collect();
        let root = self.editor(Kind::Buckets).apply(&Root::Page(next.root), &changes)?;
        match root {
            Some(Root::Page(root)) => next.root = root,
            _ => unreachable!("a bucket tree that was changed, whose root is never inline"),
        }
        next.number += 1;
        next.pages = self.space.pages();
        self.version = next;
        Ok(true)
    }

    /// Returns an editor for the next version.
    fn editor(&mut self, kind: Kind) -> Editor<'_> {
        Editor {
            tree: Tree { store: &self.store, pages: self.version.pages },
            space: &mut self.space,
            unwritten: &mut self.unwritten,
            version: self.version.number + 1,
            kind,
        }
    }

    /// Makes a durable commit that changes no row.
    pub(crate) fn flush_again(&mut self) -> Result<(), EngineError> {
        self.release()?;
        self.version.number += 1;
        self.flush()
    }

    /// Makes the newest version durable.
    pub(crate) fn flush(&mut self) -> Result<(), EngineError> {
        if self.version.number == self.durable {
            return Ok(());
        }
        let list = self.place_freelist();
        self.write_pages()?;
        if let Some((id, page)) = &list {
            self.write_run(&[page], *id)?;
        }
        self.sync()?;
        // The pages reachable from the new meta page are synced, so the meta page can be written.
        let page_bytes = self.store.page_bytes as u32;
        let mut transaction = self.transaction + 1 + ids_to_skip(self.transaction);
        if transaction % 2 == self.meta_page {
            // Another program left the newer meta in the page of the opposite parity, and that page
            // must not be overwritten.
            transaction += 1;
        }
        let meta = Meta {
            page_bytes,
            root: self.version.root,
            sequence: self.version.sequence,
            freelist: self.freelist.map_or(NO_FREELIST, |(id, _)| id),
            pages: self.space.pages(),
            transaction,
        };
        let written = std::mem::take(&mut self.written);
        if self.log.is_begun() {
            self.log.record(meta, &written, &self.store.checksums)?;
        }
        self.write(&[&meta.encode(transaction % 2)], transaction % 2)?;
        self.sync()?;
        // Create a new log only after the meta page is synced. The new log has no record for the
        // older meta, so a torn meta page would otherwise be reported as damage.
        if !self.log.is_begun() && self.unsummed.is_empty() {
            self.log.record(meta, &written, &self.store.checksums)?;
        }
        self.meta_page = transaction % 2;
        self.transaction = transaction;
        self.durable = self.version.number;
        let oldest = self.store.pinned().first().map_or(self.durable, |first| *first);
        self.space.forget_births(oldest.min(self.durable));
        self.publish_sizes();
        Ok(())
    }

    /// Frees the old freelist's pages. If `sync_freelist` is set, allocates and encodes a new
    /// freelist, and returns its first page and its bytes.
    fn place_freelist(&mut self) -> Option<(u64, Vec<u8>)> {
        let version = self.version.number;
        if let Some((id, length)) = self.freelist.take() {
            self.space.replace(id, length, version);
        }
        if !self.settings.sync_freelist || self.space.is_shrinking() {
            return None;
        }
        // The next process to open the file has no views, so pending pages are listed as free too.
        let page_bytes = self.store.page_bytes;
        let length = freelist_pages(self.space.pages_unused() as usize, page_bytes);
        let id = self.space.allocate(length as u64, version);
        let mut ids: Vec<u64> =
            self.space.unused().flat_map(|(id, length)| id..id + length).collect();
        ids.sort_unstable();
        self.freelist = Some((id, length as u64));
        Some((id, encode_freelist(id, &ids, length, page_bytes)))
    }

    /// Writes all dirty pages, without syncing.
    fn write_pages(&mut self) -> Result<(), EngineError> {
        let pages = std::mem::take(&mut self.unwritten.pages);
        self.unwritten.bytes = 0;
        let page_bytes = self.store.page_bytes;
        let mut run: Vec<&[u8]> = Vec::new();
        let (mut start, mut end) = (0, 0);
        for (id, page) in &pages {
            let is_long = (end - start) * page_bytes as u64 >= ROUND_BYTES;
            if (*id != end || is_long) && !run.is_empty() {
                self.write_run(&run, start)?;
                run.clear();
            }
            if run.is_empty() {
                start = *id;
            }
            run.push(page.bytes());
            end = id + (page.bytes().len() / page_bytes) as u64;
        }
        if !run.is_empty() {
            self.write_run(&run, start)?;
        }
        pages.keys().for_each(|id| self.store.cache.written(*id));
        Ok(())
    }

    /// Writes full pages starting at page `first`, and records their checksums.
    fn write_run(&mut self, parts: &[&[u8]], first: u64) -> Result<(), EngineError> {
        let mut id = first;
        for page in parts.iter().flat_map(|part| part.chunks(self.store.page_bytes)) {
            self.store.checksums.set(id, page);
            id += 1;
        }
        self.written.push(first..id);
        self.write(parts, first)
    }

    /// Writes `parts` starting at page `id`. Grows the file in steps, so that most writes do not
    /// change its length.
    fn write(&mut self, parts: &[&[u8]], id: u64) -> Result<(), EngineError> {
        let needed = self.space.pages() * self.store.page_bytes as u64;
        if needed > self.file_bytes {
            let grown = if needed < GROW_BYTES {
                needed.next_power_of_two()
            } else {
                needed.next_multiple_of(GROW_BYTES)
            };
            self.store.disk.set_len(grown).map_err(|error| self.store.io("grow", error))?;
            self.file_bytes = grown;
        }
        let at = id * self.store.page_bytes as u64;
        self.store.disk.write_at(parts, at).map_err(|error| self.store.io("write", error))?;
        if let Some(Some((rewriter, file))) = self.extents.get_mut()
            && rewriter.wrote(at..at + parts.iter().map(|part| part.len() as u64).sum::<u64>())
        {
            // Without room for this, the next commit waits, or the next step is refused.
            rewriter.end_round(file).map_err(|error| self.store.io("write", error))?;
        }
        Ok(())
    }

    /// Marks this file as the one that the engine serves from. A file that is only being loaded
    /// overwrites little, so its old extents need no release.
    pub(crate) fn put_in_use(&self) {
        self.extents.get_or_init(|| {
            let file = File::options().read(true).write(true).open(&self.store.path).ok()?;
            Some((ExtentRewriter::of(&file)?, file))
        });
    }

    fn sync(&self) -> Result<(), EngineError> {
        self.store.disk.sync().map_err(|error| self.store.io("sync", error))
    }
}

/// Returns a random even number below 2^25. At ten commits a second, the IDs last for 800 years.
fn ids_to_skip(transaction: u64) -> u64 {
    if transaction < SKIP_BELOW { 2 * (RandomState::new().hash_one(transaction) >> 40) } else { 0 }
}

/// Rejects values that are too long for the format. Long keys have already been re-encoded to fit.
fn refuse_long(batch: &Batch) -> Result<(), EngineError> {
    for op in &batch.ops {
        if let Op::Put { table, value, .. } = op
            && value.len() > VALUE_BYTES_MAX
        {
            return Err(EngineError::Unusable(format!(
                "a value of {} bytes for table {table}: at most {VALUE_BYTES_MAX} are possible",
                value.len()
            )));
        }
    }
    Ok(())
}

/// Returns the changes in `batch` for each table that it touches, sorted by key. Only the last
/// change to each key is kept.
fn changes_of(batch: &Batch) -> Vec<(Table, Vec<Change<'_>>)> {
    let mut tables: [Vec<Change<'_>>; Table::ALL.len()] = Default::default();
    for op in &batch.ops {
        let (table, change) = match op {
            Op::Put { table, key, value } => (table, Change { key, value: Some(value) }),
            Op::Delete { table, key } => (table, Change { key, value: None }),
        };
        tables[*table as usize].push(change);
    }
    let mut touched = Vec::new();
    for table in Table::ALL {
        let mut changes = std::mem::take(&mut tables[table as usize]);
        if changes.is_empty() {
            continue;
        }
        if !changes.is_sorted_by(|a, b| a.key < b.key) {
            // The sort is stable, so the operations on one key keep their order.
            changes.sort_by(|a, b| a.key.cmp(b.key));
            changes.dedup_by(|later, earlier| {
                let same = later.key == earlier.key;
                if same {
                    *earlier = *later;
                }
                same
            });
        }
        touched.push((table, changes));
    }
    touched
}

/// Encodes a bucket as a value of the bucket tree.
fn bucket_value(bucket: &Bucket) -> Vec<u8> {
    let (root, inline) = match &bucket.root {
        Root::Page(id) => (*id, None),
        Root::Inline(page, _) => (0, Some(page.bytes())),
    };
    let mut value = Vec::with_capacity(BUCKET_BYTES + inline.map_or(0, Bytes::len));
    value.put_u64_le(root);
    value.put_u64_le(bucket.sequence);
    if let Some(inline) = inline {
        value.extend_from_slice(inline);
    }
    value
}
