//! Records when the raft log entries of traced calls were appended, persisted, committed and
//! applied.
//!
//! The raft actor and the applier report all entries that they handle. The reports are kept only
//! while a traced call is waiting for an entry.
//!
//! A traced call looks its times up afterwards. Messages between actors therefore carry no trace
//! context, and with tracing off each actor pays only a branch.

use std::collections::VecDeque;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::time::Instant;

use quorate_core::types::Index;

/// The maximum number of batches remembered. Older ones have long been applied.
const BATCHES_MAX: usize = 1024;

/// When an entry reached each stage. A time is `None` if it is unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EntryTiming {
    pub index: Index,
    /// When the entry was handed to the WAL.
    pub appended: Option<Instant>,
    /// When the entry was durable on this member's disk.
    pub persisted: Option<Instant>,
    /// When the entry was known to be committed, and was handed to the applier.
    pub committed: Option<Instant>,
    pub applied: Instant,
}

/// Entries that were handed to the WAL together.
struct Batch {
    /// The raft node's sequence number for this batch.
    number: u64,
    last: Index,
    appended: Instant,
    persisted: Option<Instant>,
}

#[derive(Default)]
struct Inner {
    /// The timings of the tracked requests, by request ID.
    followed: FxHashMap<u64, Option<EntryTiming>>,
    batches: VecDeque<Batch>,
    commits: VecDeque<(Index, Instant)>,
}

/// The timings of the proposals that are being traced.
#[derive(Default)]
pub struct EntryTimings(Mutex<Inner>);

impl EntryTimings {
    /// Starts tracking request `id`. Call this before proposing it.
    pub(super) fn follow(&self, id: u64) {
        self.0.lock().followed.insert(id, None);
    }

    /// Returns the timing of request `id`, once it has been applied.
    pub(super) fn of(&self, id: u64) -> Option<EntryTiming> {
        self.0.lock().followed.get(&id).copied().flatten()
    }

    pub(super) fn forget(&self, id: u64) {
        let mut inner = self.0.lock();
        inner.followed.remove(&id);
        if inner.followed.is_empty() {
            inner.batches.clear();
            inner.commits.clear();
        }
    }

    /// Runs `note` if any request is being tracked.
    fn note(&self, note: impl FnOnce(&mut Inner)) {
        let mut inner = self.0.lock();
        if !inner.followed.is_empty() {
            note(&mut inner);
            let Inner { batches, commits, .. } = &mut *inner;
            if batches.len() > BATCHES_MAX {
                batches.pop_front();
            }
            if commits.len() > BATCHES_MAX {
                commits.pop_front();
            }
        }
    }

    /// Records that batch `number`, with the entries up to `last`, was handed to the WAL.
    pub fn appended(&self, number: u64, last: Index) {
        let appended = Instant::now();
        self.note(|inner| {
            inner.batches.push_back(Batch { number, last, appended, persisted: None });
        });
    }

    /// Records that all batches up to `number` are on disk.
    pub fn persisted(&self, number: u64) {
        let now = Instant::now();
        self.note(|inner| {
            let waiting = inner.batches.iter_mut().rev().skip_while(|batch| batch.number > number);
            for batch in waiting.take_while(|batch| batch.persisted.is_none()) {
                batch.persisted = Some(now);
            }
        });
    }

    /// Records that the committed entries up to `last` were handed to the applier.
    pub fn committed(&self, last: Index) {
        let now = Instant::now();
        self.note(|inner| inner.commits.push_back((last, now)));
    }

    /// Records that the entry at `index`, which holds request `id`, has been applied.
    pub fn applied(&self, id: u64, index: Index) {
        self.note(|inner| {
            let Inner { followed, batches, commits } = inner;
            let Some(timing) = followed.get_mut(&id) else { return };
            let batch = batches.iter().find(|batch| batch.last >= index);
            let commit = commits.iter().find(|(last, _)| *last >= index);
            *timing = Some(EntryTiming {
                index,
                appended: batch.map(|batch| batch.appended),
                persisted: batch.and_then(|batch| batch.persisted),
                committed: commit.map(|(_, at)| *at),
                applied: Instant::now(),
            });
        });
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_entry_has_the_times_of_the_batches_that_it_was_in() {
        let entry_timings = EntryTimings::default();
        let begin = Instant::now();
        let later = || tokio::time::advance(Duration::from_millis(1));
        entry_timings.follow(7);
        entry_timings.appended(1, Index(10));
        later().await;
        entry_timings.appended(2, Index(12));
        later().await;
        entry_timings.persisted(1);
        later().await;
        entry_timings.persisted(2);
        later().await;
        entry_timings.committed(Index(10));
        later().await;
        entry_timings.committed(Index(13));
        later().await;
        entry_timings.applied(6, Index(10));
        entry_timings.applied(7, Index(11));
        let at = |ms| begin + Duration::from_millis(ms);
        let timing = EntryTiming {
            index: Index(11),
            appended: Some(at(1)),
            persisted: Some(at(3)),
            committed: Some(at(5)),
            applied: at(6),
        };
        assert_eq!((entry_timings.of(7), entry_timings.of(6)), (Some(timing), None));
        entry_timings.forget(7);
        assert_eq!(entry_timings.of(7), None);
    }

    #[tokio::test]
    async fn nothing_is_kept_while_nobody_waits() {
        let entry_timings = EntryTimings::default();
        let kept = || {
            let inner = entry_timings.0.lock();
            (inner.batches.len(), inner.commits.len())
        };
        entry_timings.appended(1, Index(1));
        entry_timings.committed(Index(1));
        assert_eq!(kept(), (0, 0));
        entry_timings.follow(1);
        for index in 1..=3 * BATCHES_MAX as u64 {
            entry_timings.appended(index, Index(index));
            entry_timings.committed(Index(index));
        }
        assert_eq!(kept(), (BATCHES_MAX, BATCHES_MAX));
        entry_timings.forget(1);
        assert_eq!(kept(), (0, 0));
    }
}
