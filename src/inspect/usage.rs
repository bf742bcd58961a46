//! Adds up the sizes of keys by directory and by Kubernetes kind.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_client::methods;
use quorate_proto::quoratepb as pb;

use crate::list::resume;
use crate::page::{SizesPage, directory_end, keep_largest};
use crate::reader::Reader;
use crate::{Directory, Error, Inspector, Keys, Kind, Usage, UsageRequest, rows};

/// The memory limit for the directory tree of a result.
pub(crate) const TREE_BYTES_MAX: usize = 64 << 20;
/// The limit on distinct kinds, whose names come from stored values. Further kinds are merged into
/// one entry.
const KINDS_MAX: usize = 10_000;

/// Builds the directory tree from directories in key order, and drops the smallest children along
/// the way.
pub(crate) struct Tree<'a> {
    /// The ancestor directories of the last key, outermost first. None has been added to its
    /// parent's totals yet.
    open: Vec<Directory>,
    delimiter: &'a [u8],
    limit: usize,
    memory: usize,
}

fn memory_of(directory: &Directory) -> usize {
    let below: usize = directory.children.iter().map(memory_of).sum();
    size_of::<Directory>() + directory.prefix.len() + below
}

impl<'a> Tree<'a> {
    pub fn new(prefix: &Bytes, delimiter: &'a [u8], limit: usize) -> Self {
        let root = Directory { prefix: prefix.clone(), ..Directory::default() };
        Tree { open: vec![root], delimiter, limit, memory: 0 }
    }

    fn innermost(&mut self) -> &mut Directory {
        self.open.last_mut().expect("the root stays open")
    }

    pub fn add(&mut self, run: &pb::Group) {
        while self.open.len() > 1 && !run.name.starts_with(&self.innermost().prefix) {
            self.close();
        }
        while let Some(end) =
            directory_end(&run.name, self.innermost().prefix.len(), self.delimiter)
        {
            let prefix = Bytes::copy_from_slice(&run.name[..end]);
            let opened = Directory { prefix, ..Directory::default() };
            self.memory += memory_of(&opened);
            self.open.push(opened);
        }
        self.innermost().keys += run.keys;
        self.innermost().bytes += run.bytes;
    }

    fn prune(&mut self) {
        let (limit, directory) = (self.limit, self.innermost());
        directory.children.sort_by_key(|child| Reverse(child.bytes));
        let omitted = directory.children.split_off(limit.min(directory.children.len()));
        directory.omitted += omitted.len() as u64;
        self.memory -= omitted.iter().map(memory_of).sum::<usize>();
    }

    fn close(&mut self) {
        self.prune();
        let closed = self.open.pop().expect("the root stays open");
        let (limit, parent) = (self.limit, self.innermost());
        parent.keys += closed.keys;
        parent.bytes += closed.bytes;
        parent.children.push(closed);
        if parent.children.len() >= 2 * limit {
            self.prune();
        }
    }

    pub fn finish(mut self) -> Directory {
        while self.open.len() > 1 {
            self.close();
        }
        self.prune();
        std::mem::take(self.innermost())
    }
}

fn add_kind(kinds: &mut BTreeMap<String, Kind>, group: &pb::Group) {
    let mut name = String::from_utf8_lossy(&group.name).into_owned();
    if kinds.len() >= KINDS_MAX && !kinds.contains_key(&name) {
        name = "(other kinds)".into();
    }
    let kind = kinds.entry(name.clone()).or_insert(Kind { name, keys: 0, bytes: 0 });
    kind.keys += group.keys;
    kind.bytes += group.bytes;
}

impl Inspector {
    /// Measures space usage. This reads every value, so it may be slow.
    ///
    /// # Errors
    /// If the request is invalid, its revision cannot be read, or a call fails.
    pub async fn usage(&self, request: &UsageRequest) -> Result<Usage, Error> {
        let (scope, limit) = (self.scope(&request.keys).await?, rows(request.limit));
        let (Keys::Key(prefix) | Keys::Prefix(prefix)) = &request.keys;
        let mut asked = pb::SizesRequest {
            span: None,
            revision: self.resolve(&scope, request.revision).await?,
            prefix_length: prefix.len() as u32,
            delimiter: request.delimiter.clone(),
            depth: request.depth,
            largest: limit as u32,
            kinds: request.kinds,
        };
        let mut tree = Tree::new(prefix, &request.delimiter, limit);
        let (mut largest, mut kinds) = (Vec::new(), BTreeMap::new());
        // The client-side fallback. Once a server lacks the `Sizes` RPC, it reads all remaining
        // keys.
        let mut reader = None;
        let mut start = Some(Bytes::new());
        while let Some(span) = start.and_then(|key| scope.readable.starting(&key).next()) {
            asked.span = Some((&span).into());
            let mut page = SizesPage::new(&asked).map_err(Error::Invalid)?;
            let server_page = match scope.is_quorate() && reader.is_none() {
                true => self.call_extension(methods::SIZES, &asked).await?,
                false => None,
            };
            let page = if let Some(page) = server_page {
                start = resume(span, page.next.clone())?;
                page
            } else {
                let rest = scope.readable.starting(&span.from);
                let reader =
                    reader.get_or_insert_with(|| Reader::new(self, rest, asked.revision, true));
                start = reader.fill(&mut page, None).await?;
                page.finish(None)
            };
            page.directories.iter().for_each(|run| tree.add(run));
            page.kinds.iter().for_each(|group| add_kind(&mut kinds, group));
            largest.extend(page.largest);
            keep_largest(&mut largest, limit);
            if tree.memory > TREE_BYTES_MAX {
                return Err(Error::TooLarge { max_bytes: TREE_BYTES_MAX as u64 });
            }
        }
        let mut kinds: Vec<Kind> = kinds.into_values().collect();
        kinds.sort_by_key(|kind| Reverse(kind.bytes));
        Ok(Usage {
            revision: asked.revision,
            total: tree.finish(),
            largest: largest.into_iter().map(Into::into).collect(),
            kinds,
            restricted: scope.restricted,
        })
    }
}
