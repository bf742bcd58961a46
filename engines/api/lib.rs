//! The interface between Quorate and a storage engine: ordered byte keys in a fixed set of tables,
//! atomic batches that are committed serially, and views (read snapshots) that later batches do not
//! change.
//!
//! After a crash, the write-ahead log is the source of truth, not the engine. An engine may lose
//! batches that were committed as [`Durability::Buffered`], but only the newest ones, and only
//! entire batches. It must never lose a batch from the middle, tear a batch, or lose a batch that
//! was committed as [`Durability::Durable`].

#![forbid(unsafe_code)]

mod about;

use std::fmt;
use std::ops::{Bound, ControlFlow};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

pub use about::{About, OptionError, OptionKind, OptionSpec, Options, Reclaim, Survives};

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
pub trait Engine: Send + Sync + 'static {
    /// Returns the engine's description and guarantees.
    fn about(&self) -> &'static About;

    /// Returns the name that selects the engine in the configuration.
    fn name(&self) -> &'static str {
        self.about().name
    }

    /// Whether other programs read the engine's files without replaying the WAL, either while the
    /// member runs or after a crash. If so, the member makes no buffered commits.
    fn others_read(&self) -> bool {
        false
    }

    /// Returns the files from which views read rows, or directories of such files. A member may
    /// open them, prefetch them into the page cache in this order, and close them. None of them may
    /// therefore hold a POSIX `fcntl` lock, which the close would release.
    fn row_files(&self) -> Vec<PathBuf> {
        Vec::new()
    }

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

    /// Bytes that the engine occupies on disk (or in memory, if it has no file).
    ///
    /// # Errors
    /// `Io` if the file cannot be examined.
    fn size(&self) -> Result<u64, EngineError>;

    /// Returns the bytes of [`Engine::size`] that hold live data. They count towards the quota.
    /// With [`Engine::compression`], values count uncompressed, so this can exceed the size.
    ///
    /// # Errors
    /// As [`Engine::view`].
    fn size_in_use(&self) -> Result<u64, EngineError>;

    /// Bytes of [`Engine::size`] that a [`reclaim`](Engine::reclaim) cannot free: live data, and
    /// the padding around it. Clients see them as `dbSizeInUse`, and tools defragment until the two
    /// sizes agree. An engine need not implement this method if [`Engine::size_in_use`] includes
    /// its padding.
    ///
    /// # Errors
    /// As [`Engine::view`].
    fn size_after_reclaim(&self) -> Result<u64, EngineError> {
        self.size_in_use()
    }

    /// Estimates the free disk space that a [`reclaim`](Engine::reclaim) needs to make progress, if
    /// that can be less than a copy of all live rows. Like the size of such a copy, it does not
    /// include the space that a reclaim leaves to commits. A reclaim checks for itself, so it may
    /// succeed with less or be refused with more. This is cheap enough to call once a second.
    fn reclaim_room(&self) -> Option<u64> {
        None
    }

    /// Whether commits reuse the space that a [`reclaim`](Engine::reclaim) would free before they
    /// grow the files.
    fn reuses_free_space(&self) -> bool {
        true
    }

    /// Returns the state of the file for large values, if the engine keeps them apart from its
    /// other rows. Neither can then use the free space of the other.
    fn value_file(&self) -> Option<ValueFile> {
        None
    }

    /// Returns the state of compression, if it is on or any row is still compressed.
    fn compression(&self) -> Option<Compression> {
        None
    }

    /// Returns free space to the file system without blocking views and commits. The result is
    /// durable. Returns the size before and after.
    ///
    /// # Errors
    /// `Io`, `Cancelled` or `Poisoned`. If the disk is full, the error is `Io` and the engine keeps
    /// using its old file. `Unusable` if the engine declares [`Reclaim::Never`].
    fn reclaim(&self) -> Result<Reclaimed, EngineError>;

    /// Like [`reclaim`](Engine::reclaim), but at the full speed of the disk. The caller must be the
    /// engine's only user.
    ///
    /// # Errors
    /// The errors of `reclaim`.
    fn reclaim_alone(&self) -> Result<Reclaimed, EngineError> {
        self.reclaim()
    }

    /// Returns what a [`shrink`](Engine::shrink) would do, or `None` if the engine has none. This
    /// is cheap enough to call for each commit.
    fn in_place(&self) -> Option<InPlace> {
        None
    }

    /// Like [`reclaim`](Engine::reclaim), but within the engine's files, so it needs only a few MiB
    /// of free disk space. With `is_alone`, the caller must be the engine's only user, and the
    /// engine may free more.
    ///
    /// # Errors
    /// The errors of `reclaim`. `Unusable` if [`Engine::in_place`] returns `None`.
    fn shrink(&self, _is_alone: bool) -> Result<Reclaimed, EngineError> {
        Err(EngineError::Unusable(format!("engine {} cannot shrink in place", self.name())))
    }

    /// Cancels a running [`reclaim`](Engine::reclaim), because the engine is about to be closed or
    /// replaced. The reclaim soon returns `Cancelled`, unless it is almost complete. Later reclaims
    /// are not affected. An engine whose reclaim is always short need not implement this method.
    /// All of this holds for a [`shrink`](Engine::shrink) too.
    fn cancel_reclaim(&self) {}

    // Checksums. An engine that wraps another engine must forward the calls below.

    /// Whether checksums currently cover all rows, so that a read either returns what was committed
    /// or fails.
    fn has_checksums(&self) -> bool {
        false
    }

    /// Adds checksums to about `bytes` bytes of rows written by an earlier release. Returns `Break`
    /// once nothing is left to do. The call counts as a buffered commit that changes no row, so
    /// only the committer may make it.
    ///
    /// # Errors
    /// As [`Engine::commit`].
    fn add_checksums(&self, _bytes: u64) -> Result<ControlFlow<()>, EngineError> {
        Ok(ControlFlow::Break(()))
    }

    /// Reads and verifies all data without blocking commits, bypassing the engine's cache where
    /// possible. Calls `pace` after each slice with the slice's size in bytes. No view is open
    /// during that call, so `pace` may block. If `pace` returns `Break`, the scrub stops and
    /// returns `Ok`.
    ///
    /// # Errors
    /// `Corrupt` or `Io` for the first corruption found, or `Poisoned`.
    fn scrub(&self, pace: &mut dyn FnMut(u64) -> ControlFlow<()>) -> Result<(), EngineError> {
        match self.scrub_files(pace)? {
            ControlFlow::Continue(()) => scan_in_slices(self, pace),
            ControlFlow::Break(()) => Ok(()),
        }
    }

    /// The first step of the default [`scrub`](Engine::scrub): drops the caches that would hide
    /// corruption from a scan, or verifies the underlying files. Returns `Break` if `pace` did.
    ///
    /// # Errors
    /// As `scrub`.
    fn scrub_files(
        &self,
        _pace: &mut dyn FnMut(u64) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, EngineError> {
        Ok(ControlFlow::Continue(()))
    }
}

