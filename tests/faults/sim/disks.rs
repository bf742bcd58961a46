//! Simulates disks that hang while the member keeps applying entries, that fill up, and that tear
//! an append.

use std::rc::Rc;
use std::time::Duration;

use quorate_core::space::disk_space::Space;
use tokio::time::{Instant, sleep};

use crate::machine::Aim;
use crate::scenario::crash;
use crate::world::World;

/// `--disk-reserve-bytes`, in proportion to the small WAL segments.
pub const RESERVE: u64 = 64 << 10;
/// Free bytes with which a disk is neither low nor short, only low, and both.
pub const ROOMY: u64 = 100 * RESERVE;
pub const LOW: u64 = 3 * RESERVE;
pub const SHORT: u64 = RESERVE / 2;
/// With this, even small deletes are refused, and engine commits wait.
pub const FULL: u64 = 0;

/// Lets the disk of a machine report this many free bytes.
pub fn set_free(world: &World, at: usize, free: u64) {
    world.machines.borrow()[at].disk.report_space(Some(Space {
        free,
        size: ROOMY,
        ..Space::default()
    }));
}

/// Whether the member has applied entries that its WAL has not synced.
pub fn is_ahead(world: &World, at: usize) -> bool {
    let process = world.process(at);
    process.is_some_and(|it| it.shared.published.load().applied > it.shared.synced().index)
}

/// Gives some members a small `--apply-ahead-bytes`, or 0.
pub(crate) fn prepare(world: &World, random: &mut fastrand::Rng) {
    for machine in &mut *world.machines.borrow_mut() {
        if let Some(&bytes) = [0, 2000].get(random.usize(0..8)) {
            machine.config.apply_ahead_bytes = bytes;
        }
    }
}

/// Strikes disks until `end`. `scenario::heal` gives their space back.
pub(crate) async fn strike(world: Rc<World>, mut random: fastrand::Rng, end: Instant) {
    let size = world.machines.borrow().len();
    loop {
        sleep(Duration::from_millis(random.u64(100..2500))).await;
        if Instant::now() >= end {
            return;
        }
        let at = random.usize(0..size);
        if world.calm.get() {
            continue;
        } else if random.u32(0..3) == 0 {
            fill(&world, &mut random, at);
            continue;
        } else if random.u32(0..3) == 0 {
            world.machines.borrow()[at].tear.arm(Aim::AnyEntry, random.fork());
            continue;
        }
        world.count("fault: disk hangs");
        let hang = Duration::from_millis(random.u64(200..5000));
        world.stop(at, Some("wal"), hang);
        sleep(hang.mul_f64(random.f64())).await;
        if Instant::now() < end && !world.calm.get() && is_ahead(&world, at) && random.bool() {
            world.count("fault: power lost ahead of the WAL");
            crash(&world, &mut random, at, true);
        }
    }
}

/// Changes the free space of one disk, or of all.
fn fill(world: &World, random: &mut fastrand::Rng, one: usize) {
    let (free, all) = ([ROOMY, LOW, SHORT, SHORT, FULL][random.usize(0..5)], random.bool());
    if free <= SHORT {
        world.count(if all { "fault: all disks fill" } else { "fault: one disk fills" });
    }
    let size = world.machines.borrow().len();
    (0..size).filter(|at| all || *at == one).for_each(|at| set_free(world, at, free));
}
