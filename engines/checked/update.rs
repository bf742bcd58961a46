//! Computes the next root, and the corresponding changes to the hidden rows.
//!
//! New checksums are computed from the batch, and all others are copied from verified nodes. A
//! commit therefore never makes a corrupt row look valid.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use engine_api::{Batch, EngineError, Op, Table};

use crate::format::{
    COMPRESSION_KEY, ENTRIES_MAX, ROOT, checksum, encode_node, encode_root, node_key,
};
use crate::guard::{self, GUARD, STORAGE_VERSION};
use crate::raw::{RawView, UNORDERED};
use crate::tree::{Content, Entry, Node, Root, Target};

/// A node with fewer entries is merged with the next node. Otherwise a compaction could leave one
/// node per row.
const ENTRIES_MIN: usize = ENTRIES_MAX / 4;

/// The total key size above which a node is split early. User names can be very long.
const KEY_BYTES_MAX: usize = 8 << 10;

/// The space that a node takes besides its value: its key, and the engine's per-row overhead.
const NODE_OVERHEAD: usize = 40;

/// A key and the checksum of its row, or `None` to delete the key.
type Change = (Bytes, Option<u64>);

pub(crate) struct Update<'e> {
    raw: RawView<'e>,
    root: Root,
    /// The node rows to write by ID, with `None` for a deletion. New IDs sort last, so that engines
    /// can append them.
    writes: BTreeMap<u64, Option<Bytes>>,
    /// The IDs of replaced nodes, for reuse. Overwriting a row is cheaper than deleting one and
    /// adding another.
    free: Vec<u64>,
}

impl<'e> Update<'e> {
    pub fn new(raw: RawView<'e>, root: Root) -> Self {
        Update { raw, root, writes: BTreeMap::new(), free: Vec::new() }
    }

    /// Returns the root after `batch`, and a copy of the batch that also updates the hidden rows.
    pub fn commit(mut self, batch: &Batch) -> Result<(Root, Batch), EngineError> {
        let mut changes: [Vec<Change>; Table::ALL.len()] = Default::default();
        // Iterate backwards, because the last operation on a key wins and `dedup_by` keeps the
        // first.
        for op in batch.ops.iter().rev() {
            let (table, key, value) = match op {
                Op::Put { table, key, value } => (*table, key, Some(value)),
                Op::Delete { table, key } => (*table, key, None),
            };
            if self.root.tree(table).covers(key) {
                changes[table as usize]
                    .push((key.clone(), value.map(|value| checksum(key, value))));
            }
        }
        for table in Table::ALL {
            let changes = &mut changes[table as usize];
            changes.sort_by(|a, b| a.0.cmp(&b.0));
            changes.dedup_by(|a, b| a.0 == b.0);
            self.apply(table, changes)?;
        }
        let meta = &changes[Table::Meta as usize];
        if let Some((_, sum)) = meta.iter().find(|(key, _)| key == COMPRESSION_KEY) {
            self.root.is_compressed = sum.is_some();
        }
        self.finish(&batch.ops)
    }

    /// Adds checksums for the next rows that have none: about `bytes` bytes of keys and values, and
    /// at least one row.
    pub fn migrate(mut self, bytes: u64) -> Result<(Root, Batch), EngineError> {
        let mut left = bytes.max(1);
        // The largest table comes last, so that the applied index and the users are covered early.
        let small = Table::ALL.into_iter().filter(|table| *table != Table::Key);
        for table in small.chain([Table::Key]) {
            let Some(from) = self.root.tree_mut(table).unchecked_from.take() else { continue };
            let (mut changes, mut next) = (Vec::<Change>::new(), None);
            let raw = &self.raw;
            let flow =
                raw.scan(table, Bound::Included(&from), Bound::Unbounded, |key, value| {
                    let key = Bytes::copy_from_slice(key);
                    if changes.last().map_or(key < from, |(last, _)| key <= *last) {
                        return Err(raw.corrupt(table, &key, UNORDERED));
                    }
                    if left == 0 {
                        next = Some(key);
                        return Ok(ControlFlow::Break(()));
                    }
                    left = left.saturating_sub((key.len() + value.len()) as u64);
                    let sum = checksum(&key, value);
                    changes.push((key, Some(sum)));
                    Ok(ControlFlow::Continue(()))
                })?;
            self.root.tree_mut(table).unchecked_from = next;
            self.apply(table, &changes)?;
            if flow.is_break() {
                break;
            }
        }
        self.finish(&[])
    }

    fn finish(mut self, ops: &[Op]) -> Result<(Root, Batch), EngineError> {
        let mut batch = Batch { ops: Vec::with_capacity(ops.len() + self.writes.len() + 2) };
        let row = encode_root(&self.root);
        if self.root.row.replace(row.clone()).is_none() {
            batch.put(Table::Members, GUARD, Bytes::new());
            batch
                .ops
                .push(guard::put_version(self.raw.get(Table::Meta, STORAGE_VERSION)?.as_deref()));
        }
        batch.ops.extend(ops.iter().map(guard::encode));
        batch.put(Table::Meta, ROOT, row);
        for (id, row) in self.writes {
            match row {
                Some(row) => batch.put(Table::Meta, node_key(id), row),
                None => batch.delete(Table::Meta, node_key(id)),
            }
        }
        Ok((self.root, batch))
    }

