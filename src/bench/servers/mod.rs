//! `quorate bench server` runs etcd workloads end to end, against Quorate with each engine and
//! against any external servers. The servers take turns in rounds.
//!
//! Each Quorate server is a single `member` in its own process, with free loopback ports and a
//! fresh data directory. All servers run at once, but only one is under load at a time. `workload`
//! defines the loads, `rounds` runs them, and `verify` reads all keys at the end.

mod contender;
mod member;
mod rounds;
mod verify;
mod workload;

use std::fs;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::{Args, value_parser};
use engine_built_in::BuiltIn;
use quorate_client::{Endpoint, EndpointError};

use super::access::Access;
use super::engines::{self as engine_bench, EnginesError, Output};
use super::interrupt::Interrupt;
use super::options::duration;
use super::report::model::{self, Report, Run, SCHEMA, Set, Subject};
use super::report::table;
use super::{load, machine};
use contender::Contender;
use member::MemberProcess;
use rounds::Rounds;
use workload::Scale;

/// The timeout for connecting to a server.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Measures Quorate on each storage engine, and optionally other servers, under the same load.
///
/// The Quorate servers are started on free loopback ports, with their data under --dir, and are
/// stopped afterwards. Servers given with --versus must already be running. The benchmark
/// overwrites their keys, starting at 0000000000000000.
#[derive(Args, Debug, Clone)]
pub struct ServerArgs {
    /// Names of the engines to measure, "all" for every built-in engine, or "none"
    #[arg(long, value_name = "NAME", value_delimiter = ',', default_value = "all")]
    pub engine: Vec<String>,
    /// Other etcd v3 API servers to measure, each as one endpoint with an optional name for the
    /// report
    #[arg(long, value_name = "[NAME=]HOST:PORT", value_delimiter = ',', value_parser = versus)]
    pub versus: Vec<ExternalServer>,
    /// Process IDs of the --versus servers, in the same order, for reporting their CPU time and
    /// memory
    #[arg(long, value_name = "PID", value_delimiter = ',', requires = "versus")]
    pub versus_pid: Vec<u32>,
    /// Number of distinct keys [default: 10000; 200 with --quick]
    #[arg(long, value_delimiter = ',', value_parser = value_parser!(u64).range(1..=100_000_000))]
    pub keys: Vec<u64>,
    /// Value sizes in bytes
    #[arg(
        long,
        value_name = "BYTES",
        value_delimiter = ',',
        default_value = "256",
        value_parser = value_parser!(u64).range(1..=1 << 20)
    )]
    pub value_size: Vec<u64>,
    /// Number of clients in the concurrent workloads
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u32).range(1..=10_000))]
    pub clients: u32,
    /// Duration of each workload on each server, summed over all rounds [default: 5s; 200ms with
    /// --quick]
    #[arg(long, value_parser = duration)]
    pub duration: Option<Duration>,
    /// Number of rounds to split --duration into [default: 5; 2 with --quick]
    #[arg(long, value_parser = value_parser!(u32).range(1..=1000))]
    pub rounds: Option<u32>,
    /// Random seed
    #[arg(long, default_value_t = 0)]
    pub seed: u64,
    /// Run a short smoke test, whose results are not representative
    #[arg(long)]
    pub quick: bool,
    #[command(flatten)]
    pub access: Access,
    #[command(flatten)]
    pub output: Output,
}

/// A server that was not started by the benchmark.
#[derive(Clone, Debug)]
pub struct ExternalServer {
    name: Option<String>,
    endpoint: Endpoint,
}

fn versus(text: &str) -> Result<ExternalServer, String> {
    let (name, endpoint) = match text.split_once('=') {
        Some(("", _)) => return Err("want a name before =".to_owned()),
        Some((name, endpoint)) => (Some(name.to_owned()), endpoint),
        None => (None, text),
    };
    let endpoint = endpoint.parse().map_err(|error: EndpointError| error.to_string())?;
    Ok(ExternalServer { name, endpoint })
}

