//! `migrate`: changes the storage version of a data directory to that of another release.

use std::path::Path;

use engine_api::{Batch, Durability};
use quorate_core::cluster::membership::Version;
use quorate_core::cluster::storage_version::{Migration, detect, migrate, needed_by, store};
use quorate_proto::walpb;
use quorate_storage::disk::OsDisk;
use quorate_storage::offline::backend::LockedEngine;
use quorate_storage::offline::job::Job;
use quorate_storage::wal;

use super::error::UtlError;
use super::output::tell;

/// The oldest supported target version.
const OLDEST: Version = Version { major: 3, minor: 5, patch: 0 };

/// Parses a target version of the form `X.Y`.
///
/// # Errors
/// `Arguments`, with etcdutl's message.
pub fn target(text: &str) -> Result<Version, UtlError> {
    if text.matches('.').count() != 1 {
        return Err(UtlError::Arguments(format!(
            "wrong target version format, expected \"X.Y\", got {text:?}"
        )));
    }
    let version = Version::parse(text).ok_or_else(|| {
        let is_number = |part: &&str| part.parse::<u32>().is_ok();
        let wrong = text.split('.').find(|part| !is_number(part)).unwrap_or(text);
        UtlError::Arguments(format!(
            "failed to parse target version: strconv.ParseInt: parsing {wrong:?}: invalid syntax"
        ))
    })?;
    if version < OLDEST {
        return Err(UtlError::Arguments(format!(
            "target version {text:?} not supported. Minimal \"3.5\""
        )));
    }
    Ok(version)
}

/// Migrates the data directory `dir` to the version `target`. With `force`, it does so even if the
/// WAL has entries that the target release does not know. Waits for the lock if a member is using
/// the directory.
///
/// # Errors
/// `Migration` if the data cannot be migrated to this version. Also `Refused`, `Wal`, and the
/// errors of [`LockedEngine::open`].
pub fn run(dir: &Path, target: Version, force: bool, job: &Job<'_>) -> Result<(), UtlError> {
    let place = LockedEngine::open(dir, job)?;
    let opened = &place.opened;
    let current = detect(&*opened.view()?).map_err(|error| opened.failed(error))?;
    let current = current.ok_or_else(|| {
        UtlError::Refused(format!(
            "missing term information: data directory {} was written by a release before 3.5, or its member has applied \
             nothing yet. Start the member once, then try again",
            dir.display()
        ))
    })?;
    // These lines match etcdutl's log, because scripts wait for them.
    let log = |message: &str, version: Version| {
        let Version { major, minor, .. } = version;
        tell(format_args!("{message}\t{{\"storage-version\": \"{major}.{minor}\"}}"));
    };
    if (current.major, current.minor) == (target.major, target.minor) {
        log("storage version up-to-date", current);
        return Ok(());
    }
    let last = |valid: &[walpb::Snapshot]| valid.last().cloned().unwrap_or_default();
    let entries = wal::read(&OsDisk, &dir.join("member").join("wal"), last)?.entries;
    let commit = |batch: &Batch| {
        opened.engine.commit(batch, Durability::Durable).map_err(|error| opened.failed(error))
    };
    match migrate(current, target, needed_by(&entries)) {
        Ok(Migration { batch, steps }) => {
            commit(&batch)?;
            steps.into_iter().for_each(|step| log("updated storage version", step));
        }
        Err(error) if force => {
            tell(format_args!("normal migrate failed, trying with force: {error}"));
            let mut batch = Batch::default();
            store(target, &mut batch);
            commit(&batch)?;
            log("forcefully set storage version", target);
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}
