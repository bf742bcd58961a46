//! Simulates continuous backup to an object store.
//!
//! `store.rs` executes the members' requests and injects faults. `ledger.rs` checks each change to
//! the store, and `judge.rs` reads the final backup as an operator would. [`script`] kills a member
//! at a chosen request.

pub(crate) mod judge;
mod ledger;
pub mod script;
mod store;

use std::rc::Rc;
use std::time::Duration;

use fastrand::Rng;
use quorate_backup::keys::PrivateKey;
use quorate_core::backup::upkeep::Thresholds;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};

pub use self::judge::judge;
pub use self::store::Bucket;
use self::store::Faults;
use crate::world::World;

/// A backlog that no life fills, and one that holds some 50 entries.
const LARGE_BACKLOG: u64 = 1 << 30;
const SMALL_BACKLOG: u64 = 16 << 10;

/// The settings of all members. They are small, so that a short life has snapshots, merges and
/// retention.
struct Settings {
    interval: Duration,
    retention: Option<Duration>,
    check_interval: Duration,
    backlog_bytes: u64,
    thresholds: Thresholds,
    key: Option<PrivateKey>,
}

/// Gives a third of the clusters a backup, whose store has faults for `life`. No member runs yet.
pub fn prepare(world: &Rc<World>, seed: u64, life: Duration) -> Option<Rc<Bucket>> {
    // Apart from the others' random numbers, so that the lives without a backup do not depend on
    // this module.
    let mut random = Rng::with_seed(!seed);
    if random.u32(0..3) > 0 {
        return None;
    }
    let settings = Settings {
        interval: Duration::from_millis(random.u64(50..300)),
        retention: random.bool().then(|| Duration::from_millis(random.u64(1000..4000))),
        check_interval: Duration::from_millis(500 + seed % 4000),
        backlog_bytes: if random.u32(0..3) == 0 { SMALL_BACKLOG } else { LARGE_BACKLOG },
        thresholds: Thresholds {
            replay_bytes: 16 << random.u32(10..13),
            merge_objects: random.usize(2..6),
            object_bytes: 2 << random.u32(10..16),
        },
        // No step of a life depends on the bytes of the key.
        key: (random.u32(0..4) == 0).then(PrivateKey::generate),
    };
    if settings.key.is_some() {
        world.count("backup: encrypted");
    }
    let end = Instant::now() + life;
    let faults = Faults::Random { percent: [0, 5, 30][random.usize(0..3)], end };
    let bucket = Bucket::open(world, settings, faults, random.fork());
    spawn_local(disturb(bucket.clone(), random, end));
    Some(bucket)
}

/// Gives all `worlds` one store, whose requests sometimes fail. Several clusters may ship to it.
pub(crate) fn share(worlds: &[&Rc<World>], mut random: Rng) -> Rc<Bucket> {
    let settings = Settings {
        interval: Duration::from_millis(random.u64(50..300)),
        retention: Some(Duration::from_secs(4)),
        check_interval: Duration::from_secs(2),
        backlog_bytes: SMALL_BACKLOG / 2,
        thresholds: Thresholds { replay_bytes: 1 << 20, merge_objects: 4, object_bytes: 1 << 14 },
        key: None,
    };
    let faults = Faults::Replies { percent: [0, 2][random.usize(0..2)] };
    let bucket = Bucket::open(worlds[0], settings, faults, random);
    bucket.ledger.borrow_mut().has_one_cluster = false;
    for world in &worlds[1..] {
        let (models, mut machines) = (worlds[0].machines.borrow(), world.machines.borrow_mut());
        for (model, machine) in models.iter().zip(&mut *machines) {
            (machine.config, machine.backup) = (model.config.clone(), model.backup.clone());
        }
    }
    bucket
}

/// Begins outages, and stops shippers, until `end`.
async fn disturb(bucket: Rc<Bucket>, mut random: Rng, end: Instant) {
    let world = &bucket.world;
    loop {
        sleep(Duration::from_millis(random.u64(200..4000))).await;
        if Instant::now() >= end {
            return;
        }
        let any = random.usize(0..world.machines.borrow().len());
        let at = world.leader().unwrap_or(any);
        match random.u32(0..4) {
            0 => {
                world.count("fault: store away");
                bucket.go_away(None, Duration::from_millis(random.u64(100..4000)));
            }
            // Often long enough for a follower to ship in the leader's place.
            1 => {
                world.count("fault: store away for one member");
                bucket.go_away(Some(at), Duration::from_millis(random.u64(1000..12_000)));
            }
            _ => world.stop(at, Some("backup"), Duration::from_millis(random.u64(10..5000))),
        }
    }
}
