//! A cache of recently written or read values, shared by all threads of a member.
//!
//! It is keyed by revision, and needs no invalidation: a revision's value never changes, and reads
//! of compacted revisions are rejected before they get here. When a snapshot from the leader
//! replaces the store, [`PublishedState`](crate::state::shared::PublishedState) starts with an
//! empty cache.
//!
//! Eviction uses the CLOCK algorithm. A full cache admits a value from a read only on its second
//! miss within a short time, so a large list evicts nothing. Written values that nobody has read
//! have a small share, so the cache grows with the data that is read, and not with the writes.
//!
//! No thread waits for a shard's lock, because its holder may have been preempted. A locked shard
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
/// The size from which a value counts as large.
const LARGE: usize = 2 << 10;
/// [`Class::Written`] and [`Class::Large`] may each use 1/`PART` of the capacity.
const PART: usize = 6;
/// The limit of [`Class::Large`] in all shards. A hit saves little next to sending such a value.
const LARGE_BYTES_MAX: usize = 4 << 20;
/// The number of recent misses that a shard remembers.
const MISSES: usize = 64;

/// Each class has its own eviction queue.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    /// A small value from a write. If it is read before its eviction, it moves to `Small`.
    Written,
    Small,
    /// These have a small share, since a hit saves about the same time for any size.
    Large,
}

struct Entry {
    value: KeyValueBytes,
    class: Class,
    was_read: AtomicBool,
}

/// The entries of a class, oldest first. It may still list removed entries.
#[derive(Default)]
struct Queue {
    revisions: VecDeque<Revision>,
    bytes: usize,
}

#[derive(Default)]
struct Shard {
    entries: FxHashMap<Revision, Entry>,
    /// By [`Class`].
    queues: [Queue; 3],
    /// Hashes of the last revisions that were not admitted.
    misses: VecDeque<u64>,
}

impl Class {
    fn of(value: &[u8], if_small: Class) -> Class {
        if value.len() < LARGE { if_small } else { Class::Large }
    }

    /// Returns the bytes that this class may use in a shard of `capacity`.
    fn share(self, capacity: usize) -> usize {
        match self {
            Class::Written => capacity / PART,
            Class::Small => capacity,
            Class::Large => (capacity / PART).min(LARGE_BYTES_MAX / SHARDS),
        }
    }
}

impl Shard {
    fn bytes(&self) -> usize {
        self.queues.iter().map(|queue| queue.bytes).sum()
    }

    /// The class that has to shrink before a value of this class and length fits.
    fn full_class(&self, class: Class, length: usize, capacity: usize) -> Option<Class> {
        let bytes = length + ENTRY_BYTES;
        if self.queues[class as usize].bytes + bytes > class.share(capacity) {
            return Some(class);
        }
        (self.bytes() + bytes > capacity).then_some(Class::Small)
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

    /// Inserts the bytes that `own` returns for `value`. They must not keep a larger buffer alive.
    fn insert(
        &mut self,
        revision: Revision,
        class: Class,
        value: &Bytes,
        own: fn(&Bytes) -> Bytes,
        capacity: usize,
    ) {
        if value.len() + ENTRY_BYTES > class.share(capacity).min(capacity / PART)
            || self.entries.contains_key(&revision)
        {
            return;
        }
        while let Some(full) = self.full_class(class, value.len(), capacity) {
            let Some(oldest) = self.queues[full as usize].revisions.pop_front() else { return };
            if self.entries.get(&oldest).is_some_and(|entry| entry.class == full)
                && let Some(entry) = self.remove(oldest)
                && entry.was_read.into_inner()
            {
                self.push(oldest, Class::of(&entry.value.0, Class::Small), entry.value);
            }
        }
        self.push(revision, class, KeyValueBytes(own(value)));
    }

    fn push(&mut self, revision: Revision, class: Class, value: KeyValueBytes) {
        let queue = &mut self.queues[class as usize];
        queue.revisions.push_back(revision);
        queue.bytes += value.0.len() + ENTRY_BYTES;
        self.entries.insert(revision, Entry { value, class, was_read: AtomicBool::new(false) });
    }

    fn remove(&mut self, revision: Revision) -> Option<Entry> {
        let entry = self.entries.remove(&revision)?;
        self.queues[entry.class as usize].bytes -= entry.value.0.len() + ENTRY_BYTES;
        let listed: usize = self.queues.iter().map(|queue| queue.revisions.len()).sum();
        if listed > 2 * self.entries.len() {
            for queue in &mut self.queues {
                queue.revisions.retain(|revision| self.entries.contains_key(revision));
            }
        }
        Some(entry)
    }
}

fn copy(value: &Bytes) -> Bytes {
    Bytes::copy_from_slice(value)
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
    /// Whether there was a lookup or a write since [`ValueCache::clear_if_idle`].
    is_active: AtomicBool,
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
        self.is_active.store(true, Relaxed);
        let mut superseded = self.superseded.lock();
        for revision in superseded.drain(..) {
            self.change(revision, |shard, _| drop(shard.remove(revision)));
        }
        for op in &batch.ops {
            // Stop filling the cache under a write-only workload.
            if self.unread.load(Relaxed) >= self.capacity.load(Relaxed) / PART {
                return;
            }
            let Op::Put { table: Table::Key, key, value } = op else { continue };
            let Some((revision, is_tombstone)) = parse_revision_key(key) else { continue };
            let changed = peek(value).filter(|stored| stored.version != 1);
            let previous = changed.and_then(|stored| store.find(stored.key, revision.main - 1));
            superseded.extend(previous.map(|previous| previous.modified));
            if !is_tombstone {
                // The store gives a large value an allocation of its own, which can be shared.
                let class = Class::of(value, Class::Written);
                let own = if class == Class::Large { Bytes::clone } else { copy };
                self.change(revision, |shard, capacity| {
                    shard.insert(revision, class, value, own, capacity);
                });
            }
            self.unread.fetch_add(value.len() + ENTRY_BYTES, Relaxed);
        }
    }