/// An error that prevents a report.
#[derive(thiserror::Error, Debug)]
pub enum ServerError {
    #[error(transparent)]
    Engines(#[from] EnginesError),
    #[error("--engine none: needs a --versus")]
    Nobody,
    #[error("--versus: {0} is also the name of another server, give NAME=HOST:PORT")]
    Name(String),
    #[error("--versus-pid: {pids} processes for {servers} servers")]
    Pids { pids: usize, servers: usize },
    #[error("--rounds {rounds}: less than 10 ms each of --duration {duration:?}")]
    Rounds { rounds: u32, duration: Duration },
    #[error("cannot start a server with engine {engine}: {why}")]
    Start { engine: String, why: String },
}

impl ServerError {
    /// Whether the command line is wrong.
    pub fn is_usage(&self) -> bool {
        match self {
            ServerError::Engines(error) => error.is_usage(),
            ServerError::Start { .. } => false,
            _ => true,
        }
    }
}

/// The validated command line, with defaults applied.
struct Setup<'a> {
    args: &'a ServerArgs,
    engines: Vec<&'static BuiltIn>,
    /// The names of the engines, and then of the other servers.
    names: Vec<String>,
    keys: Vec<u64>,
    rounds: Rounds,
}

impl<'a> Setup<'a> {
    fn of(args: &'a ServerArgs) -> Result<Self, ServerError> {
        let engines = match &args.engine[..] {
            [none] if none == "none" => Vec::new(),
            names => engine_bench::chosen(names)?,
        };
        if engines.is_empty() && args.versus.is_empty() {
            return Err(ServerError::Nobody);
        }
        if !args.versus_pid.is_empty() && args.versus_pid.len() != args.versus.len() {
            let (pids, servers) = (args.versus_pid.len(), args.versus.len());
            return Err(ServerError::Pids { pids, servers });
        }
        let mut names: Vec<String> =
            engines.iter().map(|engine| engine.name().to_owned()).collect();
        for (at, versus) in args.versus.iter().enumerate() {
            // The report names no addresses, because they would identify a machine.
            let name = versus.name.clone().unwrap_or_else(|| format!("versus-{}", at + 1));
            if names.contains(&name) {
                return Err(ServerError::Name(name));
            }
            names.push(name);
        }
        let limit =
            args.duration.unwrap_or(Duration::from_millis(if args.quick { 200 } else { 5_000 }));
        let rounds = args.rounds.unwrap_or(if args.quick { 2 } else { 5 });
        if limit / rounds < Duration::from_millis(10) {
            return Err(ServerError::Rounds { rounds, duration: limit });
        }
        let keys = match (&args.keys[..], args.quick) {
            ([], true) => vec![200],
            ([], false) => vec![10_000],
            (keys, _) => keys.to_vec(),
        };
        Ok(Setup { args, engines, names, keys, rounds: Rounds { limit, count: rounds } })
    }

    /// Runs all workloads on all servers with one data size, keeping the members' files below
    /// `dir`. Returns the runs and the servers' versions.
    fn run(
        &self,
        program: &Path,
        dir: &Path,
        (keys, value_bytes): (u64, u64),
        interrupt: &Interrupt,
    ) -> Result<(Vec<Run>, Vec<String>), ServerError> {
        let scale = Scale {
            keys,
            value_bytes,
            clients: self.args.clients,
            limit: self.rounds.limit,
            access: self.args.access.options(DIAL_TIMEOUT),
        };
        let mut sides = self.start(program, dir, &scale, interrupt)?;
        let populate = scale.populate();
        let written = load(&populate, self.args.seed);
        for side in &mut sides {
            side.populate(&populate, &written);
            if interrupt.is_set() {
                return Err(EnginesError::Interrupted.into());
            }
        }
        for workload in scale.workloads() {
            rounds::run(&workload, self.args.seed, &mut sides, self.rounds, interrupt)?;
        }
        let finish = |side: Contender| {
            let version = side.version.clone();
            (side.finish(program, &scale.access, &written), version)
        };
        Ok(sides.into_iter().map(finish).unzip())
    }

