//! Saves the key index to a file, so that startup reads only later changes from the engine
//! (docs/formats.md, "Saved index").
//!
//! A file holds the index as of one engine batch, and that batch also writes a [`Mark`] to the
//! engine's `meta` table. So an engine that has the file's mark was once in exactly the saved
//! state, and its later changes have higher main revisions. The mark is absent from another
//! member's engine, from an older copy of this engine, and from an engine that has replaced this
//! one.
//!
//! The file is only a cache. If startup cannot validate the file, it scans the whole engine
//! instead.

use std::collections::HashMap;
use std::hash::BuildHasherDefault;
use std::io::{self, Read};

use bincode::Options;
use bytes::Bytes;
use engine_api::{Batch, EngineError, Table, View};
use rustc_hash::FxHasher;
use serde::{Deserialize, Serialize};

use super::index::Index;
use super::index::bulk_load::{Builder, Leaves, SavedLeaf};
use super::{Key, Snapshot};
use crate::lease::LeaseTable;
use crate::types::{Index as LogIndex, LeaseId};

/// The key in `meta` that holds the marks of the latest index files, newest first. The row is local
/// to this engine, and is never copied into etcd's files.
pub const MARKS: &[u8] = b"quorateIndex";

const MAGIC: [u8; 8] = *b"qrtindex";
const VERSION: u32 = 1;
/// The approximate size of a record.
const RECORD_BYTES: usize = 1 << 20;
/// The maximum number of leased keys per record.
const RECORD_KEYS: usize = 10_000;

/// Uniquely identifies the engine state at which an index file was saved.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Mark {
    /// A number that this member never reuses.
    pub id: u64,
    /// The index of the last applied raft entry.
    pub applied: u64,
}

impl Mark {
    const BYTES: usize = 16;

    /// A mark for the state after the raft entry `applied`.
    pub fn new(id: u64, applied: LogIndex) -> Self {
        Mark { id, applied: applied.0 }
    }

    fn to_bytes(self) -> [u8; Self::BYTES] {
        (u128::from(self.id) << 64 | u128::from(self.applied)).to_be_bytes()
    }

    /// Adds a put of this mark to `batch`. The previous mark, `before`, is stored with it, so that
    /// the previous index file stays usable until the new file is complete.
    pub fn put(self, before: Option<Mark>, batch: &mut Batch) {
        let marks = [Some(self), before].into_iter().flatten().flat_map(Mark::to_bytes);
        batch.put(Table::Meta, MARKS, marks.collect::<Bytes>());
    }

