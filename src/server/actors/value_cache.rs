//! The values that clients have read last, for all threads of a member.
//!
//! A revision never gets another value, so nothing here becomes wrong: a key that changes gets a new revision, and whoever
//! reads a compacted revision is refused before. Only a snapshot of the leader replaces the store, and then
//! [`PublishedState`](super::shared::PublishedState) begins with an empty memory.
//!
//! No reader waits for another: if a group is in use, the value is read from the engine.

use parking_lot::Mutex;
use quorate_proto::KeyValueBytes;

use crate::core::mvcc::ReadCache;
use crate::core::types::Revision;

/// Groups of values. A revision belongs to a single group.
const GROUPS: usize = 4096;
/// Values for which a group has room. Revisions that are read together often fall into the same group by chance. With a
/// single place, they would drive each other out.
const PLACES: usize = 6;
/// The bytes of a group's values with their keys, and of the longest value that is kept. So all values together take at
/// most 8 MiB.
const BYTES_MAX: usize = 2 << 10;

/// The values that were read last of some revisions, the newest first.
#[derive(Default)]
struct CacheSet {
    revisions: [Revision; PLACES],
    values: [Option<KeyValueBytes>; PLACES],
}

impl CacheSet {
    fn add(&mut self, revision: Revision, value: &KeyValueBytes) {
        self.revisions.rotate_right(1);
        self.values.rotate_right(1);
        (self.revisions[0], self.values[0]) = (revision, Some(value.clone()));
        let mut bytes = 0;
        for place in &mut self.values {
            bytes += place.as_ref().map_or(0, |value| value.0.len());
            if bytes > BYTES_MAX {
                *place = None;
            }
        }
    }
}

/// Remembers the values that were read last.
pub struct ValueCache(Box<[Mutex<CacheSet>]>);

impl Default for ValueCache {
    fn default() -> Self {
        ValueCache((0..GROUPS).map(|_| Mutex::default()).collect())
    }
}

impl ValueCache {
    fn group(&self, revision: Revision) -> &Mutex<CacheSet> {
        // Keys that were written one after the other are often read together, and get groups side by side.
        let number = revision.main as usize + revision.sub as usize * 31;
        &self.0[number % GROUPS]
    }
}

impl ReadCache for ValueCache {
    fn get(&self, revision: Revision) -> Option<KeyValueBytes> {
        let group = self.group(revision).try_lock()?;
        let place = group.revisions.iter().position(|of| *of == revision)?;
        group.values[place].clone()
    }

    fn keep(&self, revision: Revision, value: &KeyValueBytes) {
        if value.0.len() <= BYTES_MAX
            && let Some(mut group) = self.group(revision).try_lock()
        {
            group.add(revision, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> KeyValueBytes {
        KeyValueBytes(text.to_owned().into())
    }

    /// Revisions of the same group.
    fn same_group(n: usize) -> Revision {
        Revision::main((7 + n * GROUPS) as i64)
    }

    #[test]
    fn a_revision_has_its_own_value_or_none() {
        let value_cache = ValueCache::default();
        let (first, second) = (same_group(0), same_group(1));
        value_cache.keep(first, &value("first"));
        assert_eq!(value_cache.get(first), Some(value("first")));
        assert_eq!(
            (value_cache.get(second), value_cache.get(Revision { main: 7, sub: 1 })),
            (None, None)
        );
        assert_eq!(value_cache.get(Revision::default()), None);
        value_cache.keep(second, &value("second"));
        assert_eq!(value_cache.get(first), Some(value("first")));
        assert_eq!(value_cache.get(second), Some(value("second")));
        let in_use = value_cache.group(second).lock();
        assert_eq!(value_cache.get(second), None, "nobody waits");
        drop(in_use);
        assert_eq!(value_cache.get(second), Some(value("second")));
    }

    #[test]
    fn the_values_that_were_read_last_stay_while_there_is_room() {
        let value_cache = ValueCache::default();
        let kept = |count: usize| {
            (0..count).filter(|n| value_cache.get(same_group(*n)).is_some()).collect::<Vec<_>>()
        };
        (0..PLACES + 2).for_each(|n| value_cache.keep(same_group(n), &value("short")));
        assert_eq!(kept(PLACES + 2), (2..PLACES + 2).collect::<Vec<_>>());
        value_cache.keep(same_group(0), &value(&"x".repeat(BYTES_MAX / 2)));
        value_cache.keep(same_group(1), &value(&"x".repeat(BYTES_MAX / 2)));
        assert_eq!(kept(PLACES + 2), [0, 1], "two values fill the group");
        value_cache.keep(same_group(2), &value(&"x".repeat(BYTES_MAX + 1)));
        assert_eq!(kept(PLACES + 2), [0, 1], "a longer value takes no place");
        value_cache.keep(same_group(3), &value(&"x".repeat(BYTES_MAX)));
        assert_eq!(kept(PLACES + 2), [3]);
    }
}
