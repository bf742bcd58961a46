//! A short-lived cache of responses to serializable reads.
//!
//! An entry is invalidated as soon as a write or a watch event for its range passes through the
//! proxy. Other writes become visible after [`AGE_MAX`]. So a cached response is no staler than one
//! from a slightly lagging member.
//!
//! **Invariant**: a client that has written through the proxy reads its own write. The response to
//! a read that was in flight during a write is not cached, because it may predate the write.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use super::caller::Caller;

/// The maximum number of cached responses.
const REPLIES_MAX: usize = 2048;
/// Larger responses are not cached, because the memory would outweigh the saved calls.
const REPLY_BYTES_MAX: usize = 256 << 10;
/// How long a response stays cached.
const AGE_MAX: Duration = Duration::from_secs(1);
/// The number of recent writes that are remembered, to detect reads that were in flight during a
/// write.
const WRITES_MAX: usize = 1024;

/// A request, together with the credentials of the client that sent it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct CacheKey {
    pub(crate) caller: Caller,
    /// The encoded request.
    pub(crate) request: Bytes,
}

/// A key range, such as the one that a response depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Keys {
    pub(crate) key: Bytes,
    pub(crate) end: Bytes,
}

/// The number of writes that the cache had seen when a read started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteEpoch(u64);

#[derive(Default)]
pub(crate) struct Cache {
    kept: Mutex<CacheState>,
    count: AtomicUsize,
    /// Whether the cache has had a lookup. Writes need not be tracked before the first one.
    is_used: AtomicBool,
}

#[derive(Default)]
struct CacheState {
    replies: FxHashMap<CacheKey, Reply>,
    /// The cache keys in insertion order, each with the sequence number of its entry.
    order: VecDeque<(u64, CacheKey)>,
    next: u64,
    /// The entries for single keys, indexed by that key.
    keys: BTreeMap<Bytes, Vec<CacheKey>>,
    /// The entries for ranges.
    ranges: Vec<(Keys, CacheKey)>,
    /// The most recent writes. `forgotten` counts the writes before them.
    writes: VecDeque<Keys>,
    forgotten: u64,
}

struct Reply {
    number: u64,
    keys: Keys,
    /// The requested revision. 0 or less means the latest.
    revision: i64,
    frame: Bytes,
    since: Instant,
}

/// Returns whether two etcd key ranges overlap. An empty `end` means a single key, and `\0` means
/// no upper bound.
pub(super) fn overlap(one: &Keys, two: &Keys) -> bool {
    let begins_before_end = |key: &Bytes, of: &Keys| match &of.end[..] {
        [] => *key <= of.key,
        [0] => true,
        end => key[..] < *end,
    };
    begins_before_end(&one.key, two) && begins_before_end(&two.key, one)
}

impl Cache {
    /// Whether a read has ever consulted the cache. An empty cache may have reads in flight, which
    /// a change has to invalidate too.
    pub(crate) fn is_used(&self) -> bool {
        self.is_used.load(Ordering::SeqCst)
    }

