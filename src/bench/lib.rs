//! `quorate bench`: measures any server of etcd's v3 API, alone or beside another server.
//!
//! | module | purpose |
//! |---|---|
//! | `cli`, `options` | parse the command line into a plan |
//! | `session` | holds the threads and connections to a server, and runs slices of a load on them |
//! | `workload`, `rate_limit` | decide which requests a client sends, and when |
//! | `tally`, `outcome` | collect the measurements, and print the results |
//! | `engines`, `report` | compare members with different storage engines, and recommend one |
//!
//! The client (`quorate-client`, `wire`) has to be cheap, because it shares the machine with the
//! server. Each report includes the client's CPU time.
//!
//! Two servers are measured in alternating turns of one run (A B B A...), so that other load on the
//! machine affects both.

mod access;
mod cli;
mod engines;
mod machine;
mod options;
mod outcome;
mod process;
mod rate_limit;
mod report;
mod session;
mod slim;
mod steal;
mod tally;
mod watch;
mod workload;

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::CommandFactory;
use indicatif::{ProgressBar, ProgressStyle};

use cli::{Cli, Program, ReportArgs};
use engines::{EnginesArgs, EnginesError};
use options::{Command, CommonOptions, OptionsError, Plan};
use outcome::{Outcome, Ratio, Report, ServerTotals, table};
use process::ProcessError;
use quorate_client::{CallError, ConnectError, Endpoint, TlsError};
use report::json::{self, ReadError};
use report::{html, table as text_table};
use session::{Budget, Session};
use workload::{Load, Work};

