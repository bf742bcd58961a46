//! `quorate bench engines` compares real members, one for each engine, and recommends one.
//!
//! All members get the same store (`data`). Then they take turns (`turn`), and only one runs at a
//! time, so none pays for the background work of another. Each round begins with another member.

mod data;
mod entrant;
mod member;
mod turn;
mod values;

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use indicatif::{ProgressBar, ProgressStyle};
use quorate_flags::amount::binary_size;
use quorate_signals::StopSignals;
use tokio::signal::unix::{SignalKind, signal};

use super::access::Access;
use super::machine;
use super::options::duration;
use super::report::model::{Report, SCHEMA, Workload, median};
use super::report::verdict;
use data::Data;
use entrant::{Entrant, External};
use member::Site;
use turn::{Contender, Plan};
use values::Values;

/// The most that a member is given to write in one round, which bounds the disk space of a run.
const ROUND_BYTES_MAX: u64 = 128 << 20;

/// Compares real members with each storage engine on this disk, and recommends one.
///
/// Each member gets the same store. In each round, one member after the other starts, serves reads,
/// a large list and writes, compacts and stops. The default run takes about three minutes.
///
/// The members have their files in a private folder under --dir, which is removed afterwards, also
/// after Ctrl-C. They listen only on Unix sockets.
#[derive(Args, Debug, Clone)]
pub struct EnginesArgs {
    /// Engines to measure. NAME+zstd has compression, "all" is each engine and redb+zstd, and
    /// "none" leaves only --etcd and --versus. The others are compared with the first
    #[arg(long, value_name = "NAME", value_delimiter = ',', default_value = "all")]
    engine: Vec<String>,
    /// Set an engine option; may be repeated
    #[arg(long, value_name = "ENGINE.OPTION=VALUE")]
    option: Vec<String>,
    /// Also measure this etcd program
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Load the store of this snapshot, and replay its history as the writes. Leases and users are
    /// left out, and the file is only read
    #[arg(long, value_name = "SNAPSHOT")]
    #[arg(conflicts_with_all = ["keys", "value_size", "values", "versus"])]
    from: Option<PathBuf>,
    /// Number of generated keys [default: 50000; 500 with --quick]
    #[arg(long, value_parser = value_parser!(u64).range(1..=100_000_000))]
    keys: Option<u64>,
    /// Size of a generated value in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 2000)]
    #[arg(value_parser = value_parser!(u64).range(1..=1 << 20))]
    value_size: u64,
    /// What the generated values are like
    #[arg(long, value_enum, default_value_t = Values::Objects)]
    values: Values,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 50, value_parser = value_parser!(u32).range(1..=10_000))]
    clients: u32,
    /// Time of the reads in one round, and about that of the writes [default: 1.5s; 100ms with
    /// --quick]
    #[arg(long, value_parser = duration)]
    duration: Option<Duration>,
    /// Number of rounds. More of them tell smaller differences from noise [default: 5; 2 with
    /// --quick]
    #[arg(long, value_parser = value_parser!(u32).range(2..=1000))]
    rounds: Option<u32>,
    /// Random seed; the same seed generates the same store and requests
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Run a short smoke test, whose results are not representative
    #[arg(long)]
    quick: bool,
    /// Also measure these running servers. They get keys below /quorate-bench/, which a complete
    /// run deletes again. They are not compacted, so they keep up to 128 MiB of history for each
    /// round
    #[arg(long, value_name = "[NAME=]HOST:PORT", value_delimiter = ',')]
    versus: Vec<External>,
    #[command(flatten)]
    access: Access,
    /// Directory on the disk to be measured
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Write the report as JSON to this file; - prints it to standard output instead of the table
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Write the report as one HTML page, with charts
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
}

/// An error that prevents a report.
#[derive(thiserror::Error, Debug)]
pub enum EnginesError {
    #[error("{0}")]
    Usage(String),
    #[error("{0}")]
    Refused(String),
    #[error("cannot use --dir {}: {source}", dir.display())]
    Dir { dir: PathBuf, source: io::Error },
    #[error("cannot prepare the run: {0}")]
    System(#[from] io::Error),
    #[error("interrupted")]
    Interrupted,
}

impl EnginesArgs {
    fn keys(&self) -> u64 {
        self.keys.unwrap_or(if self.quick { 500 } else { 50_000 })
    }

    fn rounds(&self) -> u32 {
        self.rounds.unwrap_or(if self.quick { 2 } else { 5 })
    }

    fn duration(&self) -> Duration {
        self.duration.unwrap_or(Duration::from_millis(if self.quick { 100 } else { 1500 }))
    }

    fn unusable(&self, source: io::Error) -> EnginesError {
        EnginesError::Dir { dir: self.dir.clone(), source }
    }
}

/// Runs the benchmark. Before anything is written, `say` gets a line about the disk space. A member
/// that fails is no error, but has its failure in the report.
pub fn measure(args: &EnginesArgs, say: &mut dyn FnMut(&str)) -> Result<Report, EnginesError> {
    if args.duration().is_zero() {
        return Err(EnginesError::Usage("--duration: must not be zero".to_owned()));
    }
    let entrants = entrant::of(args).map_err(EnginesError::Usage)?;
    for path in args.json.iter().filter(|it| *it != "-").chain(&args.html) {
        if path.is_dir() || !std::path::absolute(path)?.parent().is_some_and(Path::is_dir) {
            let what =
                format!("cannot write {}: name a file in an existing folder", path.display());
            return Err(EnginesError::Usage(what));
        }
    }
    check_room(args, &entrants, say)?;
    let data = match &args.from {
        Some(path) => Data::of_snapshot(path),
        None => Data::generate(args.keys(), args.value_size as usize, args.values, args.seed),
    };
    let data = data.map_err(EnginesError::Refused)?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let (mut stops, mut hangups) = (StopSignals::install()?, signal(SignalKind::hangup())?);
        // Dropping the run kills its member, and then removes the folders.
        tokio::select! {
            report = run(args, entrants, &data) => report,
            _ = stops.next() => Err(EnginesError::Interrupted),
            _ = hangups.recv() => Err(EnginesError::Interrupted),
        }
    })
}

