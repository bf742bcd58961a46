//! Reads any bbolt file, page by page. Each page is validated when it is read: its number, its
//! type, the offset of every element, the order of the keys, and that the keys lie in the range
//! given by the parent branch.
//!
//! Keys strictly ascend during a scan, so no page is visited twice. All pages that are read are
//! counted, with their overflow pages, so a malicious file cannot cause more reading than its own
//! size.
//!
//! [`Reader::check`] also finds pages that are referenced twice or not at all.

use std::borrow::Cow;
use std::io;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;

use engine_bbolt::PageSet;
use engine_bbolt::format::{
    BRANCH, BUCKET_BYTES, DEPTH_MAX, HEADER_BYTES, IS_BUCKET, META_BYTES, Meta, NO_FREELIST,
    PAGE_SHIFTS, Page, PageDamage, decode_freelist, u32_at, u64_at,
};

use super::{ReadAt, read_exact};

/// Why a file cannot be read.
#[derive(thiserror::Error, Debug)]
pub enum BboltError {
    #[error("read at byte {at}: {source}")]
    Read {
        at: u64,
        #[source]
        source: io::Error,
    },
    #[error("not a bbolt file: no valid meta page")]
    NoMeta,
    #[error("it does not match the checksum that it was received with")]
    Changed,
    #[error(
        "file of {bytes} bytes is cut short: its meta page counts {pages} pages of {page_bytes} bytes"
    )]
    CutShort { bytes: u64, pages: u64, page_bytes: u32 },
    #[error("page {page} (at byte {at}) is corrupt: {damage}")]
    Page { page: u64, at: u64, damage: PageDamage },
}

/// An open bbolt file. The file must not be modified while it is open.
#[derive(Debug)]
pub struct Reader<R> {
    source: R,
    meta: Meta,
}

/// A bucket of a [`Reader`].
#[derive(Debug)]
pub struct Bucket<'a, R> {
    reader: &'a Reader<R>,
    root: Root,
    sequence: u64,
}

#[derive(Clone, Debug)]
enum Root {
    Page(u64),
    /// The bytes of an inline bucket's leaf, and the page that contains them.
    Inline(Bytes, u64),
}

impl Root {
    /// Decodes the root from the value of a bucket's element, which is stored in `page`.
    fn of(value: &[u8], page: u64) -> Self {
        match u64_at(value, 0) {
            0 => Root::Inline(Bytes::copy_from_slice(&value[BUCKET_BYTES..]), page),
            page => Root::Page(page),
        }
    }

    /// Returns the root's page number, and its bytes if the bucket is inline.
    fn place(&self) -> (u64, Option<&[u8]>) {
        match self {
            Root::Page(page) => (*page, None),
            Root::Inline(bytes, page) => (*page, Some(&bytes[..])),
        }
    }
}

/// The bounds of a scan, and its page budget.
struct Range<'a> {
    from: Bound<&'a [u8]>,
    to: Bound<&'a [u8]>,
    /// How many more pages may be read. The budget starts at the file's page count, since each page
    /// is referenced only once.
    pages: u64,
    /// The pages that were read, for a check of the whole file.
    used: Option<&'a mut PageSet>,
}

impl<'a> Range<'a> {
    /// All keys of a file of `pages` pages.
    fn whole(pages: u64, used: Option<&'a mut PageSet>) -> Self {
        Range { from: Bound::Unbounded, to: Bound::Unbounded, pages, used }
    }
}

/// A callback that receives the index, flags, key and value of each leaf element.
type Visit<'v> = dyn FnMut(usize, u32, &[u8], &[u8]) -> Result<ControlFlow<()>, PageDamage> + 'v;

