//! Writes a bbolt file from front to back, without gaps or free pages.
//!
//! The meta pages come first, and hold the root's page number and the page count, so the writer
//! makes two passes over the content: one to count, and one to write. Between the passes it keeps
//! only these numbers. During a pass it keeps one leaf, and one branch for each level. A
//! [`head_last`](super::head_last) stream needs no first pass.

use std::io::{self, Write};

use engine_bbolt::format::{
    BRANCH, BUCKET_BYTES, ELEMENT_BYTES, FREELIST, HEADER_BYTES, IS_BUCKET, KEY_BYTES_MAX, LEAF,
    Meta, VALUE_BYTES_MAX, put_header,
};

/// The first pages of a file: two meta pages and an empty freelist.
pub(super) const FIXED_PAGES: u64 = 3;

/// The most pages that a leaf spans, unless a single element needs more.
const LEAF_PAGES_MAX: usize = 8;

/// Why a file cannot be written.
#[derive(thiserror::Error, Debug)]
pub enum WriteError {
    #[error("write database: {0}")]
    Io(#[from] io::Error),
    /// The provider of a bucket's content failed.
    #[error("read bucket {}: {source}", bucket.escape_ascii())]
    Source {
        bucket: Vec<u8>,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error("{what} {} does not follow {}", key.escape_ascii(), last.escape_ascii())]
    Order { what: &'static str, key: Vec<u8>, last: Vec<u8> },
    #[error("key of {bytes} bytes: 1 to {KEY_BYTES_MAX} are possible")]
    KeyLength { bytes: usize },
    #[error("value of {bytes} bytes: at most {VALUE_BYTES_MAX} are possible")]
    ValueLength { bytes: usize },
    #[error("page size {bytes} is not a power of two from 1024 to 65536")]
    PageSize { bytes: usize },
    #[error("the content changed while it was written")]
    Changed,
}

/// A bucket to be written.
pub trait BucketSource {
    /// The name, which is not empty.
    fn name(&self) -> &[u8];

    /// Calls `visit` with every key in ascending order and its value. The writer calls this method
    /// twice, and needs the same pairs both times. An error of `visit` must be returned at once.
    ///
    /// # Errors
    /// The errors of `visit`; `Source` if the bucket cannot be read.
    fn pairs(&self, visit: &mut PairVisitor<'_>) -> Result<(), WriteError>;
}

/// The function that [`BucketSource::pairs`] passes keys and values to.
pub type PairVisitor<'v> = dyn FnMut(&[u8], &[u8]) -> Result<(), WriteError> + 'v;

/// A bucket whose content is in memory.
#[derive(Clone, Debug)]
pub struct Pairs<'a, K, V> {
    pub name: &'a [u8],
    pub pairs: &'a [(K, V)],
}

impl<K: AsRef<[u8]>, V: AsRef<[u8]>> BucketSource for Pairs<'_, K, V> {
    fn name(&self) -> &[u8] {
        self.name
    }

    fn pairs(&self, visit: &mut PairVisitor<'_>) -> Result<(), WriteError> {
        self.pairs.iter().try_for_each(|(key, value)| visit(key.as_ref(), value.as_ref()))
    }
}

/// Writes a file with `buckets`, ascending by name, to `out`; returns its length in bytes, a
/// multiple of `page_bytes`.
///
/// # Errors
/// `Io` from `out`; any error from the buckets; `Order`, `KeyLength`, `ValueLength` for content
/// that bbolt cannot hold; `PageSize`.
pub fn write_compact(
    out: &mut dyn Write,
    buckets: &[&dyn BucketSource],
    page_bytes: usize,
) -> Result<u64, WriteError> {
    let layout = Layout::plan(buckets, page_bytes)?;
    layout.write(out, buckets)?;
    Ok(layout.bytes())
}

/// The page size, root page and page count of a file, known before its first byte is written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Layout {
    page_bytes: usize,
    root: u64,
    pages: u64,
}

