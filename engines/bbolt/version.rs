//! The versions of a file, and the views of them.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;
use engine_api::{EngineError, Table, View, is_empty_range};

use crate::format::{BUCKET_BYTES, IS_BUCKET, Page, PageDamage, u64_at};
use crate::store::Store;
use crate::tree::{Root, Tree};

/// A bucket of one version.
#[derive(Clone, Debug)]
pub(crate) struct Bucket {
    pub(crate) root: Root,
    pub(crate) sequence: u64,
}

/// A version of the file.
#[derive(Clone, Debug)]
pub(crate) struct Version {
    pub(crate) number: u64,
    /// The root page of the bucket tree.
    pub(crate) root: u64,
    pub(crate) sequence: u64,
    pub(crate) pages: u64,
    pub(crate) buckets: [Option<Bucket>; Table::ALL.len()],
}

/// A view of the engine. Pins the pages of one version until it is dropped.
#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(crate) store: Arc<Store>,
    pub(crate) version: Version,
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        self.store.unpin(self.version.number);
    }
}

impl Snapshot {
    /// Pins `version`, and returns a snapshot of it.
    pub(crate) fn new(store: &Arc<Store>, version: &Version) -> Self {
        store.pin(version.number);
        Snapshot { store: Arc::clone(store), version: version.clone() }
    }

    pub(crate) fn tree(&self) -> Tree<'_> {
        Tree { store: &self.store, pages: self.version.pages }
    }

    pub(crate) fn root(&self, table: Table) -> Option<&Root> {
        self.version.buckets[table as usize].as_ref().map(|Bucket { root, .. }| root)
    }

    /// Returns the value of an element of a bucket's leaf. Small values are copied, so that they do
    /// not keep the entire page in memory.
    fn value(&self, root: &Root, page: &Page<Bytes>, index: usize) -> Result<Bytes, EngineError> {
        if page.flags(index) & IS_BUCKET != 0 {
            let id = match root {
                Root::Inline(_, id) => *id,
                Root::Page(_) => page.id(),
            };
            return Err(self.store.damaged(id, PageDamage::Nested { index }));
        }
        let range = page.value_range(index);
        Ok(if range.len() < page.bytes().len() / 2 {
            Bytes::copy_from_slice(&page.bytes()[range])
        } else {
            page.bytes().slice(range)
        })
    }
}

impl View for Snapshot {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let Some(root) = self.root(table) else { return Ok(None) };
        let found = self.tree().find(root, key)?;
        found.map(|(page, index)| self.value(root, &page, index)).transpose()
    }

    fn length_hint(&self, table: Table, key: &[u8]) -> Result<Option<usize>, EngineError> {
        let Some(Root::Page(id)) = self.root(table) else { return Ok(None) };
        self.tree().value_length(*id, key)
    }

    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        let Some(root) = self.root(table).filter(|_| !is_empty_range(from, to)) else {
            return Ok(());
        };
        self.tree().scan(root, from, to, &mut |page, index| {
            if page.flags(index) & IS_BUCKET != 0 {
                return Err(PageDamage::Nested { index });
            }
            Ok(visit(page.key(index), page.value(index)))
        })
    }

    fn last(&self, table: Table) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        let Some(root) = self.root(table) else { return Ok(None) };
        let Some((page, index)) = self.tree().last(root)? else { return Ok(None) };
        Ok(Some((Bytes::copy_from_slice(page.key(index)), self.value(root, &page, index)?)))
    }
}

/// Decodes the bucket in element `index` of `page`, a leaf of the bucket tree with page number
/// `id`.
pub(crate) fn decode_bucket(
    id: u64,
    page: &Page<Bytes>,
    index: usize,
) -> Result<Bucket, PageDamage> {
    let value = page.bytes().slice(page.value_range(index));
    if page.flags(index) & IS_BUCKET == 0 || value.len() < BUCKET_BYTES {
        return Err(PageDamage::NotABucket { index });
    }
    let sequence = u64_at(&value, 8);
    let root = match u64_at(&value, 0) {
        0 => {
            let page = Page::check(value.slice(BUCKET_BYTES..))?;
            if !page.is_leaf() {
                return Err(PageDamage::Flags { found: crate::format::BRANCH });
            }
            Root::Inline(page, id)
        }
        page => Root::Page(page),
    };
    Ok(Bucket { root, sequence })
}

pub(crate) fn read_buckets(store: &Store, version: &mut Version) -> Result<(), EngineError> {
    let tree = Tree { store, pages: version.pages };
    for table in Table::ALL {
        let found = tree.find(&Root::Page(version.root), table.name().as_bytes())?;
        if let Some((page, index)) = found {
            let bucket = decode_bucket(page.id(), &page, index)
                .map_err(|damage| store.damaged(page.id(), damage))?;
            version.buckets[table as usize] = Some(bucket);
        }
    }
    Ok(())
}