/// Reads all rows, with a new view for each MiB. This is the second step of the default
/// [`Engine::scrub`].
///
/// # Errors
/// As [`Engine::view`] and [`View::scan`].
pub fn scan_in_slices(
    engine: &(impl Engine + ?Sized),
    pace: &mut dyn FnMut(u64) -> ControlFlow<()>,
) -> Result<(), EngineError> {
    const SLICE_BYTES: u64 = 1 << 20;
    for table in Table::ALL {
        // Stop at the current last key, because a scan that chased new rows might never end.
        let last = engine.view()?.last(table)?.map(|(key, _)| key);
        let to = last.as_deref().map_or(Bound::Unbounded, Bound::Included);
        let mut next = Some(Bound::Unbounded);
        while let Some(from) = next.take() {
            let mut bytes = 0;
            engine.view()?.scan(
                table,
                from.as_ref().map(Vec::as_slice),
                to,
                &mut |key, value| {
                    bytes += (key.len() + value.len()) as u64;
                    if bytes < SLICE_BYTES {
                        return ControlFlow::Continue(());
                    }
                    next = Some(Bound::Excluded(key.to_vec()));
                    ControlFlow::Break(())
                },
            )?;
            if pace(bytes).is_break() {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// The result of [`Engine::value_file`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ValueFile {
    /// The length from which a value goes to this file.
    pub value_bytes_min: usize,
    /// The bytes of the file that hold no live value.
    pub free_bytes: u64,
    /// The bytes outside this file that new rows can certainly use. Space that deletes have left
    /// within used pages does not count.
    pub other_free_bytes: u64,
}

/// The result of [`Engine::in_place`].
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct InPlace {
    /// About the least that a shrink returns to the file system while the engine is in use.
    pub free_bytes: u64,
    /// Whether a shrink leaves nothing of deleted values in the files, as a reclaim does.
    pub erases: bool,
}

impl InPlace {
    pub fn new(free_bytes: u64, erases: bool) -> Self {
        InPlace { free_bytes, erases }
    }
}

/// The result of [`Engine::compression`].
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Compression {
    /// Whether new values are compressed. If not, a reclaim expands the old ones.
    pub is_on: bool,
    /// [`Engine::size_in_use`] minus these bytes is what the live data takes in the files.
    pub saved_bytes: u64,
    /// The most by which the files grow while a reclaim rewrites the values, before it copies them.
    pub rewrite_bytes: u64,
    pub dictionaries: usize,
}

impl Compression {
    /// The disk space that a reclaim needs beyond [`Engine::size_after_reclaim`].
    pub fn extra_reclaim_bytes(self) -> u64 {
        self.rewrite_bytes + if self.is_on { 0 } else { self.saved_bytes }
    }
}

/// The result of [`Engine::reclaim`]: values of [`Engine::size`] in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reclaimed {
    pub before: u64,
    pub after: u64,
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
    /// [`Engine::cancel_reclaim`] was called; no row has changed.
    #[error("giving space back was cancelled")]
    Cancelled,
    /// An earlier commit failed, so the state of the file is unknown.
    #[error("storage engine is stopped after an earlier error: {0}")]
    Poisoned(String),
    /// The options or the file cannot be used by this engine.
    #[error("{0}")]
    Unusable(String),
}
