//! Simulates the rollback of a member that only some of its peers can expose.
//!
//! A minority stays behind, often right after `accept-rollback`. The others go on, and one of them
//! is put back. It reaches a *witness*, a peer that knows better, and from then on any members may
//! run. Without that first contact, no protocol could tell it from a member that was merely down.

use std::time::Duration;

use fastrand::Rng;
use quorate_core::repair::DamageKind;
use tokio::time::{sleep, timeout};

use super::lives::{beside, founded, load, pause, shuffled};
use super::{Image, Operator};
use crate::damage::{inject, limits};
use crate::machine::{Loss, Machine, Standing};
use crate::report::{Report, Violation};

/// Several rounds of the queries of a member that waits for a repair.
const HAS_ASKED: Duration = Duration::from_secs(1);
/// By when members serve after an accepted rollback, unless they need a barrier.
const GO_ON_WITHIN: Duration = Duration::from_secs(5);

/// The images of each machine, with the standing that they have today.
struct Images(Vec<Vec<(Image, Standing)>>);

impl Images {
    fn take(&mut self, operator: &Operator, places: &[usize]) {
        for &at in places {
            let standing = operator.machine(at).standing;
            self.0[at].push((operator.take_image(at), standing));
        }
    }

    fn give_up(&mut self) {
        for (_, standing) in self.0.iter_mut().flatten().filter(|it| it.1 == Standing::Current) {
            *standing = Standing::Former;
        }
    }
}

/// Accepts the copy of a member that stays `behind`, and lets those `ahead` go on from it. The
/// source mostly stops as soon as it has sent a copy, and never learns that there was a quorum.
async fn accept(
    operator: &Operator,
    images: &mut Images,
    (behind, ahead): (&[usize], &[usize]),
    random: &mut Rng,
) {
    let source = behind[0];
    let others = Vec::from_iter(operator.all().filter(|at| *at != source));
    let present = Vec::from_iter(operator.all().map(|at| operator.take_image(at)));
    operator.put_all_back(&present);
    images.give_up();
    operator.accept(source).await;
    operator.give_way(others.iter().copied(), source).await;
    images.take(operator, &others);
    let first = ahead[0];
    operator.start([source, first]);
    operator.until("a member has the copy", || operator.world.is_current(first)).await;
    if random.u32(0..4) > 0 {
        operator.stop([source]);
    }
    operator.start(ahead.iter().copied());
    if timeout(GO_ON_WITHIN, operator.await_serving(ahead.iter().copied())).await.is_err() {
        operator.start(behind.iter().copied());
        operator.await_serving(operator.all()).await;
    }
}

/// Has the member write until some of `peers` have recorded progress that none of its images has.
/// Returns those peers.
async fn await_witnesses(operator: &Operator, at: usize, peers: &[usize]) -> Vec<usize> {
    operator.put(at, 1).await;
    let settled = operator.machine(at).settled;
    loop {
        operator.put(at, 1).await;
        sleep(Duration::from_millis(300)).await;
        let knows = |peer: &usize| limits::is_witness(&operator.world, *peer, at, settled);
        let witnesses = Vec::from_iter(peers.iter().copied().filter(knows));
        if !witnesses.is_empty() {
            return witnesses;
        }
    }
}

/// Wipes a member, or puts it back to one of its images.
fn put_back(operator: &Operator, images: &Images, at: usize, random: &mut Rng) {
    let world = &operator.world;
    if random.u32(0..8) == 0 {
        operator.stop([at]);
        return inject::wipe(world, at);
    }
    let (image, standing) = random.choice(&images.0[at]).expect("it has an image");
    operator.put_back(at, image);
    if *standing == Standing::Current {
        inject::lose(world, at, Loss::RolledBack);
        return inject::note(world, at, DamageKind::Wal, "fault: put back behind a witness", ());
    }
    world.count(match standing {
        Standing::Awaiting => "fault: put back to awaiting the accepted copy",
        _ => "fault: put back to before an accepted rollback",
    });
    operator.machine(at).set_standing(*standing);
    world.network.restart_audit([at]);
}

async fn round(operator: &Operator, images: &mut Images, random: &mut Rng) {
    let order = shuffled(operator.all(), random);
    let (behind, ahead) = order.split_at(random.usize(1..=order.len() / 2));
    images.take(operator, &order);
    if random.u32(0..4) > 0 {
        accept(operator, images, (behind, ahead), random).await;
    }
    operator.stop(behind.iter().copied());
    if random.u32(0..3) == 0 {
        images.take(operator, ahead);
    }
    let mut peers = shuffled(ahead.iter().copied(), random);
    let at = peers.pop().expect("there is a majority");
    let mut witnesses = await_witnesses(operator, at, &peers).await;
    witnesses.truncate(random.usize(1..=witnesses.len()));
    operator.stop(peers.iter().copied().filter(|peer| !witnesses.contains(peer)));
    put_back(operator, images, at, random);
    operator.start([at]);
    let is_marked = || operator.directory(at).marks().read().is_ok_and(|mark| mark.is_some());
    operator.until("it learns of its loss", || is_marked() || operator.serves(at)).await;
    sleep(HAS_ASKED).await;

    let shifts = async {
        for _ in 0..random.u32(1..4) {
            if random.bool() {
                operator.world.crash(at, true);
            }
            let running = match random.u32(0..3) {
                0 => Vec::from_iter(operator.all().filter(|_| random.bool())),
                _ => Vec::from_iter(operator.all().filter(|it| !witnesses.contains(it))),
            };
            operator.stop(operator.all().filter(|it| !running.contains(it)));
            operator.start(running);
            pause(random, 5000).await;
        }
    };
    beside(load(operator), shifts).await;
    operator.finish().await;
}

pub(crate) fn life(seed: u64) -> Result<Report, Violation> {
    let mut random = Rng::with_seed(seed);
    super::run(
        seed,
        founded(&mut random),
        Machine::skip_checks,
        async move |operator: &Operator| {
            let mut images = Images(operator.all().map(|_| Vec::new()).collect());
            for _ in 0..random.u32(1..3) {
                round(operator, &mut images, &mut random).await;
            }
        },
    )
}