    /// Applies `changes`, which must be sorted by key. May be called only once per table, because
    /// the view does not see the new nodes.
    fn apply(&mut self, table: Table, changes: &[Change]) -> Result<(), EngineError> {
        if changes.is_empty() {
            return Ok(());
        }
        let (mut entries, mut height) = (Vec::new(), 0);
        match self.root.tree_mut(table).top.take() {
            Some(top) => {
                height = top.height;
                self.replace(&top, changes, &mut entries)?;
            }
            None => merge(Vec::new(), changes, &mut entries),
        }
        while height == 0 || entries.len() > 1 {
            let mut parents = Vec::new();
            self.write(&mut entries, height, &mut parents);
            (entries, height) = (parents, height + 1);
        }
        self.root.tree_mut(table).top = entries.first().map(|top| top.target.node().clone());
        Ok(())
    }

    /// Removes `node`, applies `changes` to its entries, and appends the result to `out`.
    fn replace(
        &mut self,
        node: &Node,
        changes: &[Change],
        out: &mut Vec<Entry>,
    ) -> Result<(), EngineError> {
        let encoded_bytes = if node.height == 0 {
            let leaf = node.read(&self.raw)?;
            merge(leaf.entries, changes, out);
            leaf.encoded_bytes
        } else {
            let branch = node.branch(&self.raw)?;
            self.replace_children(&branch.entries, node.height - 1, changes, out)?;
            branch.encoded_bytes
        };
        let bytes = (encoded_bytes + NODE_OVERHEAD) as u64;
        self.root.node_bytes = self.root.node_bytes.saturating_sub(bytes);
        self.writes.insert(node.id, None);
        self.free.push(node.id);
        Ok(())
    }

    fn replace_children(
        &mut self,
        children: &[Entry],
        height: u8,
        mut changes: &[Change],
        out: &mut Vec<Entry>,
    ) -> Result<(), EngineError> {
        let mut unwritten = Vec::new();
        for (at, child) in children.iter().enumerate() {
            let count = match children.get(at + 1) {
                Some(next) => changes.iter().take_while(|(key, _)| *key < next.key).count(),
                None => changes.len(),
            };
            if count == 0 && unwritten.is_empty() {
                out.push(child.clone());
                continue;
            }
            self.replace(child.target.node(), &changes[..count], &mut unwritten)?;
            changes = &changes[count..];
            if unwritten.len() >= ENTRIES_MIN {
                self.write(&mut unwritten, height, out);
            }
        }
        self.write(&mut unwritten, height, out);
        Ok(())
    }

    /// Moves `entries` into nodes of this height, and appends these nodes to `out`.
    fn write(&mut self, entries: &mut Vec<Entry>, height: u8, out: &mut Vec<Entry>) {
        if entries.is_empty() {
            return;
        }
        let key_bytes: usize = entries.iter().map(|entry| entry.key.len()).sum();
        let nodes = entries.len().div_ceil(ENTRIES_MAX).max(key_bytes / KEY_BYTES_MAX);
        // Each node gets several entries, however large they are, so that the tree stays shallow.
        for part in entries.chunks(entries.len().div_ceil(nodes).max(4)) {
            let id = self.free.pop().unwrap_or_else(|| {
                self.root.next_id += 1;
                self.root.next_id - 1
            });
            let row = encode_node(part);
            let node = Node::new(id, checksum(&node_key(id), &row), height);
            if height > 0 {
                // Caching the new branch preserves the caches of its unchanged children.
                let content = Content { entries: part.to_vec(), encoded_bytes: row.len() };
                node.content.get_or_init(|| Box::new(content));
            }
            self.root.node_bytes += (row.len() + NODE_OVERHEAD) as u64;
            self.writes.insert(id, Some(row));
            // The key is copied, because it may share its buffer with an entire request.
            out.push(Entry {
                key: Bytes::copy_from_slice(&part[0].key),
                target: Target::Node(node),
            });
        }
        entries.clear();
    }
}

/// Applies `changes` to the rows of a leaf, and appends the result to `out`.
fn merge(rows: Vec<Entry>, changes: &[Change], out: &mut Vec<Entry>) {
    let mut rows = rows.into_iter();
    for (key, sum) in changes {
        let before = rows.as_slice().partition_point(|row| row.key < *key);
        out.extend(rows.by_ref().take(before));
        if rows.as_slice().first().is_some_and(|row| row.key == *key) {
            rows.next();
        }
        out.extend(sum.map(|sum| Entry { key: key.clone(), target: Target::Row(sum) }));
    }
    out.extend(rows);
}
