//! Checks at startup that the data directory may be written to, and detects which engine's data it
//! holds.

use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::Duration;

use engine_api::{EngineError, Options};
use engine_built_in::BuiltIn;
use quorate_config::Config;
use quorate_core::apply::StoredState;
use quorate_core::cluster::membership::Membership;
use quorate_core::types::{ClusterId, MemberId};
use quorate_storage::disk::{Disk, OsDisk};
use quorate_storage::lock::{DataDirLock, LockError};
use quorate_storage::offline::directory::target::{CONVERTING, RESTORING};
use quorate_storage::repair::DAMAGED;
use quorate_storage::wal;
use tokio::time::{Instant, sleep};

use super::error::StartError;

/// How long startup waits for another process to release the directory lock. After an immediate
/// restart, the previous process may still be finishing its writes.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// Locks the member's directory.
///
/// # Errors
/// If another process still holds the lock after the timeout.
pub(super) async fn lock(disk: &dyn Disk, config: &Config) -> Result<DataDirLock, LockError> {
    let (data_dir, wal_dir) = (&config.member.data_dir, config.member.wal_dir());
    let give_up = Instant::now() + LOCK_TIMEOUT;
    loop {
        match DataDirLock::take(disk, data_dir, &wal_dir) {
            Err(LockError::HeldBy { .. } | LockError::Held { .. }) if Instant::now() < give_up => {
                sleep(Duration::from_millis(20)).await;
            }
            taken => return taken,
        }
    }
}

/// Returns the configured engine, or else the engine whose data is in the directory, which may come
/// from etcd or from a restored backup.
///
/// # Errors
/// If the directory cannot be used, or holds the data of an engine other than the configured one.
pub(super) fn engine(config: &Config) -> Result<&'static BuiltIn, StartError> {
    let data_dir = &config.member.data_dir;
    check_owner(data_dir)?;
    let present = engine_built_in::present(data_dir)
        .map_err(|source| StartError::Dir { path: data_dir.join("member"), source })?;
    if let [_, _, ..] = &present[..] {
        return Err(several_engines(config, &present));
    }
    let configured = config.storage.engine;
    let for_etcd = engine_built_in::etcds().filter(|_| config.wants_etcd_files());
    match present.first() {
        Some(&found) if found != configured && !config.given.engine.is_empty() => {
            Err(other_engine(data_dir, found, configured))
        }
        Some(&found) => Ok(found),
        None if config.given.engine.is_empty() => {
            Ok(under_repair(data_dir).or(for_etcd).unwrap_or(configured))
        }
        None => Ok(configured),
    }
}

/// Whether the directory holds the files of an engine.
pub(super) fn has_engine(data_dir: &Path) -> bool {
    engine_built_in::present(data_dir).is_ok_and(|present| !present.is_empty())
        || under_repair(data_dir).is_some()
}

/// Returns the engine whose files an interrupted repair has moved aside.
fn under_repair(data_dir: &Path) -> Option<&'static BuiltIn> {
    let kept = data_dir.join("member").join(DAMAGED);
    engine_built_in::all()
        .into_iter()
        .find(|engine| engine.home_in(&kept).is_some_and(|home| home.path().exists()))
}

/// Fails if the path is not a directory, or holds an unfinished conversion or restore.
fn check_owner(data_dir: &Path) -> Result<(), StartError> {
    if std::fs::metadata(data_dir).is_ok_and(|found| !found.is_dir()) {
        let source = std::io::ErrorKind::NotADirectory.into();
        return Err(StartError::Dir { path: data_dir.to_owned(), source });
    }
    if data_dir.join(CONVERTING).exists() {
        return Err(StartError::Refused(format!(
            "data directory {} holds a conversion that has not come to its end ({CONVERTING}): let \
             `quorate utl engine convert` do it again, or remove the directory",
            data_dir.display()
        )));
    }
    if data_dir.join(RESTORING).exists() {
        return Err(StartError::Refused(format!(
            "data directory {} holds a restore that has not come to its end ({RESTORING}): let \
             `quorate utl snapshot restore` do it again, or remove the directory",
            data_dir.display()
        )));
    }
    Ok(())
}

/// Returns an error that lists each engine's files and whether they match the WAL. Copying a
/// restored `member` directory over an old one leaves two engines.
fn several_engines(config: &Config, present: &[&BuiltIn]) -> StartError {
    let data_dir = &config.member.data_dir;
    let logged = wal::indexes(&OsDisk, &config.member.wal_dir()).ok();
    let describe = |engine: &&BuiltIn| {
        let home = engine.home(data_dir).expect("an engine that is present has files");
        let verdict = match (applied_index(engine, &home.dir), &logged) {
            (Ok(applied), Some(logged)) if logged.contains(&applied) => {
                format!("is at entry {applied} and fits the WAL")
            }
            (Ok(applied), Some(_)) => {
                format!("is at entry {applied} and does not fit the WAL")
            }
            (Ok(applied), None) => format!("is at entry {applied}"),
            (Err(error), _) => format!("cannot be read ({error})"),
        };
        format!("{} {verdict}", home.path().display())
    };
    StartError::Refused(format!(
        "data directory {} holds the data of several engines ({}): {}. Keep the one that fits, and move the others out of \
         the directory",
        data_dir.display(),
        present.iter().map(|engine| engine.name()).collect::<Vec<_>>().join(", "),
        present.iter().map(describe).collect::<Vec<_>>().join("; ")
    ))
}

pub(super) fn applied_index(engine: &BuiltIn, dir: &Path) -> Result<u64, EngineError> {
    let engine = engine.open(dir, &Options::defaults(engine.about))?;
    let stored =
        StoredState::read(&*engine.view()?, Membership::new(ClusterId(0), MemberId(0), 0))?;
    Ok(stored.applied.0)
}

fn other_engine(data_dir: &Path, found: &BuiltIn, configured: &BuiltIn) -> StartError {
    let origin = match engine_built_in::etcds().is_some_and(|etcds| etcds == found) {
        true => format!("engine {}, or was written by etcd", found.name()),
        false => format!("engine {}", found.name()),
    };
    // An engine that has no files cannot be the target of a conversion.
    let convert = match configured.home(data_dir) {
        None => String::new(),
        Some(_) => format!(
            ", or convert it into a new directory: quorate utl engine convert --from-dir {} --to-dir \
             NEW --engine {}",
            quorate_flags::shell::path(data_dir),
            configured.name()
        ),
    };
    StartError::Refused(format!(
        "data directory {} holds the data of {origin}, but engine {} is configured: start with --engine \
         {}{convert}",
        data_dir.display(),
        configured.name(),
        found.name(),
    ))
}

/// Creates the directory, accessible only to its owner.
pub(super) fn create(data_dir: &Path) -> Result<(), StartError> {
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(data_dir)
        .map_err(|source| StartError::Dir { path: data_dir.to_owned(), source })
}

/// Cleans up after a first start that has failed, so that the next start counts as a first
/// start again. Removes what [`create`] and the lock have left, unless the directory holds other
/// files.
pub(super) fn give_back(data_dir: &Path) {
    let member = data_dir.join("member");
    let is_empty = std::fs::read_dir(&member).is_ok_and(|mut entries| {
        entries.all(|entry| entry.is_ok_and(|it| it.file_name() == "lock"))
    });
    if !is_empty {
        return;
    }
    let removed = std::fs::remove_file(member.join("lock"));
    if let Err(error) = removed.and_then(|()| std::fs::remove_dir(&member)) {
        tracing::warn!(dir = %member.display(), %error, "cannot remove the directory of a member without a cluster");
    }
}
