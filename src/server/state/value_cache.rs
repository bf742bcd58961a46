//! A cache of recently written or read values, shared by all threads of a member.
//!
//! It is keyed by revision, and needs no invalidation: a revision's value never changes, and reads
//! of compacted revisions are rejected before they get here. When a snapshot from the leader
//! replaces the store, [`PublishedState`](crate::state::shared::PublishedState) starts with an
//! empty cache.
//!
//! Eviction uses the CLOCK algorithm. A full cache admits a value from a read only on its second
//! miss within a short time, so a large list evicts nothing.
//!
//! No thread waits for a shard's lock, because its holder may have a low priority. A locked shard
//! counts as a miss.

use std::collections::VecDeque;
use std::hash::BuildHasher;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use bytes::Bytes;
use engine_api::{Batch, Op, Table};
use parking_lot::{Mutex, RwLock};
use quorate_core::mvcc::encoding::{parse_revision_key, peek};
use quorate_core::mvcc::{ReadCache, Snapshot};
use quorate_core::types::Revision;
use quorate_proto::KeyValueBytes;
use rustc_hash::{FxBuildHasher, FxHashMap};

/// Enough for about 100,000 small values. More memory is better spent on the page cache.
const CAPACITY_MAX: usize = 48 << 20;
const SHARDS: usize = 32;
/// The overhead of an entry: its slots in the map and the queue, and a reference count.
const ENTRY_BYTES: usize = 128;
/// Values of at least this size may use only 1/`LARGE_PART` of the capacity, since a hit saves
/// about the same time for any size.
const LARGE: usize = 2 << 10;
const LARGE_PART: usize = 6;
/// The number of recent misses that a shard remembers.
const MISSES: usize = 64;

struct Entry {
    value: KeyValueBytes,
    was_read: AtomicBool,
}

/// The entries of a size class, oldest first. It may still list removed entries.
#[derive(Default)]
struct Queue {
    revisions: VecDeque<Revision>,
    bytes: usize,
}

#[derive(Default)]
struct Shard {
    entries: FxHashMap<Revision, Entry>,
    small: Queue,
    large: Queue,
    /// Hashes of the last revisions that were not admitted.
    misses: VecDeque<u64>,
}

impl Shard {
    fn queue(&mut self, length: usize) -> &mut Queue {
        if length < LARGE { &mut self.small } else { &mut self.large }
    }

    fn bytes(&self) -> usize {
        self.small.bytes + self.large.bytes
    }

    /// Returns the queue that has to shrink before a value of this length fits, or `None` if it
    /// fits already.
    fn full_queue(&mut self, length: usize, capacity: usize) -> Option<&mut Queue> {
        let bytes = length + ENTRY_BYTES;
        if length >= LARGE && self.large.bytes + bytes > capacity / LARGE_PART {
            return Some(&mut self.large);
        }
        (self.bytes() + bytes > capacity).then_some(&mut self.small)
    }

    /// Records a miss, and returns whether the same revision also missed recently.
    fn missed_again(&mut self, revision: Revision) -> bool {
        let hash = FxBuildHasher.hash_one(revision);
        if self.misses.contains(&hash) {
            return true;
        }
        self.misses.truncate(MISSES - 1);
        self.misses.push_front(hash);
        false
    }

    fn insert(&mut self, revision: Revision, value: &[u8], capacity: usize) {
        let bytes = value.len() + ENTRY_BYTES;
        if bytes > capacity / LARGE_PART || self.entries.contains_key(&revision) {
            return;
        }
        while let Some(queue) = self.full_queue(value.len(), capacity) {
            let Some(oldest) = queue.revisions.pop_front() else { return };
            let Some(entry) = self.entries.get_mut(&oldest) else { continue };
            let length = entry.value.0.len();
            match std::mem::take(entry.was_read.get_mut()) {
                true => self.queue(length).revisions.push_back(oldest),
                false => self.remove(oldest),
            }
        }
        let queue = self.queue(value.len());
        queue.revisions.push_back(revision);
        queue.bytes += bytes;
        // Copy the value, which may otherwise keep a larger buffer alive.
        let value = KeyValueBytes(Bytes::copy_from_slice(value));
        self.entries.insert(revision, Entry { value, was_read: AtomicBool::new(false) });
    }

