//! `quorate ctl`: the commands of etcdctl, with its arguments, output and exit codes. They work on
//! any server of etcd's v3 API.
//!
//! A command reads its arguments (`parser`), calls the servers (`session`) and prints the reply
//! (`output`). The output depends only on the reply and the flags.

#![deny(unsafe_code)]

mod auth;
mod backup;
mod check;
mod child;
mod cli;
mod cluster;
mod completion;
mod concurrency;
mod doctor;
mod endpoint;
mod failure;
mod globals;
mod help;
mod inspect;
mod kv;
mod lease;
mod limit;
mod maintenance;
mod member;
mod mirror;
mod output;
mod parser;
mod password;
pub mod program;
mod session;
mod signal;
mod snapshot;
mod survey;
mod top;
mod v2;
mod values;
mod watch;
mod web_console;

use std::ffi::{OsStr, OsString};
use std::io::Write as _;
use std::pin::Pin;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{ArgMatches, CommandFactory, FromArgMatches};
use quorate_flags::command::{prepare, route};

use cli::{Cli, Command};
use failure::{Exit, Failure};
use globals::Globals;
use output::tell;

pub use completion::{completed_command, script as completion, with_choices};
pub use output::{listed, write_text};
pub use web_console::command as console_command;

/// The etcdctl version whose output we reproduce.
const ETCD_VERSION: &str = "3.7.5";

/// The entry point of `quorate utl`, which runs the offline commands `snapshot status FILE` and
/// `snapshot restore FILE`.
pub type Utl = fn(&[String]) -> ExitCode;

/// Runs the command in `args`, which exclude the program name. `program` is the name shown in the
/// help.
pub fn run(program: &str, args: Vec<OsString>, utl: Utl) -> ExitCode {
    let done = match std::env::var("ETCDCTL_API").as_deref() {
        Ok("2") => Ok(v2::run(&args)),
        _ => start(program, &args, utl),
    };
    done.unwrap_or_else(failed)
}

/// Runs `quorate console` with these flags.
pub fn run_console(args: &[OsString]) -> ExitCode {
    web_console::run(args)
}

fn failed(failure: Failure) -> ExitCode {
    report(&failure);
    ExitCode::from(failure.code)
}

/// Returns the clap definition of the v3 commands and their flags.
pub fn command() -> clap::Command {
    parser::with_rules(Cli::command())
}

fn report(failure: &Failure) {
    if !failure.message.is_empty() {
        let style = console::Style::new().for_stderr().red().bold();
        let _unheard = write!(std::io::stderr(), "{} ", style.apply_to("Error:"));
        tell(failure);
    }
    if let Some(hint) = &failure.hint {
        tell(hint);
    }
}

