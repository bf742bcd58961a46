//! `snapshot`

mod digest;
mod part_file;

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use quorate_client::{Stream, methods};
use quorate_flags::command::{Word, words};
use quorate_proto::etcdserverpb as pb;

use crate::failure::{Exit, Failure};
use crate::globals::{Access, Globals, Server};
use crate::output::{self, tell};
use crate::session::Wait;
use crate::signal::interrupted;
use crate::{Utl, values};
pub use digest::DigestVerifier;
use part_file::PartFile;

#[derive(Subcommand, Debug)]
pub enum SnapshotCommand {
    /// Save the keys of a server in a file
    ///
    /// With several --endpoints, the first server that answers is asked. An older file is replaced when the new one is
    /// complete.
    ///
    ///   etcdctl snapshot save backup.db
    #[command(override_usage = "save [flags] <file>", verbatim_doc_comment)]
    Save { file: Vec<OsString> },
    /// Restore a snapshot file to a data directory (same as 'quorate utl snapshot restore')
    #[command(override_usage = "restore [flags] <file>")]
    Restore(OfflineArgs),
    /// Print the status of a snapshot file (same as 'quorate utl snapshot status')
    #[command(override_usage = "status [flags] <file>")]
    Status(OfflineArgs),
}

/// Arguments that another program reads.
#[derive(Args, Debug)]
pub struct OfflineArgs {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    args: Vec<OsString>,
}

/// Moves etcdctl's global flags in front of the [`OfflineArgs`], which would otherwise pass them to
/// `utl`, where they are unknown. `args` start with the names of the subcommands in `path`.
pub fn global_flags_first(path: &[&clap::Command], mut args: Vec<OsString>) -> Vec<OsString> {
    let names: Vec<&str> = path.iter().map(|command| command.get_name()).collect();
    if let [_, "snapshot", "restore" | "status"] = names[..] {
        let is_shared = |flag: &clap::Arg| matches!(flag.get_long(), Some("help" | "write-out"));
        let mut rest = words(path, &args.split_off(2));
        rest.sort_by_key(|word| !matches!(word, Word::Flag(flag, _) if !is_shared(flag)));
        args.extend(rest.into_iter().map(OsString::from));
    }
    args
}

/// Runs the offline command `snapshot <name>` through `utl`.
pub fn offline(name: &str, args: OfflineArgs, globals: &Globals, utl: Utl) -> ExitCode {
    let texts = match args.args.into_iter().map(OsString::into_string).collect() {
        Ok::<Vec<_>, _>(texts) => texts,
        Err(word) => return crate::failed(Failure::arguments(format!("{word:?} is not UTF-8"))),
    };
    let mut words = vec!["snapshot".to_owned(), name.to_owned()];
    words.extend(texts);
    if globals.write_out != "simple" {
        words.push(format!("--write-out={}", globals.write_out));
    }
    utl(&words)
}

type Parts = Stream<pb::SnapshotRequest, pb::SnapshotResponse>;

/// Requests a snapshot from each server in turn. Returns the first stream that delivers a chunk,
/// and that chunk.
async fn begin(
    globals: &Globals,
    access: &Access,
    servers: &[Server],
) -> Result<(Parts, pb::SnapshotResponse), Failure> {
    // Wait for an unreachable server only if it is the only one. Otherwise move on to the next.
    let patience = if servers.len() == 1 { globals.command_timeout } else { Duration::ZERO };
    let mut last = None;
    for server in servers {
        let session = access.session(std::slice::from_ref(server), Wait::Reach(patience))?;
        let first = async {
            let mut stream = session.stream(methods::SNAPSHOT).await?;
            stream.send_only(&pb::SnapshotRequest {});
            let first = stream.message().await?;
            let first = first.ok_or_else(|| incomplete("the server has sent nothing"))?;
            Ok::<_, Failure>((stream, first))
        };
        match first.await {
            Ok(begun) => return Ok(begun),
            Err(failure) => {
                if servers.len() > 1 {
                    let why = failure.hint.as_deref().unwrap_or(&failure.message);
                    tell(format_args!("no snapshot from {}: {why}", server.text));
                }
                last = Some(failure);
            }
        }
    }
    Err(last.expect("there is a server"))
}

fn incomplete(why: &str) -> Failure {
    Failure::new(Exit::Interrupted, format!("the snapshot is not complete: {why}"))
}

/// Creates the progress bar, which is drawn only on a terminal.
fn bar(size: u64) -> ProgressBar {
    let template = "{wide_bar} {decimal_bytes}/{decimal_total_bytes} {decimal_bytes_per_sec}";
    let style = ProgressStyle::with_template(template).expect("the template is a constant");
    ProgressBar::new(size).with_style(style)
}

/// Saves a snapshot, and returns the server's storage version.
async fn save(globals: &Globals, path: &Path) -> Result<String, Failure> {
    let access = globals.access()?;
    let servers = globals.endpoints()?;
    let mut file = PartFile::create(path)?;
    let (mut parts, mut part) = begin(globals, &access, &servers).await?;
    let version = std::mem::take(&mut part.version);
    let bar = bar(part.remaining_bytes + part.blob.len() as u64);
    let mut verifier = DigestVerifier::default();
    loop {
        verifier.add(&part.blob);
        file.write(&part.blob)?;
        bar.inc(part.blob.len() as u64);
        part = match parts.message().await? {
            Some(next) => next,
            None => break,
        };
    }
    bar.finish_and_clear();
    verifier.check().map_err(incomplete)?;
    file.finish()?;
    Ok(version)
}

pub async fn run(command: SnapshotCommand, globals: &Globals) -> Result<(), Failure> {
    let SnapshotCommand::Save { file } = command else {
        unreachable!("the other commands need no server");
    };
    let [file] = &file[..] else {
        return Err(Failure::arguments("snapshot save expects one argument <filename>"));
    };
    globals.printer()?;
    let limit = if globals.has_command_timeout { globals.command_timeout } else { Duration::MAX };
    let version = tokio::select! {
        saved = tokio::time::timeout(limit, save(globals, Path::new(file))) => match saved {
            Ok(saved) => saved.map_err(|failure| match failure.code {
                // Usage errors keep their exit code, to distinguish them from a failed backup.
                128 | 4 => failure,
                _ => failure.exit(Exit::Interrupted),
            })?,
            Err(_) => {
                let late = Failure::new(Exit::Interrupted, crate::failure::DEADLINE);
                return Err(late.hint("--command-timeout limits the whole snapshot"));
            }
        },
        signal = interrupted() => return Err(signal?.failure()),
    };
    print_saved(file)?;
    match &*version {
        "" => Ok(()),
        version => output::line(format_args!("Server version {version}")),
    }
}

fn print_saved(file: &OsStr) -> Result<(), Failure> {
    output::print(&[b"Snapshot saved at ", &values::bytes(file)[..], b"\n"].concat())
}