    pub(crate) fn len(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Returns the cached response. On a miss, returns the current write epoch, which the caller
    /// passes to [`Cache::keep`] with the member's response.
    pub(crate) fn ask(&self, question: &CacheKey, now: Instant) -> Result<Bytes, WriteEpoch> {
        self.is_used.store(true, Ordering::SeqCst);
        let mut kept = self.kept.lock();
        match kept.replies.get(question) {
            Some(reply) if now.saturating_duration_since(reply.since) < AGE_MAX => {
                return Ok(reply.frame.clone());
            }
            Some(_) => kept.remove(question),
            None => {}
        }
        self.count.store(kept.replies.len(), Ordering::Release);
        // Writes are tracked from here on, even if the cache is still empty.
        Err(WriteEpoch(kept.forgotten + kept.writes.len() as u64))
    }

    /// Caches a member's response, unless an overlapping write happened since the read started.
    pub(crate) fn keep(
        &self,
        question: CacheKey,
        keys: Keys,
        revision: i64,
        frame: Bytes,
        WriteEpoch(asked): WriteEpoch,
        now: Instant,
    ) {
        if frame.len() > REPLY_BYTES_MAX {
            return;
        }
        let mut kept = self.kept.lock();
        let Some(known) = asked.checked_sub(kept.forgotten) else { return };
        let mut since = kept.writes.iter().skip(usize::try_from(known).unwrap_or(usize::MAX));
        if since.any(|written| overlap(written, &keys)) {
            return;
        }
        kept.remove(&question);
        kept.make_room(now);
        kept.insert(question, Reply { number: 0, keys, revision, frame, since: now });
        self.count.store(kept.replies.len(), Ordering::Release);
    }

    /// Records a write and invalidates the entries that it affects. An empty `end` means a single
    /// key.
    pub(crate) fn forget(&self, key: &[u8], end: &[u8]) {
        if !self.is_used() {
            return;
        }
        let written = Keys { key: Bytes::copy_from_slice(key), end: Bytes::copy_from_slice(end) };
        let mut kept = self.kept.lock();
        for question in kept.touched(&written) {
            kept.remove(&question);
        }
        kept.writes.push_back(written);
        if kept.writes.len() > WRITES_MAX {
            kept.writes.pop_front();
            kept.forgotten += 1;
        }
        self.count.store(kept.replies.len(), Ordering::Release);
    }

    /// Invalidates all entries and all reads in flight, because users may have lost permissions.
    pub(crate) fn forget_all(&self) {
        self.forget(&[], &[0]);
        // The remaining entries are for past revisions, which writes do not invalidate.
        self.compact(i64::MAX);
    }

    /// Invalidates the entries for revisions below `revision`, which have been compacted.
    pub(crate) fn compact(&self, revision: i64) {
        let mut kept = self.kept.lock();
        let is_gone = |reply: &Reply| reply.revision > 0 && reply.revision < revision;
        let gone = kept.replies.iter().filter(|(_, reply)| is_gone(reply));
        for question in gone.map(|(question, _)| question.clone()).collect::<Vec<_>>() {
            kept.remove(&question);
        }
        self.count.store(kept.replies.len(), Ordering::Release);
    }
}

impl CacheState {
    fn insert(&mut self, question: CacheKey, mut reply: Reply) {
        self.next += 1;
        reply.number = self.next;
        self.order.push_back((self.next, question.clone()));
        match reply.keys.end.is_empty() {
            true => self.keys.entry(reply.keys.key.clone()).or_default().push(question.clone()),
            false => self.ranges.push((reply.keys.clone(), question.clone())),
        }
        self.replies.insert(question, reply);
    }

    fn remove(&mut self, question: &CacheKey) {
        let Some(reply) = self.replies.remove(question) else { return };
        if reply.keys.end.is_empty() {
            if let Some(questions) = self.keys.get_mut(&reply.keys.key) {
                questions.retain(|other| other != question);
                if questions.is_empty() {
                    self.keys.remove(&reply.keys.key);
                }
            }
        } else {
            self.ranges.retain(|(_, other)| other != question);
        }
        // A removed entry stays in `order`, where it is skipped. Prune these leftovers so that they
        // do not pile up.
        if self.order.len() > 2 * REPLIES_MAX {
            let replies = &self.replies;
            self.order.retain(|(number, question)| {
                replies.get(question).is_some_and(|reply| reply.number == *number)
            });
        }
    }

    /// Evicts expired entries, and then the oldest entries until there is room for one more.
    fn make_room(&mut self, now: Instant) {
        while let Some((number, question)) = self.order.pop_front() {
            let reply = self.replies.get(&question).filter(|reply| reply.number == number);
            let Some(reply) = reply else { continue };
            let is_old = now.saturating_duration_since(reply.since) >= AGE_MAX;
            if !is_old && self.replies.len() < REPLIES_MAX {
                return self.order.push_front((number, question));
            }
            self.remove(&question);
        }
    }