fn start(program: &str, args: &[OsString], utl: Utl) -> Result<ExitCode, Failure> {
    let root = command();
    let (path, args) = prepare(&root, args);
    let args = snapshot::global_flags_first(&path, args);
    let explain = || -> Result<ExitCode, Failure> {
        output::print(help::help(program, &path).as_bytes())?;
        Ok(ExitCode::SUCCESS)
    };
    let words = std::iter::once(OsString::from(program)).chain(args.iter().cloned());
    let matches = match root.clone().try_get_matches_from(words) {
        Ok(matches) => matches,
        Err(error) => {
            let names = path[1..].iter().map(|command| command.get_name());
            let name = std::iter::once(program).chain(names).collect::<Vec<_>>().join(" ");
            return match error.kind() {
                ErrorKind::MissingSubcommand
                | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => explain(),
                _ => Err(parser::explain(&error, &name)),
            };
        }
    };
    let cli = Cli::from_arg_matches(&matches)
        .map_err(|error| Failure::new(Exit::Error, error.to_string()))?;
    let Cli { mut globals, command } = cli;
    globals.note_sources(&matches);
    let Some(command) = command.filter(|_| !globals.help) else { return explain() };
    parser::check_surplus(&matches)?;
    parser::check_variables(&root, &matches)?;
    warn_of_variables(&root);
    if globals.debug {
        tell_settings(&root, &matches);
    }
    match command {
        Command::Help { mut command } => {
            command.retain(|word| !word.is_empty());
            let (topic, _) = route(&root, &command);
            output::print(help::help(program, &topic).as_bytes())?;
            if topic.len() <= command.len() {
                let words = command.join(OsStr::new(" "));
                return Err(Failure::new(Exit::Error, format!("there is no command {words:?}")));
            }
        }
        Command::Options => output::print(help::options(&root).as_bytes())?,
        Command::Version => {
            let (api, _) = ETCD_VERSION.rsplit_once('.').unwrap_or_default();
            output::line(format_args!("etcdctl version: {ETCD_VERSION}\nAPI version: {api}"))?;
        }
        Command::Completion(args) => completion::run(program, &args)?,
        Command::Snapshot(snapshot::SnapshotCommand::Status(args)) => {
            return Ok(snapshot::offline("status", args, &globals, utl));
        }
        Command::Snapshot(snapshot::SnapshotCommand::Restore(args)) => {
            return Ok(snapshot::offline("restore", args, &globals, utl));
        }
        Command::Watch(watch) => return online(Command::Watch(watch.with_words(&args)), &globals),
        command => return online(command, &globals),
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the effective settings as environment variables, with credentials masked.
fn tell_settings(root: &clap::Command, matches: &ArgMatches) {
    const SECRETS: [&str; 3] = ["auth-jwt-token", "password", "user"];
    for flag in root.get_opts().filter(|flag| !flag.is_hide_set()) {
        let name = flag.get_long().unwrap_or_default();
        let values = matches.get_raw(flag.get_id().as_str()).into_iter().flatten();
        let values: Vec<_> = values.map(|value| value.to_string_lossy()).collect();
        let value = match values.join(",") {
            value if value.is_empty() || !SECRETS.contains(&name) => value,
            _ => "(hidden)".to_owned(),
        };
        tell(format_args!("{}={value}", globals::variable(name)));
    }
}

fn warn_of_variables(root: &clap::Command) {
    for flag in root.get_opts() {
        let Some((name, value)) = parser::setting(flag) else { continue };
        if !parser::can_have(flag, &value.to_string_lossy()) {
            let effect = if flag.is_require_equals_set() { "is off" } else { "keeps its default" };
            let flag = flag.get_long().unwrap_or_default();
            tell(format_args!("{name} cannot be {value:?}: --{flag} {effect}"));
        }
    }
    let flags: Vec<String> =
        root.get_opts().filter_map(|arg| arg.get_long().map(str::to_owned)).collect();
    for name in globals::unknown_variables(std::env::vars_os().map(|(name, _)| name), &flags) {
        tell(format_args!("unrecognized environment variable {name}: no flag has this name"));
    }
}

/// Runs a command that talks to servers.
fn online(command: Command, globals: &Globals) -> Result<ExitCode, Failure> {
    block_on(Box::pin(async {
        let globals = &globals.clone().discovered().await?;
        let asks_each = match &command {
            Command::Endpoint(args) => !args.cluster,
            Command::Top(args) => !args.cluster,
            Command::Defrag(args) => !args.cluster,
            _ => false,
        };
        match command {
            Command::Get(args) => kv::get::run(args, globals).await,
            Command::Put(args) => kv::put::run(args, globals).await,
            Command::Del(args) => kv::del::run(args, globals).await,
            Command::Txn(args) => kv::txn::run(args, globals).await,
            Command::Compaction(args) => kv::compaction::run(args, globals).await,
            Command::Watch(args) => watch::run(args, globals).await,
            Command::Lease(command) => lease::run(command, globals).await,
            Command::Limit(command) => limit::run(command, globals).await,
            Command::Member(command) => member::run(command, globals).await,
            Command::Endpoint(args) => endpoint::run(args, globals).await,
            Command::Alarm(command) => cluster::alarm(command, globals).await,
            Command::Defrag(args) => cluster::defrag(args, globals).await,
            Command::Doctor(args) => doctor::run(args, globals).await,
            Command::OkToStop(args) => maintenance::ok_to_stop::run(args, globals).await,
            Command::Downgrade(command) => cluster::downgrade(command, globals).await,
            Command::MoveLeader(args) => cluster::move_leader(args, globals).await,
            Command::Snapshot(command) => snapshot::run(command, globals).await,
            Command::Top(args) => top::run(args, globals).await,
            Command::Ls(args) => inspect::ls::run(args, globals).await,
            Command::Du(args) => inspect::du::run(args, globals).await,
            Command::History(args) => inspect::history::run(args, globals).await,
            Command::Diff(args) => inspect::diff::run(args, globals).await,
            Command::Revert(args) => inspect::revert::run(args, globals).await,
            Command::Undo(args) => inspect::undo::run(args, globals).await,
            Command::Export(args) => inspect::export::run(args, globals).await,
            Command::Import(args) => inspect::import::run(args, globals).await,
            Command::Lock(args) => concurrency::lock::run(args, globals).await,
            Command::Elect(args) => concurrency::elect::run(args, globals).await,
            Command::Auth(command) => auth::switch::run(command, globals).await,
            Command::Role(command) => auth::role::run(command, globals).await,
            Command::User(command) => auth::user::run(command, globals).await,
            Command::Check(command) => check::run(command, globals).await,
            Command::MakeMirror(args) => mirror::run(args, globals).await,
            Command::Completion(_) | Command::Help { .. } | Command::Options | Command::Version => {
                unreachable!("`start` runs the commands without a server")
            }
        }?;
        if asks_each { globals.check_endpoints() } else { Ok(()) }
    }))
}

/// Runs `run` on a single-threaded runtime. The future contains every command, so it is boxed.
/// Unboxed, it would be compiled once for each of the runtime's code paths that poll a future.
fn block_on(
    run: Pin<Box<dyn Future<Output = Result<(), Failure>> + '_>>,
) -> Result<ExitCode, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::new(Exit::Error, format!("cannot start: {error}")))?;
    let done = runtime.block_on(run);
    // A blocking thread may still be waiting for a child or for standard input.
    runtime.shutdown_background();
    done.map(|()| ExitCode::SUCCESS)
}

/// Parsers for tests/faults/fuzz.
#[doc(hidden)]
pub mod fuzzing {
    pub use crate::kv::{compare::parse as comparison, words::split as words};
}
