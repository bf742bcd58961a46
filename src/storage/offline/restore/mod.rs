//! Creates the data directory for a member of a new cluster from a backup, or from the directory
//! of a stopped member.
//!
//! The member directory is built under a temporary name, and is renamed once all of it is durable:
//!
//! ```text
//! DIR/member.restoring/snap/db      a copy of the backup, for the engine `bbolt`
//!                      engine-X/    the rows of the backup, for another engine
//!                      snap/        the snapshot that the WAL begins with
//!                      wal/         the WAL, unless `--wal-dir` names another directory
//! DIR/member                         member.restoring after the rename
//! ```
//!
//! A separate thread computes the SHA-256 while the backup is copied and the new engine is opened.
//! Another thread drives the writeback of the copy.

mod source_log;
mod staging;
mod wal_dir;

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io;
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use engine_api::{EngineError, Options, Table};

pub use self::source_log::Replayed;
use self::source_log::SourceLog;
pub use self::staging::{Checked, Rewritten, Staging, raise_auth_revision, raise_revision};
use engine_built_in::{BuiltIn, Estimator};
use quorate_core::bbolt::{DigestError, ReadAt, has_digest, hex, verify_digest_with};
use quorate_core::cluster::membership::MemberRecord;
use quorate_core::types::MemberId;

use crate::FileError;
use crate::bulk_load::foreign_buckets;
use crate::offline::backend::{Backend, NamedEngine};
use crate::offline::directory::copy::{check_free_space, copy_part, create_dir};
use crate::offline::error::OfflineError;
use crate::offline::job::Job;
use crate::sha::FastSha;

/// The plan of a restore: the source, and the new member.
#[derive(Debug)]
pub struct Plan {
    /// A backup, a copy of etcd's `db`, or the data directory of a stopped member.
    pub from: PathBuf,
    /// Whether to accept a file whose SHA-256 is missing or wrong.
    pub skip_hash_check: bool,
    /// Whether to accept a directory whose WAL cannot be replayed to its end.
    pub accepts_wal_loss: bool,
    /// The initial members of the new cluster.
    pub members: BTreeMap<MemberId, MemberRecord>,
    /// The member, out of `members`, whose data directory is being created.
    pub member: MemberId,
    pub data_dir: PathBuf,
    /// The directory of the WAL, if it is not to be in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// The amount to add to the revision and to the v2 index, or 0 to leave them unchanged. All
    /// revisions up to the new one are marked as compacted.
    pub bump_revision: u64,
    pub engine: &'static BuiltIn,
    pub options: Options,
}

/// The result of a restore.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Restored {
    pub data_dir: PathBuf,
    pub engine: &'static str,
    /// This member.
    pub member: MemberId,
    /// All members of the new cluster.
    pub members: Vec<MemberRecord>,
    pub revision: i64,
    /// Whether one of `members` has the ID of a member in the backup.
    pub reuses_ids: bool,
    pub replayed: Option<Replayed>,
}

impl fmt::Display for Restored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The wording matches etcdutl's, because scripts wait for it.
        for MemberRecord { id, name, peer_urls, .. } in &self.members {
            writeln!(f, "added member {id:x} ({name}) at {}", peer_urls.join(","))?;
        }
        let Restored { data_dir, engine, member, revision, .. } = self;
        let dir = data_dir.display();
        write!(f, "restored {dir} for member {member} (engine {engine}), revision {revision}")
    }
}

