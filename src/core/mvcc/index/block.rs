//! A block: sorted keys in a single allocation, each with a small record. The keys' common prefix
//! is stored once.
//!
//! ```text
//! number of keys: u16 │ prefix length: u32 │ end of each entry: u32 … │ prefix │ entries
//! entry: suffix length: varint │ key suffix │ record
//! ```
//!
//! Numbers are little-endian. End offsets are relative to the first entry.
//!
//! Blocks are copy-on-write, so readers can share them with the writer. Copying a block is cheaper
//! than copying the pointers of a tree node with one allocation per key.

use std::ops::Range;
use std::sync::Arc;

use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use super::head;

#[derive(Clone, Debug)]
pub(super) struct Block(Arc<[u8]>);

impl Default for Block {
    fn default() -> Self {
        Block(Arc::from([0; 6]))
    }
}

/// A borrowed view of a block's sections.
#[derive(Clone, Copy)]
pub(super) struct Parts<'a> {
    ends: &'a [[u8; 4]],
    prefix: &'a [u8],
    entries: &'a [u8],
}

impl<'a> Parts<'a> {
    /// Returns `None` if the header's lengths exceed `bytes`.
    fn of(bytes: &'a [u8]) -> Option<Self> {
        let (keys, bytes) = bytes.split_first_chunk()?;
        let (prefix, bytes) = bytes.split_first_chunk()?;
        let keys = usize::from(u16::from_le_bytes(*keys));
        let (ends, bytes) = bytes.split_at_checked(keys * 4)?;
        let (prefix, entries) = bytes.split_at_checked(u32::from_le_bytes(*prefix) as usize)?;
        Some(Parts { ends: ends.as_chunks().0, prefix, entries })
    }

    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(super) fn prefix(&self) -> &'a [u8] {
        self.prefix
    }

    /// The offset of entry `at`. For `at == len()`, the end of the last entry.
    fn start(&self, at: usize) -> usize {
        at.checked_sub(1).map_or(0, |before| u32::from_le_bytes(self.ends[before]) as usize)
    }

    /// The key suffix and the record of entry `at`.
    pub(super) fn entry(&self, at: usize) -> (&'a [u8], &'a [u8]) {
        self.try_entry(at).expect("a block is checked when it comes from outside")
    }

    fn try_entry(&self, at: usize) -> Option<(&'a [u8], &'a [u8])> {
        let mut entry = self.entries.get(self.start(at)..self.start(at + 1))?;
        // Fast path for searches: the length is nearly always a one-byte varint.
        if let [length @ 0..0x80, entry @ ..] = entry {
            return entry.split_at_checked(usize::from(*length));
        }
        let rest = decode_varint(&mut entry).ok()?;
        entry.split_at_checked(usize::try_from(rest).ok()?)
    }

    /// The [`head`] of the key suffix of entry `at`. Returns `None` for a suffix of 128 bytes or
    /// more, or if fewer than 8 bytes remain in the block.
    fn head(&self, at: usize) -> Option<u64> {
        let (length, rest) = self.entries.get(self.start(at)..)?.split_first()?;
        let head = u64::from_be_bytes(*rest.first_chunk()?);
        match *length {
            // If the suffix is shorter than 8 bytes, mask out the bytes that were read past its
            // end.
            length @ 0..8 => Some(head & !(u64::MAX >> (8 * length))),
            8..0x80 => Some(head),
            _ => None,
        }
    }

    /// Binary search: returns the position of `key`, or `Err` with its insertion point.
    pub(super) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let Some(rest) = key.strip_prefix(self.prefix) else {
            return Err(if key < self.prefix { 0 } else { self.len() });
        };
        let wanted = head(rest);
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = low.midpoint(high);
            let order = match self.head(middle) {
                Some(head) if head != wanted => head.cmp(&wanted),
                _ => self.entry(middle).0.cmp(rest),
            };
            match order {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Equal => return Ok(middle),
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// The full key of entry `at`, including the block's prefix.
    pub(super) fn key(&self, at: usize) -> Vec<u8> {
        [self.prefix, self.entry(at).0].concat()
    }
}