/// Refuses a run that the disk or the memory may be too small for.
fn check_room(
    args: &EnginesArgs,
    entrants: &[Entrant],
    say: &mut dyn FnMut(&str),
) -> Result<(), EnginesError> {
    let store = match &args.from {
        Some(path) => path.metadata().map_or(0, |file| file.len()),
        None => args.keys() * (args.value_size + 100),
    };
    let round = ROUND_BYTES_MAX.min(args.duration().as_millis() as u64 * (100 << 10));
    // The WAL, an engine with half-empty pages, and the copy of a defragmentation.
    let each = (192 << 20) + 4 * store + u64::from(args.rounds() + 4) * round;
    let needed = each * entrants.iter().filter(|it| it.is_started()).count() as u64;
    let free = machine::disk_free(&args.dir).map_err(|source| args.unusable(source))?;
    let room = format!(
        "needs up to {} of disk in --dir, which has {} free",
        binary_size(needed),
        binary_size(free)
    );
    if needed > free {
        let what = format!("the run {room}: give another --dir, fewer --keys or fewer engines");
        return Err(EnginesError::Refused(what));
    }
    if entrants.iter().any(Entrant::keeps_nothing)
        && machine::memory_available().is_some_and(|free| 2 * (store + round) > free)
    {
        let what = "the store does not fit the engine memory: name the others in --engine";
        return Err(EnginesError::Refused(what.to_owned()));
    }
    say(&room);
    Ok(())
}

fn private_folder(parent: &Path) -> io::Result<tempfile::TempDir> {
    let mut builder = tempfile::Builder::new();
    builder.prefix("quorate-bench-").permissions(Permissions::from_mode(0o700));
    builder.tempdir_in(std::path::absolute(parent)?)
}

async fn run(
    args: &EnginesArgs,
    entrants: Vec<Entrant>,
    data: &Data,
) -> Result<Report, EnginesError> {
    let files = private_folder(&args.dir).map_err(|source| args.unusable(source))?;
    // The path of a socket has to be short.
    let temp = Some(std::env::temp_dir()).filter(|it| it.as_os_str().len() < 64);
    let sockets = private_folder(&temp.unwrap_or_else(|| "/tmp".into()))?;
    let site =
        Site { program: std::env::current_exe()?, files: files.path(), sockets: sockets.path() };
    let (start, started) = (Instant::now(), jiff::Timestamp::now());
    let mut contenders = Vec::from_iter(
        entrants
            .into_iter()
            .enumerate()
            .map(|(at, it)| Contender::new(it, &site, at, &args.access)),
    );
    let (rounds, time) = (args.rounds(), args.duration());
    let bar = ProgressBar::new(u64::from(rounds + 1) * contenders.len() as u64);
    let style = ProgressStyle::with_template("{msg:28} {wide_bar} {percent:>3} %  {eta} left");
    bar.set_style(style.expect("the template is a constant"));
    bar.enable_steady_tick(Duration::from_secs(1));

    // All members do the same number of writes, so that their compactions and sizes compare. A
    // first turn, which does not count, finds the number that a middling member does in time.
    let most = (ROUND_BYTES_MAX / data.write_bytes()).max(1);
    let mut plan =
        Plan { data, clients: args.clients, time, writes: most, round: 0, rounds, seed: args.seed };
    let mut counts = Vec::new();
    for contender in &mut contenders {
        bar.set_message(format!("{}, loading", contender.run.name));
        counts.extend(contender.prepare(&plan).await.map(|count| count as f64));
        bar.inc(1);
    }
    plan.writes = (median(&counts) as u64).max(1);
    for round in 1..=rounds {
        plan.round = round;
        let (before, after) = contenders.split_at_mut(round as usize % counts.len().max(1));
        for contender in after.iter_mut().chain(before) {
            bar.set_message(format!("{}, round {round} of {rounds}", contender.run.name));
            contender.take_turn(&plan, round == rounds).await;
            bar.inc(1);
        }
    }
    bar.finish_and_clear();

    let runs = Vec::from_iter(contenders.into_iter().map(|it| it.run));
    let machine = machine::describe(files.path());
    files.close().map_err(|source| args.unusable(source))?;
    Ok(Report {
        schema: SCHEMA,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        optimised: !cfg!(debug_assertions),
        started: started.strftime("%FT%TZ").to_string(),
        elapsed_s: start.elapsed().as_secs_f64(),
        machine,
        workload: Workload {
            source: data.description().to_owned(),
            keys: data.keys.len() as u64,
            bytes: data.live_bytes,
            listed_keys: data.listed_keys(),
            clients: args.clients,
            rounds,
            writes: plan.writes,
            seed: args.seed,
        },
        verdict: verdict::of(&runs),
        runs,
    })
}
