//! The interface between Quorate and a storage engine: ordered byte keys in a fixed set of tables, atomic batches that
//! are committed one after the other, and views that no later batch changes.
//!
//! After a crash, the write-ahead log has the truth, not the engine. An engine may lose batches that were committed as
//! [`Durability::Buffered`]. It loses the newest batches first, and each batch as a whole. It must never lose a batch
//! from the middle, tear a batch, or lose a batch that was committed as [`Durability::Durable`].

#![forbid(unsafe_code)]

mod about;

use std::fmt;
use std::ops::{Bound, ControlFlow};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

pub use about::{About, OptionError, OptionKind, OptionSpec, Options, Reclaim, Survives};

/// The tables: etcd's buckets, by their names in a bbolt file (docs/etcd/formats.md, "Buckets").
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
    /// Bytes of key and value, without overhead.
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

/// Changes that take effect together, in order: plain data that can be compared, logged, mirrored.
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

    /// Refuses an empty key. Not every backend can store one and etcd never writes one, so each
    /// engine calls this at the start of [`Engine::commit`] and all behave alike.
    ///
    /// # Errors
    /// `Unusable`, naming the operation's place in the batch.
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

/// Whether no key can lie within the bounds. An engine asks this first, because backends and standard maps treat
/// inverted bounds differently: as an empty result, an error or a panic.
pub fn is_empty_range(from: Bound<&[u8]>, to: Bound<&[u8]>) -> bool {
    match (from, to) {
        (Bound::Unbounded, Bound::Excluded(to)) => to.is_empty(),
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
        (Bound::Included(from), Bound::Included(to)) => from > to,
        (Bound::Included(from) | Bound::Excluded(from), Bound::Excluded(to))
        | (Bound::Excluded(from), Bound::Included(to)) => from >= to,
    }
}

/// The promise of a commit for a crash of the machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Durability {
    /// Visible at once; survives a crash only if a later durable commit returned.
    Buffered,
    /// The batch is on disk when `commit` returns, with everything committed before it.
    Durable,
}

