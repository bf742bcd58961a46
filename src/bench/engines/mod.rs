//! `quorate bench engines` runs the same workloads on every storage engine, through the interface
//! that the server uses.
//!
//! Each engine runs alone in its own process (`worker`), which isolates its memory use and crashes.
//! This process sends commands to the workers, samples their memory and disk usage from outside,
//! and writes the report.

pub mod files;
mod rows;
mod values;
mod verify;
pub mod worker;
mod workload;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::{Args, value_parser};
use engine_api::{About, Options, Survives};
use indicatif::{ProgressBar, ProgressStyle};

use super::interrupt::Interrupt;
use super::machine;
use super::memory::Sampler;
use super::options::duration;
use super::report::model::{Command, Outcome, Report, Run, SCHEMA, Set, Subject};
use super::report::table;
use engine_built_in::BuiltIn;
pub use values::Values;
use worker::{Worker, WorkerMessage};
use workload::{Event, Job};

/// The pause between two checks of a running worker.
const LOOK: Duration = Duration::from_millis(50);

/// A worker that sends nothing for this long is considered hung. A single call, such as reclaiming
/// the space of a large database, may take minutes.
const SILENCE: Duration = Duration::from_secs(900);

/// Measures storage engines on this machine.
///
/// Each engine runs in its own process and receives the same rows, through the interface that the
/// server uses. All rows are verified at the end. Files go to a temporary directory under --dir,
/// which is removed afterwards.
#[derive(Args, Debug, Clone)]
pub struct EnginesArgs {
    /// Names of the engines to measure, or "all" for every built-in engine
    #[arg(long, value_name = "NAME", value_delimiter = ',', default_value = "all")]
    pub engine: Vec<String>,
    /// Database sizes, in keys [default: 100000,1000000; 2000 with --quick]
    #[arg(long, value_delimiter = ',', value_parser = value_parser!(u64).range(100..=1_000_000_000))]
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
    /// What the values are like
    #[arg(long, value_enum, default_value_t = Values::Random)]
    pub values: Values,
    /// Time limit for each workload, except loading, compacting and deleting, which run to
    /// completion [default: 3s; 200ms with --quick]
    #[arg(long, value_parser = duration)]
    pub duration: Option<Duration>,
    /// Set an engine option; may be repeated
    #[arg(long, value_name = "ENGINE.OPTION=VALUE")]
    pub option: Vec<String>,
    /// Random seed; the same seed generates the same rows
    #[arg(long, default_value_t = 0)]
    pub seed: u64,
    /// Run a short smoke test, whose results are not representative
    #[arg(long)]
    pub quick: bool,
    #[command(flatten)]
    pub output: Output,
}

/// Where files and results go.
#[derive(Args, Debug, Clone)]
pub struct Output {
    /// Directory on the disk to be measured
    #[arg(long, default_value = ".")]
    pub dir: PathBuf,
    /// Write the report as JSON to this file; - prints it to standard output instead of the table
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Write the report as one HTML page
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
}

/// An error that prevents a report.
#[derive(thiserror::Error, Debug)]
pub enum EnginesError {
    #[error("--engine {name}: unknown engine; built in are {}", engine_built_in::names())]
    Unknown { name: String },
    #[error("--{option}: {value} is given twice")]
    Twice { option: &'static str, value: String },
    #[error("--option {0:?}: want ENGINE.OPTION=VALUE with an engine that is measured")]
    OptionForm(String),
    #[error("--option: {0}")]
    Option(#[from] engine_api::OptionError),
    #[error("--duration: must not be zero")]
    NoTime,
    #[error(
        "the run may need {} on the disk of --dir, which has {} free: give another --dir, or fewer --keys",
        table::bytes(*.needed as f64), table::bytes(*.free as f64)
    )]
    Disk { needed: u64, free: u64 },
    #[error(
        "engine {engine} keeps all in memory and may need {}; {} are available: give fewer --keys, \
         or other engines",
        table::bytes(*.needed as f64), table::bytes(*.free as f64)
    )]
    Memory { engine: &'static str, needed: u64, free: u64 },
    #[error("cannot use --dir {}: {source}", dir.display())]
    Dir { dir: PathBuf, source: io::Error },
    #[error("cannot {what}: {source}")]
    System { what: &'static str, source: io::Error },
    #[error("interrupted")]
    Interrupted,
}

impl EnginesError {
    /// Whether the command line is wrong.
    pub fn is_usage(&self) -> bool {
        use EnginesError::{NoTime, Option, OptionForm, Twice, Unknown};
        matches!(self, Unknown { .. } | Twice { .. } | OptionForm(_) | Option(_) | NoTime)
    }
}

/// Whether an engine loses all data when it is closed. Other engines are not ranked against such an
/// engine.
pub fn keeps_nothing(engine: &BuiltIn) -> bool {
    engine.about.durable_survives < Survives::OrderlyEnd
}

/// The engines with these names.
///
/// # Errors
/// If an engine is not built in, or named twice.
pub fn chosen(names: &[String]) -> Result<Vec<&'static BuiltIn>, EnginesError> {
    if names == ["all"] {
        return Ok(engine_built_in::ALL.to_vec());
    }
    let mut chosen: Vec<&BuiltIn> = Vec::new();
    for name in names {
        let engine = engine_built_in::find(name)
            .ok_or_else(|| EnginesError::Unknown { name: name.clone() })?;
        if chosen.contains(&engine) {
            return Err(EnginesError::Twice { option: "engine", value: name.clone() });
        }
        chosen.push(engine);
    }
    Ok(chosen)
}

