//! Runs a few hundred seeds, and checks that a seed is deterministic. `quorate-sim --seeds 1000000`
//! runs more.

mod backup;
mod defragment;
mod disks;
mod failover;
mod founders;
mod hold;
mod idle;
mod limits;
mod locks;
mod lone_write;
mod mounts;
mod outages;
mod priorities;
mod repair;
mod restores;
mod rollbacks;

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_sim::machine::Machine;
use quorate_sim::operator::{self, Layout, Operator};
use quorate_sim::report::{Counts, Report, Violation};
use quorate_sim::{Kind, Options, run};

/// At most this many. `SIM_SEEDS` overrides it, `SIM_FROM` the first one.
const SEEDS: u64 = 300;

/// After this many, no more are run if all has happened that is expected.
const SEEDS_AT_A_TIME: u64 = 50;

/// Short lives, so that there are many; `SIM_LIFE` gives them more seconds.
const LIFE_SECONDS: u64 = 3;

/// What has to happen among this many seeds, or the simulator has gone quiet.
const EXPECTED: &[&str] = &[
    "alarm disarmed by hand",
    "all feature gates off",
    "all feature gates on",
    "authentication switched on",
    "backup: check passed",
    "backup: encrypted",
    "backup: gap",
    "backup: newest state restored",
    "backup: past revision restored",
    "backup: segment lost its race",
    "backup: segment shipped by a follower",
    "backup: segments merged",
    "backup: snapshot expired",
    "compaction",
    "crowd served",
    "damage found while running",
    "damage in a running member",
    "damage in a stopped member",
    "damaged majority stayed out",
    "engine repaired",
    "engines durable in silence",
    "event of the v2 API",
    "event of the v2 API from the history",
    "fault: all disks fill",
    "fault: all links to the leader down",
    "fault: all members lose power",
    "fault: append torn behind one change",
    "fault: append torn between records",
    "fault: bad weather",
    "fault: clock jumps",
    "fault: clocks begin anew",
    "fault: clocks drift",
    "fault: cut behind the messages under way",
    "fault: directory rolled back",
    "fault: directory wiped",
    "fault: disk fails",
    "fault: disk full",
    "fault: disk hangs",
    "fault: disk slow",
    "fault: engine lost",
    "fault: links falsely reported down",
    "fault: links slow both ways",
    "fault: links slow one way",
    "fault: one disk fills",
    "fault: one link to the leader down",
    "fault: one-way partition",
    "fault: partition",
    "fault: power lost",
    "fault: power lost ahead of the WAL",
    "fault: power lost at a step",
    "fault: power lost at the end",
    "fault: power lost in a repair",
    "fault: power lost when left alone",
    "fault: process killed",
    "fault: process paused",
    "fault: proposals delayed",
    "fault: quota exceeded",
    "fault: repair disturbed",
    "fault: rollback that a peer does not know of",
    "fault: row key flipped",
    "fault: row missing",
    "fault: row stale",
    "fault: row unreadable",
    "fault: row value flipped",
    "fault: snapshot file damaged",
    "fault: store away",
    "fault: store away for one member",
    "fault: store calls an object missing",
    "fault: store fails a request",
    "fault: store loses a reply",
    "fault: store slow",
    "fault: store takes a request of the dead",
    "fault: store takes a request that has failed",
    "fault: thread hangs",
    "fault: WAL bit flipped",
    "fault: WAL block zeroed",
    "fault: WAL cut",
    "fault: WAL segment missing",
    "fault: WAL unreadable",
    "five members",
    "get of the v2 API",
    "leader priorities",
    "leadership handed over",
    "learner promoted by itself",
    "lease found ended",
    "lease renewed",
    "lease with a checkpoint renewed",
    "member ended by its disk",
    "member left alone",
    "member replaced",
    "member sound again",
    "member that announces nothing",
    "message arrived after a cut",
    "message doubled",
    "message lost",
    "message slower than an election",
    "message strayed",
    "permission denied",
    "progress told",
    "proposal arrived in a later term",
    "put",
    "put failed",
    "range",
    "range deleted",
    "range put",
    "refused for lack of space",
    "repair refused",
    "snapshot sent",
    "space given back",
    "start from a saved index",
    "start with a migration",
    "swap",
    "swap of the v2 API",
    "swap of the v2 API refused",
    "transaction",
    "two members added at once",
    "WAL repaired",
    "watch found its past compacted",
    "watch opened",
    "write of the v2 API",
    "write proposed again",
];

