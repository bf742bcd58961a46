//! `quorate utl`: tools for data directories and backups. It has the commands of `etcdutl`,
//! `etcd-dump-logs` and `etcd-dump-db`, with their arguments, output and exit codes.

mod accept_rollback;
mod arguments;
mod audit;
mod backup;
mod crash;
mod defrag;
mod dump_db;
mod dump_logs;
mod error;
mod hashkv;
mod member_file;
mod migrate;
mod output;
mod progress;
mod signals;
pub mod snapshot;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Instant;

use clap::CommandFactory;
use clap::error::ErrorKind;
use engine_api::Options;
use engine_built_in::BuiltIn;
use quorate_config::slot::parse_options;
use quorate_core::cluster::membership::ETCD_VERSION;
use quorate_storage::offline::check::{Isolate, check};
use quorate_storage::offline::convert::{Converted, convert};
use quorate_storage::offline::error::OfflineError;
use quorate_storage::offline::job::Job;
use quorate_storage::offline::restore::restore;

use arguments::{Cli, ConvertArgs, EngineTask, SnapshotTask, Task, with_two_dashes};
use error::UtlError;
use output::{Format, formatted, print, tell};
use progress::TerminalProgress;
use signals::{end_by_signal, is_signalled, note_signals};
use snapshot::restore;

/// The etcd tools that the binary emulates when it is called through a link with their name, each
/// with the subcommand that it maps to.
const LINKS: [(&str, Option<&str>); 3] =
    [("etcdutl", None), ("etcd-dump-logs", Some("dump-logs")), ("etcd-dump-db", Some("dump-db"))];

/// Whether `name` is one of the etcd tools that the binary emulates.
pub fn is_link(name: &str) -> bool {
    LINKS.iter().any(|(link, _)| *link == name)
}

/// Runs the command in `args`. Exit codes are etcdutl's: 1 for a failed command or an unparsable
/// command line, 4 for an unknown output format, and 128 for invalid arguments of some commands. An
/// interrupted command terminates by re-raising the signal.
pub fn run(args: &[String]) -> ExitCode {
    run_as("quorate utl", args)
}

/// As [`run`], under the name that the binary was called by: `quorate utl`, `etcdctl`, or a name
/// of [`is_link`].
pub fn run_as(program: &str, args: &[String]) -> ExitCode {
    let command = LINKS.iter().find(|(link, _)| *link == program).and_then(|(_, command)| *command);
    let mut args: Vec<String> =
        command.map(str::to_owned).into_iter().chain(args.iter().cloned()).collect();
    if args.iter().any(|arg| arg == "dump-logs") {
        args = with_two_dashes(&args);
    }
    let shown = if command.is_some() { "quorate utl" } else { program };
    let cli = match quorate_flags::command::parse(self::command().bin_name(shown), &args) {
        Ok(cli) => cli,
        Err(error) => return explain(&error),
    };
    crash::advise_on_crash();
    match run_task(cli, shown) {
        Ok(code) => code,
        Err(UtlError::Offline(OfflineError::Interrupted)) => {
            tell(
                "Error: interrupted: nothing is left of what was made, and nothing else has changed",
            );
            end_by_signal();
            ExitCode::FAILURE
        }
        Err(error) => {
            let code = error.exit_code();
            if !matches!(error, UtlError::Output(_)) || code == 1 {
                tell(format_args!("Error: {error}"));
            }
            if error.is_damage() {
                tell(
                    "For a data directory, `quorate utl check DIR` says what is damaged and what to do",
                );
            }
            ExitCode::from(code)
        }
    }
}

/// The commands and their flags.
pub fn command() -> clap::Command {
    quorate_flags::command::with_rules(Cli::command())
}

/// The commands and their flags, with the values that completion offers.
pub fn completed_command() -> clap::Command {
    let engines: Vec<&str> = engine_built_in::all().iter().map(|engine| engine.name()).collect();
    let choices =
        [("write-out", &["fields", "json", "simple", "table"][..]), ("engine", &engines[..])];
    quorate_ctl::with_choices(command(), &choices)
}

/// Prints the help, or a usage error with a suggestion of the closest valid word.
fn explain(error: &clap::Error) -> ExitCode {
    let is_help = error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand;
    if !error.use_stderr() || is_help {
        return match print(&error.render().to_string()) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => ExitCode::from(error.exit_code()),
        };
    }
    // If this fails, the exit code still reports the error.
    let _ = error.print();
    ExitCode::FAILURE
}