/// An error that prevents a result.
#[derive(thiserror::Error, Debug)]
enum BenchError {
    #[error(transparent)]
    Options(#[from] OptionsError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("{endpoint} does not answer like etcd: {error}")]
    NotEtcd { endpoint: String, error: CallError },
    #[error("cannot {what}: {error}")]
    Call { what: &'static str, error: CallError },
    #[error("cannot write the key space: {0}")]
    Populate(String),
    #[error("nothing completed for {seconds} s")]
    Stalled { seconds: u64 },
    #[error("watchers received {received} of {expected} events")]
    EventsLost { expected: u64, received: u64 },
    #[error("watchers received {received} events where at most {expected} were caused")]
    EventsExtra { expected: u64, received: u64 },
    #[error(transparent)]
    Process(#[from] ProcessError),
    #[error("cannot start a thread's runtime: {0}")]
    Runtime(io::Error),
    #[error("cannot write the result: {0}")]
    Output(#[from] io::Error),
    #[error("not one request succeeded")]
    NothingSucceeded,
    #[error(transparent)]
    Engines(#[from] EnginesError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("cannot write {}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("{0} of the servers failed")]
    Failed(usize),
}

impl BenchError {
    fn exit_code(&self) -> u8 {
        match self {
            BenchError::Options(_) | BenchError::Engines(EnginesError::Usage(_)) => 2,
            BenchError::Engines(EnginesError::Interrupted) => 130,
            _ => 1,
        }
    }
}

/// Returns the definition of the subcommands and their flags.
pub fn command() -> clap::Command {
    quorate_flags::command::with_rules(Cli::command())
}

/// Runs the benchmark that `args`, the arguments after `bench`, select. The exit code is 0 if there
/// is a result, even with failed requests; 1 if there is no result, or an engine or server failed;
/// 2 for a usage error; and 130 if interrupted.
pub fn run(args: impl Iterator<Item = OsString>) -> ExitCode {
    ExitCode::from(run_to(args, &mut io::stdout(), &mut io::stderr()))
}

/// Like [`run`], but writes to `out` and `err`. Returns the exit code.
pub fn run_to(
    args: impl Iterator<Item = OsString>,
    out: &mut dyn Write,
    err: &mut dyn Write,
) -> u8 {
    let cli = match quorate_flags::command::parse::<Cli>(command(), &args.collect::<Vec<_>>()) {
        Ok(cli) => cli,
        Err(error) => {
            let to: &mut dyn Write = if error.use_stderr() { err } else { out };
            let written = write!(to, "{}", error.render());
            return if written.is_ok() && !error.use_stderr() { 0 } else { 2 };
        }
    };
    let done = match &cli.program {
        Program::One(command) => bench(command, out),
        Program::Engines(args) => compare(args, out, err),
        Program::Report(args) => again(args, out),
    };
    match done {
        Ok(()) => 0,
        Err(error) => {
            // If the error cannot be written, the exit code still reports it.
            let _unwritable = writeln!(err, "error: {error}");
            error.exit_code()
        }
    }
}

/// Compares the engines, and writes the report to all requested outputs, also if some have failed.
fn compare(args: &EnginesArgs, out: &mut dyn Write, err: &mut dyn Write) -> Result<(), BenchError> {
    // The run continues even if this line cannot be written.
    let report = engines::measure(args, &mut |line| drop(writeln!(err, "{line}")))?;
    // The table comes first, so that a file that cannot be written does not cost the result.
    match args.json.as_deref() {
        Some(path) if path == "-" => json::write(&report, out)?,
        _ => out.write_all(text_table::text(&report).as_bytes())?,
    }
    out.flush()?;
    if let Some(path) = args.json.as_deref().filter(|path| *path != "-") {
        let mut text = Vec::new();
        json::write(&report, &mut text)?;
        write_file(path, &text)?;
    }
    if let Some(path) = &args.html {
        write_file(path, html::page(std::slice::from_ref(&report)).as_bytes())?;
    }
    match text_table::failures(&report).count() {
        0 => Ok(()),
        failed => Err(BenchError::Failed(failed)),
    }
}

/// Renders previously saved reports.
fn again(args: &ReportArgs, out: &mut dyn Write) -> Result<(), BenchError> {
    let reports =
        args.files.iter().map(|path| json::read(path)).collect::<Result<Vec<_>, ReadError>>()?;
    out.write_all(Vec::from_iter(reports.iter().map(text_table::text)).join("\n\n").as_bytes())?;
    out.flush()?;
    match &args.html {
        Some(path) => write_file(path, html::page(&reports).as_bytes()),
        None => Ok(()),
    }
}

fn write_file(path: &Path, bytes: &[u8]) -> Result<(), BenchError> {
    std::fs::write(path, bytes)
        .map_err(|source| BenchError::File { path: path.to_path_buf(), source })
}

fn bench(command: &Command, out: &mut dyn Write) -> Result<(), BenchError> {
    let plan = command.plan()?;
    let servers = measure(&plan, command.common())?;
    let ratio = match &servers[..] {
        [a, b] => Some(Ratio::new(a, b)),
        _ => None,
    };
    let idle = servers.iter().any(|outcome| outcome.requests == 0);
    let report = Report { workload: plan.name, options: command, servers, ratio };
    if command.common().json {
        serde_json::to_writer_pretty(&mut *out, &report).map_err(io::Error::from)?;
        writeln!(out)?;
    } else {
        out.write_all(table(&report).as_bytes())?;
    }
    out.flush()?;
    if idle { Err(BenchError::NothingSucceeded) } else { Ok(()) }
}

/// Builds the load for a plan, with a unique mark that distinguishes its values from those of other
/// runs.
fn load(plan: &Plan, seed: u64) -> Arc<Load> {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let mark = since.as_nanos() as u64 ^ (u64::from(std::process::id()) << 32);
    Arc::new(Load::new(plan.work.clone(), plan.keys.clone(), plan.value_size, seed, mark))
}

/// A server, its session and its results.
struct Contender<'a> {
    session: Session,
    column: ServerTotals,
    pids: &'a [u32],
}

impl Contender<'_> {
    /// Samples the resource usage of the server's processes, if their PIDs are known.
    fn look(&mut self) -> Result<(), ProcessError> {
        if !self.pids.is_empty() {
            self.column.usages.push(process::usage(self.pids)?);
        }
        Ok(())
    }
}

/// The pause before each slice of a comparison under maintenance. Long after either server has
/// completed a defragmentation, the kernel is still freeing deleted files and writing back dirty
/// pages.
const REST: Duration = Duration::from_secs(10);

/// Runs the plan; returns each server's outcome.
fn measure(plan: &Plan, common: &CommonOptions) -> Result<Vec<Outcome>, BenchError> {
    let load = load(plan, common.seed);
    let mut sides = Vec::new();
    for (endpoints, pids) in
        [(&common.endpoints, &common.server_pid), (&common.versus, &common.versus_pid)]
    {
        if endpoints.is_empty() {
            continue;
        }
        process::usage(pids)?; // Fail on a wrong PID before the run, not after it.
        let session = Session::open(endpoints, load.clone(), plan.shape.clone())?;
        let name = endpoints.iter().map(Endpoint::to_string).collect::<Vec<_>>().join(",");
        let kinds = plan.work.kinds().len();
        let created = session.created.clone();
        let column = ServerTotals::new(name, session.version.clone(), created, kinds);
        sides.push(Contender { session, column, pids });
    }

    for side in &mut sides {
        if plan.populate {
            let bar = Bar::new("populate", Budget::Requests(plan.keys.space));
            side.session.populate(&mut |done| bar.at(done))?;
        }
        if let Some(warmup) = common.warmup.filter(|warmup| !warmup.is_zero()) {
            let bar = Bar::new("warm up", Budget::Time(warmup));
            side.session.slice(Budget::Time(warmup), &mut |done| bar.at(done))?;
        }
    }
    sides.iter_mut().try_for_each(Contender::look)?;

    let rounds = if sides.len() == 2 { common.rounds } else { 1 };
    let rests = sides.len() == 2 && plan.work == Work::PutDuring;
    for round in 0..rounds {
        let budget = share(plan.budget, round, rounds);
        // The order is A B, B A, A B..., so that neither server always goes first.
        let mut turn: Vec<&mut Contender<'_>> = sides.iter_mut().collect();
        if round % 2 == 1 {
            turn.reverse();
        }
        for side in turn {
            if rests {
                thread::sleep(REST);
            }
            let bar = Bar::new(&side.column.server, budget);
            let slice = side.session.slice(budget, &mut |done| bar.at(done))?;
            side.column.add(&slice, &plan.work);
        }
        sides.iter_mut().try_for_each(Contender::look)?;
    }

    let mut outcomes = Vec::new();
    for side in sides {
        side.session.close()?;
        outcomes.push(Outcome::new(&side.column, &plan.work));
    }
    Ok(outcomes)
}

/// Returns the share of `budget` for one of `rounds` rounds. The shares add up to the full budget.
fn share(budget: Budget, round: u32, rounds: u32) -> Budget {
    match budget {
        Budget::Requests(total) => {
            let (each, rest) = (total / u64::from(rounds), total % u64::from(rounds));
            Budget::Requests(each + u64::from(u64::from(round) < rest))
        }
        Budget::Time(time) => Budget::Time(time / rounds),
    }
}

/// A progress bar on the terminal, if standard error is a terminal. Counts requests, or time if the
/// budget is a time.
struct Bar {
    bar: ProgressBar,
    timed: bool,
}

impl Bar {
    fn new(name: &str, budget: Budget) -> Self {
        let (length, timed) = match budget {
            Budget::Requests(total) => (total, false),
            Budget::Time(time) => (time.as_millis() as u64, true),
        };
        let bar = ProgressBar::new(length);
        let template = if timed {
            "{prefix} {wide_bar} {elapsed} {msg} done"
        } else {
            "{prefix} {wide_bar} {pos}/{len} {per_sec}"
        };
        bar.set_style(ProgressStyle::with_template(template).expect("the template is a constant"));
        bar.set_prefix(name.to_owned());
        Bar { bar, timed }
    }

    fn at(&self, done: u64) {
        if self.timed {
            self.bar.set_position(self.bar.elapsed().as_millis() as u64);
            self.bar.set_message(done.to_string());
        } else {
            self.bar.set_position(done);
        }
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn rounds_add_up_to_the_whole() {
        let parts: Vec<Budget> = (0..3).map(|round| share(Budget::Requests(8), round, 3)).collect();
        assert_eq!(parts, [Budget::Requests(3), Budget::Requests(3), Budget::Requests(2)]);
        let time = Budget::Time(Duration::from_secs(6));
        assert_eq!(share(time, 1, 3), Budget::Time(Duration::from_secs(2)));
    }
}
