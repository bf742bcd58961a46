//! Converts a data directory to another engine, by writing a new directory.
//!
//! Opening an engine can write to its files, to take its lock or to recover from a crash. The
//! source's files are therefore copied first, and the copy is opened:
//!
//! ```text
//! TO/member.converting/source/     a copy of the source's engine; deleted at the end
//!                      engine-X/   the new engine
//!                      wal/ snap/  copied from the source
//!                      lock        held by the conversion
//! TO/member                        member.converting, renamed once it is durable and verified
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::io;
use std::ops::{Bound, ControlFlow};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use engine_api::{Durability, Options, Table, View};
use serde::Serialize;

use crate::FileError;
use crate::bulk_load::foreign_buckets;
use crate::disk::{Disk, OpenMode, OsDisk};
use crate::snap_dir::SnapDir;
use engine_built_in::{BuiltIn, Estimator, Home};
use quorate_core::bbolt::Reader;
use quorate_core::mvcc::saved_index::MARKS;

use super::backend::NamedEngine;
use super::compare::{first_difference, hash_kv};
use super::directory::consistency::{DataDir, check_consistency};
use super::directory::copy::{check_free_space, give, remove, sync_below};
use super::directory::source::Source;
use super::directory::target::{CONVERSION, Target};
use crate::offline::error::OfflineError;
use crate::offline::job::Job;

/// The number of bytes read between two checks for an interrupt.
const LOOK_BYTES: u64 = 8 << 20;

/// The plan of a conversion.
#[derive(Debug)]
pub struct Plan {
    /// The data directory to read.
    pub from: PathBuf,
    /// The source's WAL directory, if it is not `member/wal`.
    pub from_wal: Option<PathBuf>,
    /// Options for opening the source engine, which override the defaults.
    pub from_options: BTreeMap<String, String>,
    /// The data directory to create.
    pub to: PathBuf,
    pub engine: &'static BuiltIn,
    pub options: Options,
}

/// The result of a conversion.
#[derive(Clone, PartialEq, Serialize, Debug)]
#[serde(rename_all = "camelCase")]
pub struct Converted {
    pub from_dir: PathBuf,
    pub from_engine: &'static str,
    pub to_dir: PathBuf,
    pub to_engine: &'static str,
    /// The number of rows in all tables, and the total size of their keys and values.
    pub rows: u64,
    pub bytes: u64,
    /// The `HashKV` of both source and copy at `revision`.
    pub hash: u32,
    pub revision: i64,
    pub compact_revision: i64,
    /// The number of WAL entries that the engine has not applied yet, as after a crash. The member
    /// applies them when it starts.
    pub log_entries: u64,
    /// Describes the corrections to the membership, which older etcd versions may store
    /// incorrectly.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mended: Option<String>,
    /// Bytes that the new engine occupies.
    pub size: u64,
    pub seconds: f64,
    /// The buckets in the source database that etcd does not define. They are skipped, because no
    /// engine has a table for them.
    pub left_out: Vec<String>,
}

impl fmt::Display for Converted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "converted {} ({}) to {} ({}): {} rows of {} bytes are equal, HashKV {} at revision {}",
            self.from_dir.display(),
            self.from_engine,
            self.to_dir.display(),
            self.to_engine,
            self.rows,
            self.bytes,
            self.hash,
            self.revision,
        )?;
        if self.log_entries > 0 {
            let entries = self.log_entries;
            write!(
                f,
                "; the WAL, copied as well, holds {entries} more entries for the first start"
            )?;
        }
        write!(f, "; {:.1} s", self.seconds)
    }
}

