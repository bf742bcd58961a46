//! Reads an entire data directory, and reports what is damaged and how to fix it.

mod engine;

use std::fmt::Write;
use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use engine_api::{EngineError, View};
use quorate_core::cluster::membership::REPLACE_MEMBER;
use quorate_core::repair::DamageKind;
use quorate_core::snap::SnapName;
use quorate_core::wal::{SegmentName, first_segment};
use quorate_proto::{raftpb, walpb};
use serde::{Deserialize, Serialize};

use self::engine::EngineFiles;
use super::backend::engine_of;
use super::directory::consistency::{Consistency, DataDir, check_consistency, has_received_engine};
use super::directory::source::lock_shared;
use crate::FileError;
use crate::disk::{Disk, OsDisk};
use crate::offline::error::OfflineError;
use crate::offline::job::Job;
use crate::repair::Marks;
use crate::snap_dir::SnapDir;
use crate::snap_fallback::{self, Fallback, lost_snapshot_remedy};
use crate::wal::{self, newest};

const SELF_REPAIR: &str =
    "a member with sound peers repairs itself at its next start, unless --auto-repair=false";

/// A description of some damage, and its remedy.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Problem {
    pub what: String,
    pub remedy: String,
}

/// The result of a check.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, Debug)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    pub dir: PathBuf,
    /// One line for each part that is intact.
    pub found: Vec<String>,
    /// The faults that the next start corrects by itself.
    pub notes: Vec<String>,
    pub problems: Vec<Problem>,
}

impl Report {
    fn problem(&mut self, what: impl ToString, remedy: impl ToString) {
        self.problems.push(Problem { what: what.to_string(), remedy: remedy.to_string() });
    }

    /// Reports an engine error as damage. If this process or machine is the cause (permissions,
    /// resources), returns the error instead.
    fn problem_unless_local(
        &mut self,
        error: OfflineError,
        dir: &Path,
    ) -> Result<(), OfflineError> {
        use libc::{EACCES, EDQUOT, EMFILE, ENOMEM, ENOSPC, EPERM, EROFS};
        let code = match &error {
            OfflineError::Interrupted => return Err(error),
            OfflineError::File(error) => error.source.raw_os_error(),
            OfflineError::Engine { source: EngineError::Io { source, .. }, .. }
            | OfflineError::Rows { source: EngineError::Io { source, .. }, .. } => {
                source.raw_os_error()
            }
            _ => None,
        };
        if matches!(code, Some(EACCES | EDQUOT | EMFILE | ENOMEM | ENOSPC | EPERM | EROFS)) {
            return Err(error);
        }
        self.problem(error, engine_remedy(dir));
        Ok(())
    }

