//! Fills an empty engine with the rows of another engine, or of etcd's database.

use std::ops::ControlFlow;

use bytes::{Bytes, BytesMut};
use engine_api::{Batch, Durability, Table};

use quorate_core::bbolt::{BboltError, ReadAt, Reader};
use quorate_core::mvcc::saved_index::MARKS;
use quorate_core::policy::batch_rule::BATCH_BYTES;

/// The maximum number of operations, and the approximate maximum number of bytes, in one engine
/// commit. They are those of the applier's batches, for which the engines' caches are sized.
const COMMIT_OPERATIONS: usize = 10_000;
const COMMIT_BYTES: u64 = BATCH_BYTES as u64;
/// A durable commit is made after this many bytes, which bounds the data that an engine buffers.
const DURABLE_BYTES: u64 = 256 << 20;

/// Short keys and values share buffers of this size. Allocating and freeing a buffer for each would
/// take longer than the copy.
const BUFFER_BYTES: usize = 64 << 10;

/// A row visitor. It receives a key and its value, and returns whether to continue.
pub type Visit<'v> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'v;

/// Collects rows into the commits of a bulk load.
pub struct Batches {
    buffer: BytesMut,
    batch: Batch,
    bytes: u64,
    /// The bytes in the commits since the last durable one.
    buffered: u64,
}

impl Default for Batches {
    fn default() -> Self {
        let buffer = BytesMut::with_capacity(BUFFER_BYTES);
        Batches { buffer, batch: Batch::default(), bytes: 0, buffered: 0 }
    }
}

impl Batches {
    /// Adds a row, unless it identifies the source engine's saved index files. Returns a commit
    /// that is due.
    pub fn add(&mut self, table: Table, key: &[u8], value: &[u8]) -> Option<(Batch, Durability)> {
        if (table, key) == (Table::Meta, MARKS) {
            return None;
        }
        self.bytes += (key.len() + value.len()) as u64;
        let (key, value) = (self.copied(key), self.copied(value));
        self.batch.put(table, key, value);
        if self.batch.len() < COMMIT_OPERATIONS && self.bytes < COMMIT_BYTES {
            return None;
        }
        self.buffered += std::mem::take(&mut self.bytes);
        let mut durability = Durability::Buffered;
        if self.buffered >= DURABLE_BYTES {
            (durability, self.buffered) = (Durability::Durable, 0);
        }
        Some((std::mem::take(&mut self.batch), durability))
    }

    /// Returns the remaining rows, whose commit has to be durable.
    pub fn finish(self) -> Batch {
        self.batch
    }

    fn copied(&mut self, part: &[u8]) -> Bytes {
        if part.len() > BUFFER_BYTES / 16 {
            return Bytes::copy_from_slice(part);
        }
        self.buffer.extend_from_slice(part);
        self.buffer.split().freeze()
    }
}

/// Copies all tables, except for the row that identifies the source engine's saved index files.
/// `scan` visits the rows of a table, and `commit` writes a batch of rows to the target engine. The
/// last commit makes all rows durable.
///
/// # Errors
/// The first error of `scan` or `commit`.
pub fn fill<E>(
    scan: &mut dyn FnMut(Table, &mut Visit<'_>) -> Result<(), E>,
    commit: &mut dyn FnMut(Batch, Durability) -> Result<(), E>,
) -> Result<(), E> {
    let mut batches = Batches::default();
    for table in Table::ALL {
        let mut committed = Ok(());
        scan(table, &mut |key, value| {
            if let Some((batch, durability)) = batches.add(table, key, value) {
                committed = commit(batch, durability);
            }
            if committed.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        committed?;
    }
    commit(batches.finish(), Durability::Durable)
}

/// Returns the names of the buckets that etcd does not define. No engine has a table for them, so
/// [`fill`] skips them.
pub fn foreign_buckets(reader: &Reader<impl ReadAt>) -> Result<Vec<String>, BboltError> {
    let mut names = reader.buckets()?;
    names.retain(|name| Table::ALL.iter().all(|table| table.name().as_bytes() != name));
    Ok(names.iter().map(|name| name.escape_ascii().to_string()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_are_bounded_and_now_and_then_durable() {
        let value = vec![7; 1 << 20];
        let mut commits = Vec::new();
        let rows = |table| if table == Table::Key { 600 } else { 1 };
        fill::<()>(
            &mut |table, visit| {
                assert!(
                    (0..rows(table)).all(|n: u64| visit(&n.to_be_bytes(), &value).is_continue())
                );
                Ok(())
            },
            &mut |batch, durability| {
                let bytes: usize = batch.ops.iter().map(|op| op.len()).sum();
                commits.push((batch.len(), bytes as u64, durability));
                Ok(())
            },
        )
        .unwrap();
        let rows: usize = commits.iter().map(|(rows, ..)| rows).sum();
        assert_eq!(rows, 609);
        assert!(commits.iter().all(|(_, bytes, _)| *bytes < COMMIT_BYTES + (2 << 20)));
        let durable = |commit: &&(usize, u64, Durability)| commit.2 == Durability::Durable;
        assert_eq!(commits.iter().filter(durable).count(), 3);
        assert!(commits.last().is_some_and(|last| durable(&last)));
        let buffered = commits.split(|commit| durable(&commit));
        assert!(
            buffered
                .map(|some| some.iter().map(|(_, bytes, _)| bytes).sum())
                .all(|bytes: u64| bytes < DURABLE_BYTES)
        );
    }

    #[test]
    fn the_first_error_ends_it() {
        let mut commits = 0;
        let visited = fill(
            &mut |_, visit| {
                let ended = (0..100_000_u64).find(|n| visit(&n.to_be_bytes(), b"").is_break());
                assert_eq!(ended, Some(COMMIT_OPERATIONS as u64 - 1));
                Ok(())
            },
            &mut |_, _| {
                commits += 1;
                Err("the disk is full")
            },
        );
        assert_eq!((visited, commits), (Err("the disk is full"), 1));
        assert_eq!(fill(&mut |_, _| Err("damaged"), &mut |_, _| Ok(())), Err("damaged"));
    }
}