/// Creates the data directory that `plan` describes.
///
/// # Errors
/// [`OfflineError`]; the new directory is removed.
pub fn convert(plan: &Plan, job: &Job<'_>) -> Result<Converted, OfflineError> {
    let began = Instant::now();
    if plan.engine.home_in(Path::new("")).is_none() {
        return Err(OfflineError::Refused(format!(
            "engine {0} has no files, so nothing can be converted to it: start a member with --engine \
             {0} in an empty directory, or on a complete WAL",
            plan.engine.name()
        )));
    }
    let source = Source::take(&plan.from, plan.from_wal.as_deref(), job)?;
    let from_options = Options::new(source.engine.about, &plan.from_options)
        .map_err(|error| OfflineError::Refused(format!("--from-engine-options: {error}")))?;
    let target =
        Target::begin(&CONVERSION, &source.dir, &plan.to, None, plan.engine.name(), job.progress)?;
    let work = target.work();
    let aside = work.join("source");

    let engine_files = source.engine_files(&aside)?;
    let mut others = source.other_files(&work)?;
    let fixtures = source.dir.join("fixtures");
    if fixtures.is_dir() {
        others.add(&fixtures, &target.fixtures(), None)?;
    }
    // This checks the space for the file copies only. The new engine holds just the live rows,
    // whose size is not known until the old engine is open.
    check_free_space(target.dir(), engine_files.bytes() + others.bytes(), "conversion")?;
    job.progress.step("copying", engine_files.bytes() + others.bytes());
    engine_files.copy(false, job)?;
    others.copy(true, job)?;

    let home = source.engine.home_in(&aside).expect("it has files");
    let old = NamedEngine::open(source.engine, home.dir.clone(), &from_options)?;
    let left_out = left_out(&home)?;
    let (log_entries, mended) = settle(&source, &old, &work.join("snap"))?;
    let old_view = old.view()?;
    let (rows, bytes) = count(&old, &*old_view, Estimator::new(false), job)?;
    let expected = hash_kv(&*old_view).map_err(|error| old.unreadable(error))?;
    job.check()?;

    let mut has_room = check_free_space(target.dir(), bytes, "conversion");
    // Compressing all rows for an estimate is slow, so that is only done if it matters.
    if has_room.is_err() && plan.engine.compresses_new(&plan.options) {
        let (_, stored) = count(&old, &*old_view, Estimator::new(true), job)?;
        has_room = check_free_space(target.dir(), stored, "conversion");
    }
    has_room?;
    let home = plan.engine.home_in(&work).expect("it has files");
    let new = NamedEngine::open(plan.engine, home.dir.clone(), &plan.options.clone().alone())?;
    job.progress.step("writing", bytes);
    copy(&old, &*old_view, &new, job)?;
    // Opens the engine again, so that the comparison reads the disk and not the engine's memory.
    let NamedEngine { engine, .. } = new;
    drop(engine);
    let new = NamedEngine::open(plan.engine, home.dir, &plan.options)?;
    let new_view = new.view()?;
    job.progress.step("comparing", bytes);
    compare(&old, &*old_view, &new, &*new_view, job)?;
    let hash = hash_kv(&*new_view).map_err(|error| new.unreadable(error))?;
    if hash != expected {
        return Err(OfflineError::Hash { source_hash: expected.hash, copy_hash: hash.hash });
    }
    let size = new.engine.space().map_err(|error| new.failed(error))?.size;
    drop(new_view);
    drop(new);
    drop(old_view);
    drop(old);

    job.check()?;
    remove(&aside)?;
    sync_below(&work)?;
    keep_owner(&source, &target)?;
    let to_dir = target.dir().to_path_buf();
    target.finish()?;
    Ok(Converted {
        from_dir: source.dir,
        from_engine: source.engine.name(),
        to_dir,
        to_engine: plan.engine.name(),
        rows,
        bytes,
        hash: hash.hash,
        revision: hash.revision,
        compact_revision: hash.compact_revision,
        log_entries,
        mended,
        size,
        seconds: began.elapsed().as_secs_f64(),
        left_out,
    })
}

/// Counts the rows of all tables, and their bytes by `estimator`.
fn count(
    old: &NamedEngine,
    view: &dyn View,
    mut estimator: Estimator,
    job: &Job<'_>,
) -> Result<(u64, u64), OfflineError> {
    let about = old.engine.space().map_err(|error| old.failed(error))?.in_use;
    job.progress.step("reading", about);
    let (mut rows, mut bytes, mut stored, mut reported) = (0, 0, 0, 0);
    for table in Table::ALL {
        let mut stopped = Ok(());
        view.scan(table, Bound::Unbounded, Bound::Unbounded, &mut |key, value| {
            rows += 1;
            bytes += (key.len() + value.len()) as u64;
            stored += estimator.row_bytes(table, key, value);
            if bytes - reported >= LOOK_BYTES {
                job.progress.add(bytes - reported);
                reported = bytes;
                stopped = job.check();
            }
            if stopped.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })
        .map_err(|error| old.failed(error))?;
        stopped?;
    }
    Ok((rows, stored))
}

