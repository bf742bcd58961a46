//! Random runs of the operator's procedures, with crashes, partitions and any start order. They
//! avoid the cases that docs/repair.md lists as undetectable.

use std::rc::Rc;
use std::time::Duration;

use fastrand::Rng;
use futures_util::future::{Either, join, select};
use quorate_proto::etcdserverpb as pb;
use quorate_storage::disk::Fault;
use tokio::time::{sleep, timeout};

use super::{Image, Layout, Operator, Snapshot};
use crate::damage::{REPAIR_CHANGES, inject};
use crate::links;
use crate::machine::{Machine, Standing};
use crate::network::Weather;
use crate::report::{Report, Violation};
use crate::scenario::{crash, partition};
use crate::world::World;

pub(super) fn founded(random: &mut Rng) -> Layout {
    Layout::Founded(if random.u32(0..4) == 0 { 5 } else { 3 })
}

pub(super) async fn pause(random: &mut Rng, max_ms: u64) {
    sleep(Duration::from_millis(random.u64(0..max_ms))).await;
}

pub(super) fn shuffled(places: impl IntoIterator<Item = usize>, random: &mut Rng) -> Vec<usize> {
    let mut places = Vec::from_iter(places);
    random.shuffle(&mut places);
    places
}

/// Runs `steps` while a client calls and a few faults strike.
async fn disturbed<T>(operator: &Operator, steps: impl Future<Output = T>) -> T {
    let result = beside(join(load(operator), faults(&operator.world)), steps).await;
    mend(&operator.world);
    result
}

/// Runs `steps` beside a `load` that never ends.
pub(super) async fn beside<T>(load: impl Future, steps: impl Future<Output = T>) -> T {
    let Either::Left((result, _)) = select(Box::pin(steps), Box::pin(load)).await else {
        unreachable!("the load never ends")
    };
    result
}

pub(super) async fn load(operator: &Operator) {
    let (mut client, mut random) = (operator.client(), operator.world.fork());
    loop {
        let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        let calls = async {
            client.put_at(random.usize(operator.all())).await;
            client.read(random.usize(operator.all()), all).await;
        };
        timeout(Duration::from_millis(500), calls).await.ok();
        operator.put_at_former_members();
        pause(&mut random, 400).await;
    }
}

async fn faults(world: &Rc<World>) {
    let (size, mut random) = (world.machines.borrow().len(), world.fork());
    for _ in 0..random.u32(0..5) {
        pause(&mut random, 1000).await;
        let at = random.usize(0..size);
        match random.u32(0..9) {
            kind @ 0..3 => crash(world, &mut random, at, kind > 0),
            3 => (0..size).for_each(|at| world.crash(at, true)),
            4 => world.network.set_weather(Weather::bad(&mut random)),
            5 => {
                links::slow_down(world, &mut random, at);
            }
            _ => partition(world, &mut random),
        }
        pause(&mut random, 2000).await;
        mend(world);
    }
}

pub(super) fn mend(world: &World) {
    world.network.heal();
    world.network.speed_up();
    world.network.set_weather(Weather::FAIR);
}

async fn start_in_any_order(operator: &Operator, places: &[usize], random: &mut Rng) {
    for at in shuffled(places.iter().copied(), random) {
        operator.start([at]);
        let max_ms = if random.bool() { 10 } else { 2000 };
        pause(random, max_ms).await;
    }
}

/// One member after the other finds the wrong directory. The right one comes late, or never.
pub(crate) fn mounts(seed: u64) -> Result<Report, Violation> {
    let mut random = Rng::with_seed(seed);
    let (in_container, repairs) = (random.bool(), random.bool());
    let prepare = move |machine: &mut Machine| {
        machine.mounts.in_container = in_container;
        let config = &mut machine.config;
        config.auto_repair_empty = repairs || !in_container;
        config.auto_repair_unmounted = repairs && !in_container;
    };
    super::run(seed, founded(&mut random), prepare, async move |operator: &Operator| {
        let order = shuffled(operator.all(), &mut random);
        for at in order.into_iter().cycle().take(random.usize(2..6)) {
            disturbed(operator, mount_late(operator, at, repairs, &mut random)).await;
        }
        operator.stop(operator.all());
        operator.finish().await;
    })
}

async fn mount_late(operator: &Operator, at: usize, repairs: bool, random: &mut Rng) {
    operator.await_ledgers(at).await;
    if random.u32(0..4) > 0 {
        operator.stop([at]);
    }
    operator.hide_directory(at).await;
    operator.start([at]);
    if !repairs {
        pause(random, 2500).await;
        if operator.machine(at).damage.repairs > 0 {
            operator.world.violate(format!("machine {at} was repaired without its volume"));
        }
        operator.return_directory(at).await;
    } else if random.u32(0..3) > 0 {
        operator.await_serving([at]).await;
        operator.await_ledgers(at).await;
        operator.hide_directory(at).await;
    }
    operator.start([at]);
    operator.await_serving([at]).await;
}

