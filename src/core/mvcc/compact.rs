//! Compaction: hides old revisions from readers at once, and deletes them incrementally.
//!
//! A compaction at R takes effect when its raft entry is applied ([`Store::compact`]). The
//! revisions that it supersedes are deleted later, in key order and in bounded slices of work
//! ([`Compaction::slice`]). Which revisions of a key are deleted depends only on its changes up to
//! R. So writes can continue between slices, and after a crash the compaction simply starts over.

use std::ops::Bound;

use engine_api::{Batch, Table};

use super::encoding::revision_key;
use super::{Key, ReadError, Store};
use crate::types::Revision;

/// The key in `meta` that records the compact revision before anything is deleted.
pub const SCHEDULED: &[u8] = b"scheduledCompactRev";
/// The key in `meta` that is set when all superseded revisions are gone.
pub const FINISHED: &[u8] = b"finishedCompactRev";

/// A compaction that has taken effect.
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
    /// The next key to look at; `None` for the first.
    next: Option<Key>,
}

/// Progress of a slice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SliceProgress {
    /// Revisions dropped.
    pub dropped: usize,
    /// Whether the compaction is complete.
    pub done: bool,
}

impl Compaction {
    /// Begins to drop the revisions that a compaction at `at` has superseded.
    pub fn new(at: i64) -> Self {
        Compaction { at, next: None }
    }

    /// The revision compacted at.
    pub fn at(&self) -> i64 {
        self.at
    }

    /// Visits up to `keys` further keys, drops up to `limit` revisions (at least 1) from the index
    /// and adds their deletion to `batch`. If the history of a key does not fit, the next slice
    /// continues it. The oldest revisions go first, so the rest is a valid history that was
    /// compacted at a lower revision.
    pub fn slice(
        &mut self,
        store: &mut Store,
        batch: &mut Batch,
        keys: usize,
        limit: usize,
    ) -> SliceProgress {
        let limit = limit.max(1);
        let mut due: Vec<(Key, usize)> = Vec::new();
        let mut looked = 0;
        let mut room = limit;
        let from = match &self.next {
            Some(key) => Bound::Included(&key[..]),
            None => Bound::Unbounded,
        };
        let mut next = None;
        store.now.index.visit(from, None, |key, history| {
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
        self.next = next;
        let mut dropped = 0;
        for (key, some) in due {
            store.now.index.compact(&key, self.at, some, &mut |revision, tombstone| {
                dropped += 1;
                batch.delete(Table::Key, revision_key(revision, tombstone));
            });
        }
        let done = self.next.is_none();
        if done {
            batch.put(Table::Meta, FINISHED, revision_key(Revision::main(self.at), false));
        }
        SliceProgress { dropped, done }
    }
}
