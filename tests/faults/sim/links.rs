//! Injects links that are steadily slower than an election timeout, and cuts after which the
//! messages on their way still arrive.

use std::rc::Rc;
use std::time::Duration;

use fastrand::Rng;
use tokio::time::{Instant, sleep};

use crate::world::World;

/// The default, which the simulated members keep.
pub const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The delay of a slow link. If it grows slowly, no receiver sees a gap between two messages, so
/// the leader stays.
#[derive(Clone, Copy, Debug)]
pub struct Lag {
    since: Instant,
    grows_for: Duration,
    full: Duration,
}

impl Lag {
    /// Returns a delay that grows from nothing to `full`, beginning now.
    pub fn growing(full: Duration, grows_for: Duration) -> Lag {
        Lag { since: Instant::now(), grows_for, full }
    }

    pub fn now(&self) -> Duration {
        match self.since.elapsed() {
            age if age < self.grows_for => self.full.mul_f64(age.div_duration_f64(self.grows_for)),
            _ => self.full,
        }
    }
}

/// Slows down the links of a machine: those to it, those from it, or both. Returns the time after
/// which its messages arrive with the full delay.
pub(crate) fn slow_down(world: &World, random: &mut Rng, at: usize) -> Duration {
    let full = Duration::from_millis(random.u64(500..5000));
    let grows_for = if random.u32(0..4) == 0 { Duration::ZERO } else { full.mul_f64(random.f64()) };
    let lag = Lag::growing(full, grows_for);
    let (inward, outward, what) = match random.u32(0..4) {
        0 => (true, true, "fault: links slow both ways"),
        1 => (false, true, "fault: links slow one way"),
        _ => (true, false, "fault: links slow one way"),
    };
    world.count(what);
    let (size, all) = (world.machines.borrow().len(), random.u32(0..4) > 0);
    for other in (0..size).filter(|other| *other != at && (all || random.bool())) {
        if inward {
            world.network.slow_down(other, at, lag);
        }
        if outward {
            world.network.slow_down(at, other, lag);
        }
    }
    grows_for + full
}

/// Cuts a machine off from all others, but lets the messages on their way arrive.
pub fn isolate_behind(world: &World, at: usize) {
    world.count("fault: cut behind the messages under way");
    for other in (0..world.machines.borrow().len()).filter(|other| *other != at) {
        world.network.cut_behind(at, other);
        world.network.cut_behind(other, at);
    }
}

/// Mostly the leader, because the delay of its links matters most.
pub(crate) fn target(world: &World, random: &mut Rng) -> usize {
    let any = random.usize(0..world.machines.borrow().len());
    world.leader().filter(|_| random.u32(0..4) > 0).unwrap_or(any)
}

/// Strikes links for as long as it is polled. `scenario::heal` mends them.
pub(crate) async fn strike(world: Rc<World>, mut random: Rng) {
    loop {
        sleep(Duration::from_millis(random.u64(0..2000))).await;
        if world.calm.get() {
            continue;
        }
        let at = target(&world, &mut random);
        sleep(slow_down(&world, &mut random, at).mul_f64(2.0 * random.f64())).await;
        if !world.calm.get() && random.bool() {
            isolate_behind(&world, at);
        }
        sleep(Duration::from_millis(random.u64(0..3000))).await;
        world.network.speed_up();
    }
}