    fn remove(&mut self, revision: Revision) {
        let Some(Entry { value, .. }) = self.entries.remove(&revision) else { return };
        self.queue(value.0.len()).bytes -= value.0.len() + ENTRY_BYTES;
        if self.small.revisions.len() + self.large.revisions.len() > 2 * self.entries.len() {
            for queue in [&mut self.small, &mut self.large] {
                queue.revisions.retain(|revision| self.entries.contains_key(revision));
            }
        }
    }
}

/// Caches values by revision. It stores nothing until it is given a budget.
#[derive(Default)]
pub struct ValueCache {
    shards: [RwLock<Shard>; SHARDS],
    capacity: AtomicUsize,
    used: AtomicUsize,
    /// Bytes that writes have added since the last lookup.
    unread: AtomicUsize,
    /// The revisions that the last batch has superseded.
    superseded: Mutex<Vec<Revision>>,
}

impl ValueCache {
    /// Sets the memory limit of a new cache.
    pub fn set_budget(&self, bytes: usize) {
        self.capacity.store(bytes.min(CAPACITY_MAX), Relaxed);
    }

    /// Returns the memory used by all entries.
    pub fn used_bytes(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Caches the values of a batch that is about to leave the overlay of `store`. The revisions
    /// that they supersede are evicted one batch later, because watchers may still need them as
    /// `prev_kv`.
    pub fn keep_written(&self, batch: &Batch, store: &Snapshot) {
        let mut superseded = self.superseded.lock();
        for revision in superseded.drain(..) {
            self.change(revision, |shard, _| shard.remove(revision));
        }
        for op in &batch.ops {
            // Stop filling the cache under a write-only workload.
            if self.unread.load(Relaxed) >= self.capacity.load(Relaxed) {
                return;
            }
            let Op::Put { table: Table::Key, key, value } = op else { continue };
            let Some((revision, is_tombstone)) = parse_revision_key(key) else { continue };
            let changed = peek(value).filter(|stored| stored.version != 1);
            let previous = changed.and_then(|stored| store.find(stored.key, revision.main - 1));
            superseded.extend(previous.map(|previous| previous.modified));
            if !is_tombstone {
                self.change(revision, |shard, capacity| shard.insert(revision, value, capacity));
            }
            self.unread.fetch_add(value.len() + ENTRY_BYTES, Relaxed);
        }
    }

    fn shard(&self, revision: Revision) -> &RwLock<Shard> {
        &self.shards[(revision.main ^ revision.sub) as usize % SHARDS]
    }

    /// Calls `change` with the revision's shard and its capacity, unless the shard is locked.
    fn change(&self, revision: Revision, change: impl FnOnce(&mut Shard, usize)) {
        let Some(mut shard) = self.shard(revision).try_write() else { return };
        let before = shard.bytes();
        change(&mut shard, self.capacity.load(Relaxed) / SHARDS);
        self.used.fetch_add(shard.bytes().wrapping_sub(before), Relaxed);
    }
}

impl ReadCache for ValueCache {
    fn get(&self, revision: Revision) -> Option<KeyValueBytes> {
        // Load first: an atomic store on every lookup would bounce the cache line between CPUs.
        if self.unread.load(Relaxed) > 0 {
            self.unread.store(0, Relaxed);
        }
        let shard = self.shard(revision).try_read()?;
        let entry = shard.entries.get(&revision)?;
        entry.was_read.store(true, Relaxed);
        Some(entry.value.clone())
    }

