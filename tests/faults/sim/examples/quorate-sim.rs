//! Runs the cluster simulation for many seeds: `quorate-sim --seeds 1000000`.

use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use quorate_sim::report::{Counts, Violation};
use quorate_sim::{Kind, Options, run};

/// Lets whole clusters live in one thread, with faults, and checks what they promise.
#[derive(Parser, Debug)]
struct Arguments {
    /// How many seeds to run
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    /// The first one
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Only lives of this kind [default: the seed chooses]
    #[arg(long)]
    kind: Option<Kind>,
    /// Seconds, in the cluster's own time, in which faults strike
    #[arg(long, default_value_t = 20)]
    life: u64,
    /// Instead of other faults, power is lost at the change of a disk that has the seed's number
    #[arg(long)]
    crash_points: bool,
    /// Seeds at a time [default: one for each processor]
    #[arg(long)]
    jobs: Option<usize>,
    /// Go on after a violation
    #[arg(long)]
    keep_going: bool,
    /// Show what the members log, as RUST_LOG says
    #[arg(long)]
    log: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if arguments.log {
        quorate_sim::log::show();
    }
    let options = |seed| Options {
        kind: arguments.kind,
        life: Duration::from_secs(arguments.life),
        power_lost_at: arguments.crash_points.then_some(seed),
    };
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let next = AtomicU64::new(arguments.from);
    let end = arguments.from + arguments.seeds;
    let began = Instant::now();
    let (total, found) =
        (Mutex::new((Counts::default(), Duration::ZERO, 0u64)), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..arguments.jobs.unwrap_or(cpus) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= end {
                        return;
                    }
                    match run(seed, &options(seed)) {
                        Ok(report) => {
                            let mut total = total.lock().expect("nobody panics with it");
                            total.0.merge(&report.counts);
                            total.1 += report.simulated;
                            total.2 += 1;
                        }
                        Err(violation) => {
                            println!("{violation}");
                            found.lock().expect("nobody panics with it").push(violation);
                            if !arguments.keep_going {
                                next.store(end, Ordering::Relaxed);
                            }
                        }
                    }
                }
            });
        }
    });
    let (counts, simulated, runs) = total.into_inner().expect("nobody panics with it");
    let found: Vec<Violation> = found.into_inner().expect("nobody panics with it");
    let took = began.elapsed();
    print!("{counts}");
    println!(
        "{runs} seeds without a violation, {} with one; {:.1} simulated hours in {took:.1?}, {:.1} a minute",
        found.len(),
        simulated.as_secs_f64() / 3600.0,
        simulated.as_secs_f64() / 60.0 / took.as_secs_f64()
    );
    let kind = arguments.kind.and_then(|kind| kind.to_possible_value());
    let kind = kind.map(|kind| format!(" --kind {}", kind.get_name())).unwrap_or_default();
    for violation in &found {
        println!(
            "repeat: quorate-sim --from {} --seeds 1 --life {}{kind}",
            violation.seed, arguments.life
        );
    }
    if found.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
