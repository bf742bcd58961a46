//! The in-memory Merkle trees, and lookups in them. Nodes are immutable and loaded lazily.

use std::ops::Bound;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use engine_api::{EngineError, Table};

use crate::format::{checksum, decode_node, node_key};
use crate::raw::{MISMATCH, MISSING, RawView};

/// The checksums of all tables after a commit.
#[derive(Clone, Default)]
pub(crate) struct Root {
    pub trees: [Tree; Table::ALL.len()],
    pub next_id: u64,
    /// The total size of all nodes, which is excluded from the quota.
    pub node_bytes: u64,
    /// Whether the row [`COMPRESSION_KEY`](crate::COMPRESSION_KEY) exists.
    pub is_compressed: bool,
    /// The encoded row that stores the fields above, or `None` until the first checksum is written.
    pub row: Option<Bytes>,
}

impl Root {
    pub fn tree(&self, table: Table) -> &Tree {
        &self.trees[table as usize]
    }

    pub fn tree_mut(&mut self, table: Table) -> &mut Tree {
        &mut self.trees[table as usize]
    }

    pub fn is_complete(&self) -> bool {
        self.trees.iter().all(|tree| tree.unchecked_from.is_none())
    }
}

/// The checksums of a table.
#[derive(Clone, Default)]
pub(crate) struct Tree {
    pub top: Option<Arc<Node>>,
    /// The first key that the migration has not reached.
    pub unchecked_from: Option<Bytes>,
}

impl Tree {
    pub fn covers(&self, key: &[u8]) -> bool {
        self.unchecked_from.as_deref().is_none_or(|from| key < from)
    }

    /// Whether the leaf for `key` contains this checksum. A checksum also covers the row's key, so
    /// the keys of leaves need not be in memory.
    pub fn contains(&self, raw: &RawView<'_>, key: &[u8], sum: u64) -> Result<bool, EngineError> {
        let Some(mut node) = self.top.as_ref() else { return Ok(false) };
        while node.height > 0 {
            let entries = &node.branch(raw)?.entries;
            node = entries[child_for(entries, key)].target.node();
        }
        let sums = get_or_load(&node.sums, || {
            Ok(node.read(raw)?.entries.iter().map(|entry| entry.target.sum()).collect())
        })?;
        Ok(sums.contains(&sum))
    }
}

/// An entry of a node: a row in a leaf, or a child and its first key in a branch.
#[derive(Clone)]
pub(crate) struct Entry {
    pub key: Bytes,
    pub target: Target,
}

#[derive(Clone)]
pub(crate) enum Target {
    /// The checksum of the row.
    Row(u64),
    Node(Arc<Node>),
}

impl Target {
    pub fn sum(&self) -> u64 {
        match self {
            Target::Row(sum) => *sum,
            Target::Node(node) => node.sum,
        }
    }

    pub fn node(&self) -> &Arc<Node> {
        match self {
            Target::Node(node) => node,
            Target::Row(_) => unreachable!("the entries of a branch are nodes"),
        }
    }
}

/// A reference to a node's row, and the cached parts of that row.
pub(crate) struct Node {
    pub id: u64,
    pub sum: u64,
    /// The node's height in the tree, which is 0 for a leaf.
    pub height: u8,
    /// The cached entries. Only set for a branch.
    pub content: OnceLock<Box<Content>>,
    /// The cached row checksums, which save `get` a second lookup in the engine. Only set for a
    /// leaf.
    sums: OnceLock<Box<[u64]>>,
}

pub(crate) struct Content {
    /// Sorted by key, and never empty.
    pub entries: Vec<Entry>,
    pub encoded_bytes: usize,
}

impl Node {
    pub fn new(id: u64, sum: u64, height: u8) -> Arc<Node> {
        Arc::new(Node { id, sum, height, content: OnceLock::new(), sums: OnceLock::new() })
    }

    /// Reads and verifies the node's row.
    pub fn read(&self, raw: &RawView<'_>) -> Result<Content, EngineError> {
        let key = node_key(self.id);
        let corrupt = |what| raw.corrupt(Table::Meta, &key, what);
        let row = raw.rows.get(Table::Meta, &key)?.ok_or_else(|| corrupt(MISSING))?;
        if checksum(&key, &row) != self.sum {
            return Err(corrupt(MISMATCH));
        }
        let entries =
            decode_node(&row, self.height).ok_or_else(|| corrupt("the row is no node"))?;
        Ok(Content { entries, encoded_bytes: row.len() })
    }

    /// As [`Node::read`], but cached.
    pub fn branch(&self, raw: &RawView<'_>) -> Result<&Content, EngineError> {
        Ok(&**get_or_load(&self.content, || self.read(raw).map(Box::new))?)
    }
}

fn get_or_load<T>(
    cell: &OnceLock<T>,
    load: impl FnOnce() -> Result<T, EngineError>,
) -> Result<&T, EngineError> {
    match cell.get() {
        Some(value) => Ok(value),
        None => load().map(|value| cell.get_or_init(|| value)),
    }
}

fn child_for(entries: &[Entry], key: &[u8]) -> usize {
    entries.partition_point(|entry| &entry.key[..] <= key).saturating_sub(1)
}

/// Iterates in key order over the rows that a table should contain according to its tree.
pub(crate) struct Cursor<'t> {
    raw: &'t RawView<'t>,
    /// The unvisited children of each branch above the leaf.
    branches: Vec<std::slice::Iter<'t, Entry>>,
    leaf: std::vec::IntoIter<Entry>,
}

impl<'t> Cursor<'t> {
    pub fn new(
        raw: &'t RawView<'t>,
        tree: &'t Tree,
        from: Bound<&[u8]>,
    ) -> Result<Self, EngineError> {
        let mut cursor = Cursor { raw, branches: Vec::new(), leaf: Default::default() };
        if let Some(top) = &tree.top {
            cursor.descend(top, from)?;
        }
        Ok(cursor)
    }

    pub fn advance(&mut self) -> Result<Option<Entry>, EngineError> {
        loop {
            if let Some(entry) = self.leaf.next() {
                return Ok(Some(entry));
            }
            let Some(mut children) = self.branches.pop() else { return Ok(None) };
            if let Some(child) = children.next() {
                self.branches.push(children);
                self.descend(child.target.node(), Bound::Unbounded)?;
            }
        }
    }

    fn descend(&mut self, mut node: &'t Node, from: Bound<&[u8]>) -> Result<(), EngineError> {
        let (key, included): (&[u8], _) = match from {
            Bound::Included(key) => (key, true),
            Bound::Excluded(key) => (key, false),
            Bound::Unbounded => (&[], true),
        };
        while node.height > 0 {
            let entries = &node.branch(self.raw)?.entries;
            let at = child_for(entries, key);
            self.branches.push(entries[at + 1..].iter());
            node = entries[at].target.node();
        }
        let mut entries = node.read(self.raw)?.entries;
        let before = entries.partition_point(|entry| match included {
            true => &entry.key[..] < key,
            false => &entry.key[..] <= key,
        });
        entries.drain(..before);
        self.leaf = entries.into_iter();
        Ok(())
    }
}