/// An ordered key/value store. One committer at a time; any number of views.
pub trait Engine: Send + Sync + 'static {
    /// The engine's description and promises.
    fn about(&self) -> &'static About;

    /// The name under which the configuration selects it.
    fn name(&self) -> &'static str {
        self.about().name
    }

    /// Whether other programs read the engine's files, while they are in use or after a crash, and
    /// without the WAL. A member then buffers no commit.
    fn others_read(&self) -> bool {
        false
    }

    /// The files from which views read their rows, or directories of such files. A member may open them, bring them into
    /// the page cache in this order, and close them. So none of them may have a POSIX `fcntl` lock, which would end then.
    fn row_files(&self) -> Vec<PathBuf> {
        Vec::new()
    }

    /// A view of everything committed before this call. It blocks no commit; no later commit shows
    /// in it. Views are meant to be short: an open one can keep space from being reused.
    ///
    /// # Errors
    /// `Io`, `Corrupt`, or `Poisoned` after a failed commit.
    fn view(&self) -> Result<Box<dyn View + '_>, EngineError>;

    /// Applies `batch` whole or not at all, its operations in order. An empty batch with
    /// [`Durability::Durable`] makes all earlier commits durable.
    ///
    /// # Errors
    /// After `Io` or `Corrupt` every further commit returns `Poisoned`: the caller stops the
    /// member. `Unusable` refuses the batch (an empty key, a value beyond the backend's limit) and
    /// changes nothing.
    fn commit(&self, batch: &Batch, durability: Durability) -> Result<(), EngineError>;

    /// Bytes that the engine occupies on disk (or in memory, if it has no file).
    ///
    /// # Errors
    /// `Io` if the file cannot be examined.
    fn size(&self) -> Result<u64, EngineError>;

    /// Bytes of [`Engine::size`] that hold live data. The quota counts them.
    ///
    /// # Errors
    /// As [`Engine::view`].
    fn size_in_use(&self) -> Result<u64, EngineError>;

    /// Bytes of [`Engine::size`] that a [`reclaim`](Engine::reclaim) cannot free: live data, and the padding around it.
    /// Clients see them as `dbSizeInUse`, and tools defragment until the two sizes agree. An engine need not implement
    /// this method if [`Engine::size_in_use`] includes its padding.
    ///
    /// # Errors
    /// As [`Engine::view`].
    fn size_after_reclaim(&self) -> Result<u64, EngineError> {
        self.size_in_use()
    }

    /// Whether commits use the bytes that a [`reclaim`](Engine::reclaim) would free before they take more of the disk.
    fn reuses_free_space(&self) -> bool {
        true
    }

    /// Gives free space back to the file system, while views and commits go on. The result is
    /// durable. Returns the size before and after.
    ///
    /// # Errors
    /// `Io` (a full disk: the engine goes on with its old file), `Cancelled`, `Poisoned`; `Unusable` from
    /// an engine that promises [`Reclaim::Never`].
    fn reclaim(&self) -> Result<Reclaimed, EngineError>;

    /// Like [`reclaim`](Engine::reclaim), but at the full speed of the disk. The caller must be the engine's only user.
    ///
    /// # Errors
    /// The errors of `reclaim`.
    fn reclaim_alone(&self) -> Result<Reclaimed, EngineError> {
        self.reclaim()
    }

    /// Ends a running [`reclaim`](Engine::reclaim) soon, because the engine is about to be closed
    /// or replaced. The reclaim returns `Cancelled`, unless it is almost complete. Later reclaims
    /// are not affected. An engine whose reclaim is always short need not implement this method.
    fn cancel_reclaim(&self) {}

    // Checksums. An engine that wraps another has to pass these calls on.

    /// Whether checksums cover all rows now, so that a read returns what was committed or fails.
    fn has_checksums(&self) -> bool {
        false
    }

    /// Gives checksums to about `bytes` bytes of the rows that an earlier release wrote. Returns `Break` once nothing is
    /// left to do. It counts as a buffered commit that changes no row: only the committer may call it.
    ///
    /// # Errors
    /// As [`Engine::commit`].
    fn add_checksums(&self, _bytes: u64) -> Result<ControlFlow<()>, EngineError> {
        Ok(ControlFlow::Break(()))
    }

    /// Reads and verifies all data while commits go on, as far as possible from the files rather than from the engine's
    /// cache. After each slice it calls `pace` with the bytes of this slice. No view is open then, so `pace` may wait.
    /// If `pace` breaks, the scrub ends with `Ok`.
    ///
    /// # Errors
    /// `Corrupt` or `Io` for the first damage; `Poisoned`.
    fn scrub(&self, pace: &mut dyn FnMut(u64) -> ControlFlow<()>) -> Result<(), EngineError> {
        match self.scrub_files(pace)? {
            ControlFlow::Continue(()) => scan_in_slices(self, pace),
            ControlFlow::Break(()) => Ok(()),
        }
    }

    /// The first step of the default [`scrub`](Engine::scrub): drops the caches that would hide damage from a scan, or
    /// verifies the files behind them. Returns `Break` if `pace` has.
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

/// Reads all rows, with a new view for each MiB. This is the second step of the default [`Engine::scrub`].
///
/// # Errors
/// As [`Engine::view`] and [`View::scan`].
pub fn scan_in_slices(
    engine: &(impl Engine + ?Sized),
    pace: &mut dyn FnMut(u64) -> ControlFlow<()>,
) -> Result<(), EngineError> {
    const SLICE_BYTES: u64 = 1 << 20;
    for table in Table::ALL {
        // A scan that followed new rows might never end.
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

/// The result of [`Engine::reclaim`]: values of [`Engine::size`] in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reclaimed {
    pub before: u64,
    pub after: u64,
}

/// A frozen state of all tables. A table that was never written is empty.
pub trait View {
    /// The value of `key`, if present. A short value keeps no other rows in memory.
    ///
    /// # Errors
    /// `Io` or `Corrupt`.
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Calls `visit` with every key in the bounds in ascending byte order, until it breaks.
    /// Bounds that exclude everything visit nothing.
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

    /// The greatest key of the table and its value.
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

/// Why an engine cannot go on. All are local to this member: it stops serving.
#[derive(thiserror::Error, Debug)]
#[non_exhaustive]
pub enum EngineError {
    /// The operating system refused: `what` names the operation and the file.
    #[error("{what}: {source}")]
    Io {
        what: String,
        #[source]
        source: std::io::Error,
    },
    /// The file holds data that the engine never wrote.
    #[error("corrupt storage at {at}: {what}")]
    Corrupt { at: String, what: String },
    /// [`Engine::cancel_reclaim`] was called; nothing has changed.
    #[error("giving space back was cancelled")]
    Cancelled,
    /// An earlier commit failed, so the state of the file is unknown.
    #[error("storage engine is stopped after an earlier error: {0}")]
    Poisoned(String),
    /// The options or the file cannot be used by this engine.
    #[error("{0}")]
    Unusable(String),
}