/// Creates the data directory that `plan` describes.
///
/// # Errors
/// [`OfflineError`]; the new directory is removed.
pub fn restore(plan: &Plan, job: &Job<'_>) -> Result<Restored, OfflineError> {
    let checked = Staging::check(plan)?;
    let source = Backend::open(&plan.from, job).map_err(|error| {
        // For a corrupt backup, a SHA-256 mismatch is the clearest error.
        if matches!(error, OfflineError::Database { .. })
            && !plan.skip_hash_check
            && let Err(wrong @ OfflineError::Refused(_)) = check_digest(&plan.from, job.interrupted)
        {
            return wrong;
        }
        error
    })?;
    let verify = must_verify(plan, &source)?;
    let mut log = SourceLog::read(plan, &source, job)?;
    let from = std::fs::canonicalize(&plan.from).map_err(FileError::at("find", &plan.from))?;
    let staging = checked.begin(&from, job)?;
    let work = staging.work();
    let mut bytes = match &source {
        Backend::File(file) => file.reader.pages() * u64::from(file.reader.page_bytes()),
        Backend::Directory(place) => {
            place.opened.engine.space().map_err(|error| place.opened.failed(error))?.in_use
        }
    };
    let mut stored = bytes;
    // Engines other than bbolt do not need space for the source's free pages. Counting the live
    // rows is slow, so it is only done if the first estimate does not fit.
    if !takes_file(plan.engine) && check_free_space(staging.dir(), bytes, "restore").is_err() {
        (bytes, stored) = live_bytes(&source, plan.engine.compresses_new(&plan.options), job)?;
    }
    check_free_space(staging.dir(), stored + log.bytes(), "restore")?;

    job.progress.step("restoring", bytes);
    let rewritten = while_checked(source.path(), verify, job, |job| {
        let engine = log.replay(rows(plan, &source, &work, job)?, job)?;
        staging.rewrite(&engine, plan.bump_revision, job)
    })?;
    let replayed = log.replayed();
    Ok(Restored { replayed, ..staging.finish(rewritten, log.into_v2(plan, job), job)? })
}

/// Whether the backup's SHA-256 must be verified.
fn must_verify(plan: &Plan, source: &Backend) -> Result<bool, OfflineError> {
    if plan.from.is_dir() {
        return Ok(false);
    }
    let path = source.path();
    let bytes = std::fs::metadata(path).map_err(FileError::at("examine", path))?.len();
    match (has_digest(bytes), plan.skip_hash_check) {
        (_, true) => Ok(false),
        (true, false) => Ok(true),
        (false, false) => Err(OfflineError::Refused(format!(
            "snapshot missing hash but --skip-hash-check=false: {} does not end in a SHA-256. A copy of the file db has \
             none; a backup without it was cut short",
            path.display()
        ))),
    }
}

/// Whether the engine can use a backup file as its database without conversion.
fn takes_file(engine: &BuiltIn) -> bool {
    engine.home_in(Path::new("")).is_some_and(|home| home.file.is_some())
}