fn run_task(cli: Cli, program: &str) -> Result<ExitCode, UtlError> {
    let Cli { write_out, timeout, command } = cli;
    let progress = TerminalProgress::new();
    let job = &Job { progress: &progress, interrupted: &is_signalled, lock_timeout: timeout };
    match command {
        Task::Snapshot(SnapshotTask::Status { files }) => {
            let [file] = &files[..] else {
                return Err(UtlError::Arguments(
                    "snapshot status requires exactly one argument".to_owned(),
                ));
            };
            std::fs::metadata(file).map_err(quorate_storage::FileError::at("find", file))?;
            let form = Format::named(&write_out)?;
            let status = snapshot::status::status(file, job)?;
            print(&formatted(form, &status.cells(), &status))?;
        }
        Task::Snapshot(SnapshotTask::Restore(args)) => {
            let (plan, note) = restore::plan(args, program)?;
            note_signals();
            let begun = Instant::now();
            let restored = restore(&plan, job)?;
            progress.finish();
            tell(restore::summary(&restored, begun.elapsed().as_secs_f64(), &plan));
            note.into_iter().for_each(tell);
        }
        Task::Backup(task) => return backup::run(task, &write_out, job, &progress),
        Task::Hashkv(args) => {
            let form = Format::named(&write_out)?;
            let hash = hashkv::hash_kv(&args.path, args.rev, job)?;
            print(&formatted(form, &hash.cells(), &hash))?;
        }
        Task::Defrag(args) => tell(defrag::defrag(&args.data_dir, job)?),
        Task::Migrate(args) => {
            let target = migrate::target(&args.target_version)?;
            migrate::run(&args.data_dir, target, args.force, job)?;
        }
        Task::Check(args) => {
            let json = Format::is_json(&write_out)?;
            note_signals();
            // SAFETY: neither the program nor the check has started a thread.
            let isolate: &Isolate = &|limit, work| unsafe { crash::in_child(limit, work) };
            let report = check(&args.dir, args.wal_dir.as_deref(), job, isolate)?;
            print(&match json {
                true => format!("{}\n", serde_json::json!(report)),
                false => report.text(),
            })?;
            if !report.problems.is_empty() {
                return Ok(ExitCode::FAILURE);
            }
        }
        Task::AcceptRollback(args) => {
            accept_rollback::run(&args, Format::is_json(&write_out)?, job)?
        }
        Task::Audit(args) => return audit::run(&args, Format::is_json(&write_out)?),
        Task::DumpLogs(args) => dump_logs::run(&args, Format::is_json(&write_out)?)?,
        Task::DumpDb(command) => dump_db::run(&command, job)?,
        Task::Engine(EngineTask::Convert(args)) => {
            let json = Format::is_json(&write_out)?;
            let plan = convert_plan(args)?;
            note_signals();
            let converted = convert(&plan, job)?;
            progress.finish();
            print_converted(&converted, json)?;
        }
        Task::Completion(args) => {
            let script = quorate_ctl::completion(completed_command(), program, &args.shell, &[]);
            print(&String::from_utf8_lossy(&script.expect("the argument has no other values")))?;
        }
        Task::Version => {
            let (api, _) = ETCD_VERSION.rsplit_once('.').unwrap_or_default();
            print(&format!("etcdutl version: {ETCD_VERSION}\nAPI version: {api}\n"))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Looks up an engine by name, and parses its options.
fn engine(name: &str, options: &str) -> Result<(&'static BuiltIn, Options), UtlError> {
    let engine = named_engine(name)?;
    Ok((engine, engine_options(engine, &parsed_options(options)?)?))
}

fn named_engine(name: &str) -> Result<&'static BuiltIn, UtlError> {
    engine_built_in::find(name).ok_or_else(|| {
        let names = engine_built_in::names();
        UtlError::Refused(format!("--engine: unknown engine {name:?} (supported are {names})"))
    })
}

fn parsed_options(text: &str) -> Result<BTreeMap<String, String>, UtlError> {
    parse_options(text).map_err(|what| UtlError::Refused(format!("--engine-options: {what}")))
}

fn engine_options(engine: &BuiltIn, given: &BTreeMap<String, String>) -> Result<Options, UtlError> {
    Options::new(engine.about, given)
        .map_err(|error| UtlError::Refused(format!("--engine-options: {error}")))
}

fn convert_plan(args: ConvertArgs) -> Result<quorate_storage::offline::convert::Plan, UtlError> {
    let (engine, options) = engine(&args.engine, &args.engine_options)?;
    let from_options = parse_options(&args.from_engine_options)
        .map_err(|what| UtlError::Refused(format!("--from-engine-options: {what}")))?;
    Ok(quorate_storage::offline::convert::Plan {
        from: args.from_dir,
        from_wal: args.from_wal_dir,
        from_options,
        to: args.to_dir,
        engine,
        options,
    })
}

fn print_converted(converted: &Converted, json: bool) -> Result<(), UtlError> {
    for bucket in &converted.left_out {
        tell(format_args!("warning: left out bucket {bucket:?}, which is not etcd's"));
    }
    if let Some(mended) = &converted.mended {
        tell(format_args!("warning: {mended}"));
    }
    print(&match json {
        true => format!("{}\n", serde_json::json!(converted)),
        false => format!("{converted}\n"),
    })
}

/// Parsers for tests/faults/fuzz.
#[doc(hidden)]
pub mod fuzzing {
    use std::sync::LazyLock;

    pub use crate::dump_db::row::decoded as row;
    use crate::dump_logs::message::Messages;

    /// Formats a log entry as `dump-logs` does.
    pub fn entry(data: &[u8]) -> Option<(String, serde_json::Value)> {
        static MESSAGES: LazyLock<Messages> = LazyLock::new(Messages::new);
        let shown = MESSAGES.read(".etcdserverpb.InternalRaftRequest", data)?;
        Some((shown.text(), shown.json()))
    }
}