impl<R: ReadAt> Reader<R> {
    /// Opens a file, using the newer of its two meta pages. A digest after the last page is
    /// ignored.
    ///
    /// # Errors
    /// `NoMeta` for a file that is not bbolt's, `CutShort`, `Read`.
    pub fn open(source: R) -> Result<Self, BboltError> {
        let bytes = source.size().map_err(|source| BboltError::Read { at: 0, source })?;
        let first = read_meta(&source, 0)?;
        let second = match first {
            Some(meta) => read_meta(&source, u64::from(meta.page_bytes))?,
            // The first meta page is damaged, so the page size is unknown. Look for the second meta
            // page at each possible page size.
            None => {
                let mut found = None;
                for shift in PAGE_SHIFTS {
                    let meta = read_meta(&source, 1 << shift)?;
                    found = found.or(meta.filter(|meta| meta.page_bytes == 1 << shift));
                }
                found
            }
        };
        let meta = [first, second]
            .into_iter()
            .flatten()
            .max_by_key(|meta| meta.transaction)
            .ok_or(BboltError::NoMeta)?;
        if meta.pages.checked_mul(u64::from(meta.page_bytes)).is_none_or(|needed| needed > bytes) {
            let Meta { pages, page_bytes, .. } = meta;
            return Err(BboltError::CutShort { bytes, pages, page_bytes });
        }
        Ok(Reader { source, meta })
    }

    /// The newer meta.
    pub fn meta(&self) -> Meta {
        self.meta
    }

    /// The page size in bytes.
    pub fn page_bytes(&self) -> u32 {
        self.meta.page_bytes
    }

    /// Pages in use or free: the high-water mark.
    pub fn pages(&self) -> u64 {
        self.meta.pages
    }

    /// The id of the last transaction.
    pub fn transaction(&self) -> u64 {
        self.meta.transaction
    }

    /// The names of all buckets, ascending.
    pub fn buckets(&self) -> Result<Vec<Vec<u8>>, BboltError> {
        let mut names = Vec::new();
        self.walk_root(Bound::Unbounded, Bound::Unbounded, &mut |name, _, _| {
            names.push(name.to_vec())
        })?;
        Ok(names)
    }

