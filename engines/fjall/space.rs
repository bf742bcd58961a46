//! Measures the engine's disk usage, and reclaims free space.
//!
//! A reclaim flushes the memtables and compacts each tree into its last level, which drops
//! overwritten and deleted rows. Then it frees the part of the journal that predates the reclaim.
//! Commits continue and fill new memtables, which are flushed as usual. Only background compaction
//! waits, so commits stall if too many tables accumulate meanwhile. If the disk has no room for a
//! copy of all live rows, the reclaim works in [steps](crate::steps) instead.
//!
//! fjall keeps the old tables until no snapshot can need them, but checks this only on certain
//! events, which [`let_go`] triggers. Rows that an older view needs stay until the view is closed
//! and some more rows are written.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use engine_api::{Batch, Durability, Engine, EngineError, Reclaimed};
use engine_shared::files::{LOST_FOUND, failed, free_bytes, sync_dir};
use engine_shared::reclaim::reserve;
use fjall::{AbstractTree, PersistMode};

use crate::journal::{self, FILL_BYTES_MIN};
use crate::mark::Fill;
use crate::steps::Steps;
use crate::store::Shared;
use crate::{FJALL, Fjall, TREES};

/// The backoff between attempts to get old tables deleted. An open view keeps its tables alive.
const LET_GO_AFTER: [Duration; 5] = [
    Duration::ZERO,
    Duration::from_millis(5),
    Duration::from_millis(25),
    Duration::from_millis(100),
    Duration::from_millis(400),
];

/// Returns the disk usage of all files below `dir`. A journal's length overstates its usage.
pub(crate) fn occupied(dir: &Path) -> Result<u64, EngineError> {
    let mut bytes = 0;
    let mut dirs = vec![dir.to_path_buf()];
    while let Some(dir) = dirs.pop() {
        bytes += occupied_in(&dir, &mut dirs)?;
    }
    Ok(bytes)
}

/// Returns the disk usage of the files directly in `dir`, and appends its subdirectories to `dirs`.
fn occupied_in(dir: &Path, dirs: &mut Vec<PathBuf>) -> Result<u64, EngineError> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir).map_err(|error| failed("list", dir, error))? {
        let entry = entry.map_err(|error| failed("list", dir, error))?;
        match entry.metadata() {
            Ok(_) if entry.file_name() == LOST_FOUND => {}
            Ok(metadata) if metadata.is_dir() => dirs.push(entry.path()),
            Ok(metadata) => bytes += metadata.len().min(metadata.blocks() * 512),
            // Compaction may have deleted a table since the directory was listed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(failed("examine", &entry.path(), error)),
        }
    }
    Ok(bytes)
}

/// Returns the disk usage of all files. The server calls this on every commit and there may be
/// thousands of tables, so their size comes from the last call of [`measure`].
pub(crate) fn size(shared: &Shared) -> Result<u64, EngineError> {
    let mut bytes = shared.tables_bytes.load(Ordering::Relaxed);
    for dir in [&shared.dir, &shared.dir.join(FJALL)] {
        bytes += occupied_in(dir, &mut Vec::new())?;
    }
    Ok(bytes)
}

/// Returns the disk usage of the journals.
pub(crate) fn journal_bytes(shared: &Shared) -> Result<u64, EngineError> {
    occupied_in(&shared.dir.join(FJALL), &mut Vec::new())
}

/// Updates the cached disk usage of the tables. Call this whenever it may have changed.
pub(crate) fn measure(shared: &Shared) {
    #[cfg(test)]
    shared.disk.note_peak(&shared.dir);
    // The size is only an estimate, so on an error the previous value is kept.
    if let Ok(bytes) = occupied(&shared.dir.join(FJALL).join(TREES)) {
        shared.tables_bytes.store(bytes, Ordering::Relaxed);
    }
}

pub(crate) fn reclaim(engine: &Fjall) -> Result<Reclaimed, EngineError> {
    let shared = &*engine.shared;
    let _running = shared.reclaiming.begin();
    shared.poison.check()?;
    let before = occupied(&shared.dir)?;
    let result = match free(shared) {
        Some(free) if !copy_fits(engine, free)? => Steps::reclaim(engine, free),
        _ => reclaim_at_once(engine),
    };
    // Steps may have freed space before one of them was refused.
    measure(shared);
    result?;
    Ok(Reclaimed { before, after: occupied(&shared.dir)? })
}

fn reclaim_at_once(engine: &Fjall) -> Result<(), EngineError> {
    let shared = &*engine.shared;
    // Note where the journal ends before sealing the memtables. Flushing them then writes all rows
    // up to that offset to tables, so that this prefix of the journal can be freed.
    let fill = beginning(&shared.dir)?;
    flush(engine)?;
    for keyspace in shared.trees() {
        shared.reclaiming.check()?;
        keyspace
            .major_compact()
            .map_err(|error| shared.failed_change("compact tables in", error))?;
    }
    let_go(engine)?;
    fill.map_or(Ok(()), |fill| give_back(engine, fill))
}