    /// Whether the engine has this mark, and so was once in the saved state.
    pub fn is_in(self, view: &dyn View) -> Result<bool, EngineError> {
        let marks = view.get(Table::Meta, MARKS)?.unwrap_or_default();
        Ok(marks.chunks(Self::BYTES).any(|mark| mark == self.to_bytes()))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Head {
    mark: Mark,
    revision: i64,
    compact_revision: i64,
}

#[derive(Serialize, Deserialize)]
enum Record<'a> {
    Head(Head),
    #[serde(borrow)]
    Leaves(Vec<SavedLeaf<'a>>),
    /// Live keys with their leases.
    #[serde(borrow)]
    Attached(Vec<(&'a serde_bytes::Bytes, i64)>),
    End,
}

#[expect(clippy::disallowed_methods, reason = "a start rebuilds this file from the engine")]
fn options() -> impl Options {
    bincode::DefaultOptions::new()
}

/// Serializes a snapshot of the index, one chunk at a time.
pub struct Encoder {
    /// The state that the file is made from.
    pub basis: SavePoint,
    head: Option<Head>,
    leaves: Leaves,
    leases: LeaseTable,
    /// The last leased key that has been written to the file.
    attached: Option<Bytes>,
    stage: Stage,
    crc: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Leaves,
    Attached,
    End,
    Done,
}

impl Encoder {
    /// Starts to encode the index of `now`. `leases` must be the lease table as of that snapshot.
    pub fn new(mark: Mark, now: &Snapshot, leases: &LeaseTable) -> Self {
        let (revision, compact_revision) = (now.revision, now.compact_revision);
        Encoder {
            basis: SavePoint { mark, revision, changes: now.index.changes() },
            head: Some(Head { mark, revision, compact_revision }),
            leaves: now.index.leaves(),
            leases: leases.clone(),
            attached: None,
            stage: Stage::Leaves,
            crc: 0,
        }
    }

    fn frame(&mut self, record: &Record<'_>) -> Vec<u8> {
        let mut frame = vec![0; 8];
        options().serialize_into(&mut frame, record).expect("a vector takes all");
        self.crc = crc32c::crc32c_append(self.crc, &frame[8..]);
        let length = u32::try_from(frame.len() - 8).expect("a record is far below 4 GiB");
        frame[..4].copy_from_slice(&length.to_le_bytes());
        frame[4..8].copy_from_slice(&self.crc.to_le_bytes());
        frame
    }
}

/// Yields the file's content in consecutive chunks of about 1 MiB.
impl Iterator for Encoder {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        if let Some(head) = self.head.take() {
            let head = self.frame(&Record::Head(head));
            return Some([&MAGIC[..], &VERSION.to_le_bytes(), &head].concat());
        }
        if self.stage == Stage::Leaves {
            let (mut leaves, mut weight) = (Vec::new(), 0);
            while weight < RECORD_BYTES
                && let Some(leaf) = self.leaves.next()
            {
                weight += leaf.weight();
                leaves.push(leaf);
            }
            if !leaves.is_empty() {
                let saved = leaves.iter().map(|leaf| leaf.saved(self.basis.revision)).collect();
                return Some(self.frame(&Record::Leaves(saved)));
            }
            self.stage = Stage::Attached;
        }
        if self.stage == Stage::Attached {
            let mut weight = 0;
            let rest = self.leases.attached_after(self.attached.as_deref());
            let some = rest.take(RECORD_KEYS).take_while(|(key, _)| {
                let has_capacity = weight < RECORD_BYTES;
                weight += key.len();
                has_capacity
            });
            let keys: Vec<(Bytes, LeaseId)> = some.map(|(key, id)| (key.clone(), id)).collect();
            if let Some((last, _)) = keys.last() {
                self.attached = Some(last.clone());
                let keys = keys.iter().map(|(key, id)| (serde_bytes::Bytes::new(key), id.0));
                return Some(self.frame(&Record::Attached(keys.collect())));
            }
            self.stage = Stage::End;
        }
        if self.stage == Stage::End {
            self.stage = Stage::Done;
            return Some(self.frame(&Record::End));
        }
        None
    }
}

/// The state of the store that a file was made from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SavePoint {
    pub mark: Mark,
    /// The last main revision.
    pub revision: i64,
    /// The value of [`Index::changes`] at that point.
    pub changes: u64,
}

/// Live keys that are attached to a lease.
pub(super) type LeasedKeys = HashMap<Key, LeaseId, BuildHasherDefault<FxHasher>>;

/// An index that was read from a file.
pub struct SavedIndex {
    pub(super) mark: Mark,
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
    pub(super) index: Index,
    pub(super) attached: LeasedKeys,
}

/// Why an index file cannot be loaded.
#[derive(thiserror::Error, Debug)]
pub enum SavedIndexError {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error("it has format {0}, and this server reads format {VERSION}")]
    Version(u32),
    #[error("it is no file of an index")]
    Foreign,
    #[error("it is damaged: {0}")]
    Damaged(&'static str),
}

impl SavedIndex {
    /// The state that the file was made from. A loaded index counts its changes from 0.
    pub fn basis(&self) -> SavePoint {
        SavePoint { mark: self.mark, revision: self.revision, changes: 0 }
    }

    /// Reads a file.
    ///
    /// # Errors
    /// Returns a [`SavedIndexError`]. A truncated file gives `Damaged` or `Read`.
    pub fn read(input: &mut dyn Read) -> Result<Self, SavedIndexError> {
        let mut start = [0; 12];
        input.read_exact(&mut start)?;
        let (magic, version) = start.split_at(MAGIC.len());
        if magic != MAGIC {
            return Err(SavedIndexError::Foreign);
        }
        match u32::from_le_bytes(version.try_into().expect("4 bytes")) {
            VERSION => {}
            other => return Err(SavedIndexError::Version(other)),
        }
        let mut bytes = Vec::new();
        let mut crc = 0;
        next_record(input, &mut bytes, &mut crc)?;
        let Record::Head(head) = record(&bytes)? else {
            return Err(SavedIndexError::Damaged("it does not begin with the revision"));
        };
        let mut builder = Builder::default();
        let mut attached = LeasedKeys::default();
        loop {
            next_record(input, &mut bytes, &mut crc)?;
            match record(&bytes)? {
                Record::Head(_) => return Err(SavedIndexError::Damaged("it begins twice")),
                Record::Leaves(leaves) => {
                    for leaf in &leaves {
                        builder
                            .add(leaf)
                            .ok_or(SavedIndexError::Damaged("its keys are in disorder"))?;
                    }
                }
                Record::Attached(keys) => {
                    attached
                        .extend(keys.iter().map(|(key, id)| (Key::from(&key[..]), LeaseId(*id))));
                }
                Record::End => break,
            }
        }
        if input.read(&mut [0])? > 0 {
            return Err(SavedIndexError::Damaged("it goes on after its end"));
        }
        let Head { mark, revision, compact_revision } = head;
        Ok(SavedIndex { mark, revision, compact_revision, index: builder.done(), attached })
    }
}

/// Reads the next record into `bytes`. `crc` is the checksum of all records so far.
fn next_record(
    input: &mut dyn Read,
    bytes: &mut Vec<u8>,
    crc: &mut u32,
) -> Result<(), SavedIndexError> {
    let mut head = [0; 8];
    input.read_exact(&mut head)?;
    let (length, sum) = head.split_at(4);
    let number = |bytes: &[u8]| u32::from_le_bytes(bytes.try_into().expect("4 bytes"));
    bytes.clear();
    // Grow the buffer only as data arrives, since a damaged file may claim any length.
    input.take(u64::from(number(length))).read_to_end(bytes)?;
    *crc = crc32c::crc32c_append(*crc, bytes);
    let is_whole = bytes.len() == number(length) as usize && *crc == number(sum);
    is_whole.then_some(()).ok_or(SavedIndexError::Damaged("a checksum is wrong"))
}

fn record(bytes: &[u8]) -> Result<Record<'_>, SavedIndexError> {
    let limited = options().with_limit(bytes.len() as u64);
    limited.deserialize(bytes).map_err(|_| SavedIndexError::Damaged("a record is malformed"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::Store;
    use crate::types::Revision;

    const MARK: Mark = Mark { id: 7, applied: 9 };

    /// Returns the index file of a store with both deleted and leased keys.
    fn file(keys: i64) -> Vec<u8> {
        let mut store = Store::default();
        let mut leases = LeaseTable::new(1);
        leases.grant(LeaseId(5), 60).unwrap();
        for n in 0..keys {
            let key = format!("/registry/pods/{n}");
            store.now.index.put(key.as_bytes(), Revision::main(n + 2));
            if n % 3 == 0 {
                store.now.index.tombstone(key.as_bytes(), Revision { main: n + 2, sub: 1 });
            } else {
                leases.attach(key.as_bytes(), LeaseId(5)).unwrap();
            }
        }
        store.now.revision = keys + 1;
        Encoder::new(MARK, &store.now, &leases).flatten().collect()
    }

    #[test]
    fn a_file_has_the_whole_index() {
        for keys in [0, 30, 30_000] {
            let bytes = file(keys);
            let saved = SavedIndex::read(&mut &bytes[..]).unwrap();
            let dead = (keys + 2) / 3;
            assert_eq!(saved.basis(), SavePoint { mark: MARK, revision: keys + 1, changes: 0 });
            assert_eq!(
                (saved.index.len(), saved.index.live()),
                (keys as usize, (keys - dead) as usize)
            );
            assert_eq!(saved.attached.len() as i64, keys - dead);
            assert!(saved.attached.values().all(|id| *id == LeaseId(5)));
        }
    }

    /// Chunks must stay small, because each is held in memory, and WAL syncs get to use the disk
    /// between two chunks.
    #[test]
    fn long_histories_and_long_keys_make_no_long_pieces() {
        needs::require!(Slow);
        let (mut store, mut leases) = (Store::default(), LeaseTable::new(1));
        leases.grant(LeaseId(5), 60).unwrap();
        for n in 0..100 {
            let key = format!("{n:03}");
            for _ in 0..4000 {
                store.now.revision += 1;
                store.now.index.put(key.as_bytes(), Revision::main(store.now.revision));
            }
            leases.attach(key.repeat(10_000).as_bytes(), LeaseId(5)).unwrap();
        }
        let pieces: Vec<_> = Encoder::new(MARK, &store.now, &leases).collect();
        let longest = pieces.iter().map(Vec::len).max().unwrap();
        assert!(longest < 2 * RECORD_BYTES, "{longest} bytes");
        let saved = SavedIndex::read(&mut &pieces.concat()[..]).unwrap();
        assert_eq!((saved.index.revisions(), saved.attached.len()), (400_000, 100));
    }

    #[test]
    fn a_file_has_no_change_that_came_after_its_moment() {
        let mut store = Store::default();
        let put = |store: &mut Store| {
            store.now.revision += 1;
            store.now.index.put(b"key", Revision::main(store.now.revision));
        };
        // Leave spare capacity in the history, so that the next put lands in memory that the
        // encoder shares.
        (0..3).for_each(|_| put(&mut store));
        let encoder = Encoder::new(MARK, &store.now, &LeaseTable::new(1));
        put(&mut store);
        store.now.revision += 1;
        store.now.index.tombstone(b"key", Revision::main(store.now.revision));
        let bytes: Vec<u8> = encoder.flatten().collect();
        let saved = SavedIndex::read(&mut &bytes[..]).unwrap();
        let index = &saved.index;
        assert_eq!((saved.revision, index.revisions(), index.live()), (4, 3, 1));
        let index = &store.now.index;
        assert_eq!((index.revisions(), index.live()), (5, 0));
    }

    #[test]
    fn no_damaged_file_is_read() {
        let bytes = file(60);
        for length in 0..bytes.len() {
            assert!(SavedIndex::read(&mut &bytes[..length]).is_err(), "torn at {length}");
        }
        for at in 0..bytes.len() {
            let mut bytes = bytes.clone();
            bytes[at] ^= 1 << (at % 8);
            assert!(SavedIndex::read(&mut &bytes[..]).is_err(), "byte {at} is damaged");
        }
        let twice = [&bytes[..], &bytes].concat();
        assert!(matches!(SavedIndex::read(&mut &twice[..]), Err(SavedIndexError::Damaged(_))));
        let mut newer = bytes.clone();
        newer[8] = 2;
        assert!(matches!(SavedIndex::read(&mut &newer[..]), Err(SavedIndexError::Version(2))));
        assert!(matches!(
            SavedIndex::read(&mut &b"SQLite format 3"[..]),
            Err(SavedIndexError::Foreign)
        ));
    }
}