    /// Formats the report as human-readable text.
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

/// Describes how an isolated task ended without returning a result.
#[derive(Debug)]
pub struct Crash(pub String);

/// Runs a task in isolation and with a timeout, because a corrupt engine may crash or hang.
pub type Isolate =
    dyn Fn(Duration, &dyn Fn() -> String) -> Result<Result<String, Crash>, OfflineError>;

/// Checks the data directory `dir`, whose WAL is in `wal` or at the default location. If a member
/// is using the directory, waits for the lock.
///
/// # Errors
/// `File` or `Refused` if `dir` is not a data directory, and `Lock` if it is in use. Damage goes
/// into the report and is not an error.
pub fn check(
    dir: &Path,
    wal: Option<&Path>,
    job: &Job<'_>,
    isolate: &Isolate,
) -> Result<Report, OfflineError> {
    let member = dir.join("member");
    fs::metadata(&member).map_err(FileError::at("find", &member))?;
    let wal = wal.map_or_else(|| member.join("wal"), Path::to_path_buf);
    let _locks = lock_shared(dir, &wal, job)?;
    let mut report = Report { dir: dir.to_path_buf(), ..Report::default() };

    let marks = Marks::new(Arc::new(OsDisk), dir);
    if let Some(finding) = marks.read()? {
        let mark = marks.path(finding.kind);
        report.problem(format_args!("{} says: {finding}", mark.display()), repair_remedy());
    }
    let start = check_log(&wal, dir, &mut report)?;
    check_snapshots(&member.join("snap"), &mut report)?;
    job.check()?;
    if !engine_built_in::present(dir).map_err(FileError::at("examine", dir))?.is_empty() {
        check_engine(dir, &wal, start.as_ref(), job, isolate, &mut report)?;
    } else if let Some(start) = start {
        let missing = "there are no files of an engine";
        if start.index() == 0
            || has_received_engine(dir, start.index())
            || snapshots_of(dir).received_db(start.index())?.is_some()
        {
            report.notes.push(format!("{missing}; the next start fills one from snapshot and WAL"));
            check_start(dir, &wal, &start, 0, &mut report);
        } else {
            report.problem(missing, repair_remedy());
        }
    }
    Ok(report)
}

fn repair_remedy() -> String {
    format!("{SELF_REPAIR}. Otherwise {REPLACE_MEMBER}")
}

fn engine_remedy(dir: &Path) -> String {
    let mark = Marks::new(Arc::new(OsDisk), dir).path(DamageKind::Engine);
    format!(
        "run `touch {}`, because a start does not read all rows. Then {}",
        quorate_flags::shell::path(&mark),
        repair_remedy()
    )
}

fn snapshots_of(dir: &Path) -> SnapDir {
    SnapDir::at(Arc::new(OsDisk), &dir.join("member").join("snap"))
}

fn unpaced(_: u64) -> ControlFlow<()> {
    ControlFlow::Continue(())
}

/// Reads all rows. If the WAL is intact, `start` is its newest snapshot record, and the rows are
/// also checked against the WAL.
fn check_engine(
    dir: &Path,
    wal: &Path,
    start: Option<&walpb::Snapshot>,
    job: &Job<'_>,
    isolate: &Isolate,
    report: &mut Report,
) -> Result<(), OfflineError> {
    let engine = engine_of(dir)?;
    let files = match EngineFiles::prepare(engine, dir, job, report) {
        Ok(files) => files,
        Err(error) => return report.problem_unless_local(error, dir),
    };
    // The timeout is far longer than the slowest disk needs.
    let limit = Duration::from_secs(120 + (files.bytes >> 20));
    let answer = isolate(limit, &|| {
        let mut part = Report::default();
        let read = files.read(job, &mut part, |view, part| {
            if let Some(start) = start {
                check_agreement(&DataDir { dir, wal, engine: engine.name() }, view, start, part);
            }
        });
        let read = read.or_else(|error| part.problem_unless_local(error, dir));
        serde_json::json!(read.map(|()| part).map_err(|error| error.to_string())).to_string()
    })?;
    let parse =
        |text: String| serde_json::from_str(&text).map_err(|error| Crash(error.to_string()));
    match answer.and_then(parse) {
        Ok(Ok(Report { found, notes, problems, .. })) => {
            report.found.extend(found);
            report.notes.extend(notes);
            for Problem { what, remedy } in problems {
                report.problem(files.with_own_paths(&what), remedy);
            }
        }
        Ok(Err(error)) => return Err(OfflineError::Refused(error)),
        Err(Crash(how)) => report.problem(files.crashed(&how), engine_remedy(dir)),
    }
    Ok(())
}

fn check_agreement(
    place: &DataDir<'_>,
    view: &dyn View,
    start: &walpb::Snapshot,
    report: &mut Report,
) {
    let snap = place.dir.join("member").join("snap");
    match check_consistency(place, view, &|record, _| Ok(snapshot_of(&snap, record))) {
        Ok(Consistency { applied, waiting, mended, .. }) => {
            let mut line = format!("agreement: the engine has applied entry {applied}");
            if waiting > 0 {
                write!(line, "; {waiting} more wait in the WAL").expect("a String grows");
            }
            report.found.push(line);
            check_start(place.dir, place.wal, start, applied, report);
            if let Some((before, after)) = mended {
                report.notes.push(format!(
                    "the engine has {before}; snapshot and WAL give {after}, which the next start stores"
                ));
            }
        }
        Err(error @ OfflineError::Members { .. }) => report.problem(error, REPLACE_MEMBER),
        Err(error) => report.problem(error, repair_remedy()),
    }
}

/// Checks the files of the snapshot `start`, skipping any that an engine at index `applied` does
/// not need.
fn check_start(dir: &Path, wal: &Path, start: &walpb::Snapshot, applied: u64, report: &mut Report) {
    let snapshots = snapshots_of(dir);
    if let Err(error) = check_newest_snapshot(&snapshots, wal, start, applied, report) {
        report.problem(error, repair_remedy());
    }
    if start.index() > applied && has_received_engine(dir, start.index()) {
        let note =
            "a received engine was not checked; the next start puts it in the old one's place";
        report.notes.push(note.to_owned());
    } else if start.index() > applied {
        let cause = snapshots.scrub_db(start.index(), &mut unpaced);
        if let Some(cause) = cause.unwrap_or_else(|error| Some(error.to_string())) {
            report.problem(cause, repair_remedy());
        }
    }
}

/// Returns the sequence number of the first segment that a start reads. `None` unless the newest
/// snapshot file in `snap` and the WAL after it are intact.
fn first_needed(wal: &Path, snap: &Path) -> Option<u64> {
    let near = snapshot_names(snap).ok()?.last()?.index;
    let start = wal::read_near(&OsDisk, wal, near, newest).ok()?.start;
    let names = OsDisk.list(wal).ok().filter(|_| !snapshot_of(snap, &start).data.is_empty())?;
    let names: Vec<_> = names.iter().filter_map(|name| SegmentName::parse(name)).collect();
    Some(names[first_segment(&names, start.index()).ok()?].seq)
}

/// Reads the entire WAL. Returns its newest snapshot record if the WAL is intact.
fn check_log(
    wal: &Path,
    dir: &Path,
    report: &mut Report,
) -> Result<Option<walpb::Snapshot>, OfflineError> {
    let lost = format!(
        "{}. Without a backup, `quorate utl snapshot restore {} --data-dir NEW --accept-wal-loss` makes a new \
         cluster from the engine and the WAL up to the damage",
        repair_remedy(),
        quorate_flags::shell::path(dir)
    );
    let damaged = wal::scrub(&OsDisk, wal, None, &mut unpaced)?;
    if !damaged.is_empty() {
        let unneeded = "no data is lost, because the newest snapshot does not need this file. The member's next scrub \
                        moves it aside. Or move it and all older WAL files out of their directory, and check again";
        let first = first_needed(wal, &dir.join("member").join("snap")).unwrap_or(0);
        for file in damaged.iter().rev() {
            report.problem(&file.cause, if file.number < first { unneeded } else { &lost });
        }
        return Ok(None);
    }
    Ok(match wal::read(&OsDisk, wal, newest) {
        Ok(log) => {
            let begin = log.start.index();
            report.found.push(format!(
                "WAL: {} entries behind index {begin}, the last is {} (term {}, committed {})",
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
        Err(error) => {
            report.problem(error, lost);
            None
        }
    })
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
    let damaged = SnapDir::at(Arc::new(OsDisk), snap).scrub(None, &mut unpaced)?;
    let is_sound = |index: &u64| damaged.iter().all(|file| file.number != *index);
    let newest = names.iter().map(|name| name.index).rfind(is_sound);
    report.notes.extend(damaged.into_iter().map(|file| file.cause));
    let newest = newest.map_or(String::new(), |index| format!(", the newest at index {index}"));
    report.found.push(format!("snapshots: {}{newest}", names.len()));
    Ok(())
}

/// Checks the snapshot file of the newest `record`, or else its fallback. A start needs no other
/// snapshot file.
fn check_newest_snapshot(
    snapshots: &SnapDir,
    wal: &Path,
    record: &walpb::Snapshot,
    applied: u64,
    report: &mut Report,
) -> Result<(), OfflineError> {
    if record.index() == 0 || snapshots.load(record)?.is_some() {
        return Ok(());
    }
    let lost =
        format!("snapshot file {} is missing or damaged", snapshots.path_of(record).display());
    match snap_fallback::find(&OsDisk, snapshots, wal, record, applied)? {
        Some(Fallback::Copy(_)) => {
            report.notes.push(format!("{lost}; the next start restores it from its copy"))
        }
        Some(Fallback::Older(older, _)) => {
            let index = older.index();
            report
                .notes
                .push(format!("{lost}; the next start replays the WAL from index {index} instead"));
        }
        None => report.problem(lost, format_args!("{SELF_REPAIR}. {}", lost_snapshot_remedy())),
    }
    Ok(())
}

/// Loads the snapshot for `record`. If its file cannot be loaded, returns a snapshot with only the
/// record's fields.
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

#[cfg(test)]
mod tests {
    use crate::disk::SharedDisk;
    use crate::wal::{Wal, WalOptions};

    use super::*;

    #[test]
    fn damage_before_a_sound_snapshot_needs_no_backup() {
        let dir = tempfile::tempdir().unwrap();
        let (wal, snap) = (dir.path().join("member/wal"), dir.path().join("member/snap"));
        let disk: SharedDisk = Arc::new(OsDisk);
        let snapshots = SnapDir::open(disk.clone(), &snap).unwrap();
        let small = WalOptions { segment_bytes: 4096, prepare_ahead: false, ..Default::default() };
        let mut log = Wal::create_with(disk, &wal, &walpb::Metadata::default(), small).unwrap();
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
            check_log(&wal, dir.path(), &mut report).unwrap();
            report.problems.pop().map(|problem| problem.remedy)
        };
        assert!(remedy().unwrap().starts_with("no data is lost"));
        let sound = fs::read(&file).unwrap();
        fs::write(&file, "damaged").unwrap();
        assert!(remedy().unwrap().starts_with(SELF_REPAIR));
        fs::write(&file, sound).unwrap();
        fs::remove_file(oldest).unwrap();
        assert_eq!(remedy(), None);
    }
}
