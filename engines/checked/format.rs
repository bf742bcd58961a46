//! The format of the hidden rows: their keys, and the encoding of the root and the nodes
//! (docs/formats.md, "Row checksums").

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use engine_api::Table;
use prost::encoding::{decode_varint, encode_varint};
use twox_hash::XxHash3_64;

use crate::tree::{Entry, Node, Root, Target, Tree};

/// The prefix of all hidden keys, and the exclusive end of their range.
pub(crate) const HIDDEN: &[u8] = b"~quorate/";
pub(crate) const HIDDEN_END: &[u8] = b"~quorate0";

/// The key of the root in the table `meta`.
pub(crate) const ROOT: &[u8] = HIDDEN;

/// The versions of the root. They have the same layout.
pub(crate) const VERSION: u8 = 1;
pub(crate) const VERSION_COMPRESSED: u8 = 2;

/// The key in the table `meta` under which `engine-compressed` describes the compressed values.
/// While this row exists, the root has a version that releases without compression refuse.
pub const COMPRESSION_KEY: &[u8] = b"~quorate.zstd";

/// The maximum number of entries in a node. A change rewrites an entire leaf, which favours small
/// leaves, but each leaf takes memory, which favours large ones.
pub(crate) const ENTRIES_MAX: usize = 64;

/// Only tables whose keys clients cannot choose have hidden rows.
pub(crate) fn has_hidden_rows(table: Table) -> bool {
    matches!(table, Table::Meta | Table::Members)
}

/// Whether this key of the inner engine is reserved for the checksum wrapper.
pub fn is_hidden(table: Table, key: &[u8]) -> bool {
    has_hidden_rows(table) && key.starts_with(HIDDEN)
}

/// The key of a node in the table `meta`.
pub(crate) fn node_key(id: u64) -> Vec<u8> {
    [HIDDEN, &id.to_be_bytes()].concat()
}

pub(crate) fn checksum(key: &[u8], value: &[u8]) -> u64 {
    XxHash3_64::oneshot_with_seed(XxHash3_64::oneshot(key), value)
}

pub(crate) fn encode_node(entries: &[Entry]) -> Bytes {
    let mut out = Vec::with_capacity(32 + 16 * entries.len());
    let mut previous: &[u8] = &[];
    for Entry { key, target } in entries {
        // Consecutive revision keys differ in a byte in the middle, so both the common prefix and
        // the common suffix are elided.
        let prefix = common(key.iter(), previous.iter());
        let suffix = common(key[prefix..].iter().rev(), previous[prefix..].iter().rev());
        encode_varint(prefix as u64, &mut out);
        encode_varint(suffix as u64, &mut out);
        put_slice(&key[prefix..key.len() - suffix], &mut out);
        match target {
            Target::Row(sum) => out.put_u64_le(*sum),
            Target::Node(node) => put_link(node, &mut out),
        }
        previous = key;
    }
    out.into()
}

/// Returns `None` if `bytes` is not a valid node of this height.
pub(crate) fn decode_node(mut bytes: &[u8], height: u8) -> Option<Vec<Entry>> {
    let mut keys = Vec::with_capacity(2 * bytes.len());
    let mut entries = Vec::with_capacity(ENTRIES_MAX);
    let mut previous = 0..0;
    while !bytes.is_empty() {
        let (prefix, suffix) = (take_length(&mut bytes)?, take_length(&mut bytes)?);
        if prefix.checked_add(suffix)? > previous.len() || entries.len() == ENTRIES_MAX {
            return None;
        }
        keys.extend_from_within(previous.start..previous.start + prefix);
        keys.extend_from_slice(take_slice(&mut bytes)?);
        keys.extend_from_within(previous.end - suffix..previous.end);
        previous = previous.end..keys.len();
        let target = match height.checked_sub(1) {
            None => Target::Row(bytes.try_get_u64_le().ok()?),
            Some(below) => Target::Node(take_link(&mut bytes, below)?),
        };
        entries.push((previous.clone(), target));
    }
    let keys = Bytes::from(keys);
    let entry = |(key, target)| Entry { key: keys.slice(key), target };
    (!entries.is_empty()).then(|| entries.into_iter().map(entry).collect())
}