    /// Returns the entries that a write may invalidate. Entries for a past revision never change.
    fn touched(&self, written: &Keys) -> Vec<CacheKey> {
        let to = match &written.end[..] {
            [] => Bound::Included(&written.key),
            [0] => Bound::Unbounded,
            _ if written.end <= written.key => return Vec::new(),
            _ => Bound::Excluded(&written.end),
        };
        let keys = self.keys.range::<Bytes, _>((Bound::Included(&written.key), to));
        let ranges = self.ranges.iter().filter(|(keys, _)| overlap(keys, written));
        let touched = keys.flat_map(|(_, questions)| questions);
        let touched = touched.chain(ranges.map(|(_, question)| question));
        touched.filter(|question| self.replies[*question].revision <= 0).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(key: u8, end: &[u8]) -> Keys {
        Keys { key: vec![key].into(), end: end.to_vec().into() }
    }

    fn covers(keys: &Keys, key: u8) -> bool {
        match &keys.end[..] {
            [] => keys.key[..] == [key],
            [0] => keys.key[0] <= key,
            [end, ..] => (keys.key[0]..*end).contains(&key),
        }
    }

    /// Runs random reads and writes against a model store. A cached response must never be older
    /// than a completed write.
    #[test]
    fn a_reply_is_never_older_than_a_write_that_has_passed() {
        const KEYS: u8 = 5;
        let mut random = fastrand::Rng::with_seed(3);
        let (mut hits, mut kept) = (0, 0);
        for _ in 0..200 {
            let (cache, now) = (Cache::default(), Instant::now());
            let mut store = [0_u8; KEYS as usize];
            let mut under_way = Vec::new();
            for step in 1..400_u32 {
                let key = random.u8(..KEYS);
                let end: &[u8] = random.choice([&[][..], &[], &[], &[0], &[4]]).unwrap_or_default();
                let range = keys(key, end);
                let read = |store: &[u8]| -> Bytes {
                    (0..KEYS)
                        .filter(|key| covers(&range, *key))
                        .map(|key| store[usize::from(key)])
                        .collect()
                };
                match random.u8(..10) {
                    0..2 => {
                        (0..KEYS)
                            .filter(|key| covers(&range, *key))
                            .for_each(|key| store[usize::from(key)] = step as u8);
                        cache.forget(&range.key, &range.end);
                    }
                    2..8 => {
                        let request = [&range.key[..], b"-", &range.end[..]].concat().into();
                        let question = CacheKey { caller: Caller::default(), request };
                        match cache.ask(&question, now) {
                            Ok(reply) => {
                                hits += 1;
                                assert_eq!(reply, read(&store), "{range:?}");
                            }
                            // The response reflects the store at this moment, but arrives later.
                            Err(asked) => {
                                under_way.push((question, range.clone(), read(&store), asked))
                            }
                        }
                    }
                    _ if !under_way.is_empty() => {
                        let (question, keys, reply, asked) =
                            under_way.swap_remove(random.usize(..under_way.len()));
                        cache.keep(question, keys, 0, reply, asked, now);
                        kept += usize::from(cache.len() > 0);
                    }
                    _ => {}
                }
            }
        }
        assert!(hits > 1000 && kept > 1000, "{hits} {kept}");
    }

    #[test]
    fn replies_that_are_too_old_take_no_memory() {
        let (cache, now) = (Cache::default(), Instant::now());
        for (request, at) in [("a", now), ("b", now), ("c", now + AGE_MAX)] {
            let question = CacheKey { caller: Caller::default(), request: request.into() };
            let asked = cache.ask(&question, at).unwrap_err();
            cache.keep(question, keys(1, &[]), 0, Bytes::from("r"), asked, at);
        }
        assert_eq!(cache.len(), 1);
    }

    #[test]
    fn a_cache_is_in_use_during_its_first_read() {
        let cache = Cache::default();
        assert!(!cache.is_used());
        let question = CacheKey { caller: Caller::default(), request: "a".into() };
        cache.ask(&question, Instant::now()).unwrap_err();
        assert!(cache.is_used());
    }

    #[test]
    fn replies_age_and_make_room() {
        let (cache, now) = (Cache::default(), Instant::now());
        let question = |number: u32| CacheKey {
            caller: Caller::default(),
            request: number.to_be_bytes().to_vec().into(),
        };
        let keep = |number: u32, revision: i64| {
            let asked = cache.ask(&question(number), now).unwrap_err();
            cache.keep(question(number), keys(1, &[]), revision, Bytes::from("r"), asked, now);
        };
        (0..3000).for_each(|number| keep(number, 0));
        assert_eq!(cache.len(), REPLIES_MAX);
        assert!(cache.ask(&question(0), now).is_err());
        assert!(cache.ask(&question(2999), now).is_ok());
        assert!(cache.ask(&question(2999), now + AGE_MAX).is_err());
        keep(5000, 7);
        keep(5001, -1);
        cache.forget(&[1], &[]);
        assert_eq!(cache.len(), 1, "a past revision does not change");
        cache.compact(7);
        assert_eq!(cache.len(), 1, "the compacted revision can still be read");
        cache.compact(8);
        assert_eq!(cache.len(), 0);
        (0..10).for_each(|revision| keep(6000 + revision, revision.into()));
        cache.forget_all();
        assert_eq!(cache.len(), 0);
    }
}