/// A restore keeps the old IDs, and former members keep running or return. In a second round, they
/// have a restore too.
pub(crate) fn restores(seed: u64) -> Result<Report, Violation> {
    let mut random = Rng::with_seed(seed);
    let layout = match random.u32(0..5) {
        spares @ 0..2 => Layout::Grown { spares: spares as usize },
        _ => founded(&mut random),
    };
    super::run(
        seed,
        layout,
        |_| {},
        async move |operator: &Operator| {
            for _ in 0..if random.u32(0..3) == 0 { 2 } else { 1 } {
                let mut snapshots = [operator.save(0).await, operator.save(1).await];
                random.shuffle(&mut snapshots);
                for _ in 0..random.u32(0..4) {
                    operator.elect(random.usize(0..3)).await;
                    operator.put(0, random.usize(1..15)).await;
                }
                pause(&mut random, 2000).await;
                let members = operator.world.running();
                operator.go_back_to(&snapshots[0]);
                disturbed(operator, restore(operator, layout, members, &snapshots, &mut random))
                    .await;
                operator.finish().await;
            }
        },
    )
}

async fn restore(
    operator: &Operator,
    layout: Layout,
    mut former: Vec<usize>,
    [snapshot, wrong]: &[Snapshot; 2],
    random: &mut Rng,
) {
    let is_founded = matches!(layout, Layout::Founded(_));
    let mut restored = match layout {
        Layout::Founded(size) => shuffled(0..size, random).split_off(size / 2),
        Layout::Grown { .. } => vec![0],
    };
    operator.stop(operator.all().filter(|_| random.bool()));
    former.retain(|at| !restored.contains(at));
    let mistaken = (is_founded && random.u32(0..5) == 0).then_some(former[0]);
    if let Some(at) = mistaken {
        operator.restore([at], wrong);
        operator.machine(at).set_standing(Standing::Former);
    }
    for &at in &restored {
        operator.restore([at], snapshot);
        start_in_any_order(operator, &[at], random).await;
    }
    operator.await_serving(restored.clone()).await;

    for next in shuffled(operator.all().filter(|at| !restored.contains(at)), random) {
        let at = restored[random.usize(0..restored.len())];
        // The larger number purges the beginning of the WAL.
        operator.put(at, if random.bool() { 40 } else { 2 }).await;
        operator.world.count("fault: former member returns");
        operator.stop(restored.iter().copied().filter(|_| random.bool()));
        if is_founded && (restored.len() - 1) * 2 > operator.all().len() && random.bool() {
            inject::lose_engine(&operator.world, at);
        }
        start_in_any_order(operator, &[&former[..], &restored].concat(), random).await;
        pause(random, 4000).await;
        operator.await_serving(restored.clone()).await;
        operator.put(at, 1).await;

        if is_founded && random.bool() {
            operator.restore([next], snapshot);
            operator.start([next]);
            operator.await_serving([next]).await;
        } else {
            // A joiner that reaches only this member cannot know that its backup is the wrong one.
            operator.stop(mistaken.filter(|at| former.contains(at)));
            operator.join(next).await;
        }
        former.retain(|at| *at != next);
        restored.push(next);
    }
}

/// All members are put back to different moments, and the cluster goes on from any of the copies. A
/// second round may use the same images again.
pub(crate) fn rollbacks(seed: u64) -> Result<Report, Violation> {
    let mut random = Rng::with_seed(seed);
    super::run(
        seed,
        founded(&mut random),
        |_| {},
        async move |operator: &Operator| {
            let mut images: Vec<Image> = operator.all().map(|at| operator.take_image(at)).collect();
            for round in 0..if random.u32(0..3) == 0 { 2 } else { 1 } {
                let take_images = async {
                    for at in shuffled(operator.all(), &mut random) {
                        operator.put(random.usize(operator.all()), random.usize(0..15)).await;
                        pause(&mut random, 1500).await;
                        if round == 0 || random.bool() {
                            images[at] = operator.take_image(at);
                        }
                    }
                };
                disturbed(operator, take_images).await;
                operator.put_all_back(&images);
                roll_back(operator, &mut random).await;
                operator.finish().await;
            }
        },
    )
}

async fn roll_back(operator: &Operator, random: &mut Rng) {
    let order = shuffled(operator.all(), random);
    if random.bool() {
        operator.world.count("fault: copies boot before the command");
        start_in_any_order(operator, &order, random).await;
        pause(random, 3000).await;
        operator.stop(operator.all());
    }
    let source = order[0];
    if random.u32(0..4) == 0 {
        let disk = inject::disk(&operator.world, source);
        disk.fail_from(disk.changes() + random.u64(0..25), Fault::Io);
        if operator.run_accept_rollback(source, source).await.is_err() {
            operator.world.count("fault: power lost in accept-rollback");
        }
        operator.put_back(source, &operator.take_image(source));
    }
    let forgotten = random.usize(0..=order.len() / 2);
    if forgotten > 0 {
        operator.world.count("fault: copy forgotten");
    }
    operator.accept(source).await;
    operator.give_way(order[1 + forgotten..].iter().copied(), source).await;
    for &at in &order[1..] {
        let change = (random.u32(0..4) == 0).then(|| random.u64(0..REPAIR_CHANGES));
        operator.machine(at).damage.power_lost_at.set(change);
    }
    let starts = async {
        start_in_any_order(operator, &order, random).await;
        operator.await_serving(operator.all()).await;
    };
    disturbed(operator, starts).await;
}
