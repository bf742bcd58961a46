//! Adds up the MVCC history by directory: the versions of keys that a compaction would free.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::{KeyValue, quoratepb as pb};

use crate::page::directory_end;
use crate::replay::Replay;
use crate::usage::{TREE_BYTES_MAX, Tree};
use crate::{Directory, Error, Inspector, Keys, OldVersions, UsageRequest, rows};

/// The memory limit for per-key counts. When it is exceeded, the half of the keys with the fewest
/// bytes is dropped.
const KEY_BYTES_MAX: usize = 16 << 20;
const ENTRY_BYTES: usize = 96;

/// The number of versions and their total bytes, per key or directory.
#[derive(Default)]
struct Counts {
    by_name: BTreeMap<Bytes, (u64, u64)>,
    memory: usize,
}

impl Counts {
    fn add(&mut self, name: &[u8], bytes: u64) {
        match self.by_name.get_mut(name) {
            Some(count) => *count = (count.0 + 1, count.1 + bytes),
            None => {
                self.by_name.insert(Bytes::copy_from_slice(name), (1, bytes));
                self.memory += name.len() + ENTRY_BYTES;
            }
        }
    }

    fn into_largest(self, limit: usize) -> impl Iterator<Item = (Bytes, (u64, u64))> {
        let mut all = Vec::from_iter(self.by_name);
        all.sort_by_key(|(_, (_, bytes))| Reverse(*bytes));
        all.into_iter().take(limit)
    }

    fn halve(&mut self) {
        let half = self.by_name.len() / 2;
        self.by_name = std::mem::take(self).into_largest(half).collect();
        self.memory = self.by_name.keys().map(|name| name.len() + ENTRY_BYTES).sum();
    }
}

impl Inspector {
    /// Measures the space that the history uses up to the revision of `request`. This reads the
    /// entire history twice over.
    ///
    /// # Errors
    /// If the request is invalid, its revision cannot be read, or a call fails.
    pub async fn old_versions(&self, request: &UsageRequest) -> Result<OldVersions, Error> {
        let (scope, limit) = (self.scope(&request.keys).await?, rows(request.limit));
        let (Keys::Key(prefix) | Keys::Prefix(prefix)) = &request.keys;
        let newest = self.resolve(&scope, request.revision).await?;
        let oldest = self.oldest(&scope).await?;
        let (mut directories, mut keys) = (Counts::default(), Counts::default());
        let mut count = |old: &KeyValue| {
            let bytes = (old.key.len() + old.value.len()) as u64;
            let mut end = prefix.len().min(old.key.len());
            for _ in 0..request.depth {
                end = directory_end(&old.key, end, &request.delimiter).unwrap_or(end);
            }
            directories.add(&old.key[..end], bytes);
            keys.add(&old.key, bytes);
            if keys.memory > KEY_BYTES_MAX {
                keys.halve();
            }
            match directories.memory > TREE_BYTES_MAX {
                true => Err(Error::TooLarge { max_bytes: TREE_BYTES_MAX as u64 }),
                false => Ok(()),
            }
        };
        if oldest < newest {
            let replay = Replay { inspector: self, scope: &scope, first: oldest + 1 };
            replay.each_superseded(replay.first..=newest, &mut count).await?;
        }
        let mut tree = Tree::new(prefix, &request.delimiter, limit);
        for (name, (keys, bytes)) in directories.by_name {
            tree.add(&pb::Group { name, keys, bytes });
        }
        let key =
            |(prefix, (keys, bytes))| Directory { prefix, keys, bytes, ..Directory::default() };
        let largest = keys.into_largest(limit).map(key).collect();
        Ok(OldVersions { oldest, total: tree.finish(), largest })
    }
}
