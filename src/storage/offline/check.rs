//! Reads all of a data directory, and says what is damaged and what to do.

use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_proto::{raftpb, walpb};
use serde::Serialize;

use crate::FileError;
use crate::disk::OsDisk;
use crate::snap_dir::SnapDir;
use crate::snap_fallback::{self, Fallback, lost_snapshot_remedy};
use crate::wal::{self, WalError, newest};
use quorate_core::membership::REPLACE_MEMBER;
use quorate_core::mvcc::Store;
use quorate_core::snap::{SnapName, decode};

use super::backend::{Backend, engine_of};
use super::directory::consistency::{Consistency, DataDir, check_consistency};
use crate::offline::error::OfflineError;
use crate::offline::job::Job;

/// Damage, and the way out.
#[derive(Clone, PartialEq, Eq, Serialize, Debug)]
pub struct Problem {
    pub what: String,
    pub remedy: String,
}

/// The result of a check.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Debug)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    pub dir: PathBuf,
    /// The parts that are in order, with a line each.
    pub found: Vec<String>,
    /// The faults that the next start corrects by itself.
    pub notes: Vec<String>,
    pub problems: Vec<Problem>,
}

impl Report {
    fn problem(&mut self, what: impl ToString, remedy: impl ToString) {
        self.problems.push(Problem { what: what.to_string(), remedy: remedy.to_string() });
    }

    /// The report for people.
    pub fn text(&self) -> String {
        let mut text = String::new();
        let mut line = |line: &str| writeln!(text, "{line}").expect("a String grows");
        self.found.iter().for_each(|found| line(found));
        self.notes.iter().for_each(|note| line(&format!("note: {note}")));
        for Problem { what, remedy } in &self.problems {
            line(&format!("damaged: {what}"));
            line(&format!("  what to do: {remedy}"));
        }
        if self.problems.is_empty() {
            line(&format!("{} is in order", self.dir.display()));
        }
        text
    }
}

/// Checks the data directory `dir`, whose log is in `wal` or in its usual place. Waits for a member that uses the
/// directory.
///
/// # Errors
/// `File` and `Refused` if `dir` is not a data directory, `Lock` if it is in use. Damage is no error.
pub fn check(dir: &Path, wal: Option<&Path>, job: &Job<'_>) -> Result<Report, OfflineError> {
    let member = dir.join("member");
    let wal = wal.map_or_else(|| member.join("wal"), Path::to_path_buf);
    let engine = engine_of(dir)?.name();
    let mut report = Report { dir: dir.to_path_buf(), ..Report::default() };

    let start = check_log(&wal, dir, &mut report);
    let log_is_whole = start.is_some();
    check_snapshots(&member.join("snap"), &mut report)?;
    let backend = match Backend::open(dir, job) {
        Ok(backend) => backend,
        Err(error @ (OfflineError::Engine { .. } | OfflineError::Database { .. })) => {
            report.problem(error, lost_engine(log_is_whole));
            return Ok(report);
        }
        Err(error) => return Err(error),
    };
    match check_engine(&backend, engine) {
        Ok(found) => report.found.push(found),
        Err(error) => {
            report.problem(error, lost_engine(log_is_whole));
            return Ok(report);
        }
    }
    let Some(start) = start else { return Ok(report) };
    let snap = member.join("snap");
    let place = DataDir { dir, wal: &wal, engine };
    let view = backend.view()?;
    match check_consistency(&place, &*view, &|record, _| Ok(snapshot_of(&snap, record))) {
        Ok(Consistency { applied, waiting, mended, .. }) => {
            let mut line = format!("agreement: the engine has applied entry {applied}");
            if waiting > 0 {
                write!(line, "; {waiting} more wait in the log").expect("a String grows");
            }
            report.found.push(line);
            check_newest_snapshot(&snap, &wal, &start, applied, &mut report)?;
            if let Some((before, after)) = mended {
                report.notes.push(format!(
                    "the engine has {before}; snapshot and log make {after}, which the next start stores"
                ));
            }
        }
        Err(error) => report.problem(error, REPLACE_MEMBER),
    }
    Ok(report)
}