/// The length of the common prefix of `a` and `b`.
pub(super) fn shared(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// Writes the bytes of a block.
struct Writer {
    bytes: Vec<u8>,
    /// The offset of the first entry in `bytes`.
    entries: usize,
    /// The number of entries written so far.
    written: usize,
}

impl Writer {
    /// Starts a block of `keys` keys. `capacity` is the expected size of the entries in bytes.
    fn new(keys: usize, prefix: &[u8], capacity: usize) -> Self {
        let entries = 6 + 4 * keys + prefix.len();
        let mut bytes = Vec::with_capacity(entries + capacity);
        let keys = u16::try_from(keys).expect("a block is cut before it has so many keys");
        let length = u32::try_from(prefix.len()).expect("a key is shorter than 4 GiB");
        bytes.extend(keys.to_le_bytes());
        bytes.extend(length.to_le_bytes());
        bytes.resize(entries - prefix.len(), 0);
        bytes.extend(prefix);
        Writer { bytes, entries, written: 0 }
    }

    /// Records the end offset of the entry just written.
    fn end(&mut self) {
        let end = u32::try_from(self.bytes.len() - self.entries).expect("a block is below 4 GiB");
        let at = 6 + 4 * self.written;
        self.bytes[at..at + 4].copy_from_slice(&end.to_le_bytes());
        self.written += 1;
    }

    /// Adds an entry whose key suffix is the concatenation of the two slices in `rest`.
    fn entry(&mut self, rest: (&[u8], &[u8]), record: &[u8]) {
        encode_varint((rest.0.len() + rest.1.len()) as u64, &mut self.bytes);
        self.bytes.extend(rest.0);
        self.bytes.extend(rest.1);
        self.bytes.extend(record);
        self.end();
    }

    /// Copies entries verbatim from a block with the same prefix.
    fn entries(&mut self, from: &Parts<'_>, range: Range<usize>) {
        let (start, stop) = (from.start(range.start), from.start(range.end));
        let place = self.bytes.len() - self.entries;
        self.bytes.extend(&from.entries[start..stop]);
        let last = self.bytes.len() - self.entries;
        assert!(u32::try_from(last).is_ok(), "a block is below 4 GiB");
        // The largest offset was checked above, so use wrapping arithmetic, which lets the compiler
        // vectorise this loop.
        let moved = (place as u32).wrapping_sub(start as u32);
        let ends = 6 + 4 * self.written..6 + 4 * (self.written + range.len());
        let (ends, _) = self.bytes[ends].as_chunks_mut::<4>();
        for (end, old) in ends.iter_mut().zip(&from.ends[range.clone()]) {
            *end = u32::from_le_bytes(*old).wrapping_add(moved).to_le_bytes();
        }
        self.written += range.len();
    }

    fn done(self) -> Block {
        debug_assert!(Parts::of(&self.bytes).is_some_and(|parts| parts.len() == self.written));
        Block(self.bytes.into())
    }
}

impl Block {
    /// Validates a block read from disk. Returns `None` if it is malformed or its keys are not
    /// ascending. The caller validates the records.
    pub(super) fn checked(bytes: &[u8]) -> Option<Self> {
        let parts = Parts::of(bytes)?;
        let mut before = None;
        for at in 0..parts.len() {
            let (rest, _) = parts.try_entry(at)?;
            if before.is_some_and(|before| before >= rest) {
                return None;
            }
            before = Some(rest);
        }
        (parts.start(parts.len()) == parts.entries.len()).then(|| Block(bytes.into()))
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Prefetches the block into the CPU cache. Prefetching overlaps the cache misses, whereas a
    /// binary search would wait for each in turn.
    pub(super) fn fetch(&self) {
        // Prefetch at most 4 KiB. A block is larger only if its keys are long, and a search reads
        // only a small part of a long key.
        let lines = self.0[..self.0.len().min(4096)].iter().step_by(64);
        std::hint::black_box(lines.fold(0, |sum, byte| sum ^ byte));
    }

    pub(super) fn parts(&self) -> Parts<'_> {
        Parts::of(&self.0).expect("a block is checked when it comes from outside")
    }

    /// Returns a copy with `key` inserted at `at`, the insertion point from [`Parts::search`].
    pub(super) fn with(&self, at: usize, key: &[u8], record: &[u8]) -> Block {
        let old = self.parts();
        if old.len() == 0 {
            let mut new = Writer::new(1, key, record.len() + 1);
            new.entry((&[], &[]), record);
            return new.done();
        }
        let Some(rest) = key.strip_prefix(old.prefix) else {
            let prefix = shared(key, old.prefix);
            return Block::gathered(&[(old, 0..old.len())], prefix).with(at, key, record);
        };
        let length = encoded_len_varint(rest.len() as u64) + rest.len() + record.len();
        let mut new = Writer::new(old.len() + 1, old.prefix, old.entries.len() + length);
        new.entries(&old, 0..at);
        new.entry((rest, &[]), record);
        new.entries(&old, at..old.len());
        new.done()
    }

    /// Returns a copy without entry `at`.
    pub(super) fn without(&self, at: usize) -> Block {
        let old = self.parts();
        let mut new = Writer::new(old.len() - 1, old.prefix, old.entries.len());
        new.entries(&old, 0..at);
        new.entries(&old, at + 1..old.len());
        new.done()
    }

    /// Returns a copy with the records at the given positions replaced. The positions must be
    /// ascending.
    pub(super) fn replaced(&self, records: &[(usize, impl AsRef<[u8]>)]) -> Block {
        let old = self.parts();
        let more: usize = records.iter().map(|(_, record)| record.as_ref().len()).sum();
        let mut new = Writer::new(old.len(), old.prefix, old.entries.len() + more);
        for (at, record) in records {
            new.entries(&old, new.written..*at);
            new.entry((old.entry(*at).0, &[]), record.as_ref());
        }
        new.entries(&old, new.written..old.len());
        new.done()
    }

    /// Replaces the record of entry `at` with `record`, which must have the same length.
    pub(super) fn overwrite(&mut self, at: usize, record: &[u8]) {
        let parts = self.parts();
        let end = self.0.len() - parts.entries.len() + parts.start(at + 1);
        Arc::make_mut(&mut self.0)[end - record.len()..end].copy_from_slice(record);
    }

    /// Builds a block with empty records from `keys`, which must be in ascending order.
    pub(super) fn of_keys(keys: &[Vec<u8>]) -> Block {
        let (Some(first), Some(last)) = (keys.first(), keys.last()) else {
            return Block::default();
        };
        let length = shared(first, last);
        let capacity = keys.iter().map(|key| key.len() - length + 4).sum();
        let mut new = Writer::new(keys.len(), &first[..length], capacity);
        for key in keys {
            new.entry((&key[length..], &[]), &[]);
        }
        new.done()
    }

    /// Concatenates ranges of entries from other blocks.
    pub(super) fn joined(from: &[(Parts<'_>, Range<usize>)]) -> Block {
        let filled = || from.iter().filter(|(_, range)| !range.is_empty());
        let first = filled().next().map(|(parts, range)| parts.key(range.start));
        let last = filled().next_back().map(|(parts, range)| parts.key(range.end - 1));
        match (first, last) {
            (Some(first), Some(last)) => Block::gathered(from, shared(&first, &last)),
            _ => Block::default(),
        }
    }

    /// Like [`Block::joined`], with a prefix of `length` bytes, which all keys must share.
    fn gathered(from: &[(Parts<'_>, Range<usize>)], length: usize) -> Block {
        let filled = from.iter().find(|(_, range)| !range.is_empty());
        let (parts, range) = filled.expect("some entry is to be gathered");
        let first = parts.key(range.start);
        let keys = from.iter().map(|(_, range)| range.len()).sum();
        // Estimate the size of the entries. If the common prefix gets shorter, each suffix grows,
        // and its length varint may grow too.
        let of_part = |(parts, range): &(Parts<'_>, Range<usize>)| {
            let back = parts.prefix.len().saturating_sub(length);
            let more = if back > 0 { back + 4 } else { 0 };
            parts.start(range.end) - parts.start(range.start) + range.len() * more
        };
        let mut new = Writer::new(keys, &first[..length], from.iter().map(of_part).sum());
        for (parts, range) in from {
            let back = parts.prefix.get(length..).unwrap_or_default();
            let cut = length.saturating_sub(parts.prefix.len());
            for at in range.clone() {
                let (rest, record) = parts.entry(at);
                new.entry((back, &rest[cut..]), record);
            }
        }
        new.done()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(block: &Block) -> Vec<Vec<u8>> {
        let parts = block.parts();
        (0..parts.len()).map(|at| parts.key(at)).collect()
    }

    fn block(keys: &[&str]) -> Block {
        let mut block = Block::default();
        for key in keys {
            let at = block.parts().search(key.as_bytes()).expect_err("a new key");
            block = block.with(at, key.as_bytes(), &[key.len() as u8]);
        }
        block
    }

    #[test]
    fn keys_are_found_whatever_prefix_they_share() {
        let block = block(&["/b/2", "/b/10", "/b/1", "/a", "/b/", "x", ""]);
        let sorted = ["", "/a", "/b/", "/b/1", "/b/10", "/b/2", "x"];
        assert_eq!(keys(&block), sorted.map(|key| key.as_bytes().to_vec()));
        let parts = block.parts();
        for (at, key) in sorted.iter().enumerate() {
            assert_eq!(parts.search(key.as_bytes()), Ok(at));
            assert_eq!(parts.entry(at).1, [key.len() as u8]);
        }
        for (key, at) in [("/", 1), ("/b", 2), ("/b/0", 3), ("/b/1/", 4), ("/c", 6), ("y", 7)] {
            assert_eq!(parts.search(key.as_bytes()), Err(at), "{key}");
        }
        assert_eq!(Block::default().parts().search(b"a"), Err(0));
    }

    #[test]
    fn keys_are_found_whatever_their_first_bytes_tell() {
        // `head` pads short keys with zeros, so include keys that really end in zeros.
        let mut all = vec!["", "b", "abcdefg", "abcdefgh", "abcdefghi", "abcdefgha", "abcdefg\0"];
        all.extend((1..11).map(|length| &"a\0\0\0\0\0\0\0\0\0"[..length]));
        all.extend((1..11).map(|length| &"\0\0\0\0\0\0\0\0\0\u{1}"[..length]));
        let whole = block(&all);
        all.sort_unstable();
        for (at, key) in all.iter().enumerate() {
            assert_eq!(whole.parts().search(key.as_bytes()), Ok(at), "{key:?}");
            assert_eq!(whole.without(at).parts().search(key.as_bytes()), Err(at), "{key:?}");
        }
    }

    #[test]
    fn a_part_of_a_block_holds_its_own_prefix() {
        let long = "k".repeat(300);
        let block = block(&["a/b/1", "a/b/2", "a/c", &long]);
        let (parts, empty) = (block.parts(), Block::default());
        assert_eq!(parts.prefix(), b"");
        let front = Block::joined(&[(empty.parts(), 0..0), (parts, 0..2)]);
        assert_eq!((front.parts().prefix(), front.parts().entry(1).0), (&b"a/b/"[..], &b"2"[..]));
        let back = Block::joined(&[(parts, 2..4)]);
        let whole = Block::joined(&[(front.parts(), 0..2), (back.parts(), 0..2)]);
        assert_eq!(keys(&whole), keys(&block));
        assert_eq!(whole.parts().entry(3).1, [300u64 as u8]);
        assert_eq!(Block::joined(&[(parts, 1..1)]).parts().len(), 0);
    }

    #[test]
    fn records_change_and_entries_go() {
        let mut block = block(&["a1", "a2", "a3"]);
        block = block.replaced(&[(1, b"longer")]);
        let shared = block.clone();
        block.overwrite(1, b"LONGER");
        assert_eq!(shared.parts().entry(1), (&b"2"[..], &b"longer"[..]), "a reader has it");
        assert_eq!(block.parts().entry(1), (&b"2"[..], &b"LONGER"[..]));
        assert_eq!(block.parts().entry(2), (&b"3"[..], &[2][..]));
        block = block.without(0);
        assert_eq!(keys(&block), [b"a2", b"a3"]);
        assert_eq!(block.without(1).without(0).parts().len(), 0);
    }

    #[test]
    fn damaged_bytes_are_no_block() {
        let good = block(&["a1", "a2", "a30"]);
        assert_eq!(keys(&Block::checked(good.bytes()).unwrap()), keys(&good));
        assert!(Block::checked(Block::default().bytes()).is_some());
        for length in 0..good.bytes().len() {
            assert!(Block::checked(&good.bytes()[..length]).is_none(), "{length} bytes");
        }
        let longer = [good.bytes(), &[0]].concat();
        assert!(Block::checked(&longer).is_none());
        // Any block that passes validation can be read without a panic.
        for at in 0..good.bytes().len() {
            for value in 0..=255 {
                let mut bytes = good.bytes().to_vec();
                bytes[at] = value;
                if let Some(block) = Block::checked(&bytes) {
                    assert!(keys(&block).is_sorted());
                }
            }
        }
        let unsorted = Block::joined(&[(good.parts(), 1..2), (good.parts(), 0..1)]);
        assert!(Block::checked(unsorted.bytes()).is_none());
    }
}
