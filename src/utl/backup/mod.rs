//! `quorate utl backup`: the commands for a continuous backup (docs/backup.md).

mod close;
mod keygen;
mod keys;
mod list;
mod restore;
mod verify;

use std::process::ExitCode;

use clap::Subcommand;
use quorate_backup::read::{Backup, BackupArgs};
use quorate_backup::time;
use quorate_core::backup::Point;
use quorate_flags::shell;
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
    /// code is 1 if a backup object is damaged, is missing, or does not belong where it is stored,
    /// and if a restore would ask which history is meant.
    Verify(verify::VerifyArgs),
    /// Restore to a data directory for a member of a new cluster, or to a snapshot file
    ///
    /// Run this command for one member, and it prints the commands for the other members. The
    /// revision is raised above any that clients may have seen, so that watchers resynchronise.
    Restore(restore::RestoreArgs),
    /// Close a history, so that a restore no longer asks whether it is meant
    ///
    /// Nothing is deleted, and --history still reads it. Stop its cluster first, or give that
    /// another --backup-to: a running cluster begins a new history.
    Close(close::CloseArgs),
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
        BackupTask::Close(args) => close::run(&args, json, job)?,
        BackupTask::Show(args) => keys::show(&args, json, job, progress)?,
        BackupTask::Diff(args) => keys::diff(&args, json, job, progress)?,
        BackupTask::Keygen(args) => keygen::run(&args, json)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Opens the backup for a command that a question can repeat.
fn open(args: &BackupArgs, job: &Job<'_>) -> Result<Backup, UtlError> {
    let mut backup = args.open(job)?;
    let words = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
    backup.command = Some(shell::line(&Vec::from_iter(words)));
    Ok(backup)
}

fn point_json(Point { index, revision, time }: Point) -> Value {
    json!({ "index": index, "revision": revision, "time": time::rfc3339(time) })
}