impl Layout {
    /// Goes through `buckets` once and counts pages.
    pub fn plan(buckets: &[&dyn BucketSource], page_bytes: usize) -> Result<Self, WriteError> {
        Layout::pass(None, buckets, page_bytes, &|_, _| Ok(()))
    }

    /// Makes one pass over `buckets`. If `out` is given, writes all the pages that follow
    /// [`Layout::head`], and calls `mark` before each bucket.
    pub(super) fn pass(
        out: Option<&mut dyn Write>,
        buckets: &[&dyn BucketSource],
        page_bytes: usize,
        mark: &Mark,
    ) -> Result<Self, WriteError> {
        if !page_bytes.is_power_of_two() || !(1024..=65536).contains(&page_bytes) {
            return Err(WriteError::PageSize { bytes: page_bytes });
        }
        let mut pages = Pages { page_bytes, next: FIXED_PAGES, out };
        let root = write_buckets(&mut pages, buckets, mark)?;
        Ok(Layout { page_bytes, root, pages: pages.next })
    }

    /// Length of the file in bytes.
    pub fn bytes(&self) -> u64 {
        self.pages * self.page_bytes as u64
    }

    /// Writes the file that was planned.
    ///
    /// # Errors
    /// As [`write_compact`]; `Changed` if `buckets` differ from the plan. In that case, part or all
    /// of the file has already been written.
    pub fn write(
        &self,
        out: &mut dyn Write,
        buckets: &[&dyn BucketSource],
    ) -> Result<(), WriteError> {
        out.write_all(&self.head())?;
        if Layout::pass(Some(&mut *out), buckets, self.page_bytes, &|_, _| Ok(()))? != *self {
            return Err(WriteError::Changed);
        }
        out.flush()?;
        Ok(())
    }

    /// Returns the fixed pages at the start of the file.
    pub(super) fn head(&self) -> Vec<u8> {
        let mut freelist = vec![0; self.page_bytes];
        put_header(&mut freelist, 2, FREELIST, 0, 0);
        [self.meta_page(0), self.meta_page(1), freelist].concat()
    }

    /// Encodes a meta page. Its transaction ID is its page number, as in a file that bbolt has just
    /// created.
    fn meta_page(&self, id: u64) -> Vec<u8> {
        let Layout { root, pages, .. } = *self;
        let page_bytes = self.page_bytes as u32;
        Meta { page_bytes, root, sequence: 0, freelist: 2, pages, transaction: id }.encode(id)
    }
}

/// Writes what precedes the pages of the bucket with this name.
type Mark = dyn Fn(&mut dyn Write, &[u8]) -> io::Result<()>;

/// Writes all pages but the fixed ones; returns the root's number.
fn write_buckets(
    pages: &mut Pages<'_>,
    buckets: &[&dyn BucketSource],
    mark: &Mark,
) -> Result<u64, WriteError> {
    let mut root = Tree::new("bucket");
    for bucket in buckets {
        if let Some(out) = &mut pages.out {
            mark(*out, bucket.name())?;
        }
        let mut tree = Tree::new("key");
        bucket.pairs(&mut |key, value| tree.add(pages, 0, key, value))?;
        let value = tree.finish(pages)?;
        root.add(pages, IS_BUCKET, bucket.name(), &value)?;
    }
    root.finish_root(pages)
}

/// Numbers pages in the order in which they are finished, and writes them if `out` is set.
struct Pages<'a> {
    page_bytes: usize,
    next: u64,
    out: Option<&'a mut dyn Write>,
}

