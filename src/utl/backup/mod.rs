//! `quorate utl backup`: the commands for a continuous backup (docs/backup.md).

mod keygen;
mod keys;
mod list;
mod restore;
mod verify;

use std::process::ExitCode;

use clap::Subcommand;
use quorate_backup::read::BackupArgs;
use quorate_backup::time;
use quorate_core::backup::Point;
use quorate_storage::offline::job::Job;
use serde_json::{Value, json};

use crate::error::UtlError;
use crate::output::Format;
use crate::progress::TerminalProgress;
use crate::signals::note_signals;

// A process has only one value of this type, so its size does not matter.
#[allow(clippy::large_enum_variant)]
#[derive(Subcommand, Debug)]
pub enum BackupTask {
    /// List the points in time that can be restored, and the gaps between them
    List(BackupArgs),
    /// Replay the backup, and compare it with the digests that the cluster has recorded
    ///
    /// Verifies all histories, unless --history, --revision, --at or --index is given. The exit
    /// code is 1 if a backup object is damaged, is missing, or does not belong where it is stored.
    Verify(verify::VerifyArgs),
    /// Restore to a data directory for a member of a new cluster, or to a snapshot file
    ///
    /// Run this command for one member, and it prints the commands for the other members. The
    /// revision is raised above any that clients may have seen, so that watchers resynchronise.
    Restore(restore::RestoreArgs),
    /// Print keys as they were at a revision or time
    Show(keys::ShowArgs),
    /// Print the keys that differ between two revisions or times
    Diff(keys::DiffArgs),
    /// Generate a key pair for --backup-public-key, and print the public key
    Keygen(keygen::KeygenArgs),
}

pub fn run(
    task: BackupTask,
    write_out: &str,
    job: &Job<'_>,
    progress: &TerminalProgress,
) -> Result<ExitCode, UtlError> {
    // `list` prints a table by default, so it also accepts `-w table`.
    let is_table = write_out == "table" && matches!(task, BackupTask::List(_));
    let json = !is_table && Format::is_json(write_out)?;
    note_signals();
    match task {
        BackupTask::List(args) => list::run(&args, json, job)?,
        BackupTask::Verify(args) => return verify::run(&args, json, job, progress),
        BackupTask::Restore(args) => restore::run(&args, json, job, progress)?,
        BackupTask::Show(args) => keys::show(&args, json, job, progress)?,
        BackupTask::Diff(args) => keys::diff(&args, json, job, progress)?,
        BackupTask::Keygen(args) => keygen::run(&args, json)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn point_json(Point { index, revision, time }: Point) -> Value {
    json!({ "index": index, "revision": revision, "time": time::rfc3339(time) })
}