    /// The bucket of that name.
    pub fn bucket(&self, name: &[u8]) -> Result<Option<Bucket<'_, R>>, BboltError> {
        let mut found = None;
        self.walk_root(Bound::Included(name), Bound::Included(name), &mut |_, value, page| {
            found = Some((Root::of(value, page), u64_at(value, 8)));
        })?;
        Ok(found.map(|(root, sequence)| Bucket { reader: self, root, sequence }))
    }

    /// Calls `visit` with the name, value and page of each bucket within the bounds.
    fn walk_root(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8], u64),
    ) -> Result<(), BboltError> {
        let root = self.meta.root;
        let mut visit = |index, flags, name: &[u8], value: &[u8]| {
            if flags & IS_BUCKET == 0 || value.len() < BUCKET_BYTES {
                return Err(PageDamage::NotABucket { index });
            }
            visit(name, value, root);
            Ok(ControlFlow::Continue(()))
        };
        let range = &mut Range { from, to, pages: self.meta.pages, used: None };
        self.walk(root, None, range, (&[], None), 0, &mut visit).map(|_| ())
    }

    /// Visits every row of every bucket with the bucket's name, and checks that each page of the
    /// file is either used once or free.
    pub fn check(&self, visit: &mut dyn FnMut(&[u8], &[u8], &[u8])) -> Result<(), BboltError> {
        let Meta { pages, freelist, root, .. } = self.meta;
        let mut used = PageSet::new(pages);
        used.add(0, 2.min(pages)).map_err(|page| self.error(page, PageDamage::Shared))?;
        let mut free = None;
        if freelist != NO_FREELIST {
            let bytes = self.read_page(freelist, &mut Range::whole(pages, Some(&mut used)))?;
            let listed = decode_freelist(&bytes, pages);
            free = Some(listed.map_err(|damage| self.error(freelist, damage))?);
        }
        let mut roots = Vec::new();
        self.walk(
            root,
            None,
            &mut Range::whole(pages, Some(&mut used)),
            (&[], None),
            0,
            &mut |index, flags, name, value| {
                if flags & IS_BUCKET == 0 || value.len() < BUCKET_BYTES {
                    return Err(PageDamage::NotABucket { index });
                }
                roots.push((name.to_vec(), Root::of(value, root)));
                Ok(ControlFlow::Continue(()))
            },
        )
        .map(|_| ())?;
        for (name, root) in &roots {
            let mut visit = |index, flags, key: &[u8], value: &[u8]| {
                if flags & IS_BUCKET != 0 {
                    return Err(PageDamage::Nested { index });
                }
                visit(name, key, value);
                Ok(ControlFlow::Continue(()))
            };
            let (page, inline) = root.place();
            self.walk(
                page,
                inline,
                &mut Range::whole(pages, Some(&mut used)),
                (&[], None),
                0,
                &mut visit,
            )
            .map(|_| ())?;
        }
        // Without a freelist, every page that is not used is free.
        let Some(free) = free else { return Ok(()) };
        for page in free {
            used.add(page, 1).map_err(|page| self.error(page, PageDamage::InUseAndFree))?;
        }
        match used.missing().first() {
            Some((page, _)) => Err(self.error(*page, PageDamage::Lost)),
            None => Ok(()),
        }
    }

    /// Key and value of the greatest key under a root.
    fn last(&self, root: &Root) -> Result<Option<(Bytes, Bytes)>, BboltError> {
        let pages = self.meta.pages;
        let range = &mut Range::whole(pages, None);
        let (mut page, inline) = root.place();
        let mut bytes = match inline {
            Some(bytes) => bytes.to_vec(),
            None => self.read_page(page, range)?,
        };
        for _ in 0..=DEPTH_MAX {
            let content = Page::check(bytes).map_err(|damage| self.error(page, damage))?;
            let Some(index) = content.count().checked_sub(1) else { return Ok(None) };
            if content.is_leaf() {
                if content.flags(index) & IS_BUCKET != 0 {
                    return Err(self.error(page, PageDamage::Nested { index }));
                }
                let copied = |bytes: &[u8]| Bytes::copy_from_slice(bytes);
                return Ok(Some((copied(content.key(index)), copied(content.value(index)))));
            }
            page = content.child(index);
            bytes = self.read_page(page, range)?;
        }
        Err(self.error(page, PageDamage::Depth))
    }

    fn error(&self, page: u64, damage: PageDamage) -> BboltError {
        let at = page.saturating_mul(u64::from(self.meta.page_bytes));
        BboltError::Page { page, at, damage }
    }

    /// Visits the elements in `range` under `page`, whose keys must be at least `bounds.0` and
    /// below `bounds.1`. For an inline bucket, `inline` holds the page's bytes.
    fn walk(
        &self,
        page: u64,
        inline: Option<&[u8]>,
        range: &mut Range<'_>,
        bounds: (&[u8], Option<&[u8]>),
        depth: usize,
        visit: &mut Visit<'_>,
    ) -> Result<ControlFlow<()>, BboltError> {
        if depth > DEPTH_MAX {
            return Err(self.error(page, PageDamage::Depth));
        }
        let bytes = match inline {
            Some(bytes) => Cow::Borrowed(bytes),
            None => Cow::Owned(self.read_page(page, range)?),
        };
        let content = Page::check(bytes)
            .and_then(|content| content.check_place(bounds, depth == 0).map(|()| content))
            .map_err(|damage| self.error(page, damage))?;
        if inline.is_some() && !content.is_leaf() {
            return Err(self.error(page, PageDamage::Flags { found: BRANCH }));
        }
        for index in 0..content.count() {
            let key = content.key(index);
            if is_above(key, range.to) {
                return Ok(ControlFlow::Break(()));
            }
            let flow = if content.is_leaf() {
                if is_below(key, range.from) {
                    continue;
                }
                visit(index, content.flags(index), key, content.value(index))
                    .map_err(|damage| self.error(page, damage))?
            } else {
                let next = (index + 1 < content.count()).then(|| content.key(index + 1));
                // All keys of the child are below the next branch key.
                if let (Some(next), Bound::Included(from) | Bound::Excluded(from)) =
                    (next, range.from)
                    && next <= from
                {
                    continue;
                }
                let bounds = (key, next.or(bounds.1));
                self.walk(content.child(index), None, range, bounds, depth + 1, visit)?
            };
            if flow.is_break() {
                return Ok(flow);
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Reads a page with its overflow pages, checks its number and length, and charges the pages to
    /// the budget in `range`.
    fn read_page(&self, page: u64, range: &mut Range<'_>) -> Result<Vec<u8>, BboltError> {
        let Meta { pages, page_bytes, .. } = self.meta;
        if page < 2 || page >= pages {
            return Err(self.error(page, PageDamage::OutOfRange { pages }));
        }
        let at = page * u64::from(page_bytes);
        let read = |bytes: &mut [u8], at| {
            read_exact(&self.source, bytes, at).map_err(|source| BboltError::Read { at, source })
        };
        let mut bytes = vec![0; page_bytes as usize];
        read(&mut bytes, at)?;
        let found = u64_at(&bytes, 0);
        if found != page {
            return Err(self.error(page, PageDamage::Id { found }));
        }
        let overflow = u32_at(&bytes, 12);
        if u64::from(overflow) >= pages - page {
            return Err(self.error(page, PageDamage::Overflow { overflow }));
        }
        let length = 1 + u64::from(overflow);
        range.pages =
            range.pages.checked_sub(length).ok_or_else(|| self.error(page, PageDamage::Shared))?;
        if let Some(used) = &mut range.used {
            used.add(page, length).map_err(|page| self.error(page, PageDamage::Shared))?;
        }
        if overflow > 0 {
            let first = bytes.len();
            bytes.resize(first * (1 + overflow as usize), 0);
            read(&mut bytes[first..], at + first as u64)?;
        }
        Ok(bytes)
    }
}

impl<R: ReadAt> Bucket<'_, R> {
    /// The bucket's sequence number; etcd does not use it.
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// The value of `key`.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, BboltError> {
        let mut found = None;
        self.scan(Bound::Included(key), Bound::Included(key), &mut |_, value| {
            found = Some(Bytes::copy_from_slice(value));
            ControlFlow::Break(())
        })?;
        Ok(found)
    }

    /// The greatest key and its value.
    pub fn last(&self) -> Result<Option<(Bytes, Bytes)>, BboltError> {
        self.reader.last(&self.root)
    }

    /// Calls `visit` with every key in the bounds in ascending order and its value, until it
    /// breaks.
    ///
    /// # Errors
    /// `Page` or `Read`. The rows visited before the error are valid.
    pub fn scan(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), BboltError> {
        let mut visit = |index, flags, key: &[u8], value: &[u8]| {
            if flags & IS_BUCKET != 0 {
                return Err(PageDamage::Nested { index });
            }
            Ok(visit(key, value))
        };
        let (page, inline) = self.root.place();
        let range = &mut Range { from, to, pages: self.reader.meta.pages, used: None };
        self.reader.walk(page, inline, range, (&[], None), 0, &mut visit).map(|_| ())
    }
}

