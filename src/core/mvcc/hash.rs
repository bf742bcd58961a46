//! Hashes that all members and etcd agree on (docs/internals/etcd/formats.md, "Hash of the keys").

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use engine_api::{EngineError, Table, View};

use super::encoding::revision_key;
use super::{Key, ReadError, Snapshot};
use crate::types::Revision;

/// A hash of the history up to a revision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KvHash {
    pub hash: u32,
    /// The compact revision when the hash was computed, even if that compaction was unfinished. -1
    /// if there was none.
    pub compact_revision: i64,
    /// The revision that was hashed.
    pub revision: i64,
}

/// Selects which revision of a key counts as surviving a compaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Keep {
    /// The revisions that `HashKV` keeps. They exclude tombstones.
    Alive,
    /// The revisions that physical compaction leaves in the engine, which may be tombstones.
    Physical,
}

/// An incremental hash of the changes up to `at`, except those superseded by the compaction at
/// `compacted`. The work can be split into any number of slices, as long as no later compaction
/// deletes revisions in between.
#[derive(Debug)]
pub struct KvHasher {
    at: i64,
    compacted: i64,
    /// The state of the first phase, which scans the index to fill `kept`. `None` once that phase
    /// is complete.
    gathering: Option<KeepScan>,
    kept: KeptRevisions,
    /// The main revision that the next slice begins with.
    next: i64,
    hash: u32,
}

/// A resumable scan of the key index that finds, for each key, the revision at or below `at` that a
/// compaction at `at` would keep.
#[derive(Debug)]
struct KeepScan {
    keep: Keep,
    at: i64,
    /// The last key that was looked at.
    after: Option<Key>,
    /// Whether the scan has found a kept revision for any key.
    any: bool,
}

/// A slice may scan this many index keys for each row that it may hash, since scanning a key is
/// much cheaper.
const KEYS_PER_ENTRY: usize = 8;

/// The set of revisions that compaction has not superseded. The index scan finds them in key order,
/// but hashing needs them in revision order. They are sorted one bucket ("part") at a time, since a
/// single sort would block the thread for too long.
#[derive(Default, Debug)]
struct KeptRevisions {
    /// The unsorted buckets, keyed by [`KeptRevisions::part_of`].
    parts: BTreeMap<i64, Vec<Revision>>,
    /// The bucket of the last lookup.
    part: Option<i64>,
    /// The revisions of bucket `part`, in ascending order.
    current: Vec<Revision>,
    /// The number of revisions in `current` that are below the revision last looked up.
    passed: usize,
}

impl KeptRevisions {
    fn part_of(revision: Revision) -> i64 {
        revision.main >> 7
    }

    fn add(&mut self, revision: Revision) {
        self.parts.entry(Self::part_of(revision)).or_default().push(revision);
    }

    /// Whether `revision` is in the set. Lookups must come in ascending order.
    fn pass(&mut self, revision: Revision) -> bool {
        let part = Self::part_of(revision);
        if self.part != Some(part) {
            self.part = Some(part);
            self.current = self.parts.remove(&part).unwrap_or_default();
            self.current.sort_unstable();
            self.passed = 0;
        }
        let rest = &self.current[self.passed..];
        self.passed += rest.iter().take_while(|kept| **kept < revision).count();
        self.current.get(self.passed) == Some(&revision)
    }
}

impl KvHasher {
    fn new(at: i64, compacted: i64, keep: Keep) -> Self {
        KvHasher {
            at,
            compacted,
            gathering: Some(KeepScan { keep, at, after: None, any: false }),
            kept: KeptRevisions::default(),
            next: 0,
            hash: crc32c::crc32c(Table::Key.name().as_bytes()),
        }
    }

    /// Starts the hash for a compaction at `at`. `previous` is the preceding compact revision, or
    /// -1 if there is none. In the snapshot passed to each slice, the previous compaction must be
    /// finished, and this compaction must not have dropped any revision yet.
    pub fn of_compaction(at: i64, previous: i64) -> Self {
        KvHasher::new(at, previous, Keep::Physical)
    }

    /// Scans up to `keys` more keys for revisions that are not superseded. Returns whether the scan
    /// is complete.
    fn gather(&mut self, now: &Snapshot, keys: usize) -> bool {
        while let Some(KeepScan { keep, at, after, any }) = &mut self.gathering {
            let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            let mut last = None;
            let mut looked = 0;
            now.index.visit(from, None, |key, history| {
                let revision = match keep {
                    Keep::Alive => history.kept_for_hash(*at),
                    Keep::Physical => history.kept(*at),
                };
                *any |= revision.is_some();
                if let Some(revision) = revision.filter(|revision| revision.main <= self.compacted)
                {
                    self.kept.add(revision);
                }
                looked += 1;
                if looked == keys {
                    last = Some(key.into());
                }
                looked < keys
            });
            if last.is_some() {
                *after = last;
                return false;
            }
            // If no key keeps a revision at `at`, etcd hashes all stored revisions, so etcd's hash
            // changes while a compaction's deletions reach the disk. Scan again, to match the hash
            // that etcd returns once the compaction is finished.
            let stored = (Keep::Physical, self.compacted);
            self.gathering = (!*any && (*keep, *at) != stored).then_some(KeepScan {
                keep: stored.0,
                at: stored.1,
                after: None,
                any: false,
            });
        }
        true
    }