/// Returns the total size of all readable rows, and what they take in an engine that `compresses`
/// or not. Corruption is ignored here, because copying the rows reports it later.
fn live_bytes(
    source: &Backend,
    compresses: bool,
    job: &Job<'_>,
) -> Result<(u64, u64), OfflineError> {
    let (view, mut estimator) = (source.view()?, Estimator::new(compresses));
    let (mut bytes, mut stored) = (0, 0);
    for table in Table::ALL {
        let scanned = view.scan(table, Bound::Unbounded, Bound::Unbounded, &mut |key, value| {
            bytes += (key.len() + value.len()) as u64;
            stored += estimator.row_bytes(table, key, value);
            if (job.interrupted)() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        job.check()?;
        if scanned.is_err() {
            break;
        }
    }
    Ok((bytes, stored))
}

/// Runs `work`, which builds the new engine. If `verify` is set, a second thread concurrently
/// checks the SHA-256 of the backup at `path`. Both have finished on return.
fn while_checked<T>(
    path: &Path,
    verify: bool,
    job: &Job<'_>,
    work: impl FnOnce(&Job<'_>) -> Result<T, OfflineError>,
) -> Result<T, OfflineError> {
    // The checking thread sets `damaged`, and the working thread sets `failed`. Each flag cancels
    // the other thread.
    let (damaged, failed) = (AtomicBool::new(false), AtomicBool::new(false));
    let work_ends = || damaged.load(Ordering::Relaxed) || (job.interrupted)();
    let check_ends = || failed.load(Ordering::Relaxed) || (job.interrupted)();
    let working = Job { interrupted: &work_ends, ..*job };
    let (done, checked) = std::thread::scope(|scope| {
        let checking = verify.then(|| {
            scope.spawn(|| {
                let checked = check_digest(path, &check_ends);
                damaged.store(checked.is_err(), Ordering::Relaxed);
                checked
            })
        });
        let done = work(&working);
        failed.store(done.as_ref().is_err_and(is_of_the_disk), Ordering::Relaxed);
        let checked = checking.map(|checking| checking.join().expect("the thread does not panic"));
        (done, checked)
    });
    // For a corrupt file, a SHA-256 mismatch is the clearest error, so the mismatch takes
    // precedence.
    if !failed.load(Ordering::Relaxed) {
        checked.transpose()?;
    }
    done
}

/// Copies all rows into a new engine below `work`.
fn rows(
    plan: &Plan,
    source: &Backend,
    work: &Path,
    job: &Job<'_>,
) -> Result<NamedEngine, OfflineError> {
    let home = plan.engine.home_in(work).expect("it has files");
    let open = || NamedEngine::open(plan.engine, home.dir.clone(), &plan.options);
    match source {
        Backend::File(file) if home.file.is_some() => {
            // Copy only the pages, not the trailing SHA-256.
            let bytes = file.reader.pages() * u64::from(file.reader.page_bytes());
            create_dir(&home.dir)?;
            copy_part(source.path(), &home.path(), bytes, job, open)
        }
        source => {
            copy_rows(plan, source, home.dir.clone(), job)?;
            open()
        }
    }
}

/// Whether a copy failed for a reason that a corrupt backup cannot cause, such as an I/O error.
fn is_of_the_disk(error: &OfflineError) -> bool {
    matches!(
        error,
        OfflineError::File(_) | OfflineError::Engine { source: EngineError::Io { .. }, .. }
    )
}

fn check_digest(path: &Path, interrupted: &(dyn Fn() -> bool + Sync)) -> Result<(), OfflineError> {
    /// Reads a file until `interrupted` returns true.
    struct InterruptibleFile<'a> {
        file: File,
        interrupted: &'a (dyn Fn() -> bool + Sync),
    }
    impl ReadAt for InterruptibleFile<'_> {
        fn size(&self) -> io::Result<u64> {
            Ok(self.file.metadata()?.len())
        }

        fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
            if (self.interrupted)() {
                return Err(io::Error::other("interrupted"));
            }
            // The verifier takes a short read for the end of the file, so the buffer must be filled
            // completely.
            std::os::unix::fs::FileExt::read_exact_at(&self.file, buffer, at).map(|()| buffer.len())
        }
    }
    let file = File::open(path).map_err(FileError::at("open", path))?;
    match verify_digest_with(&InterruptibleFile { file, interrupted }, FastSha::default()) {
        Ok(_) => Ok(()),
        Err(DigestError::Read { .. }) if interrupted() => Err(OfflineError::Interrupted),
        // The wording matches etcdutl's, because scripts match on it.
        Err(DigestError::Mismatch { computed, stored }) => Err(OfflineError::Refused(format!(
            "expected sha256 {}, got {}: {} is damaged, or was changed after it was saved",
            hex(&stored),
            hex(&computed),
            path.display()
        ))),
        Err(source) => Err(OfflineError::Digest { path: path.to_path_buf(), source }),
    }
}

/// Copies row by row.
fn copy_rows(
    plan: &Plan,
    source: &Backend,
    dir: PathBuf,
    job: &Job<'_>,
) -> Result<(), OfflineError> {
    if let Backend::File(file) = source {
        let foreign = foreign_buckets(&file.reader).map_err(|error| file.damaged(error))?;
        for name in foreign {
            job.progress.warn(format!("left out bucket {name:?}, which is not etcd's"));
        }
    }
    let new = NamedEngine::open(plan.engine, dir, &plan.options.clone().alone())?;
    let view = source.view()?;
    new.fill(
        &mut |table, visit| {
            let scanned = view.scan(table, Bound::Unbounded, Bound::Unbounded, visit);
            scanned.map_err(|error| source.unreadable(error.into()))
        },
        job,
    )
}
