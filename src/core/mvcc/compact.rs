//! Compaction: hides old revisions from readers at once, and deletes them incrementally.
//!
//! A compaction at R takes effect when its raft entry is applied ([`Store::compact`]). The
//! revisions that it supersedes are dropped later, in bounded slices of work
//! ([`Compaction::slice`]):
//!
//! 1. **Gather** the oldest superseded revisions from the key index.
//! 2. **Delete** their rows in revision order. The engine stores the rows in this order, so each
//!    page is rewritten only once. If not all superseded revisions fitted into memory, go back to
//!    step 1.
//! 3. **Trim** the key index, and record that the compaction is finished.
//!
//! Which revisions of a key are dropped depends only on its changes up to R. So writes can continue
//! between slices, and after a crash the compaction simply starts over. That is safe because:
//!
//! - each key loses its oldest rows first, so the remaining rows are a valid history
//! - a revision leaves the index only after its row is deleted, so a saved index covers every
//!   remaining row

use std::collections::BTreeMap;
use std::ops::Bound;

use engine_api::{Batch, Table};

use super::encoding::revision_key;
use super::index::{History, Index};
use super::{Key, ReadError, Store};
use crate::types::Revision;

/// The key in `meta` that records the compact revision. It is written before any row is deleted.
pub const SCHEDULED: &[u8] = b"scheduledCompactRev";
/// The key in `meta` that is set when all superseded revisions are gone.
pub const FINISHED: &[u8] = b"finishedCompactRev";

/// The maximum number of revisions gathered at a time. That many take 25 to 40 MiB of memory.
const GATHERED_MAX: usize = 1 << 20;

/// A compaction that readers already observe, although its rows may not be deleted yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScheduledCompaction {
    pub at: i64,
    /// The previous compact revision; -1 if there is none.
    pub previous: i64,
}

impl Store {
    /// Makes revisions below `at` unreadable.
    ///
    /// # Errors
    /// `Compacted` if `at` is not above the compact revision, `Future` if it is above the current
    /// revision.
    pub fn compact(&mut self, at: i64) -> Result<ScheduledCompaction, ReadError> {
        let previous = self.now.compact_revision;
        if at <= previous {
            return Err(ReadError::Compacted { asked: at, compacted: previous });
        }
        if at > self.now.revision {
            return Err(ReadError::Future { asked: at, current: self.now.revision });
        }
        self.now.compact_revision = at;
        Ok(ScheduledCompaction { at, previous })
    }
}

/// A compaction whose superseded revisions are being dropped.
#[derive(Clone, Debug)]
pub struct Compaction {
    at: i64,
    stage: Stage,
    window: Window,
}

#[derive(Clone, Debug)]
enum Stage {
    Gather(Position),
    Delete,
    Trim(IndexTrim),
    Finish,
}

/// The position at which a scan of the index resumes.
#[derive(Clone, Default, Debug)]
struct Position {
    key: Key,
    /// The last revision of `key` that was seen.
    after: Option<Revision>,
}

/// The oldest superseded revisions whose rows are not deleted yet.
#[derive(Clone, Default, Debug)]
struct Window {
    /// Maps each revision to whether it is a tombstone. A vector would have to be sorted, which
    /// would block the applier for too long.
    revisions: BTreeMap<Revision, bool>,
    capacity: usize,
    /// The oldest revision that did not fit within `capacity`.
    overflow: Option<Revision>,
    last_deleted: Option<Revision>,
}

/// Progress of a slice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SliceProgress {
    /// The number of deletes that were added to the batch.
    pub dropped: usize,
    /// Whether the compaction is complete.
    pub done: bool,
}

impl Compaction {
    /// Begins to drop the revisions that a compaction at `at` has superseded.
    pub fn new(at: i64) -> Self {
        Compaction::with_capacity(at, GATHERED_MAX)
    }

    /// Like [`Compaction::new`], but gathers at most `capacity` revisions (at least 1) at a time.
    pub fn with_capacity(at: i64, capacity: usize) -> Self {
        let window = Window { capacity: capacity.max(1), ..Window::default() };
        Compaction { at, stage: Stage::Gather(Position::default()), window }
    }

    /// The compact revision.
    pub fn at(&self) -> i64 {
        self.at
    }

