//! A leaf of the key index: consecutive keys with their revisions. A key with a single revision
//! stores it inline, in its record. A longer history is allocated separately, and the record holds
//! its position in the leaf's `histories`.
//!
//! ```text
//! 0 │ position in `histories`: u16                a separate history
//! 1 │ main │ sub                                  one revision, which created the key
//! 2 │ main │ sub │ create revision │ version      one revision of a key created earlier
//! ```
//!
//! The numbers in the last two forms are varints. A delta (`leaf_deltas.rs`) overrides the record
//! of its entry.

use std::ops::Range;
use std::sync::Arc;

use prost::encoding::{decode_varint, encode_varint};

use super::block::{Block, Parts};
use super::leaf_deltas::{DELTAS_MAX, LeafDeltas};
use super::summary::Summary;
use super::{History, NewState, OldState, fetch_counters};
use crate::mvcc::key_index::{KeyIndex, KeyVersion, SingleRevision};
use crate::types::Revision;

/// Each history adds this many bytes to its leaf's weight, the size that decides when the leaf is
/// split. This limits the histories per leaf, because copying a leaf costs an atomic increment per
/// history.
const HISTORY_BYTES: usize = 64;

/// A history with more changes than this is never copied into a delta, because the leaf would keep
/// both copies in memory. A long history rarely runs out of spare capacity anyway.
const DELTA_CHANGES_MAX: usize = 16;

/// A visit of at least this many entries first prefetches all histories of the leaf.
const FETCH_FROM: usize = 8;

/// A buffer for encoding a record.
type Record = smallvec::SmallVec<u8, 48>;

/// The content of a record.
enum RecordContent {
    Single(SingleRevision),
    /// A position in the leaf's `histories`.
    Listed(usize),
}

impl RecordContent {
    fn read(record: &[u8]) -> Option<Self> {
        match record.split_first()? {
            (0, place) => {
                Some(RecordContent::Listed(usize::from(u16::from_le_bytes(place.try_into().ok()?))))
            }
            (kind @ (1 | 2), mut numbers) => {
                let mut next = || decode_varint(&mut numbers).ok().map(|number| number as i64);
                let modified = Revision { main: next()?, sub: next()? };
                let (created, version) =
                    if *kind == 1 { (modified.main, 1) } else { (next()?, next()?) };
                numbers.is_empty().then_some(RecordContent::Single(SingleRevision {
                    modified,
                    created,
                    version,
                }))
            }
            _ => None,
        }
    }

    fn of(record: &[u8]) -> Self {
        Self::read(record).expect("a leaf is checked when it comes from outside")
    }

    fn write(&self) -> Record {
        let mut record = Record::new();
        match *self {
            RecordContent::Listed(place) => {
                let place = u16::try_from(place).expect("a leaf has few histories");
                record.push(0);
                record.extend_from_slice_copy(&place.to_le_bytes());
            }
            RecordContent::Single(SingleRevision { modified, created, version }) => {
                let is_first = created == modified.main && version == 1;
                let numbers = [modified.main, modified.sub, created, version];
                record.push(if is_first { 1 } else { 2 });
                for number in &numbers[..if is_first { 2 } else { 4 }] {
                    let mut buffer = [0; 10];
                    let mut free = &mut buffer[..];
                    encode_varint(*number as u64, &mut free);
                    let length = 10 - free.len();
                    record.extend_from_slice_copy(&buffer[..length]);
                }
            }
        }
        record
    }
}

#[derive(Default, Debug)]
pub(super) struct Leaf {
    block: Block,
    histories: Vec<Arc<KeyIndex>>,
    deltas: LeafDeltas,
    summary: Summary,
}

/// Cloning merges the deltas into the block and `histories`, so a clone has no deltas.
impl Clone for Leaf {
    fn clone(&self) -> Self {
        fetch_counters(&self.histories);
        let (deltas, parts) = (self.deltas.newest(), self.block.parts());
        let mut histories = Vec::with_capacity(self.histories.len() + deltas.len());
        histories.extend_from_slice(&self.histories);
        let mut records = smallvec::SmallVec::<_, DELTAS_MAX>::new();
        for (at, history) in deltas {
            match RecordContent::of(parts.entry(*at).1) {
                RecordContent::Listed(place) => histories[place] = history.clone(),
                RecordContent::Single(_) => {
                    records.push((*at, RecordContent::Listed(histories.len()).write()));
                    histories.push(history.clone());
                }
            }
        }
        let is_same = records.is_empty();
        Leaf::new(
            if is_same { self.block.clone() } else { self.block.replaced(&records) },
            histories,
            self.summary,
        )
    }
}

impl Leaf {
    fn new(block: Block, histories: Vec<Arc<KeyIndex>>, summary: Summary) -> Self {
        Leaf { block, histories, deltas: LeafDeltas::default(), summary }
    }