/// Rejects a directory on which no member would start. Corrects the membership in `old`, which is a
/// copy, to match the snapshot and the WAL. Returns the number of unapplied WAL entries and a
/// description of any corrections. `snap` is the directory with the copied snapshots.
fn settle(
    source: &Source,
    old: &NamedEngine,
    snap: &Path,
) -> Result<(u64, Option<String>), OfflineError> {
    let snapshots = SnapDir::open(Arc::new(OsDisk), snap)?;
    let place = DataDir { dir: &source.dir, wal: &source.wal, engine: old.name };
    let (agreed, marks) = {
        let view = old.view()?;
        let marks = view.get(Table::Meta, MARKS).map_err(|error| old.failed(error))?;
        (
            check_consistency(&place, &*view, &|record, valid| {
                Ok(snapshots.of_record(record, valid)?)
            })?,
            marks,
        )
    };
    if agreed.is_superseded {
        return Err(OfflineError::Refused(format!(
            "the engine in {} is about to be replaced by a received snapshot: start the member once, and stop it",
            old.dir.display()
        )));
    }
    let mut changes = agreed.changes;
    if marks.is_some() {
        // The new engine has no saved index.
        changes.delete(Table::Meta, MARKS);
    }
    if !changes.is_empty() {
        let committed = old.engine.commit(&changes, Durability::Buffered);
        committed.map_err(|error| old.failed(error))?;
    }
    let mended = agreed.mended.map(|(before, after)| {
        format!("the engine had {before}; the copy has {after}, as snapshot and WAL give them")
    });
    Ok((agreed.waiting, mended))
}

/// Copies all rows; they are on disk when this returns.
fn copy(
    old: &NamedEngine,
    view: &dyn View,
    new: &NamedEngine,
    job: &Job<'_>,
) -> Result<(), OfflineError> {
    new.fill(
        &mut |table, visit| {
            let scanned = view.scan(table, Bound::Unbounded, Bound::Unbounded, visit);
            scanned.map_err(|error| old.failed(error))
        },
        job,
    )
}

/// If the engine at `home` uses etcd's database file, returns the buckets that the conversion
/// skips.
fn left_out(home: &Home) -> Result<Vec<String>, OfflineError> {
    if home.file.is_none() {
        return Ok(Vec::new());
    }
    let path = home.path();
    let file = OsDisk.open(&path, OpenMode::Read).map_err(FileError::at("open", &path))?;
    let foreign = Reader::open(file).and_then(|reader| foreign_buckets(&reader));
    foreign.map_err(|source| OfflineError::Database { path, source })
}

/// Compares all rows of all tables.
fn compare(
    old: &NamedEngine,
    old_view: &dyn View,
    new: &NamedEngine,
    new_view: &dyn View,
    job: &Job<'_>,
) -> Result<(), OfflineError> {
    for table in Table::ALL {
        let mut read = |bytes| {
            job.progress.add(bytes);
            !(job.interrupted)()
        };
        let difference = first_difference(old_view, new_view, table, &mut read)
            // Either engine may have failed. The error itself says which, where it can.
            .map_err(|error| {
                OfflineError::Refused(format!(
                    "comparing engine {} with engine {}: {error}",
                    old.name, new.name
                ))
            })?;
        if let Some(difference) = difference {
            return Err(OfflineError::Differs(difference));
        }
        job.check()?;
    }
    Ok(())
}

/// Changes the owner of the new files to the owner of the source, if permitted. Otherwise a member
/// could not read a directory that root has converted.
fn keep_owner(source: &Source, target: &Target<'_>) -> Result<(), FileError> {
    let owner = |path: &Path| {
        let found = fs::metadata(path).map_err(FileError::at("examine", path))?;
        Ok::<_, FileError>((found.uid(), found.gid()))
    };
    let (uid, gid) = owner(&source.dir.join("member"))?;
    if owner(&target.work())? == (uid, gid) {
        return Ok(());
    }
    for path in target.roots() {
        match give(&path, uid, gid) {
            Err(error) if error.source.kind() == io::ErrorKind::PermissionDenied => return Ok(()),
            given => given?,
        }
    }
    Ok(())
}
