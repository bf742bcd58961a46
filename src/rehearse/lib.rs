//! `quorate rehearse`: tries the move from etcd on a copy of its data (docs/rehearse.md).
//!
//! `steps.rs` defines the order of the steps. All comparisons use one reference, the `Expected`
//! keys, which come only from etcd: from the rows of its snapshot, and then from its watch events.
//!
//! **Invariants**:
//! - etcd is only read. `live.rs` contains all calls to its client port, and `wal.rs` and `v2.rs`
//!   contain all reads of its files.
//! - No server is started with the member's settings. `server.rs` builds the only command lines.
//! - The process cannot be suspended from its terminal, because etcd's snapshot would stay open
//!   while nothing monitors it.
//! - A step is reported as "not made" until it records another result.

mod cluster;
mod context;
mod data;
mod differences;
mod expected;
mod live;
mod report;
mod scratch;
mod server;
mod settings;
mod steps;
mod traffic;
mod v2;
mod wal;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use clap::parser::ValueSource;
use quorate_config::{Config, Url};
use quorate_ctl::program::{self, Exit, Failure, Globals, MetricsUrls};
use quorate_flags::value::duration;

use context::Context;
use live::Target;
use report::Verdict;
use settings::Settings;

/// What a rehearsal needs from the daemon, which is in a higher layer.
#[derive(Clone, Copy)]
pub struct Daemon {
    /// Loads certificates and keys as at startup, and returns the reasons why peers or clients
    /// would reject them. It may write only to the given directory.
    pub check: fn(&Config, &Path) -> Result<Vec<String>, String>,
    /// Dials a peer URL as the member would. It too may write only to the given directory.
    pub dial: fn(&Config, &Path, Url) -> Dialling,
    pub available_memory: fn() -> u64,
}

pub type Dialling = Pin<Box<dyn Future<Output = Handshake>>>;

/// The result of dialling a peer.
pub enum Handshake {
    Served,
    Refused(String),
    Unreachable(String),
}

/// Try the move from etcd on a copy of its data, beside a running member
///
/// Give the member's flags after --, or name its --config-file, --env-file or --manifest.
/// The rehearsal only reads from etcd: one snapshot, one watch on all keys, and its WAL files.
/// The exit code is 0 if all steps passed, 1 if one failed, and 7 if some were not made.
#[derive(Parser, Debug)]
#[command(name = "rehearse", verbatim_doc_comment)]
struct Cli {
    #[command(flatten)]
    globals: Globals,
    /// The member's configuration file
    #[arg(long, value_name = "string")]
    config_file: Option<PathBuf>,
    /// The member's environment file, such as /etc/default/etcd
    #[arg(long, value_name = "string")]
    env_file: Option<PathBuf>,
    /// The member's pod manifest, such as /etc/kubernetes/manifests/etcd.yaml
    #[arg(long, value_name = "string")]
    manifest: Option<PathBuf>,
    /// The member's data directory, if its settings do not give the path on this machine
    #[arg(long, value_name = "string")]
    data_dir: Option<PathBuf>,
    /// Use this snapshot file instead of taking a new snapshot; etcd is then contacted only if
    /// --endpoints is given
    #[arg(long, value_name = "string")]
    snapshot: Option<PathBuf>,
    /// How long to replay and compare etcd's writes
    #[arg(long, value_name = "duration", value_parser = duration, default_value = "1m")]
    duration: Duration,
    /// Also compare with etcd's HashKV, which pauses the writes of that member
    #[arg(long)]
    hash: bool,
    /// etcd binary to start on the migrated copy, to verify that rolling back works
    #[arg(long, value_name = "string")]
    etcd: Option<PathBuf>,
    /// Directory for the copy (default: a directory on neither tmpfs nor etcd's file system)
    #[arg(long, value_name = "string")]
    scratch: Option<PathBuf>,
    /// Maximum rate for copying and replaying, in MiB per second; 0 for no limit
    #[arg(long, value_name = "int", default_value_t = 50)]
    write_rate: u32,
    /// Exit with 1 instead of 7 if a step was not made
    #[arg(long)]
    strict: bool,
    #[command(flatten)]
    metrics: MetricsUrls,
    /// The words after `--`.
    #[arg(skip)]
    member_flags: Vec<String>,
}

/// The flags of `quorate rehearse`.
pub fn command() -> clap::Command {
    program::command::<Cli>(&["debug", "hex", "max_recv_bytes", "max_request_bytes"])
}

/// Runs `quorate rehearse` with these arguments.
pub fn run(args: &[String], daemon: Daemon) -> ExitCode {
    let mut parts = args.splitn(2, |arg| arg == "--");
    let own = Vec::from_iter(parts.next().unwrap_or_default().iter().map(OsString::from));
    let member_flags = parts.next().unwrap_or_default().to_vec();
    program::run("quorate rehearse", &command(), &own, |cli: Cli, matches| {
        let is_given = |flag| matches.value_source(flag) != Some(ValueSource::DefaultValue);
        let has_endpoints = is_given("endpoints") || is_given("discovery_srv");
        rehearse(Cli { member_flags, ..cli }, has_endpoints, daemon)
    })
}

async fn rehearse(cli: Cli, has_endpoints: bool, daemon: Daemon) -> Result<(), Failure> {
    let (is_json, is_strict) = (program::wants_json(&cli.globals)?, cli.strict);
    let settings = Settings::load(&cli);
    let target = match has_endpoints || cli.snapshot.is_none() {
        true => Some(Target::of(&cli, has_endpoints, settings.as_ref().ok()).await?),
        false => None,
    };
    let context = Context::new(daemon);
    // The steps block, while this thread drives the connections.
    let steps = tokio::task::spawn_blocking(move || steps::run(&cli, settings, target, &context));
    let report = steps.await.map_err(|panic| Failure::new(Exit::Error, panic.to_string()))?;
    if let Some(signal) = context::signal() {
        program::tell("interrupted");
        return Err(Failure::silent(128 + signal));
    }
    let report = report.map_err(|stop| Failure::new(Exit::Error, stop.reason))?;
    if is_json {
        program::line(report.json())?;
    } else {
        program::print_lines(&report.lines())?;
    }
    match report.verdict() {
        Verdict::Passed => Ok(()),
        Verdict::Incomplete if !is_strict => Err(Failure::silent(Exit::Incomplete as u8)),
        Verdict::Incomplete | Verdict::Failed => Err(Failure::silent(1)),
    }
}