fn lost_engine(log_is_whole: bool) -> String {
    let log =
        if log_is_whole { " The log is whole: keep the directory for an examination." } else { "" };
    format!("{REPLACE_MEMBER}.{log}")
}

/// Whether the newest snapshot file in `snap` and the log behind it are sound. A start reads no more.
fn starts_from_snapshot(wal: &Path, snap: &Path) -> bool {
    let near = snapshot_names(snap).ok().and_then(|names| Some(names.last()?.index));
    wal::read_near(&OsDisk, wal, near.unwrap_or(0), newest)
        .is_ok_and(|log| !snapshot_of(snap, &log.start).data.is_empty())
}

/// Reads the whole log; answers its newest snapshot record if all of it is sound.
fn check_log(wal: &Path, dir: &Path, report: &mut Report) -> Option<walpb::Snapshot> {
    match wal::read(&OsDisk, wal, newest) {
        Ok(log) => {
            let begin = log.start.index();
            report.found.push(format!(
                "log: {} entries behind index {begin}, the last is {} (term {}, committed {})",
                log.entries.len(),
                log.last_index,
                log.hard_state.term,
                log.hard_state.commit
            ));
            if let Some(torn) = log.torn {
                report.notes.push(format!(
                    "the last record of {} is cut short at byte {}, as a crash leaves it; nothing shows that more was \
                     synced, so the next start cuts the rest off and keeps a copy",
                    torn.segment.display(),
                    torn.at
                ));
            }
            Some(log.start)
        }
        Err(error @ WalError::Corrupt { .. })
            if starts_from_snapshot(wal, &dir.join("member").join("snap")) =>
        {
            report.problem(
                error,
                "no data is lost, because the newest snapshot does not need this file. Move it and all older files of the log \
                 out of their directory, and check again",
            );
            None
        }
        Err(error) => {
            report.problem(
                error,
                format!(
                    "{}. Without a backup, `quorate utl snapshot restore {} --data-dir NEW` makes a new cluster from what \
                     the engine holds",
                    REPLACE_MEMBER,
                    dir.display()
                ),
            );
            None
        }
    }
}

/// The snapshot files in a directory, in the order of their names.
pub fn snapshot_names(dir: &Path) -> Result<Vec<SnapName>, OfflineError> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(FileError::at("list", dir))? {
        let entry = entry.map_err(FileError::at("list", dir))?;
        names.extend(entry.file_name().to_str().and_then(SnapName::parse));
    }
    names.sort_unstable();
    Ok(names)
}

fn check_snapshots(snap: &Path, report: &mut Report) -> Result<(), OfflineError> {
    let names = if snap.is_dir() { snapshot_names(snap)? } else { Vec::new() };
    let mut newest = None;
    for name in &names {
        let path = snap.join(name.to_string());
        let bytes = fs::read(&path).map_err(FileError::at("read", &path))?;
        match decode(bytes.into()) {
            Ok(_) => newest = Some(name.index),
            Err(damage) => report.notes.push(format!("{} is damaged ({damage})", path.display())),
        }
    }
    let newest = newest.map_or(String::new(), |index| format!(", the newest at index {index}"));
    report.found.push(format!("snapshots: {}{newest}", names.len()));
    Ok(())
}

/// A start needs only the snapshot file of the newest `record`, or its fallback.
fn check_newest_snapshot(
    snap: &Path,
    wal: &Path,
    record: &walpb::Snapshot,
    applied: u64,
    report: &mut Report,
) -> Result<(), OfflineError> {
    let snapshots = SnapDir::at(Arc::new(OsDisk), snap);
    if record.index() == 0 || snapshots.load(record)?.is_some() {
        return Ok(());
    }
    let lost =
        format!("snapshot file {} is missing or damaged", snapshots.path_of(record).display());
    match snap_fallback::find(&OsDisk, &snapshots, wal, record, applied)? {
        Some(Fallback::Copy(_)) => {
            report.notes.push(format!("{lost}; the next start restores it from its copy"))
        }
        Some(Fallback::Older(older, _)) => {
            let index = older.index();
            report
                .notes
                .push(format!("{lost}; the next start reads the log from index {index} instead"));
        }
        None => report.problem(lost, lost_snapshot_remedy()),
    }
    Ok(())
}