fn asked(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

fn number(name: &str, default: u64) -> u64 {
    asked(name).unwrap_or(default)
}

fn log_if_asked() {
    if std::env::var_os("RUST_LOG").is_some() {
        quorate_sim::log::show();
    }
}

/// Runs many seeds, on all CPUs, and returns what happened in them.
fn run_all(seeds: &[u64], options: impl Fn(u64) -> Options + Sync) -> Counts {
    live_all(seeds, |seed| {
        let options = options(seed);
        run(seed, &options).inspect_err(|_| println!("seed {seed} of {options:?}"))
    })
}

/// Runs a life for each number, on all CPUs, and returns what happened in them.
fn live_all(seeds: &[u64], life: impl Fn(u64) -> Result<Report, Violation> + Sync) -> Counts {
    log_if_asked();
    let (next, total) = (AtomicUsize::new(0), Mutex::new(Counts::default()));
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..cpus {
            scope.spawn(|| {
                while let Some(&seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
                    match life(seed) {
                        Ok(report) => total.lock().expect("nobody panics").merge(&report.counts),
                        Err(violation) => panic!("{violation}"),
                    }
                }
            });
        }
    });
    total.into_inner().expect("nobody panics")
}

/// Long enough for an election, or for a round of progress reports.
const A_WHILE: Duration = Duration::from_secs(4);

/// Runs an operator's `steps` with a few seeds.
fn operate(
    layout: Layout,
    prepare: fn(&mut Machine),
    steps: impl AsyncFnOnce(&Operator) + Copy + Send + 'static,
) {
    log_if_asked();
    let from = number("SIM_FROM", 0);
    for seed in from..from + number("SIM_SCRIPTED", 2) {
        operator::run(seed, layout, prepare, steps)
            .unwrap_or_else(|violation| panic!("{violation}"));
    }
}

/// The same, for three founders with the default settings.
fn operate_three(steps: impl AsyncFnOnce(&Operator) + Copy + Send + 'static) {
    operate(Layout::Founded(3), |_| {}, steps);
}

/// What is expected and has not happened.
fn missing(counts: &Counts) -> Vec<&'static str> {
    EXPECTED.iter().copied().filter(|what| !counts.0.contains_key(what)).collect()
}

/// To repeat a seed: `SIM_FROM=seed SIM_SEEDS=1`.
#[test]
fn simulated_clusters_keep_their_promises() {
    let (from, asked) = (number("SIM_FROM", 0), asked("SIM_SEEDS"));
    let seeds: Vec<u64> = (from..from + asked.unwrap_or(SEEDS)).collect();
    let life = Duration::from_secs(number("SIM_LIFE", LIFE_SECONDS));
    let mut counts = Counts::default();
    for some in seeds.chunks(SEEDS_AT_A_TIME as usize) {
        counts.merge(&run_all(some, |_| Options {
            kind: Some(Kind::Faults),
            life,
            ..Options::default()
        }));
        if asked.is_none() && missing(&counts).is_empty() {
            break;
        }
    }
    println!("{counts}");
    if seeds.len() as u64 >= SEEDS {
        let missing = missing(&counts);
        assert!(missing.is_empty(), "never happened: {missing:?}");
    }
}

const PROCEDURES: [Kind; 10] = [
    Kind::Mounts,
    Kind::Restores,
    Kind::Rollbacks,
    Kind::Founders,
    Kind::Locks,
    Kind::Priorities,
    Kind::Leases,
    Kind::Membership,
    Kind::Witnesses,
    Kind::Backups,
];