fn is_below(key: &[u8], from: Bound<&[u8]>) -> bool {
    match from {
        Bound::Included(from) => key < from,
        Bound::Excluded(from) => key <= from,
        Bound::Unbounded => false,
    }
}

fn is_above(key: &[u8], to: Bound<&[u8]>) -> bool {
    match to {
        Bound::Included(to) => key > to,
        Bound::Excluded(to) => key >= to,
        Bound::Unbounded => false,
    }
}

/// The start of a file that [`size_by_prefix`] needs.
pub const SIZE_PREFIX_BYTES: usize = HEADER_BYTES + META_BYTES;

/// Returns the length of a snapshot's database from its first bytes. Both meta pages of a snapshot
/// describe the same state.
pub fn size_by_prefix(prefix: &[u8]) -> Option<u64> {
    Meta::decode(prefix).map(|meta| meta.pages.saturating_mul(meta.page_bytes.into()))
}

/// Reads the meta page at byte offset `at`. Returns `None` if it is not valid.
fn read_meta(source: &impl ReadAt, at: u64) -> Result<Option<Meta>, BboltError> {
    let mut bytes = [0; HEADER_BYTES + META_BYTES];
    let read = source.read_at(&mut bytes, at).map_err(|source| BboltError::Read { at, source })?;
    Ok(if read < bytes.len() { None } else { Meta::decode(&bytes) })
}
