//! Writes an engine's tables to a new bbolt file, and reads them from such a file without an
//! engine.

use std::io::Write;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use engine_api::{EngineError, Table, View};

use super::{
    BboltError, BucketSource, LONG_KEYS, PAGE_BYTES, PairVisitor, ReadAt, Reader, WriteError,
    head_last, write_compact,
};
use crate::cluster::cluster_version::{CLUSTER_VERSION, outlives_restore};
use crate::cluster::downgrade::{self, DOWNGRADE};
use crate::cluster::membership::Version;
use crate::meta;

/// Who an exported file is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExportTarget {
    /// A client, who may restore the file with another release. The file therefore omits the
    /// downgrade record, and has the cluster version only if [`outlives_restore`] is true for that
    /// version. The storage version is kept: 3.5 ignores it, and `etcdutl migrate` changes it for
    /// 3.6.
    Client,
    /// A member of this cluster. The file keeps the cluster version and the downgrade record.
    Member,
}

/// Writes the contents of `view` as a bbolt file; returns its length in bytes. The row that
/// identifies saved index files is left out, because those files belong to this engine only.
pub fn write_tables(
    view: &dyn View,
    whom: ExportTarget,
    out: &mut dyn Write,
) -> Result<u64, WriteError> {
    with_tables(view, whom, |buckets| write_compact(out, buckets, PAGE_BYTES))
}

/// Like [`write_tables`], but reads each row only once, and writes a [`head_last`] stream.
pub fn write_tables_head_last(
    view: &dyn View,
    whom: ExportTarget,
    out: &mut dyn Write,
) -> Result<(), WriteError> {
    with_tables(view, whom, |buckets| head_last::write(out, buckets))
}

/// Calls `write` with the buckets of the file of `view`.
pub fn with_tables<T>(
    view: &dyn View,
    whom: ExportTarget,
    write: impl FnOnce(&[&dyn BucketSource]) -> T,
) -> T {
    let buckets = Table::ALL.map(|table| Bucket { view, table, whom });
    write(&buckets.each_ref().map(|bucket| bucket as &dyn BucketSource))
}

/// One table as a bucket of the file.
struct Bucket<'v> {
    view: &'v dyn View,
    table: Table,
    whom: ExportTarget,
}

impl Bucket<'_> {
    /// Whether a client gets the row `key` of the table `cluster`, which has `value`.
    fn is_for_clients(key: &[u8], value: &[u8], downgrade: Option<&[u8]>) -> bool {
        let version = std::str::from_utf8(value).ok().and_then(Version::parse);
        let target = downgrade.and_then(|row| downgrade::from_record(row).ok().flatten());
        key == CLUSTER_VERSION && outlives_restore(version, target)
    }
}

impl BucketSource for Bucket<'_> {
    fn name(&self) -> &[u8] {
        self.table.name().as_bytes()
    }

    fn pairs(&self, visit: &mut PairVisitor<'_>) -> Result<(), WriteError> {
        let unreadable = |error| WriteError::Source {
            bucket: self.table.name().into(),
            source: Box::new(error),
        };
        let is_filtered = self.table == Table::Cluster && self.whom == ExportTarget::Client;
        let downgrade = match is_filtered {
            true => self.view.get(Table::Cluster, DOWNGRADE).map_err(unreadable)?,
            false => None,
        };
        let mut result = Ok(());
        LONG_KEYS
            .scan_folded(self.view, self.table, &mut |key, value| {
                let own = self.table == Table::Meta && meta::is_private(key);
                if own || is_filtered && !Self::is_for_clients(key, value, downgrade.as_deref()) {
                    return ControlFlow::Continue(());
                }
                result = visit(key, value);
                if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })
            .map_err(unreadable)?;
        result
    }
}

impl From<BboltError> for EngineError {
    fn from(error: BboltError) -> Self {
        match error {
            BboltError::Read { at, source } => {
                EngineError::Io { what: format!("read at byte {at}"), source }
            }
            BboltError::Page { page, at, damage } => EngineError::Corrupt {
                at: format!("page {page}, byte {at}"),
                what: damage.to_string(),
            },
            error => EngineError::Unusable(error.to_string()),
        }
    }
}

/// Exposes the tables as they are stored in the file. Wrap this view with [`LONG_KEYS`] to get the
/// original keys.
impl<R: ReadAt> View for Reader<R> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        match self.bucket(table.name().as_bytes())? {
            Some(bucket) => Ok(bucket.get(key)?),
            None => Ok(None),
        }
    }

    fn scan(
        &self,
        table: Table,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        match self.bucket(table.name().as_bytes())? {
            Some(bucket) => Ok(bucket.scan(from, to, visit)?),
            None => Ok(()),
        }
    }

    fn last(&self, table: Table) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        match self.bucket(table.name().as_bytes())? {
            Some(bucket) => Ok(bucket.last()?),
            None => Ok(None),
        }
    }
}