impl Pages<'_> {
    fn add(&mut self, kind: u16, content: &[u8], count: usize) -> Result<u64, WriteError> {
        self.add_sized(kind, Some([content, &[]]), content.len(), count)
    }

    /// Adds a page and returns its number. The parts of `content` follow the page header. It is
    /// `None` in the counting pass.
    fn add_sized(
        &mut self,
        kind: u16,
        content: Option<[&[u8]; 2]>,
        content_bytes: usize,
        count: usize,
    ) -> Result<u64, WriteError> {
        let id = self.next;
        let bytes = HEADER_BYTES + content_bytes;
        let pages = bytes.div_ceil(self.page_bytes);
        self.next += pages as u64;
        if let (Some(out), Some(content)) = (&mut self.out, content) {
            let count = u16::try_from(count).expect("elements of 16 bytes in 8 pages of 64 KiB");
            let overflow = u32::try_from(pages - 1).expect("a value of 2^31 bytes in 1 KiB pages");
            let mut header = [0; HEADER_BYTES];
            put_header(&mut header, id, kind, count, overflow);
            out.write_all(&header)?;
            content.iter().try_for_each(|part| out.write_all(part))?;
            let mut padding = pages * self.page_bytes - bytes;
            while padding > 0 {
                let piece = padding.min(ZEROS.len());
                out.write_all(&ZEROS[..piece])?;
                padding -= piece;
            }
        }
        Ok(id)
    }
}

static ZEROS: [u8; 4096] = [0; 4096];

/// A B+tree that is built from left to right.
struct Tree {
    /// The name of this tree's keys in errors.
    what: &'static str,
    leaf: Leaf,
    /// Children that no branch page holds yet, the lowest level first.
    levels: Vec<Level>,
    last_key: Vec<u8>,
}

#[derive(Default)]
struct Leaf {
    /// Flags and lengths of key and value.
    elements: Vec<(u32, u32, u32)>,
    first_key: Vec<u8>,
    /// Keys and values; empty when only counting.
    data: Vec<u8>,
    /// Length of elements and data, whether the data is kept or not.
    bytes: usize,
}

#[derive(Default)]
struct Level {
    /// First key and page of each child.
    children: Vec<(Vec<u8>, u64)>,
    /// Length of elements and keys.
    bytes: usize,
}

impl Tree {
    fn new(what: &'static str) -> Self {
        Tree { what, leaf: Leaf::default(), levels: Vec::new(), last_key: Vec::new() }
    }

    fn add(
        &mut self,
        pages: &mut Pages<'_>,
        flags: u32,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), WriteError> {
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            return Err(WriteError::KeyLength { bytes: key.len() });
        }
        if value.len() > VALUE_BYTES_MAX {
            return Err(WriteError::ValueLength { bytes: value.len() });
        }
        // No key is empty, so an empty `last_key` means that there is no key before.
        if key <= &self.last_key[..] {
            return Err(WriteError::Order {
                what: self.what,
                key: key.to_vec(),
                last: self.last_key.clone(),
            });
        }
        self.last_key.clear();
        self.last_key.extend_from_slice(key);

