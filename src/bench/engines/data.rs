//! The store that all members get, and the writes that they do: generated, or from a snapshot.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::hash::BuildHasher;
use std::io;
use std::ops::{Bound, ControlFlow};
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::{Bytes, BytesMut};
use engine_api::Table;
use quorate_core::bbolt::{ReadAt, Reader, has_digest, verify_digest};
use quorate_core::mvcc::encoding::{parse_revision_key, peek};
use rustc_hash::{FxBuildHasher, FxHashSet};

use super::values::Values;
use crate::workload::random;

/// The prefix of generated keys.
pub const PREFIX: &str = "/quorate-bench/";

/// The most history that is held in memory to be replayed. Of a longer one, the newest part counts.
const WRITES_BYTES_MAX: u64 = 64 << 20;

/// The most that a large list returns.
const LIST_BYTES_MAX: u64 = 64 << 20;

/// A put, or without a value a delete.
#[derive(Clone)]
pub struct Change {
    pub key: Bytes,
    pub value: Option<Bytes>,
}

impl Change {
    /// Includes about what a revision takes besides its key and value.
    fn bytes(&self) -> u64 {
        (self.key.len() + self.value.as_ref().map_or(0, Bytes::len) + 64) as u64
    }
}

enum Source {
    Generated { keys: u64, size: usize, values: Values, seed: u64 },
    Snapshot(Reader<Snapshot>),
}

struct Snapshot(File);

impl ReadAt for Snapshot {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        self.0.read_at(buffer, at)
    }
}

/// How far the history has been read.
#[derive(Default)]
pub struct Cursor {
    count: u64,
    revision: Vec<u8>,
}

pub struct Data {
    source: Source,
    /// The keys that exist after the load, in order.
    pub keys: Vec<Bytes>,
    /// The bytes of these keys and their values.
    pub live_bytes: u64,
    /// The writes, which are repeated as often as needed.
    pub writes: Vec<Change>,
    /// A hash of each key with each of its values, and with `None` if a write deletes it.
    states: FxHashSet<u64>,
}

fn state(key: &[u8], value: Option<&[u8]>) -> u64 {
    FxBuildHasher.hash_one((key, value))
}

fn generated(number: u64, version: u64, size: usize, values: Values, seed: u64) -> Change {
    let mut value = BytesMut::with_capacity(size + 100);
    values.fill(seed, version, size, &mut value);
    // As in a real store, the order of the keys is not that of their creation.
    let key = format!("{PREFIX}{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    Change { key: key.into(), value: Some(value.freeze()) }
}

impl Data {
    pub fn generate(keys: u64, size: usize, values: Values, seed: u64) -> Result<Data, String> {
        let mut data = Data::of(Source::Generated { keys, size, values, seed })?;
        let mut pick = random(seed, u64::MAX);
        let versions = keys..keys + data.writes.len() as u64;
        data.writes =
            versions.map(|it| generated(pick.u64(..keys), it, size, values, seed)).collect();
        data.states.extend(data.writes.iter().map(|it| state(&it.key, it.value.as_deref())));
        Ok(data)
    }

    pub fn of_snapshot(path: &Path) -> Result<Data, String> {
        let read = || -> Result<Data, Box<dyn std::error::Error>> {
            let file = Snapshot(File::open(path)?);
            if has_digest(file.size()?) {
                verify_digest(&file)?;
            }
            Ok(Data::of(Source::Snapshot(Reader::open(file)?))?)
        };
        read().map_err(|error| {
            let path = path.display();
            format!("--from {path}: {error}. Give a file that `snapshot save` has written")
        })
    }

    fn of(source: Source) -> Result<Data, String> {
        let states = FxHashSet::default();
        let mut data = Data { source, keys: Vec::new(), live_bytes: 0, writes: Vec::new(), states };
        let (mut live, mut newest, mut held) = (BTreeMap::new(), VecDeque::new(), 0);
        let mut cursor = Cursor::default();
        while let Some(batch) = data.next_batch(&mut cursor)? {
            for change in batch {
                data.states.insert(state(&change.key, change.value.as_deref()));
                match &change.value {
                    Some(value) => live.insert(change.key.clone(), change.key.len() + value.len()),
                    None => live.remove(&change.key),
                };
                held += change.bytes();
                newest.push_back(change);
                while held > WRITES_BYTES_MAX && newest.len() > 1 {
                    held -= newest.pop_front().map_or(0, |it| it.bytes());
                }
            }
        }
        if live.is_empty() {
            return Err("it holds no keys".to_owned());
        }
        data.live_bytes = live.values().sum::<usize>() as u64;
        (data.keys, data.writes) = (live.into_keys().collect(), newest.into());
        Ok(data)
    }

    /// Returns the next changes of the history that fit into one transaction.
    pub fn next_batch(&self, cursor: &mut Cursor) -> Result<Option<Vec<Change>>, String> {
        let (mut batch, mut bytes) = (Vec::<Change>::new(), 0);
        let mut take = |change: Change| {
            bytes += change.bytes();
            let is_full = batch.len() == 100 || bytes > 1 << 20;
            let fits =
                batch.is_empty() || !(is_full || batch.iter().any(|it| it.key == change.key));
            batch.extend(fits.then_some(change));
            fits
        };
        match self.source {
            Source::Generated { keys, size, values, seed } => {
                while cursor.count < keys
                    && take(generated(cursor.count, cursor.count, size, values, seed))
                {
                    cursor.count += 1;
                }
            }
            Source::Snapshot(ref reader) => {
                let (after, mut is_sound) = (cursor.revision.clone(), true);
                let mut visit = |revision: &[u8], row: &[u8]| {
                    let Some(((_, is_delete), pair)) = parse_revision_key(revision).zip(peek(row))
                    else {
                        is_sound = false;
                        return ControlFlow::Break(());
                    };
                    let value = (!is_delete).then(|| Bytes::copy_from_slice(pair.value));
                    if !take(Change { key: Bytes::copy_from_slice(pair.key), value }) {
                        return ControlFlow::Break(());
                    }
                    revision.clone_into(&mut cursor.revision);
                    ControlFlow::Continue(())
                };
                let scanned = reader.bucket(Table::Key.name().as_bytes()).and_then(|rows| {
                    let from = Bound::Excluded(&after[..]);
                    rows.map_or(Ok(()), |rows| rows.scan(from, Bound::Unbounded, &mut visit))
                });
                scanned.map_err(|error| error.to_string())?;
                if !is_sound {
                    return Err("it holds a revision that does not decode".to_owned());
                }
            }
        }
        Ok(Some(batch).filter(|batch| !batch.is_empty()))
    }

    /// Whether the key may have this value, or be absent, after any number of writes.
    pub fn allows(&self, key: &[u8], value: Option<&[u8]>) -> bool {
        self.states.contains(&state(key, value))
    }

    /// The mean size of a write.
    pub fn write_bytes(&self) -> u64 {
        self.writes.iter().map(Change::bytes).sum::<u64>() / self.writes.len() as u64
    }

    /// The number of keys in a large list.
    pub fn listed_keys(&self) -> u64 {
        let keys = self.keys.len() as u64;
        (LIST_BYTES_MAX / (self.live_bytes / keys + 32)).clamp(1, keys)
    }

    pub fn description(&self) -> &'static str {
        match self.source {
            Source::Generated { values, .. } => values.description(),
            Source::Snapshot(_) => "from a snapshot",
        }
    }
}