pub(crate) fn encode_root(root: &Root) -> Bytes {
    let mut out = vec![if root.is_compressed { VERSION_COMPRESSED } else { VERSION }];
    encode_varint(root.next_id, &mut out);
    encode_varint(root.node_bytes, &mut out);
    for table in Table::ALL {
        let Tree { top, unchecked_from } = root.tree(table);
        out.push(top.as_ref().map_or(0, |top| top.height + 1));
        if let Some(top) = top {
            put_link(top, &mut out);
        }
        out.push(unchecked_from.is_some().into());
        if let Some(key) = unchecked_from {
            put_slice(key, &mut out);
        }
    }
    out.put_u64_le(checksum(ROOT, &out));
    out.into()
}

/// Returns the version and the body of a root row, or `None` if the row does not match its
/// checksum.
pub(crate) fn verify_root(row: &[u8]) -> Option<(u8, &[u8])> {
    let (content, sum) = row.split_last_chunk()?;
    let (version, body) = content.split_first()?;
    (checksum(ROOT, content) == u64::from_le_bytes(*sum)).then_some((*version, body))
}

pub(crate) fn decode_root(mut body: &[u8]) -> Option<Root> {
    let next_id = decode_varint(&mut body).ok()?;
    let node_bytes = decode_varint(&mut body).ok()?;
    let mut root = Root { next_id, node_bytes, ..Root::default() };
    for table in Table::ALL {
        let tree = root.tree_mut(table);
        if let Some(height) = body.try_get_u8().ok()?.checked_sub(1) {
            tree.top = Some(take_link(&mut body, height)?);
        }
        if body.try_get_u8().ok()? != 0 {
            tree.unchecked_from = Some(Bytes::copy_from_slice(take_slice(&mut body)?));
        }
    }
    body.is_empty().then_some(root)
}

/// Decodes any bytes as a leaf, a branch and a root, and checks that the results survive a round
/// trip.
#[doc(hidden)]
pub fn fuzz(bytes: &[u8]) {
    for height in [0, 1] {
        let Some(entries) = decode_node(bytes, height) else { continue };
        let again = decode_node(&encode_node(&entries), height).expect("an encoded node");
        let plain = |entry: &Entry| (entry.key.clone(), entry.target.sum());
        assert!(again.iter().map(plain).eq(entries.iter().map(plain)));
    }
    if let Some(root) = decode_root(bytes) {
        let row = encode_root(&root);
        let again = verify_root(&row).and_then(|(_, body)| decode_root(body));
        assert_eq!(encode_root(&again.expect("an encoded root")), row);
    }
}

fn common<'k>(a: impl Iterator<Item = &'k u8>, b: impl Iterator<Item = &'k u8>) -> usize {
    a.zip(b).take_while(|(a, b)| a == b).count()
}

fn put_link(node: &Node, out: &mut Vec<u8>) {
    out.put_u64_le(node.sum);
    encode_varint(node.id, out);
}

fn take_link(bytes: &mut &[u8], height: u8) -> Option<Arc<Node>> {
    let sum = bytes.try_get_u64_le().ok()?;
    Some(Node::new(decode_varint(bytes).ok()?, sum, height))
}

fn put_slice(slice: &[u8], out: &mut Vec<u8>) {
    encode_varint(slice.len() as u64, out);
    out.extend_from_slice(slice);
}

fn take_slice<'b>(bytes: &mut &'b [u8]) -> Option<&'b [u8]> {
    let length = take_length(bytes)?;
    bytes.split_off(..length)
}

fn take_length(bytes: &mut &[u8]) -> Option<usize> {
    decode_varint(bytes).ok()?.try_into().ok()
}