/// The snapshot in the file of the record. Without the file, the snapshot has only the fields of the record.
fn snapshot_of(dir: &Path, record: &walpb::Snapshot) -> raftpb::Snapshot {
    let read = SnapDir::at(Arc::new(OsDisk), dir).load(record).ok().flatten();
    read.unwrap_or_else(|| raftpb::Snapshot {
        data: Default::default(),
        metadata: Some(raftpb::SnapshotMetadata {
            conf_state: record.conf_state.clone(),
            index: record.index(),
            term: record.term(),
        }),
    })
}

/// Reads all rows.
fn check_engine(backend: &Backend, engine: &str) -> Result<String, OfflineError> {
    if let Backend::File(database) = backend {
        database.reader.check(&mut |_, _, _| {}).map_err(|error| database.damaged(error))?;
    }
    let view = backend.view()?;
    let restored = Store::restore(&*view).map_err(|error| backend.unreadable(error.into()))?;
    let now = restored.store.now();
    let hash = now.hash_kv(&*view, 0).map_err(|error| backend.unreadable(error))?;
    Ok(format!(
        "engine {engine}: {} keys at revision {}, HashKV {}",
        now.live_keys(),
        hash.revision,
        hash.hash
    ))
}

#[cfg(test)]
mod tests {
    use crate::disk::SharedDisk;
    use crate::wal::{WalLog, WalOptions};

    use super::*;

    #[test]
    fn damage_before_a_sound_snapshot_needs_no_backup() {
        let dir = tempfile::tempdir().unwrap();
        let (wal, snap) = (dir.path().join("member/wal"), dir.path().join("member/snap"));
        let disk: SharedDisk = Arc::new(OsDisk);
        let snapshots = SnapDir::open(disk.clone(), &snap).unwrap();
        let small = WalOptions { segment_bytes: 4096, prepare_ahead: false, ..Default::default() };
        let mut log = WalLog::create_with(disk, &wal, &walpb::Metadata::default(), small).unwrap();
        for index in 1..=30 {
            let entry = raftpb::Entry { term: 1, index, data: vec![1; 500].into(), r#type: 0 };
            let state = raftpb::HardState { term: 1, vote: 0, commit: index };
            log.append(&[entry], Some(&state)).unwrap();
        }
        let conf_state = Some(raftpb::ConfState::default());
        let record = walpb::Snapshot { index: Some(30), term: Some(1), conf_state };
        let snapshot = raftpb::Snapshot { data: "{}".into(), ..snapshot_of(&snap, &record) };
        let file = snapshots.save(&snapshot).unwrap().path;
        log.save_snapshot(&record).unwrap();
        log.close().unwrap();
        let oldest = wal.join("0000000000000000-0000000000000000.wal");
        let mut bytes = fs::read(&oldest).unwrap();
        bytes[300] ^= 1;
        fs::write(&oldest, bytes).unwrap();

        let remedy = || {
            let mut report = Report::default();
            check_log(&wal, dir.path(), &mut report);
            report.problems.pop().map(|problem| problem.remedy)
        };
        assert!(remedy().unwrap().starts_with("no data is lost"));
        let sound = fs::read(&file).unwrap();
        fs::write(&file, "damaged").unwrap();
        assert!(remedy().unwrap().starts_with("remove this member"));
        fs::write(&file, sound).unwrap();
        fs::remove_file(oldest).unwrap();
        assert_eq!(remedy(), None);
    }
}