    /// Hashes about `entries` more rows. Returns the hash once it is complete.
    pub fn slice(
        &mut self,
        now: &Snapshot,
        view: &dyn View,
        entries: usize,
    ) -> Result<Option<KvHash>, ReadError> {
        if !self.gather(now, entries.saturating_mul(KEYS_PER_ENTRY).max(1)) {
            return Ok(None);
        }
        let (from, at) = (self.next, self.at);
        let (mut seen, mut main) = (0, from);
        let mut stopped = false;
        now.changes(view, from, at, &mut |revision, tombstone, value| {
            // Stop only between transactions: the next slice resumes at a main revision.
            if seen >= entries && revision.main > main {
                self.next = revision.main;
                stopped = true;
                return ControlFlow::Break(());
            }
            seen += 1;
            main = revision.main;
            self.add(revision, tombstone, value);
            ControlFlow::Continue(())
        })?;
        Ok((!stopped).then_some(KvHash {
            hash: self.hash,
            compact_revision: self.compacted,
            revision: self.at,
        }))
    }

    fn add(&mut self, revision: Revision, tombstone: bool, value: &[u8]) {
        if revision.main <= self.compacted {
            let superseded = !self.kept.pass(revision);
            if superseded || (revision.main == self.compacted && tombstone) {
                return;
            }
        }
        self.hash = crc32c::crc32c_append(self.hash, &revision_key(revision, tombstone));
        self.hash = crc32c::crc32c_append(self.hash, value);
    }
}

impl Snapshot {
    /// Computes `HashKV` at main revision `at`, where 0 means the current revision. As in etcd, a
    /// negative revision gives the hash of an empty history.
    ///
    /// # Errors
    /// `Compacted` or `Future` if `at` is not readable.
    pub fn hash_kv(&self, view: &dyn View, at: i64) -> Result<KvHash, ReadError> {
        if at > 0 {
            self.check_readable(at)?;
        }
        let at = if at == 0 { self.revision } else { at };
        let compacted = self.compact_revision;
        if at < 0 {
            let hash = crc32c::crc32c(Table::Key.name().as_bytes());
            return Ok(KvHash { hash, compact_revision: compacted, revision: at });
        }
        let mut hasher = KvHasher::new(at, compacted, Keep::Alive);
        let hash = hasher.slice(self, view, usize::MAX)?;
        Ok(hash.expect("a slice without bound is the whole"))
    }
}

/// The number of compaction hashes to keep, which is the number that etcd's leader compares.
const COMPACTION_HASHES_MAX: usize = 10;

/// The hashes of the latest compactions. A hash request for exactly the revision of such a
/// compaction is served from this list, so that members which compact at different times can still
/// be compared.
#[derive(Clone, Default, Debug)]
pub struct CompactionHashes {
    /// The hashes by ascending revision.
    hashes: Vec<KvHash>,
}

impl CompactionHashes {
    /// Records a hash, and keeps only the ten newest.
    pub fn record(&mut self, hash: KvHash) {
        let place = self.hashes.partition_point(|known| known.revision < hash.revision);
        self.hashes.insert(place, hash);
        if self.hashes.len() > COMPACTION_HASHES_MAX {
            self.hashes.remove(0);
        }
    }

    /// The hash of the compaction at exactly this revision. Returns `None` for 0, which means the
    /// current revision.
    pub fn get(&self, revision: i64) -> Option<KvHash> {
        if revision == 0 {
            return None;
        }
        self.hashes.iter().find(|hash| hash.revision == revision).copied()
    }

    /// All hashes, the newest first.
    pub fn newest_first(&self) -> impl Iterator<Item = KvHash> + '_ {
        self.hashes.iter().rev().copied()
    }
}

/// Hashes the whole engine: each table's name, keys and values, except the member-specific rows in
/// `meta`. Hashes of different members are not comparable.
pub fn hash_all(view: &dyn View) -> Result<u32, EngineError> {
    let mut hash = 0;
    for table in Table::ALL {
        hash = crc32c::crc32c_append(hash, table.name().as_bytes());
        view.scan(table, Bound::Unbounded, Bound::Unbounded, &mut |key, value| {
            let own = table == Table::Meta
                && (matches!(key, b"consistent_index" | b"term" | b"storageVersion")
                    || crate::meta::is_private(key));
            if !own {
                hash = crc32c::crc32c_append(hash, key);
                hash = crc32c::crc32c_append(hash, value);
            }
            ControlFlow::Continue(())
        })?;
    }
    Ok(hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ten_newest_hashes_are_remembered() {
        let mut hashes = CompactionHashes::default();
        assert_eq!(hashes.get(1), None);
        let hash = |revision| KvHash { hash: 1, compact_revision: revision - 1, revision };
        // Hashes may be recorded out of order.
        for revision in [3, 0, 1, 2].into_iter().chain(4..=12) {
            hashes.record(hash(revision));
        }
        let revisions: Vec<i64> = hashes.newest_first().map(|hash| hash.revision).collect();
        assert_eq!(revisions, (3..=12).rev().collect::<Vec<_>>());
        assert_eq!(hashes.get(0), None);
        assert_eq!(hashes.get(3), Some(hash(3)));
        assert_eq!(hashes.get(2), None);
        assert_eq!(hashes.get(13), None);
    }

    #[test]
    fn kept_revisions_are_found_whatever_their_distance() {
        let mut kept = KeptRevisions::default();
        let revisions = (0..2000).map(|n| Revision { main: n * n / 100, sub: n % 2 });
        let (some, others): (Vec<_>, Vec<_>) =
            revisions.partition(|revision| revision.main % 3 == 0);
        // The index scan adds revisions in key order, which is unrelated to revision order.
        some.iter().rev().for_each(|revision| kept.add(*revision));
        let mut asked: Vec<_> = others.iter().chain(&some).copied().collect();
        asked.sort_unstable();
        asked.dedup();
        for revision in asked {
            assert_eq!(kept.pass(revision), some.contains(&revision), "{revision:?}");
        }
        assert!(kept.parts.is_empty());
    }
}