    fn start(
        &self,
        program: &Path,
        dir: &Path,
        scale: &Scale,
        interrupt: &Interrupt,
    ) -> Result<Vec<Contender>, ServerError> {
        let disk = disk_bytes_max(scale.keys, scale.value_bytes, scale.limit);
        let mut sides = Vec::new();
        for engine in &self.engines {
            let member = MemberProcess::start(program, engine, dir.join(engine.name()));
            sides.push(Contender::own(
                engine.name(),
                member.map_err(|error| error.to_string()),
                disk,
            ));
            if interrupt.is_set() {
                return Err(EnginesError::Interrupted.into());
            }
        }
        for (at, versus) in self.args.versus.iter().enumerate() {
            let name = &self.names[self.engines.len() + at];
            let pid = self.args.versus_pid.get(at).copied();
            sides.push(Contender::other(name, versus.endpoint.clone(), pid));
        }
        Ok(sides)
    }

    fn subjects(&self, versions: Vec<String>) -> Vec<Subject> {
        let mut subjects: Vec<Subject> = self
            .engines
            .iter()
            .map(|engine| {
                let mut subject = engine_bench::subject(engine.about, &Default::default());
                subject.summary = format!("quorate with engine {}", engine.name());
                subject
            })
            .collect();
        subjects.extend(self.names[self.engines.len()..].iter().map(|name| Subject {
            name: name.clone(),
            summary: "another server".to_owned(),
            facts: Default::default(),
        }));
        for (subject, version) in subjects.iter_mut().zip(versions) {
            subject.facts.insert("version that it tells".to_owned(), version);
        }
        subjects
    }
}

/// Runs the benchmarks that `args` selects, with `program` as the server executable. `say` is
/// called with a line about the disk space needed.
///
/// # Errors
/// If nothing could be measured at all. Failures of individual servers are recorded in the report
/// instead.
pub fn measure(
    args: &ServerArgs,
    program: &Path,
    say: &mut dyn FnMut(&str),
) -> Result<Report, ServerError> {
    let setup = Setup::of(args)?;
    check_room(&setup, say)?;
    let dir = &args.output.dir;
    let failed = |source: io::Error| EnginesError::Dir { dir: dir.clone(), source };
    let interrupt = Interrupt::watch()
        .map_err(|source| EnginesError::System { what: "handle signals", source })?;
    let home = tempfile::Builder::new().prefix("quorate-bench-").tempdir_in(dir).map_err(failed)?;
    let base = home.path().canonicalize().map_err(failed)?;
    let (start, started) = (Instant::now(), SystemTime::now());
    let mut sets = Vec::new();
    let mut versions = Vec::new();
    for &keys in &setup.keys {
        for &value_bytes in &args.value_size {
            let dir = base.join(format!("{keys}-{value_bytes}"));
            fs::create_dir(&dir).map_err(failed)?;
            let (runs, reported_versions) =
                setup.run(program, &dir, (keys, value_bytes), &interrupt)?;
            sets.push(Set { keys, value_bytes, runs });
            versions = reported_versions;
            fs::remove_dir_all(dir).map_err(failed)?;
        }
    }
    let machine = machine::describe(&base);
    home.close().map_err(failed)?;
    let Rounds { limit, count: rounds } = setup.rounds;
    let text = |numbers: &[u64]| numbers.iter().map(u64::to_string).collect::<Vec<_>>().join(",");
    Ok(Report {
        schema: SCHEMA,
        command: model::Command::Server,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        optimised: !cfg!(debug_assertions),
        started_unix_s: started.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
        elapsed_s: start.elapsed().as_secs_f64(),
        machine,
        settings: [
            ("keys".to_owned(), text(&setup.keys)),
            ("value-size".to_owned(), text(&args.value_size)),
            ("clients".to_owned(), args.clients.to_string()),
            ("duration".to_owned(), format!("{}s", limit.as_secs_f64())),
            ("rounds".to_owned(), rounds.to_string()),
            ("seed".to_owned(), args.seed.to_string()),
        ]
        .into(),
        notes: notes(rounds),
        subjects: setup.subjects(versions),
        sets,
    })
}

