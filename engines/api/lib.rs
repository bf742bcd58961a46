//! The interface between Quorate and a storage engine: ordered byte keys in a fixed set of tables,
//! atomic batches that are committed serially, and views (read snapshots) that later batches do not
//! change.
//!
//! After a crash, the write-ahead log is the source of truth, not the engine. An engine may lose
//! batches that were committed as [`Durability::Buffered`], but only the newest ones, and only
//! entire batches. It must never lose a batch from the middle, tear a batch, or lose a batch that
//! was committed as [`Durability::Durable`].

#![forbid(unsafe_code)]

mod abilities;
mod about;
mod space;

use std::fmt;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;

pub use abilities::{
    Abilities, Checksums, EngineExt, Files, InPlace, Pace, Reclaiming, Shrink, scan_in_slices,
};
pub use about::{About, OptionError, OptionKind, OptionSpec, Options, Reclaim, Survives};
pub use space::{Compression, Reclaimed, Space, ValueFile};

/// The tables: etcd's buckets, by their names in a bbolt file (docs/internals/etcd/formats.md,
/// "Buckets").
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Table {
    /// Revision key → `mvccpb.KeyValue`.
    Key,
    /// Applied index, term, configuration, compaction marks.
    Meta,
    Lease,
    Alarm,
    Cluster,
    Members,
    MembersRemoved,
    Auth,
    AuthUsers,
    AuthRoles,
}

impl Table {
    /// Every table, in the byte order of the names.
    pub const ALL: [Table; 10] = [
        Table::Alarm,
        Table::Auth,
        Table::AuthRoles,
        Table::AuthUsers,
        Table::Cluster,
        Table::Key,
        Table::Lease,
        Table::Members,
        Table::MembersRemoved,
        Table::Meta,
    ];

    /// The bucket's name in a bbolt file.
    pub const fn name(self) -> &'static str {
        match self {
            Table::Key => "key",
            Table::Meta => "meta",
            Table::Lease => "lease",
            Table::Alarm => "alarm",
            Table::Cluster => "cluster",
            Table::Members => "members",
            Table::MembersRemoved => "members_removed",
            Table::Auth => "auth",
            Table::AuthUsers => "authUsers",
            Table::AuthRoles => "authRoles",
        }
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A change in a [`Batch`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Op {
    Put { table: Table, key: Bytes, value: Bytes },
    Delete { table: Table, key: Bytes },
}

impl Op {
    /// Returns the size of the key and value in bytes, without overhead.
    pub fn len(&self) -> usize {
        match self {
            Op::Put { key, value, .. } => key.len() + value.len(),
            Op::Delete { key, .. } => key.len(),
        }
    }

    /// Whether the operation carries no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Changes that are applied atomically and in order. A batch is plain data, so it can be compared,
/// logged and mirrored.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Batch {
    pub ops: Vec<Op>,
}

impl Batch {
    /// Sets `key` to `value`.
    pub fn put(&mut self, table: Table, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.ops.push(Op::Put { table, key: key.into(), value: value.into() });
    }

    /// Removes `key`, if it exists.
    pub fn delete(&mut self, table: Table, key: impl Into<Bytes>) {
        self.ops.push(Op::Delete { table, key: key.into() });
    }

    /// Whether the batch has no operations.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// The number of operations.
    pub fn len(&self) -> usize {
        self.ops.len()
    }

    /// Rejects a batch that contains an empty key. Not every backend can store an empty key and
    /// etcd never writes one, so each engine calls this at the start of [`Engine::commit`] to
    /// behave consistently.
    ///
    /// # Errors
    /// `Unusable`, with the index of the offending operation.
    pub fn refuse_empty_keys(&self) -> Result<(), EngineError> {
        for (at, op) in self.ops.iter().enumerate() {
            let (Op::Put { table, key, .. } | Op::Delete { table, key }) = op;
            if key.is_empty() {
                return Err(EngineError::Unusable(format!(
                    "operation {at} of the batch has an empty key for table {table}"
                )));
            }
        }
        Ok(())
    }
}

/// Whether no key can lie within the bounds. Engines check this before a scan, because backends and
/// standard maps treat inverted bounds differently: as an empty result, an error or a panic.
pub fn is_empty_range(from: Bound<&[u8]>, to: Bound<&[u8]>) -> bool {
    match (from, to) {
        (Bound::Unbounded, Bound::Excluded(to)) => to.is_empty(),
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
        (Bound::Included(from), Bound::Included(to)) => from > to,
        (Bound::Included(from) | Bound::Excluded(from), Bound::Excluded(to))
        | (Bound::Excluded(from), Bound::Included(to)) => from >= to,
    }
}

/// What a commit guarantees if the machine crashes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Durability {
    /// The batch is visible immediately, but is only guaranteed to survive a crash once a later
    /// durable commit has returned.
    Buffered,
    /// The batch is on disk when `commit` returns, with everything committed before it.
    Durable,
}

/// An ordered key/value store. One committer at a time; any number of views.
///
/// When a member gets a snapshot, it moves the directory of its open engine away, and opens a new
/// engine at the same path. The old one still has to serve views, and must not touch the new files.
///
/// No method has a default, so a wrapper that forgets one does not compile.
pub trait Engine: Send + Sync + 'static {
    /// Returns the engine's description and guarantees.
    fn about(&self) -> &'static About;