fn once(option: &'static str, values: &[u64]) -> Result<(), EnginesError> {
    match values.iter().enumerate().find(|(at, value)| values[..*at].contains(value)) {
        Some((_, twice)) => Err(EnginesError::Twice { option, value: twice.to_string() }),
        None => Ok(()),
    }
}

type EngineOptions = BTreeMap<String, String>;

/// Parses and validates the `--option` values, and returns the options of each engine.
fn options(
    words: &[String],
    engines: &[&'static BuiltIn],
) -> Result<Vec<EngineOptions>, EnginesError> {
    let mut given = vec![EngineOptions::new(); engines.len()];
    for word in words {
        let parts = word.split_once('.').and_then(|(engine, rest)| {
            let at = engines.iter().position(|built_in| built_in.name() == engine)?;
            Some((at, rest.split_once('=')?))
        });
        let (at, (name, value)) = parts.ok_or_else(|| EnginesError::OptionForm(word.clone()))?;
        if given[at].insert(name.to_owned(), value.to_owned()).is_some() {
            return Err(EnginesError::Twice { option: "option", value: word.clone() });
        }
    }
    for (engine, given) in engines.iter().zip(&given) {
        Options::new(engine.about, given)?;
    }
    Ok(given)
}

/// The facts about an engine that are known before it runs.
pub fn subject(about: &About, given: &EngineOptions) -> Subject {
    let mut facts: BTreeMap<String, String> = [
        ("buffered batches survive".to_owned(), about.buffered_survives.to_string()),
        ("durable batches survive".to_owned(), about.durable_survives.to_string()),
        ("gives space back".to_owned(), about.reclaim.to_string()),
    ]
    .into();
    let options: Vec<String> = about
        .options
        .iter()
        .map(|spec| {
            let value = given.get(spec.name).map_or(spec.default, String::as_str);
            format!("{}={value}", spec.name)
        })
        .collect();
    if !options.is_empty() {
        facts.insert("options".to_owned(), options.join(", "));
    }
    Subject { name: about.name.to_owned(), summary: about.summary.to_owned(), facts }
}

/// Runs the benchmarks that `args` selects, with `program` as the worker executable. Before
/// anything is written, `say` is called with a line about the disk space needed.
///
/// # Errors
/// If nothing could be measured at all. Failures of individual runs are recorded in the report
/// instead.
pub fn measure(
    args: &EnginesArgs,
    program: &Path,
    say: &mut dyn FnMut(&str),
) -> Result<Report, EnginesError> {
    let engines = chosen(&args.engine)?;
    let given = options(&args.option, &engines)?;
    let keys = match (&args.keys[..], args.quick) {
        ([], true) => vec![2_000],
        ([], false) => vec![100_000, 1_000_000],
        (keys, _) => keys.to_vec(),
    };
    once("keys", &keys)?;
    once("value-size", &args.value_size)?;
    let limit = Duration::from_millis(if args.quick { 200 } else { 3_000 });
    let limit = args.duration.unwrap_or(limit);
    if limit.is_zero() {
        return Err(EnginesError::NoTime);
    }
    let dir = &args.output.dir;
    let failed = |source| EnginesError::Dir { dir: dir.clone(), source };
    let sizes: Vec<(u64, u64)> = keys
        .iter()
        .flat_map(|keys| args.value_size.iter().map(move |value_bytes| (*keys, *value_bytes)))
        .collect();
    let job = |engine: &BuiltIn, given: &EngineOptions, (keys, value_bytes): (u64, u64)| Job {
        engine: engine.name().to_owned(),
        options: given.clone(),
        dir: PathBuf::new(),
        keys,
        value_bytes,
        values: args.values,
        seed: args.seed,
        duration: limit,
    };
    check_room(&engines, &sizes, dir, &job, say)?;

    let interrupt = Interrupt::watch()
        .map_err(|source| EnginesError::System { what: "handle signals", source })?;
    let home = tempfile::Builder::new().prefix("quorate-bench-").tempdir_in(dir).map_err(failed)?;
    // Workers are given an absolute path.
    let base = home.path().canonicalize().map_err(failed)?;
    let (start, started) = (Instant::now(), SystemTime::now());
    let mut notes = notes(limit, args.values);
    let mut sets = Vec::new();
    for &size in &sizes {
        let (keys, value_bytes) = size;
        let mut set = Set { keys, value_bytes, runs: Vec::new() };
        for (engine, given) in engines.iter().zip(&given) {
            let place = base.join(format!("{}-{keys}-{value_bytes}", engine.name()));
            let dir = engine.dir(&place).unwrap_or_else(|| place.join("none"));
            fs::create_dir_all(&dir).map_err(failed)?;
            let job = Job { dir, ..job(engine, given, size) };
            set.runs.push(run(program, &job, &interrupt, &mut notes)?);
            fs::remove_dir_all(&place).map_err(failed)?;
        }
        sets.push(set);
    }
    let machine = machine::describe(&base);
    home.close().map_err(failed)?;
    let text = |numbers: &[u64]| numbers.iter().map(u64::to_string).collect::<Vec<_>>().join(",");
    Ok(Report {
        schema: SCHEMA,
        command: Command::Engines,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        optimised: !cfg!(debug_assertions),
        started_unix_s: started.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
        elapsed_s: start.elapsed().as_secs_f64(),
        machine,
        settings: [
            ("keys".to_owned(), text(&keys)),
            ("value-size".to_owned(), text(&args.value_size)),
            ("values".to_owned(), args.values.name().to_owned()),
            ("duration".to_owned(), format!("{}s", limit.as_secs_f64())),
            ("seed".to_owned(), args.seed.to_string()),
        ]
        .into(),
        notes,
        subjects: engines
            .iter()
            .zip(&given)
            .map(|(engine, given)| subject(engine.about, given))
            .collect(),
        sets,
    })
}

fn notes(limit: Duration, values: Values) -> Vec<String> {
    vec![
        format!(
            "Rows are the server's: 17-byte revision keys in ascending order, encoded key-value records whose \
             values are {}, and with each batch the applied index, the term and the configuration.",
            values.description()
        ),
        "A rate counts the time inside the engine alone; making the rows is not in it. Latency is that of \
         one call."
            .to_owned(),
        "Durability: a durable batch is on the disk when the call returns. Buffered batches are made durable \
         after every 10 s and once at the end of the workload, inside its time, as the server does it: there the \
         WAL holds what the engine may lose."
            .to_owned(),
        "Cold: the database was closed, its files were synced and dropped from the page cache by \
         posix_fadvise(POSIX_FADV_DONTNEED), which needs no privilege and does not empty the disk's own \
         cache. On a file system in memory cold is the same as warm."
            .to_owned(),
        "Memory: the resident set of the engine's process, sampled from outside; memory of its own is what \
         belongs to no file. The page cache of its files is counted apart. The process holds a few MiB of \
         the benchmark itself, and up to two batches."
            .to_owned(),
        format!(
            "Each workload ends after {} s inside the engine, or when it has done its number of rows or reads.",
            limit.as_secs_f64()
        ),
        "×1.00 is the best of a line, for rates the most, for bytes and times the least. An engine that keeps \
         nothing beyond its end is shown as what is possible, and not taken for the best; its bar is broken where it \
         leaves the chart."
            .to_owned(),
    ]
}

/// Reports the space that the largest run may need, and refuses to start if the disk has less. A
/// single engine runs at a time, and its files are removed before the next engine starts.
fn check_room(
    engines: &[&'static BuiltIn],
    sizes: &[(u64, u64)],
    dir: &Path,
    job: &dyn Fn(&BuiltIn, &EngineOptions, (u64, u64)) -> Job,
    say: &mut dyn FnMut(&str),
) -> Result<(), EnginesError> {
    let (mut on_disk, mut in_memory) = (0, None);
    for engine in engines {
        for &size in sizes {
            let job = job(engine, &EngineOptions::new(), size);
            if !keeps_nothing(engine) {
                on_disk = on_disk.max(job.disk_bytes_max());
            } else {
                // Tree nodes and buffers add overhead to each row.
                let needed = job.rows_max() * (job.row_bytes() + 200);
                in_memory = in_memory.max(Some((needed, engine.name())));
            }
        }
    }
    let failed = |source| EnginesError::Dir { dir: dir.to_path_buf(), source };
    let free = machine::disk_free(dir).map_err(failed)?;
    say(&format!(
        "needs up to {} of disk at a time in --dir, which has {} free",
        table::bytes(on_disk as f64),
        table::bytes(free as f64)
    ));
    if on_disk > free {
        return Err(EnginesError::Disk { needed: on_disk, free });
    }
    if let (Some((needed, engine)), Some(free)) = (in_memory, machine::memory_available())
        && needed > free
    {
        return Err(EnginesError::Memory { engine, needed, free });
    }
    Ok(())
}

/// Benchmarks one engine with one data size.
fn run(
    program: &Path,
    job: &Job,
    interrupt: &Interrupt,
    notes: &mut Vec<String>,
) -> Result<Run, EnginesError> {
    let system = |what| move |source| EnginesError::System { what, source };
    let worker = Worker::start(program, job).map_err(system("start a process for the engine"))?;
    let pid = worker.pid();
    let bar = bar(&format!("{} {} × {} B", job.engine, table::grouped(job.keys), job.value_bytes));
    let mut sampler = Sampler::new();
    let mut measures = Vec::new();
    let mut outcome = None;
    let mut heard = Instant::now();
    // The loop yields the error that ends the run early, or `None` at the end of the worker's
    // output.
    let stopped = loop {
        if interrupt.is_set() {
            return Err(EnginesError::Interrupted);
        }
        let received = worker.messages.recv_timeout(LOOK);
        if received.is_ok() {
            heard = Instant::now();
        }
        match received {
            Ok(WorkerMessage::Event(Event::Phase { name })) => {
                bar.set_message(name.clone());
                bar.set_length(0);
                bar.set_position(0);
                sampler.phase(&name);
            }
            Ok(WorkerMessage::Event(Event::Progress { done, total })) => {
                bar.set_length(total);
                bar.set_position(done);
            }
            Ok(WorkerMessage::Event(Event::Measured(measure))) => measures.push(measure),
            Ok(WorkerMessage::Event(Event::Note { text })) => {
                if !notes.contains(&text) {
                    notes.push(text);
                }
            }
            Ok(WorkerMessage::Event(Event::Verified { rows, bytes, digest })) => {
                outcome = Some(Outcome::Verified { rows, bytes, digest });
            }
            Ok(WorkerMessage::Event(Event::Failed { error })) => {
                outcome = Some(Outcome::Failed { error })
            }
            Ok(WorkerMessage::Nonsense(line)) => {
                break Some(format!("the engine's process wrote {line:?}"));
            }
            Err(RecvTimeoutError::Timeout) if heard.elapsed() > SILENCE => {
                break Some(format!("nothing was heard for {} s", SILENCE.as_secs()));
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break None,
        }
        sampler.look(pid, &job.dir).map_err(system("examine the files of an engine"))?;
        let most = job.disk_bytes_max();
        if sampler.disk_most() > most {
            let taken = table::bytes(sampler.disk_most() as f64);
            let most = table::bytes(most as f64);
            break Some(format!("its files take {taken}, more than the {most} that were planned"));
        }
    };
    bar.finish_and_clear();
    let outcome = match stopped {
        Some(error) => {
            drop(worker); // This kills the process.
            Outcome::Failed { error }
        }
        None => {
            let (status, last) = worker.wait().map_err(system("wait for an engine's process"))?;
            outcome.unwrap_or_else(|| {
                let last = last.map_or(String::new(), |line| format!(": {line}"));
                Outcome::Failed {
                    error: format!("the engine's process ended early, {status}{last}"),
                }
            })
        }
    };
    let (samples, most) = sampler.finish();
    measures.extend(most);
    let subject = job.engine.clone();
    let reference = engine_built_in::find(&subject).is_some_and(keeps_nothing);
    Ok(Run { subject, reference, outcome, measures, samples })
}

/// Returns a progress bar, which is drawn only if standard error is a terminal.
pub fn bar(name: &str) -> ProgressBar {
    let bar = ProgressBar::new(0);
    let template = "{prefix} {msg:22} {wide_bar} {percent:>3} % {elapsed}";
    bar.set_style(ProgressStyle::with_template(template).expect("the template is a constant"));
    bar.set_prefix(name.to_owned());
    bar
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(words: &[&str]) -> Vec<String> {
        words.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn engines_are_taken_from_the_registry() {
        assert_eq!(chosen(&words(&["all"])).unwrap(), engine_built_in::ALL);
        let two = chosen(&words(&["memory", "redb"])).unwrap();
        assert_eq!([two[0].name(), two[1].name()], ["memory", "redb"]);
        let error = chosen(&words(&["memory", "x"])).unwrap_err().to_string();
        assert_eq!(
            error,
            format!("--engine x: unknown engine; built in are {}", engine_built_in::names())
        );
        let error = chosen(&words(&["redb", "redb"])).unwrap_err().to_string();
        assert_eq!(error, "--engine: redb is given twice");
    }

    #[test]
    fn options_are_checked_before_anything_runs() {
        let engines = chosen(&words(&["redb", "memory"])).unwrap();
        let given = options(&words(&["redb.cache-bytes=2000000"]), &engines).unwrap();
        assert_eq!((given[0]["cache-bytes"].as_str(), given[1].len()), ("2000000", 0));
        let facts = subject(engines[0].about, &given[0]).facts;
        assert!(facts["options"].contains("cache-bytes=2000000"), "{facts:?}");
        let error = |word| options(&words(&[word]), &engines).unwrap_err().to_string();
        assert!(error("redb.cache=1").starts_with("--option: unknown option \"cache\""));
        assert!(error("lmdb.cache=1").contains("want ENGINE.OPTION=VALUE"));
        assert!(error("redb").contains("want ENGINE.OPTION=VALUE"));
    }

    #[test]
    fn a_process_that_is_no_worker_fails_its_run_alone() {
        let dir = tempfile::tempdir().unwrap();
        let job = Job {
            engine: "memory".into(),
            options: EngineOptions::new(),
            dir: dir.path().into(),
            keys: 100,
            value_bytes: 8,
            values: Values::Random,
            seed: 0,
            duration: Duration::from_millis(1),
        };
        let interrupt = Interrupt::watch().unwrap();
        let error = |program: &str| {
            let run = run(Path::new(program), &job, &interrupt, &mut Vec::new()).unwrap();
            match run.outcome {
                Outcome::Failed { error } => error,
                Outcome::Verified { .. } => panic!("verified by {program}"),
            }
        };
        let ended = error("/bin/false");
        assert!(ended.starts_with("the engine's process ended early, exit status: 1"), "{ended}");
        let wrote = error("/bin/echo");
        assert!(wrote.starts_with("the engine's process wrote \"bench engine-worker\""), "{wrote}");
    }

    #[test]
    fn the_room_that_is_planned_grows_with_the_data() {
        let job = |keys, value_bytes| Job {
            engine: "redb".into(),
            options: EngineOptions::new(),
            dir: PathBuf::new(),
            keys,
            value_bytes,
            values: Values::Random,
            seed: 0,
            duration: Duration::from_secs(1),
        };
        assert!(job(100, 1).rows_max() >= 100 + 2 * 20_000);
        let (small, large) = (job(1_000_000, 256), job(5_000_000, 256));
        assert!(small.disk_bytes_max() < large.disk_bytes_max());
        assert!(large.disk_bytes_max() > 4 * 5_000_000 * 256);
        // A batch of 10 000 values of 1 MiB is left out, so it needs no space.
        assert!(job(100, 1 << 20).disk_bytes_max() < 4 * 5_000 * (2 << 20));
    }
}
