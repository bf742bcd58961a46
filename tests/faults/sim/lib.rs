//! Deterministic simulation of an entire cluster on a single thread, driven by a seed.
//!
//! The members run the real code: all actors, the WAL and the services. Their environment is
//! simulated: disks that lose unsynced writes or [`damage`] synced ones, threads that hang, a
//! network that drops and delays messages, and a clock that advances only when everything is idle.
//! Minutes of cluster time therefore take milliseconds, and a failing seed always fails in the same
//! way.
//!
//! [`run`] performs one simulation run, also called a life. Clients send requests and watch while
//! faults are injected. Then the faults stop, and every response must be consistent with a single
//! history ([`history`]).

#![forbid(unsafe_code)]

pub mod audit;
pub mod backup;
pub mod client;
pub mod damage;
pub mod disks;
pub mod engine;
mod failover;
pub mod history;
pub mod leases;
pub mod links;
pub mod log;
pub mod machine;
pub mod members;
pub mod network;
pub mod operator;
pub mod panics;
mod pipe;
pub mod report;
pub mod requests;
pub mod scenario;
pub mod users;
pub mod v2;
pub mod world;

use std::time::Duration;

use report::{Report, Violation};

/// What a life is about.
#[derive(clap::ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// Faults of disks, threads, clocks and the network, under all kinds of calls
    Faults,
    /// Volumes that are mounted late or never, and hidden directories that return
    Mounts,
    /// Former members after a restore
    Restores,
    /// Whole clusters that are put back to different moments
    Rollbacks,
    /// A member that names only itself, and finds its directory empty
    Founders,
    /// Locks whose calls are abandoned and repeated
    Locks,
    /// A preferred member that fails again and again
    Priorities,
    /// Leases that are kept alive behind slow links
    Leases,
    /// Members that come and go while another is away, whose catch-up is torn
    Membership,
    /// A member that is put back, which only some of its peers can tell
    Witnesses,
    /// A backup through restores, forced clusters, rollbacks, copies of disks and foundings
    Backups,
}

/// What a run is like.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// `None` lets the seed choose.
    pub kind: Option<Kind>,
    /// How long the faults of [`Kind::Faults`] strike.
    pub life: Duration,
    /// Instead of all other faults, the first machine loses power at this change of its disk,
    /// counted from 0.
    pub power_lost_at: Option<u64>,
}

impl Default for Options {
    fn default() -> Self {
        Options { kind: None, life: Duration::from_secs(20), power_lost_at: None }
    }
}

/// Runs one seed on a thread of its own, so that nothing is left of the run before.
pub fn run(seed: u64, options: &Options) -> Result<Report, Violation> {
    let options = *options;
    let kind = options.power_lost_at.map(|_| Kind::Faults).or(options.kind);
    match (kind, seed % 10) {
        (Some(Kind::Mounts), _) | (None, 7) => operator::lives::mounts(seed),
        (Some(Kind::Restores), _) | (None, 8) => operator::lives::restores(seed),
        (Some(Kind::Rollbacks), _) | (None, 9) => operator::lives::rollbacks(seed),
        (Some(Kind::Founders), _) => operator::founders::life(seed),
        (Some(Kind::Locks), _) => operator::locks::life(seed),
        (Some(Kind::Priorities), _) => operator::priorities::life(seed),
        (Some(Kind::Leases), _) => operator::leases::life(seed),
        (Some(Kind::Membership), _) => operator::membership::life(seed),
        (Some(Kind::Witnesses), _) => operator::witnesses::life(seed),
        (Some(Kind::Backups), _) => operator::backups::life(seed),
        (None, digit @ (5 | 6)) => {
            let kinds: &[Kind] = match digit {
                5 => &[Kind::Leases, Kind::Membership, Kind::Witnesses],
                _ => &[Kind::Founders, Kind::Locks, Kind::Priorities, Kind::Backups],
            };
            run(seed, &Options { kind: Some(kinds[seed as usize / 10 % kinds.len()]), ..options })
        }
        _ => on_own_thread(seed, move || scenario::run(seed, &options)),
    }
}

fn on_own_thread(
    seed: u64,
    life: impl FnOnce() -> Result<Report, Violation> + Send + 'static,
) -> Result<Report, Violation> {
    std::thread::spawn(life).join().unwrap_or_else(|_| {
        let what = "the simulator itself has panicked".to_owned();
        Err(Violation { seed, after: Duration::ZERO, what })
    })
}