/// Returns the free bytes of the engine's disk, if they are known.
pub(crate) fn free(shared: &Shared) -> Option<u64> {
    #[cfg(test)]
    if let Some(free) = shared.disk.free(&shared.dir) {
        return Some(free);
    }
    free_bytes(&shared.dir)
}

/// Whether `free` bytes have room for flushing the memtables and then copying all live rows.
fn copy_fits(engine: &Fjall, free: u64) -> Result<bool, EngineError> {
    #[cfg(test)]
    if engine.shared.disk.forces_steps() {
        return Ok(false);
    }
    let unsealed = engine.writer.lock().unsealed;
    Ok(engine.space()?.in_use + unsealed <= free - reserve(free))
}

/// Writes all rows so far to tables.
pub(crate) fn flush(engine: &Fjall) -> Result<(), EngineError> {
    step(engine)?;
    engine.shared.wait_until_flushed()
}

/// Has fjall forget what only the views that are open now can need, and returns whether they were
/// closed in time. Unlike [`let_go`], this seals no memtables, and so adds no tables.
pub(crate) fn outlast_views(engine: &Fjall) -> Result<bool, EngineError> {
    let shared = &*engine.shared;
    let now = shared.db.supervisor.snapshot_tracker.get();
    for pause in LET_GO_AFTER {
        shared.reclaiming.wait_until(Instant::now() + pause)?;
        let mut writer = engine.writer.lock();
        shared.poison.check()?;
        engine
            .write(&mut writer, &Batch::default(), Durability::Durable)
            .map_err(|error| shared.stop_after(error))?;
        drop(writer);
        shared.schedule_flush();
        shared.wait_until_flushed()?;
        if shared.gc_watermark() >= now {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Durably commits an empty batch, seals the memtables and schedules their flush. The batch
/// advances the sequence number, which lets fjall drop older data.
fn step(engine: &Fjall) -> Result<(), EngineError> {
    let mut writer = engine.writer.lock();
    engine.shared.poison.check()?;
    engine
        .write(&mut writer, &Batch::default(), Durability::Durable)
        .map_err(|error| engine.shared.stop_after(error))?;
    engine.seal(&mut writer).map_err(|error| engine.shared.stop_after(error))
}

/// Prompts fjall to delete the old tables, and retries with backoff for a limited time.
fn let_go(engine: &Fjall) -> Result<(), EngineError> {
    let shared = &*engine.shared;
    for pause in LET_GO_AFTER {
        shared.reclaiming.wait_until(Instant::now() + pause)?;
        flush(engine)?;
        if shared.tables.iter().all(|keyspace| keyspace.tree.version_free_list_len() == 0) {
            break;
        }
    }
    Ok(())
}

/// Returns the range written so far in the newest journal, or `None` if it has no value.
pub(crate) fn beginning(dir: &Path) -> Result<Option<Fill>, EngineError> {
    let path = dir.join(FJALL);
    let Some((id, journal)) = journal::list(&path)?.pop() else {
        return Ok(None);
    };
    let scan = journal::scan(&journal, None)?;
    Ok(match scan.last {
        Some(number) if scan.end >= FILL_BYTES_MIN => {
            Some(Fill { journal: id, end: scan.end, number })
        }
        _ => None,
    })
}

/// Frees a journal prefix whose rows have been flushed to tables, by overwriting it with sparse
/// filler batches. Records the range in the mark file first, so that recovery can finish the
/// overwrite after a crash.
pub(crate) fn give_back(engine: &Fjall, fill: Fill) -> Result<(), EngineError> {
    let shared = &*engine.shared;
    // A start replays an older journal too, and only this prefix may delete its rows again. fjall
    // removes journals without syncing their directory.
    let path = shared.dir.join(FJALL);
    if journal::list(&path)?.first().is_some_and(|(oldest, _)| *oldest < fill.journal) {
        return Ok(());
    }
    sync_dir(&path)?;
    let note = |fill| shared.mark.lock().fill(fill).map_err(|error| shared.stop_after(error));
    // The journal's tail must be durable before its prefix is overwritten.
    shared
        .db
        .persist(PersistMode::SyncAll)
        .map_err(|error| shared.stop_after(shared.convert("sync the journal in", error)))?;
    note(Some(fill))?;
    // After an error, the next startup completes the overwrite.
    journal::fill(&path, fill)?;
    note(None)
}

#[cfg(test)]
mod tests {
    use engine_api::Options;

    use super::*;

    #[test]
    fn a_journal_keeps_its_prefix_while_an_older_one_is_on_disk() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Fjall::open(dir.path(), &Options::defaults(&crate::ABOUT)).unwrap();
        let (older, path) = journal::list(&dir.path().join(FJALL)).unwrap().pop().unwrap();
        let newer = path.with_file_name(format!("{}.jnl", older + 1));
        let content = vec![7; 2 * FILL_BYTES_MIN as usize];
        fs::write(&newer, &content).unwrap();
        give_back(&engine, Fill { journal: older + 1, end: FILL_BYTES_MIN, number: 1 }).unwrap();
        assert!(fs::read(&newer).unwrap() == content);
    }
}