    /// Frees all entries, unless the cache was used since the previous call.
    pub fn clear_if_idle(&self) {
        if self.is_active.swap(false, Relaxed) {
            return;
        }
        for mut shard in self.shards.iter().filter_map(RwLock::try_write) {
            self.used.fetch_sub(std::mem::take(&mut *shard).bytes(), Relaxed);
        }
        self.unread.store(0, Relaxed);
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
        if !self.is_active.load(Relaxed) {
            self.is_active.store(true, Relaxed);
        }
        let shard = self.shard(revision).try_read()?;
        let entry = shard.entries.get(&revision)?;
        entry.was_read.store(true, Relaxed);
        Some(entry.value.clone())
    }

    fn keep(&self, revision: Revision, value: &KeyValueBytes) {
        self.change(revision, |shard, capacity| {
            let class = Class::of(&value.0, Class::Small);
            let fits = shard.full_class(class, value.0.len(), capacity).is_none();
            if fits || shard.missed_again(revision) {
                shard.insert(revision, class, &value.0, copy, capacity);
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

    fn read_from_engine(cache: &ValueCache, mains: Range<i64>) {
        let value = KeyValueBytes(vec![0; SHORT].into());
        mains.for_each(|main| cache.keep(Revision::main(main), &value));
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
        read_from_engine(&cache, 0..2048);
        miss_twice(5000..10_000);
        assert_eq!(hits(&cache, 0..2048), 2048);
        miss_twice(3000..3100);
        assert_eq!((hits(&cache, 3000..3100), cache.used_bytes()), (100, BUDGET));
    }

    #[test]
    fn writes_that_nobody_reads_take_only_their_part() {
        let cache = cache();
        for first in (0..5000).step_by(100) {
            // Lookups of other revisions keep the cache from ignoring writes.
            assert_eq!(hits(&cache, 9000..9001), 0);
            write(&cache, first..first + 100, SHORT);
        }
        assert!(cache.used_bytes() <= BUDGET / PART);
        assert_eq!([0..4600, 4700..5000].map(|of| hits(&cache, of)), [0, 300]);
    }

    #[test]
    fn large_values_take_no_more_with_a_large_budget() {
        let (cache, value) = (ValueCache::default(), KeyValueBytes(vec![0; 10_000].into()));
        cache.set_budget(usize::MAX);
        (0..2000).for_each(|main| cache.keep(Revision::main(main), &value));
        assert!((LARGE_BYTES_MAX / 2..=LARGE_BYTES_MAX).contains(&cache.used_bytes()));
    }

    #[test]
    fn writes_are_not_cached_while_nobody_reads() {
        let cache = cache();
        write(&cache, 0..5000, SHORT);
        assert_eq!([100..300, 400..5000].map(|of| hits(&cache, of)), [200, 0]);
    }

    #[test]
    fn written_values_stay_once_they_are_read() {
        let cache = cache();
        for first in (0..1500).step_by(100) {
            write(&cache, first..first + 100, SHORT);
            assert_eq!(hits(&cache, first..first + 100), 100);
        }
        assert_eq!(hits(&cache, 0..1500), 1500);
    }

    #[test]
    fn a_large_written_value_is_shared() {
        let (cache, mut batch, revision) = (cache(), Batch::default(), Revision::main(2));
        let value = Bytes::from(vec![0; LARGE]);
        batch.put(Table::Key, revision_key(revision, false), value.clone());
        cache.keep_written(&batch, Store::default().now());
        assert_eq!(cache.get(revision).unwrap().0.as_ptr(), value.as_ptr());
    }

    #[test]
    fn only_an_idle_cache_is_cleared() {
        let cache = cache();
        write(&cache, 0..100, SHORT);
        for _ in 0..3 {
            cache.clear_if_idle();
            assert_eq!(hits(&cache, 0..100), 100);
        }
        cache.clear_if_idle();
        cache.clear_if_idle();
        assert_eq!((cache.used_bytes(), hits(&cache, 0..100)), (0, 0));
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
        let written = |shard: &Shard| shard.queues[Class::Written as usize].revisions.len();
        assert!(cache.shards.iter().all(|shard| written(&shard.read()) <= 2));
    }

    #[test]
    fn large_values_leave_most_small_ones_alone() {
        let cache = cache();
        read_from_engine(&cache, 0..2048);
        for main in 3000..4000 {
            assert_eq!(hits(&cache, main..main + 1), 0);
            write(&cache, main..main + 1, 5000);
            assert_eq!(hits(&cache, main..main + 1), 1);
        }
        assert!(hits(&cache, 0..2048) > 2048 * 4 / 5);
    }
}