fn notes(rounds: u32) -> Vec<String> {
    vec![
        format!(
            "All servers run at the same time and one is loaded at a time: each workload is cut into {rounds} \
             rounds, and every round begins with another server, so that what else the machine does falls on all."
        ),
        "Every server is a single-node cluster. A put is answered when the WAL has it on the disk. Clients \
         share the machine with the servers; each sends its next request when it has the reply to the last."
            .to_owned(),
        "Keys are read and written at random, and all exist before the first workload; values are random bytes."
            .to_owned(),
        "CPU is the CPU time of the server's process per request (for events: per event), while it was \
         the one under load: what it puts off beyond its turn is not counted."
            .to_owned(),
        "Checked at the end: all keys are there, and each has a value that was written. Servers of this program \
         are restarted before that, unless they keep everything in memory."
            .to_owned(),
        "×1.00 is the best of a line, for rates the most, for bytes and times the least. An engine that keeps \
         nothing beyond its end is shown as what is possible, and not taken for the best; its bar is broken where it \
         leaves the chart."
            .to_owned(),
    ]
}

/// Returns the maximum disk space that a server may use. The workloads are limited by time, not by
/// writes, so this assumes a higher write rate than one member can reach.
fn disk_bytes_max(keys: u64, value_bytes: u64, limit: Duration) -> u64 {
    const PUTS_PER_S: u64 = 50_000;
    /// WAL segments are preallocated, and an engine starts with some space.
    const BASE: u64 = 256 << 20;
    /// The bytes that a put takes in addition to its value.
    const OVERHEAD: u64 = 200;
    // Three workloads consist of puts. The mixed workload has fewer.
    let puts = keys + limit.as_millis() as u64 * PUTS_PER_S / 1000 * 3;
    // Each put is stored once in the WAL, and once in the engine with half-full pages.
    BASE + 3 * puts * (value_bytes + OVERHEAD)
}

/// Reports the space that all servers together may take, and refuses to start if the disk has less.
fn check_room(setup: &Setup<'_>, say: &mut dyn FnMut(&str)) -> Result<(), EnginesError> {
    let dir = &setup.args.output.dir;
    let most = setup.keys.iter().max().copied().unwrap_or(0);
    let value_bytes = setup.args.value_size.iter().max().copied().unwrap_or(0);
    let servers = setup.engines.len() as u64;
    let needed = servers * disk_bytes_max(most, value_bytes, setup.rounds.limit);
    let free =
        machine::disk_free(dir).map_err(|source| EnginesError::Dir { dir: dir.clone(), source })?;
    say(&format!(
        "needs up to {} of disk in --dir, which has {} free",
        table::bytes(needed as f64),
        table::bytes(free as f64)
    ));
    if needed > free { Err(EnginesError::Disk { needed, free }) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Asked {
        #[command(flatten)]
        args: ServerArgs,
    }

    fn asked(words: &str) -> ServerArgs {
        Asked::try_parse_from(std::iter::once("x").chain(words.split_whitespace())).unwrap().args
    }

    fn refused(words: &str) -> String {
        let refused = measure(&asked(words), Path::new("/bin/false"), &mut |_| {}).unwrap_err();
        assert!(refused.is_usage(), "{refused}");
        refused.to_string()
    }

    #[test]
    fn what_does_not_fit_is_refused_before_anything_is_started() {
        assert_eq!(refused("--engine none"), "--engine none: needs a --versus");
        assert!(refused("--engine x").starts_with("--engine x: unknown engine"));
        assert!(refused("--versus redb=a:1 --engine redb").contains("redb is also the name"));
        assert!(refused("--versus a:1,b:1 --versus-pid 1").contains("1 processes for 2 servers"));
        assert!(refused("--rounds 100 --duration 200ms").starts_with("--rounds 100"));
        assert!(versus("=a:1").is_err() && versus("ftp://a:1").is_err());
        assert_eq!(versus("a=b:1").unwrap().name.as_deref(), Some("a"));
    }
}
