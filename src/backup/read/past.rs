//! Reads keys as they were at a moment.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use engine_api::Options;
use engine_built_in::BuiltIn;
use quorate_core::backup::Point;
use quorate_core::backup::choice::Moment;
use quorate_core::backup::layout::HistoryId;
use quorate_core::mvcc::{KeyRange, ValueReader};
use quorate_proto::mvccpb::KeyValue;
use quorate_storage::FileError;
use quorate_storage::offline::backend::NamedEngine;
use quorate_storage::offline::directory::copy::remove;
use quorate_storage::offline::job::Job;
use tempfile::TempDir;

use super::{Backup, Listed, Replica};
use crate::error::BackupError;

/// The number of keys that are read from one view of the engine.
const PAGE_KEYS: usize = 256;

/// A replica in a temporary directory.
pub struct Past {
    pub(super) replica: Replica,
    // This field is last, so that the engine is closed before the directory is removed.
    _dir: TempDir,
}

/// Creates an empty engine in `member`, a member's directory that holds nothing else yet.
pub(super) fn empty_engine(
    engine: &BuiltIn,
    options: &Options,
    member: &Path,
) -> Result<NamedEngine, BackupError> {
    let home = engine.home_in(member).expect("the engine has files");
    remove(&home.dir)?;
    Ok(NamedEngine::open(engine, home.dir, &options.clone().alone())?)
}

pub(super) fn scratch_engine(dir: &Path) -> Result<NamedEngine, BackupError> {
    empty_engine(engine_built_in::DEFAULT, &Options::defaults(engine_built_in::DEFAULT.about), dir)
}

impl Backup {
    pub(super) fn scratch_dir(&self) -> Result<TempDir, BackupError> {
        let mut builder = tempfile::Builder::new();
        builder.prefix("quorate-backup-").permissions(Permissions::from_mode(0o700));
        let made = builder.tempdir_in(&self.temp_dir);
        Ok(made.map_err(FileError::at("create a directory in", &self.temp_dir))?)
    }

    /// Rebuilds the state at `moment`. The log holds requests, not their results, so even a single
    /// key needs a full replay.
    pub fn past(
        &self,
        history: &Listed,
        moment: Moment,
        job: &Job<'_>,
    ) -> Result<Past, BackupError> {
        let dir = self.scratch_dir()?;
        let replica = self.replay(history, moment, &|| scratch_engine(dir.path()), job)?;
        Ok(Past { replica, _dir: dir })
    }
}

impl Past {
    pub fn history(&self) -> &HistoryId {
        &self.replica.history
    }

    pub fn point(&self) -> Point {
        self.replica.point
    }

    /// See [`Replica::range`].
    pub fn range<'a>(
        &'a self,
        key: &[u8],
        range_end: &[u8],
    ) -> impl Iterator<Item = Result<KeyValue, BackupError>> + use<'a> {
        self.replica.range(key, range_end)
    }
}

impl Replica {
    /// Yields the keys that a range request with this key and range end would return, in order.
    pub fn range<'a>(
        &'a self,
        key: &[u8],
        range_end: &[u8],
    ) -> impl Iterator<Item = Result<KeyValue, BackupError>> + use<'a> {
        let after = |key: &[u8]| [key, &[0]].concat();
        let to = KeyRange::of(key, range_end).map_or(Some(after(key)), |it| it.to.map(Vec::from));
        // The scan skips the empty key: a restore writes such a row to raise the revision, and
        // clients never see it.
        let mut from = Some(key.max(&[0][..]).to_vec());
        let store = self.state.machine.store.now();
        let pages = std::iter::from_fn(move || {
            let first = from.take()?;
            let (mut page, values) = (Vec::new(), ValueReader::new(&*self.state.engine.engine));
            store.visit(KeyRange { from: &first, to: to.as_deref() }, i64::MAX, |key, found| {
                let value = store.value(&values, found.modified).and_then(|value| {
                    value
                        .parse()
                        .map_err(|_| quorate_core::mvcc::ReadError::Damaged(found.modified))
                });
                page.push(value.map_err(|error| self.state.engine.unreadable(error).into()));
                from = (page.len() == PAGE_KEYS).then(|| after(key));
                from.is_none()
            });
            Some(page)
        });
        pages.flatten()
    }
}
