//! Simulates damage to the members' stored data, and its repair.
//!
//! [`inject`] has the faults, and [`limits`] decides when they may be injected. [`judge`] checks
//! how members react. [`script`] supports runs in which a test chooses the faults.

pub mod inject;
pub mod judge;
pub mod limits;
pub mod script;

use std::rc::Rc;
use std::time::Duration;

use fastrand::Rng;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout_at};

use self::inject::Backup;
use crate::scenario::{crash, partition, within};
use crate::world::World;

const SCRUB_INTERVAL: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(100);
/// A cluster that cannot be repaired is watched for this long.
const STAYS_OUT: Duration = Duration::from_secs(6);
/// A repair and the start after it make about this many changes to the disk.
pub(crate) const REPAIR_CHANGES: u64 = 110;

/// Lets the members scrub often, and follows their scrubs. No member runs yet.
pub fn prepare(world: &Rc<World>) {
    for machine in &mut *world.machines.borrow_mut() {
        machine.config.scrub_interval = SCRUB_INTERVAL;
    }
    let world = world.clone();
    spawn_local(async move {
        loop {
            sleep(POLL).await;
            for at in world.running() {
                judge::scrubs(&world, at);
            }
        }
    });
}

/// Damages members until `end`. Unless it `is_unlimited`, a majority stays sound.
pub async fn strike(world: Rc<World>, is_unlimited: bool, end: Instant) {
    spawn_local(timeout_at(end, disturb_repairs(world.clone(), is_unlimited)));
    let (size, mut random) = (world.machines.borrow().len(), world.fork());
    let mut backups: Vec<Option<Backup>> = (0..size).map(|_| None).collect();
    loop {
        sleep(Duration::from_millis(random.u64(20..1200))).await;
        if Instant::now() >= end {
            return;
        }
        for (at, backup) in backups.iter_mut().enumerate() {
            if backup.is_none() || random.u32(0..8) == 0 {
                *backup = Backup::take(&world, at);
            }
        }
        // Several at once, on the same member or on others.
        for _ in 0..[1, 1, 2, 3][random.usize(0..4)] {
            let at = random.usize(0..size);
            if is_unlimited || limits::can_spare(&world, at) {
                damage(&world, &mut random, at, &mut backups[at]);
            }
        }
    }
}

fn damage(world: &World, random: &mut Rng, at: usize, backup: &mut Option<Backup>) {
    let may_stop = !world.changing.borrow().contains(&at);
    if may_stop && random.u32(0..3) == 0 {
        world.crash(at, random.bool());
    }
    if random.u32(0..3) == 0 {
        world.machines.borrow()[at].damage.power_lost_at.set(Some(random.u64(0..REPAIR_CHANGES)));
    }
    let chosen = backup.as_ref().filter(|_| random.bool());
    if let Some(ignorant) = chosen.and_then(|backup| limits::may_roll_back(world, at, backup)) {
        inject::roll_back(world, at, backup.take().expect("it was chosen"));
        if !ignorant.is_empty() {
            world.count("fault: rollback that a peer does not know of");
        }
        world.network.keep_apart(at, ignorant);
    } else {
        match random.u32(0..20) {
            0..3 if limits::may_wipe(world, at) => inject::wipe(world, at),
            3 if may_stop => inject::lose_engine(world, at),
            4..7 => inject::snapshot(world, random, at),
            7..13 => inject::wal(world, random, at),
            _ => inject::row(world, random, at),
        }
    }
    if world.is_down(at) {
        world.start(at);
    }
}

/// A repair takes a few milliseconds, so faults at random times would hardly ever meet one.
async fn disturb_repairs(world: Rc<World>, is_unlimited: bool) {
    let (size, mut random) = (world.machines.borrow().len(), world.fork());
    loop {
        world.repair_begun.notified().await;
        sleep(Duration::from_millis(random.u64(0..10))).await;
        if size == 1 || world.calm.get() || random.bool() {
            continue;
        }
        world.count("fault: repair disturbed");
        // The leader is the first choice for a donor.
        let at = world.leader().filter(|_| random.bool()).unwrap_or(random.usize(0..size));
        match random.u32(0..5) {
            0 | 1 if is_unlimited || limits::can_spare(&world, at) => {
                inject::row(&world, &mut random, at)
            }
            0 | 2 => partition(&world, &mut random),
            3 => world.stop(at, None, Duration::from_millis(random.u64(10..3000))),
            kind => crash(&world, &mut random, at, kind == 4),
        }
    }
}

/// Waits until all members are sound again, after the last fault. Returns false if some have a
/// reason to stay out.
pub async fn settle(world: &World) -> bool {
    let is_sound = || world.machines.borrow().iter().all(|machine| machine.damage.worst.is_none());
    let settled = async {
        let mut repairable = Instant::now();
        while !is_sound() {
            if !judge::is_beyond_repair(world) {
                repairable = Instant::now();
            } else if repairable.elapsed() > STAYS_OUT {
                return world.count("damaged majority stayed out");
            }
            sleep(POLL).await;
        }
    };
    within(world, "all damage is repaired", settled).await;
    is_sound()
}