        let bytes = ELEMENT_BYTES + key.len() + value.len();
        if !self.leaf.elements.is_empty() && self.leaf.is_full(bytes, pages.page_bytes) {
            self.flush_leaf(pages)?;
        }
        let leaf = &mut self.leaf;
        if leaf.elements.is_empty() {
            leaf.first_key.extend_from_slice(key);
        }
        leaf.elements.push((flags, key.len() as u32, value.len() as u32));
        leaf.bytes += bytes;
        if pages.out.is_some() {
            leaf.data.extend_from_slice(key);
            leaf.data.extend_from_slice(value);
        }
        Ok(())
    }

    /// Returns the bucket's value: its root's page number, or the inline content of a small bucket.
    /// In the counting pass, returns a placeholder of the same length.
    fn finish(self, pages: &mut Pages<'_>) -> Result<Vec<u8>, WriteError> {
        let image_bytes = HEADER_BYTES + self.leaf.bytes;
        if !self.levels.is_empty() || image_bytes > pages.page_bytes / 4 {
            let root = self.finish_root(pages)?;
            let mut value = root.to_le_bytes().to_vec();
            value.resize(BUCKET_BYTES, 0);
            return Ok(value);
        }
        let mut value = vec![0; BUCKET_BYTES + HEADER_BYTES];
        let count = self.leaf.elements.len() as u16;
        put_header(&mut value[BUCKET_BYTES..], 0, LEAF, count, 0);
        if pages.out.is_some() {
            value.extend_from_slice(&self.leaf.element_table());
            value.extend_from_slice(&self.leaf.data);
        }
        value.resize(BUCKET_BYTES + image_bytes, 0);
        Ok(value)
    }

    /// Writes the pages that are left; returns the root's number.
    fn finish_root(mut self, pages: &mut Pages<'_>) -> Result<u64, WriteError> {
        self.flush_leaf(pages)?;
        let mut level = 0;
        // Every level below the top still has at least two children, so no branch page gets a
        // single child. bbolt crashes when the last child of a branch is removed.
        while self.levels[level].children.len() > 1 {
            let count = self.levels[level].children.len();
            self.flush_branch(pages, level, count)?;
            level += 1;
        }
        Ok(self.levels[level].children[0].1)
    }

    fn flush_leaf(&mut self, pages: &mut Pages<'_>) -> Result<(), WriteError> {
        let leaf = &mut self.leaf;
        let elements = pages.out.is_some().then(|| leaf.element_table());
        let content = elements.as_deref().map(|elements| [elements, &leaf.data]);
        let count = leaf.elements.len();
        let id = pages.add_sized(LEAF, content, leaf.bytes, count)?;
        let first_key = std::mem::take(&mut leaf.first_key);
        leaf.elements.clear();
        leaf.data.clear();
        leaf.bytes = 0;
        self.raise(pages, 0, first_key, id)
    }

    /// Adds a finished page as a child to the branch level above it.
    fn raise(
        &mut self,
        pages: &mut Pages<'_>,
        level: usize,
        key: Vec<u8>,
        id: u64,
    ) -> Result<(), WriteError> {
        if self.levels.len() == level {
            self.levels.push(Level::default());
        }
        let bytes = ELEMENT_BYTES + key.len();
        let children = self.levels[level].children.len();
        if children > 2 && HEADER_BYTES + self.levels[level].bytes + bytes > pages.page_bytes {
            // Keep the last child back, so that the new child cannot end up alone in its branch.
            self.flush_branch(pages, level, children - 1)?;
        }
        let level = &mut self.levels[level];
        level.bytes += bytes;
        level.children.push((key, id));
        Ok(())
    }

    /// Makes a page of the first `count` children of a level.
    fn flush_branch(
        &mut self,
        pages: &mut Pages<'_>,
        level: usize,
        count: usize,
    ) -> Result<(), WriteError> {
        let children: Vec<(Vec<u8>, u64)> = self.levels[level].children.drain(..count).collect();
        let mut content = Vec::new();
        let mut pos = count * ELEMENT_BYTES;
        for (key, id) in &children {
            content.extend_from_slice(&(pos as u32).to_le_bytes());
            content.extend_from_slice(&(key.len() as u32).to_le_bytes());
            content.extend_from_slice(&id.to_le_bytes());
            pos = pos - ELEMENT_BYTES + key.len();
        }
        for (key, _) in &children {
            content.extend_from_slice(key);
        }
        self.levels[level].bytes -= content.len();
        let id = pages.add(BRANCH, &content, count)?;
        let first = children.into_iter().next().expect("a branch has children");
        self.raise(pages, level + 1, first.0, id)
    }
}

impl Leaf {
    /// Whether an element of this many bytes must start a new leaf. A leaf that would leave much of
    /// its last page empty overflows into another page instead. Otherwise, elements slightly larger
    /// than half a page, or than a page, would pack poorly.
    fn is_full(&self, bytes: usize, page_bytes: usize) -> bool {
        let used = HEADER_BYTES + self.bytes;
        let held = used.next_multiple_of(page_bytes);
        let empty = held - used;
        bytes > empty && (empty <= held / 4 || held >= LEAF_PAGES_MAX * page_bytes)
    }

    fn element_table(&self) -> Vec<u8> {
        let mut pos = self.elements.len() * ELEMENT_BYTES;
        let mut content = Vec::with_capacity(pos);
        for (flags, key_bytes, value_bytes) in &self.elements {
            for number in [*flags, pos as u32, *key_bytes, *value_bytes] {
                content.extend_from_slice(&number.to_le_bytes());
            }
            pos = pos - ELEMENT_BYTES + *key_bytes as usize + *value_bytes as usize;
        }
        content
    }
}