    /// Runs the next slice of the compaction, and adds its deletes to `batch`. A slice may run
    /// several stages. Each stage visits up to `keys` keys, and handles up to `limit` revisions (at
    /// least 1).
    pub fn slice(
        &mut self,
        store: &mut Store,
        batch: &mut Batch,
        keys: usize,
        limit: usize,
    ) -> SliceProgress {
        let limit = limit.max(1);
        let (index, window) = (&mut store.now.index, &mut self.window);
        if let Stage::Gather(from) = &self.stage {
            self.stage = match window.gather(index, self.at, from, keys, limit) {
                Some(next) => Stage::Gather(next),
                None => Stage::Delete,
            };
        }
        let mut dropped = 0;
        if let Stage::Delete = self.stage {
            dropped = window.delete(batch, limit);
            if window.revisions.is_empty() {
                self.stage = if window.overflow.take().is_some() {
                    Stage::Gather(Position::default())
                } else if window.last_deleted.is_some() {
                    Stage::Trim(IndexTrim::new(self.at))
                } else {
                    Stage::Finish
                };
            }
        }
        if let Stage::Trim(trim) = &mut self.stage
            && trim.slice(index, keys, limit)
        {
            self.stage = Stage::Finish;
        }
        let done = matches!(self.stage, Stage::Finish);
        if done {
            batch.put(Table::Meta, FINISHED, revision_key(Revision::main(self.at), false));
        }
        SliceProgress { dropped, done }
    }
}

impl Window {
    /// Gathers up to `limit` revisions from up to `keys` keys. Returns where to continue, or `None`
    /// after the last key.
    fn gather(
        &mut self,
        index: &Index,
        at: i64,
        from: &Position,
        mut keys: usize,
        mut limit: usize,
    ) -> Option<Position> {
        let (mut resumed, mut next) = (from.after, None);
        index.visit(Bound::Included(&from.key), None, |key, history| {
            // The first key visited is `from.key` itself, because only the trim stage removes keys
            // from the index.
            let mut after = resumed.take().or(self.last_deleted);
            if keys == 0 {
                next = Some(Position { key: key.into(), after });
                return false;
            }
            keys -= 1;
            let History::Long(history) = history else { return true };
            for (revision, tombstone) in history.superseded_after(at, after) {
                if self.overflow.is_some_and(|overflow| revision > overflow) {
                    break;
                }
                if limit == 0 {
                    next = Some(Position { key: key.into(), after });
                    return false;
                }
                limit -= 1;
                after = Some(revision);
                self.revisions.insert(revision, tombstone);
                if self.revisions.len() > self.capacity {
                    self.overflow = self.revisions.pop_last().map(|(newest, _)| newest);
                }
            }
            true
        });
        next
    }

    /// Adds the deletes of up to `limit` revisions to `batch`, and returns their number.
    fn delete(&mut self, batch: &mut Batch, limit: usize) -> usize {
        let count = self.revisions.len().min(limit);
        let oldest = std::iter::from_fn(|| self.revisions.pop_first());
        for (revision, tombstone) in oldest.take(count) {
            batch.delete(Table::Key, revision_key(revision, tombstone));
            self.last_deleted = Some(revision);
        }
        count
    }
}

/// Removes superseded revisions from the key index. Their rows must be deleted already.
#[derive(Clone, Debug)]
pub(super) struct IndexTrim {
    at: i64,
    /// The next key to visit.
    next: Key,
}

impl IndexTrim {
    pub(super) fn new(at: i64) -> Self {
        IndexTrim { at, next: Key::default() }
    }

    /// Removes up to `limit` revisions from up to `keys` keys. Returns whether the trim is
    /// complete.
    pub(super) fn slice(&mut self, index: &mut Index, keys: usize, limit: usize) -> bool {
        let mut due: Vec<(Key, usize)> = Vec::new();
        let mut looked = 0;
        let mut room = limit;
        let mut next = None;
        index.visit(Bound::Included(&self.next), None, |key, history| {
            if looked == keys || room == 0 {
                next = Some(key.into());
                return false;
            }
            looked += 1;
            let of_key = history.superseded(self.at);
            if of_key == 0 {
                return true;
            }
            due.push((key.into(), of_key.min(room)));
            if of_key > room {
                next = Some(key.into());
            }
            room = room.saturating_sub(of_key);
            next.is_none()
        });
        for (key, count) in due {
            index.compact(&key, self.at, count, &mut |_, _| {});
        }
        let Some(next) = next else { return true };
        self.next = next;
        false
    }
}