    fn keep(&self, revision: Revision, value: &KeyValueBytes) {
        self.change(revision, |shard, capacity| {
            if shard.full_queue(value.0.len(), capacity).is_none() || shard.missed_again(revision) {
                shard.insert(revision, &value.0, capacity);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use quorate_core::mvcc::Store;
    use quorate_core::mvcc::encoding::revision_key;

    use super::*;
    use crate::state::shared::tests::Bench;

    const BUDGET: usize = 1 << 20;
    /// The cache holds 2048 values of this size.
    const SHORT: usize = 512 - ENTRY_BYTES;

    fn cache() -> ValueCache {
        let cache = ValueCache::default();
        cache.set_budget(BUDGET);
        cache
    }

    fn write(cache: &ValueCache, mains: Range<i64>, length: usize) {
        let mut batch = Batch::default();
        for main in mains {
            batch.put(Table::Key, revision_key(Revision::main(main), false), vec![0; length]);
        }
        cache.keep_written(&batch, Store::default().now());
        assert!(cache.used_bytes() <= BUDGET);
    }

    fn hits(cache: &ValueCache, mains: Range<i64>) -> usize {
        mains.filter_map(|main| cache.get(Revision::main(main))).count()
    }

    #[test]
    fn a_revision_has_a_copy_of_its_own_value_or_none() {
        let (cache, revision) = (cache(), Revision::main(7));
        let value = KeyValueBytes(vec![1; 10].into());
        cache.keep(revision, &value);
        assert!(value.0.is_unique());
        assert_eq!(cache.get(revision), Some(value));
        assert_eq!(cache.get(Revision { main: 7, sub: SHARDS as i64 }), None);
        let _locked = cache.shard(revision).write();
        assert_eq!(cache.get(revision), None, "nobody waits");
    }

    #[test]
    fn lists_evict_nothing_but_repeated_reads_do() {
        let (cache, value) = (cache(), KeyValueBytes(vec![0; SHORT].into()));
        let miss_twice = |mains: Range<i64>| {
            mains.clone().chain(mains).for_each(|main| cache.keep(Revision::main(main), &value));
        };
        write(&cache, 0..2048, SHORT);
        miss_twice(5000..10_000);
        assert_eq!(hits(&cache, 0..2048), 2048);
        miss_twice(3000..3100);
        assert_eq!((hits(&cache, 3000..3100), cache.used_bytes()), (100, BUDGET));
    }

    #[test]
    fn writes_evict_unread_values_first_and_nothing_while_nobody_reads() {
        let cache = cache();
        write(&cache, 0..5000, SHORT);
        assert_eq!(hits(&cache, 0..1024), 1024);
        write(&cache, 5000..6024, SHORT);
        assert_eq!([0..1024, 1024..5000, 5000..6024].map(|of| hits(&cache, of)), [1024, 0, 1024]);
    }

    #[test]
    fn a_superseded_revision_leaves_a_batch_later() {
        let (cache, mut bench) = (cache(), Bench::new());
        for _ in 0..500 {
            let (event, mut batch) = (bench.put("key").remove(0), Batch::default());
            batch.put(Table::Key, revision_key(event.revision, false), event.kv.0);
            cache.keep_written(&batch, &bench.shared.published.load().store);
        }
        assert_eq!([0..500, 500..502].map(|of| hits(&cache, of)), [0, 2]);
        assert!(cache.used_bytes() < 3 * ENTRY_BYTES);
        assert!(cache.shards.iter().all(|shard| shard.read().small.revisions.len() <= 2));
    }

    #[test]
    fn large_values_leave_most_small_ones_alone() {
        let cache = cache();
        write(&cache, 0..2048, SHORT);
        for main in 3000..4000 {
            assert_eq!(hits(&cache, main..main + 1), 0);
            write(&cache, main..main + 1, 5000);
            assert_eq!(hits(&cache, main..main + 1), 1);
        }
        assert!(hits(&cache, 0..2048) > 2048 * 4 / 5);
    }
}