    /// Validates a leaf read from disk. Returns `None` if it is malformed.
    pub(super) fn checked(block: &[u8], histories: Vec<Arc<KeyIndex>>) -> Option<Self> {
        let block = Block::checked(block)?;
        let parts = block.parts();
        let mut listed = vec![false; histories.len()];
        let mut summary = Summary::default();
        for at in 0..parts.len() {
            summary.add(Summary::of(match RecordContent::read(parts.entry(at).1)? {
                RecordContent::Single(only) => History::Single(only),
                RecordContent::Listed(place) => {
                    if std::mem::replace(listed.get_mut(place)?, true) {
                        return None;
                    }
                    History::Long(&histories[place])
                }
            }));
        }
        listed.into_iter().all(|listed| listed).then(|| Leaf::new(block, histories, summary))
    }

    pub(super) fn summary(&self) -> Summary {
        self.summary
    }

    /// Whether there are deltas that the block and `histories` do not reflect yet. False for a
    /// fresh clone.
    pub(super) fn has_deltas(&self) -> bool {
        !self.deltas.is_empty()
    }

    pub(super) fn block(&self) -> &Block {
        &self.block
    }

    pub(super) fn histories(&self) -> &[Arc<KeyIndex>] {
        &self.histories
    }

    pub(super) fn len(&self) -> usize {
        self.block.parts().len()
    }

    pub(super) fn weight(&self) -> usize {
        self.block.bytes().len() + self.histories.len() * HISTORY_BYTES
    }