    /// Returns a view of everything committed before this call. The view neither blocks nor sees
    /// later commits. Views should be short-lived, because an open view can keep space from being
    /// reused.
    ///
    /// # Errors
    /// `Io`, `Corrupt`, or `Poisoned` after a failed commit.
    fn view(&self) -> Result<Box<dyn View + '_>, EngineError>;

    /// Applies the operations of `batch` atomically and in order. An empty batch with
    /// [`Durability::Durable`] makes all earlier commits durable.
    ///
    /// # Errors
    /// After `Io` or `Corrupt`, every further commit returns `Poisoned`, and the caller stops the
    /// member. `Unusable` means that the batch was rejected and nothing changed, because of an
    /// empty key or a value above the backend's limit.
    fn commit(&self, batch: &Batch, durability: Durability) -> Result<(), EngineError>;

    /// Returns the engine's sizes. A member calls this after each commit, so it has to be cheap.
    ///
    /// # Errors
    /// As [`Engine::view`].
    fn space(&self) -> Result<Space, EngineError>;

    /// Returns free space to the file system without blocking views and commits. The result is
    /// durable. Returns the size before and after.
    ///
    /// # Errors
    /// `Io`, `Cancelled` or `Poisoned`. If the disk is full, the error is `Io` and the engine keeps
    /// using its old file. `Unusable` if the engine declares [`Reclaim::Never`].
    fn reclaim(&self) -> Result<Reclaimed, EngineError>;

    /// Returns what else the engine can do. `Abilities::default()` is a complete answer.
    fn abilities(&self) -> Abilities<'_>;
}

/// An immutable snapshot of all tables. A table that was never written is empty.
pub trait View {
    /// Returns the value of `key`, if present. Holding a small value does not keep other rows in
    /// memory.
    ///
    /// # Errors
    /// `Io` or `Corrupt`.
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Returns the length of the value of `key`, if the engine knows it without reading the value.
    /// `None` does not mean that the row is absent: the caller then uses [`View::get`]. No checksum
    /// need cover the result, so the caller must compare it with the value that it reads later.
    ///
    /// # Errors
    /// `Io` or `Corrupt`.
    fn length_hint(&self, _table: Table, _key: &[u8]) -> Result<Option<usize>, EngineError> {
        Ok(None)
    }

    /// Calls `visit` for every row within the bounds in ascending byte order of keys, until `visit`
    /// returns `Break`. If the bounds are empty or inverted, no row is visited.
    ///
    /// # Errors
    /// `Io` or `Corrupt`.
    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), EngineError>;

    /// Returns the table's greatest key and its value.
    ///
    /// # Errors
    /// `Io` or `Corrupt`.
    fn last(&self, table: Table) -> Result<Option<(Bytes, Bytes)>, EngineError>;
}

/// A view that several readers share.
impl<V: View + ?Sized> View for Arc<V> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        (**self).get(table, key)
    }

    fn length_hint(&self, table: Table, key: &[u8]) -> Result<Option<usize>, EngineError> {
        (**self).length_hint(table, key)
    }

    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        (**self).scan(table, from, to, visit)
    }

    fn last(&self, table: Table) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        (**self).last(table)
    }
}

/// An engine error. All variants are local to this member, which stops serving.
#[derive(thiserror::Error, Debug)]
#[non_exhaustive]
pub enum EngineError {
    /// A system call failed. `what` names the operation and the file.
    #[error("{what}: {source}")]
    Io {
        what: String,
        #[source]
        source: std::io::Error,
    },
    /// The file holds data that the engine never wrote.
    #[error("corrupt storage at {at}: {what}")]
    Corrupt { at: String, what: String },
    /// [`Reclaiming::cancel`] was called; no row has changed.
    #[error("giving space back was cancelled")]
    Cancelled,
    /// An earlier commit failed, so the state of the file is unknown.
    #[error("storage engine is stopped after an earlier error: {0}")]
    Poisoned(String),
    /// The options or the file cannot be used by this engine.
    #[error("{0}")]
    Unusable(String),
}