/// The seeds of each procedure. `SIM_PROCEDURES` overrides it.
const PROCEDURE_SEEDS: u64 = 16;

const EXPECTED_OF_PROCEDURES: &[&str] = &[
    "backup: anchor lost",
    "backup: cluster restored",
    "backup: cluster rolled back",
    "backup: drill",
    "backup: false 404s",
    "backup: founded anew",
    "backup: history expired",
    "backup: outage",
    "backup: question answered",
    "backup: time refused",
    "backup: time restored",
    "fault: append torn behind several changes",
    "fault: cluster put back",
    "fault: copies boot before the command",
    "fault: copy forgotten",
    "fault: cut behind the messages under way",
    "fault: former member returns",
    "fault: hidden directory returns",
    "fault: power lost in accept-rollback",
    "fault: put back behind a witness",
    "fault: put back to awaiting the accepted copy",
    "fault: put back to before an accepted rollback",
    "fault: volume not mounted",
    "former member repaired",
    "founder contested",
    "founder repaired",
    "grown by two without a member",
    "lease renewed",
    "lock call abandoned",
    "lock held",
    "member ended by a mount",
    "member restored",
    "message arrived after a cut",
    "message slower than an election",
    "preferred member leads again",
    "rollback accepted",
    "shrunk by two without a member",
    "volume mounted late",
];

#[test]
fn simulated_procedures_lose_nothing() {
    let (from, count) = (number("SIM_FROM", 0), number("SIM_PROCEDURES", PROCEDURE_SEEDS));
    let (seeds, mut counts) = (Vec::from_iter(from..from + count), Counts::default());
    for kind in PROCEDURES {
        counts.merge(&run_all(&seeds, |_| Options { kind: Some(kind), ..Options::default() }));
    }
    println!("{counts}");
    for what in EXPECTED_OF_PROCEDURES {
        assert!(count < PROCEDURE_SEEDS || counts.0.contains_key(what), "never happened: {what}");
    }
}

/// Changes of a disk at which power is lost, each in a life of its own. The first ones belong to
/// the first start.
const CRASH_POINTS: u64 = 300;

/// The first changes are all tried, and every fifth of the others. An even step could miss one of
/// two that alternate.
const ALL_TRIED: u64 = 60;

/// Also in the middle of making the WAL, of a snapshot and of a new segment. `SIM_CRASH_POINTS`
/// tries all of this many.
#[test]
fn simulated_power_may_be_lost_at_every_change_of_a_disk() {
    let (from, asked) = (number("SIM_FROM", 0), asked("SIM_CRASH_POINTS"));
    let is_tried = |point: &u64| asked.is_some() || *point < ALL_TRIED || point.is_multiple_of(5);
    let points = from..from + asked.unwrap_or(CRASH_POINTS);
    let points: Vec<u64> = points.filter(is_tried).collect();
    // Long enough that the disk has been changed this often.
    let life = |point| Duration::from_secs(2 + point / 100);
    let options = |point| Options { kind: None, life: life(point), power_lost_at: Some(point) };
    let total = run_all(&points, options);
    let points = points.len() as u64;
    let [first, later] = ["fault: power lost at the first start", "member ended by its disk"]
        .map(|what| total.0.get(what).copied().unwrap_or(0));
    println!("{first} at the first start, {later} later");
    assert!(first > 5 && first + later > points * 9 / 10, "{first} + {later} of {points}");
}

/// `SIM_REPEATED` is the number of seeds.
#[test]
fn a_simulated_life_repeats_to_the_letter() {
    let options = Options { life: Duration::from_secs(10), ..Options::default() };
    for seed in 0..number("SIM_REPEATED", 6) {
        let [first, second] = [(); 2].map(|()| run(seed, &options));
        assert_eq!(first, second, "seed {seed}");
    }
    for kind in PROCEDURES {
        let [first, second] = [(); 2].map(|()| run(0, &Options { kind: Some(kind), ..options }));
        assert_eq!(first, second, "{kind:?}");
    }
}