    /// The history of entry `at`, whose record is `record`. A delta takes precedence over the
    /// record.
    fn history(&self, at: usize, record: &[u8]) -> History<'_> {
        self.deltas.of(at).map_or_else(|| self.recorded(record), History::Long)
    }

    fn recorded(&self, record: &[u8]) -> History<'_> {
        match RecordContent::of(record) {
            RecordContent::Single(only) => History::Single(only),
            RecordContent::Listed(place) => History::Long(&self.histories[place]),
        }
    }

    /// Like [`Block::fetch`], but also prefetches the deltas.
    pub(super) fn fetch_entries(&self) {
        std::hint::black_box(self.has_deltas());
        self.block.fetch();
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<History<'_>> {
        let parts = self.block.parts();
        let at = parts.search(key).ok()?;
        Some(self.history(at, parts.entry(at).1))
    }

    /// Adds a put to a live key without copying the leaf. Returns the key's previous create
    /// revision and version, or `None`, with nothing changed, if the put needs [`Leaf::edit`].
    pub(super) fn overwrite(&self, key: &[u8], revision: Revision) -> Option<KeyVersion> {
        let parts = self.block.parts();
        let at = parts.search(key).ok()?;
        let add_delta = |history: &dyn Fn() -> KeyIndex| {
            self.deltas.add(at, || {
                let mut longer = history();
                longer.put(revision);
                longer
            })
        };
        match self.history(at, parts.entry(at).1) {
            History::Long(history) => {
                let before = history.newest_put()?;
                let is_added = history.append(revision, false)
                    || history.changes().len() <= DELTA_CHANGES_MAX
                        && add_delta(&|| history.clone());
                is_added.then_some(before)
            }
            // A key with version 0 gets no delta: converting it to a history turns the version into
            // 1, and readers of older snapshots would see that change.
            History::Single(only @ SingleRevision { created, version, .. }) => (version > 0
                && add_delta(&|| only.into()))
            .then_some(KeyVersion { created, version }),
        }
    }

    /// Calls `visit` with the entries in `range` until `visit` returns false. `key` is a scratch
    /// buffer.
    pub(super) fn visit<'s>(
        &'s self,
        range: Range<usize>,
        key: &mut Vec<u8>,
        visit: &mut impl FnMut(&[u8], History<'s>) -> bool,
    ) -> bool {
        let parts = self.block.parts();
        key.clear();
        key.extend_from_slice(parts.prefix());
        let deltas = self.deltas.newest();
        if range.len() >= FETCH_FROM {
            // Histories are scattered in memory. Prefetching overlaps the cache misses, whereas the
            // loop below would wait for each in turn.
            self.block.fetch();
            fetch_counters(&self.histories);
            let histories = self.histories.iter().chain(deltas.iter().map(|(_, history)| history));
            histories.for_each(|history| history.fetch_newest());
        }
        let before = deltas.partition_point(|(at, _)| *at < range.start);
        let mut deltas = deltas[before..].iter().copied().peekable();
        for at in range {
            let (rest, record) = parts.entry(at);
            key.truncate(parts.prefix().len());
            key.extend_from_slice(rest);
            let history = match deltas.next_if(|(place, _)| *place == at) {
                Some((_, history)) => History::Long(history),
                None => self.recorded(record),
            };
            if !visit(key, history) {
                return false;
            }
        }
        true
    }

    fn merge_deltas(&mut self) {
        if self.has_deltas() {
            *self = self.clone();
        }
    }

    /// Adds a tombstone to each live key in `range`. Each tombstone gets the revision `next`, and
    /// `next.sub` is incremented after each.
    pub(super) fn tombstone(&mut self, range: Range<usize>, next: &mut Revision) {
        self.merge_deltas();
        let (parts, mut records) = (self.block.parts(), Vec::new());
        for at in range {
            match RecordContent::of(parts.entry(at).1) {
                RecordContent::Listed(place) if !self.histories[place].is_alive() => continue,
                RecordContent::Listed(place) => {
                    Arc::make_mut(&mut self.histories[place]).tombstone(*next)
                }
                RecordContent::Single(only) => {
                    let mut history = KeyIndex::from(only);
                    history.tombstone(*next);
                    records.push((at, RecordContent::Listed(self.histories.len()).write()));
                    self.histories.push(Arc::new(history));
                }
            }
            self.summary.live -= 1;
            self.summary.stable_since = self.summary.stable_since.max(next.main);
            next.sub += 1;
        }
        if !records.is_empty() {
            self.block = self.block.replaced(&records);
        }
    }

    /// Calls `change` with the current state of `key`, and stores the state that it returns.
    pub(super) fn edit(&mut self, key: &[u8], change: impl FnOnce(OldState<'_>) -> NewState) {
        self.merge_deltas();
        let parts = self.block.parts();
        match parts.search(key) {
            Err(at) => {
                let becomes = change(OldState::Nothing);
                self.summary.add(becomes.summary().unwrap_or_default());
                if let Some(record) = self.record(becomes) {
                    self.block = self.block.with(at, key, &record);
                }
            }
            Ok(at) => match RecordContent::of(parts.entry(at).1) {
                RecordContent::Single(only) => {
                    let becomes = change(OldState::Single(only));
                    let Some(after) = becomes.summary() else { return };
                    self.summary.replace(Summary::of(History::Single(only)), after);
                    self.block = match self.record(becomes) {
                        Some(record) => self.block.replaced(&[(at, record)]),
                        None => self.block.without(at),
                    };
                }
                RecordContent::Listed(place) => {
                    let history = Arc::make_mut(&mut self.histories[place]);
                    let before = Summary::of(History::Long(history));
                    let becomes = change(OldState::Long(history));
                    let after =
                        becomes.summary().unwrap_or_else(|| Summary::of(History::Long(history)));
                    self.summary.replace(before, after);
                    match becomes {
                        NewState::Same => {}
                        NewState::Nothing => {
                            self.unlist(place);
                            self.block = self.block.without(at);
                        }
                        NewState::Long(new) => *history = new,
                        NewState::Single(only) => {
                            self.unlist(place);
                            self.block =
                                self.block.replaced(&[(at, RecordContent::Single(only).write())]);
                        }
                    }
                }
            },
        }
    }

    /// Encodes the record for a new state, and adds a long history to `histories`. Returns `None`
    /// if there is nothing to store.
    fn record(&mut self, becomes: NewState) -> Option<Record> {
        let recorded = match becomes {
            NewState::Same | NewState::Nothing => return None,
            NewState::Single(only) => RecordContent::Single(only),
            NewState::Long(history) => {
                self.histories.push(Arc::new(history));
                RecordContent::Listed(self.histories.len() - 1)
            }
        };
        Some(recorded.write())
    }

    /// Swap-removes a history, and updates the record of the history that moved into its position.
    fn unlist(&mut self, place: usize) {
        self.histories.swap_remove(place);
        let moved = RecordContent::Listed(self.histories.len()).write();
        if place < self.histories.len() {
            let parts = self.block.parts();
            let at = (0..parts.len()).find(|at| parts.entry(*at).1 == &moved[..]);
            let at = at.expect("each history of the list has its key");
            self.block.overwrite(at, &RecordContent::Listed(place).write());
        }
    }

    /// Concatenates ranges of entries from other leaves, which must have no deltas.
    pub(super) fn joined(from: &[(&Leaf, Range<usize>)]) -> Leaf {
        assert!(from.iter().all(|(leaf, _)| !leaf.has_deltas()), "amendments would be lost");
        let parts: smallvec::SmallVec<(Parts<'_>, Range<usize>), 2> =
            from.iter().map(|(leaf, range)| (leaf.block.parts(), range.clone())).collect();
        let mut summary = Summary::default();
        for (leaf, range) in from {
            summary.add(Summary { live: range.len(), ..leaf.summary });
        }
        let mut leaf = Leaf::new(Block::joined(&parts), Vec::new(), summary);
        if from.iter().all(|(leaf, _)| leaf.histories.is_empty()) {
            return leaf;
        }
        let entries = from.iter().flat_map(|(leaf, range)| range.clone().map(move |at| (leaf, at)));
        for (new, (old, at)) in entries.enumerate() {
            if let RecordContent::Listed(place) = RecordContent::of(old.block.parts().entry(at).1) {
                leaf.block.overwrite(new, &RecordContent::Listed(leaf.histories.len()).write());
                leaf.histories.push(old.histories[place].clone());
                leaf.summary.live -= usize::from(!old.histories[place].is_alive());
            }
        }
        leaf
    }
}
