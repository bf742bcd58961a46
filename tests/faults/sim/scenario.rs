//! The phases of a run: clients send requests while faults are injected, and at the end all members
//! must be serving and consistent.

use std::cell::Cell;
use std::future::Future;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::maintenance_server::Maintenance as _;
use quorate_server::actors::raft::TransferLeader;
use quorate_server::api::grpc::maintenance::Maintenance;
use quorate_server::state::shared::PublishedState;
use quorate_storage::disk::Fault;
use tokio::time::{Instant, timeout_at};

use crate::client::{Client, RANGES, SUPERVISOR, crowd, watch};
use crate::machine::Machine;
use crate::network::Weather;
use crate::report::{Report, Violation};
use crate::users::{self, User};
use crate::world::World;
use crate::{Options, backup, damage, disks, failover, leases, links, members, panics, v2};

/// Within this a cluster without faults has to serve everybody again.
const RECOVERS_WITHIN: Duration = Duration::from_secs(60);
/// However many things have to recover, a run is over this long after its faults.
const ENDS_WITHIN: Duration = Duration::from_secs(600);
/// By when every engine holds the last write for good, though nothing follows it.
const DURABLE_WITHIN: Duration = Duration::from_secs(11);

/// The steps at which the power fails, one of them in a life. Each has the name that it is counted
/// by.
const STEPS: &[&str] = &[
    "alarm disarmed by hand",
    "compaction",
    "crowd served",
    "damage found",
    "delete",
    "downgrade cancelled",
    "downgrade enabled",
    "engine repaired",
    "leadership handed over",
    "lease granted",
    "lease renewed",
    "lease revoked",
    "member added",
    "member left alone",
    "member replaced",
    "member started again",
    "put",
    "range deleted",
    "range put",
    "space given back",
    "swap",
    "transaction",
    "WAL repaired",
    "write of the v2 API",
];

thread_local! {
    static BEGAN: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// How long the cluster on this thread has lived, by its own clock.
pub fn age() -> Duration {
    BEGAN.get().map_or(Duration::ZERO, |began| began.elapsed())
}

/// Runs one seed.
pub fn run(seed: u64, options: &Options) -> Result<Report, Violation> {
    simulate(seed, options.life, || {
        let mut random = fastrand::Rng::with_seed(seed);
        let size = [1, 3, 3, 3, 3, 3, 5, 5][random.usize(0..8)];
        let names: Vec<String> = (0..size).map(|n| format!("m{n}")).collect();
        let mut machines: Vec<_> =
            names.iter().map(|name| Machine::new(name, &names, false)).collect();
        let drifting = random.u32(0..3) == 0;
        if drifting {
            machines.iter_mut().for_each(|machine| machine.drift(random.u64(90..=110)));
        }
        let forgetful = random.u32(0..4) == 0;
        machines.iter_mut().for_each(|machine| machine.forgets_date = forgetful);
        let upgraded = random.u32(0..4) == 0;
        machines.iter_mut().for_each(|machine| machine.begins_unchecked = upgraded);
        // Some features are off by default, and others are on.
        let gates = [None, None, Some(true), Some(false)][random.usize(0..4)];
        if let Some(on) = gates {
            machines.iter_mut().for_each(|machine| machine.set_gates(on));
        }
        let world = World::new(machines, seed);
        if let Some(on) = gates {
            world.count(if on { "all feature gates on" } else { "all feature gates off" });
        }
        if drifting {
            world.count("fault: clocks drift");
        }
        if forgetful {
            world.count("fault: clocks begin anew");
        }
        if size == 5 {
            world.count("five members");
        }
        let options = *options;
        (world.clone(), async move {
            let has_faults = options.power_lost_at.is_none();
            let bucket = has_faults.then(|| backup::prepare(&world, seed, options.life)).flatten();
            let serves = life(world.clone(), random, options).await;
            if let Some(bucket) = bucket {
                backup::judge(&bucket, serves).await;
            }
        })
    })
}

/// Runs the world and the life that `set_up` makes. Its faults last for `faulty`.
pub(crate) fn simulate<F: Future<Output = ()>>(
    seed: u64,
    faulty: Duration,
    set_up: impl FnOnce() -> (Rc<World>, F),
) -> Result<Report, Violation> {
    panics::keep();
    quorate_server::runtime::spawn::block_here();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime without sockets needs nothing");
    runtime.block_on(async {
        let began = Instant::now();
        BEGAN.set(Some(began));
        let (world, life) = set_up();
        let ended = match tokio::time::timeout(faulty + ENDS_WITHIN, world.run(life)).await {
            Ok(ended) => ended.and_then(|()| world.history.borrow().check()),
            Err(_) => Err("somebody waits for ever".into()),
        };
        world.network.unplug_all();
        let after = began.elapsed();
        if let Err(what) = ended {
            return Err(Violation { seed, after, what });
        }
        let mut counts = world.counts.borrow().clone();
        counts.merge(&world.network.summary().0);
        Ok(Report { counts, simulated: after, trace: world.trace() })
    })
}

/// Returns whether the cluster serves at the end. Damage may keep it out for good.
async fn life(world: Rc<World>, mut random: fastrand::Rng, options: Options) -> bool {
    let size = world.machines.borrow().len();
    if let Some(change) = options.power_lost_at {
        world.machines.borrow()[0].disk.fail_from(change, Fault::Io);
    }
    let peace = options.power_lost_at.is_some();
    let has_damage = !peace && random.u32(0..if size == 1 { 4 } else { 2 }) == 0;
    // Damage may strike a majority. The cluster may stop for good then, so no change of its members
    // is begun.
    let is_unlimited = has_damage && (size == 1 || random.u32(0..4) == 0);
    if has_damage {
        damage::prepare(&world);
        for machine in &mut *world.machines.borrow_mut() {
            // A start should often need several segments.
            machine.segment_bytes >>= random.u32(1..5);
        }
    }
    let has_failovers = size > 1 && !peace && world.fork().u32(0..3) > 0;
    if has_failovers {
        failover::prepare(&world, &mut world.fork());
    }
    let has_disk_faults = !peace && world.fork().bool();
    if has_disk_faults {
        disks::prepare(&world, &mut world.fork());
    }
    (0..size).for_each(|at| world.start(at));
    let keeper = peace.then(|| tokio::task::spawn_local(restart(world.clone())));
    if random.u32(0..3) == 0 {
        users::set_up(&world).await;
    }
    let mut ranges = None;
    if !peace && random.u32(0..6) == 0 {
        let mut client = Client::new(&world, RANGES);
        client.fill_up().await;
        ranges = Some(client);
    }
    if !peace && random.bool() {
        world.strikes_at.set(random.choice(STEPS).copied());
    }
    let end = Instant::now() + options.life;
    let ranges = ranges.map(|client| tokio::task::spawn_local(client.replace_ranges(end)));
    if has_damage {
        tokio::task::spawn_local(damage::strike(world.clone(), is_unlimited, end));
    }
    if has_failovers {
        tokio::task::spawn_local(failover::strike(world.clone(), world.fork(), end));
    }
    if has_disk_faults {
        tokio::task::spawn_local(disks::strike(world.clone(), world.fork(), end));
    }
    if size > 1 && !peace && world.fork().u32(0..3) == 0 {
        tokio::task::spawn_local(timeout_at(end, links::strike(world.clone(), world.fork())));
    }
    let changes = (size > 1 && !peace && !is_unlimited && random.u32(0..3) == 0)
        .then(|| tokio::task::spawn_local(members::replace(world.clone(), random.fork(), end)));
    let clients: Vec<_> = (0..random.usize(2..6))
        .map(|name| tokio::task::spawn_local(Client::new(&world, name).run(end)))
        .collect();
    let crowd = (!peace && random.u32(0..4) == 0)
        .then(|| tokio::task::spawn_local(crowd::rush(world.clone(), end)));
    let until = Rc::new(Cell::new(i64::MAX));
    let watchers: Vec<_> = (0..random.usize(1..4))
        .map(|_| tokio::task::spawn_local(watch(world.clone(), random.fork(), until.clone())))
        .collect();
    // Apart from the others' random numbers, so that their lives stay what they were.
    let mut own = random.clone();
    let v2 =
        (own.u32(0..3) == 0).then(|| tokio::task::spawn_local(v2::run(world.clone(), own, end)));
    if !peace {
        faults(&world, &mut random, end).await;
    }
    world.strikes_at.set(None);
    for client in clients.into_iter().chain(ranges).chain(crowd) {
        client.await.ok();
    }
    if let Some(keeper) = keeper {
        keeper.abort();
    }
    // What is under way has to come to an end, for which the cluster has to be well.
    heal(&world);
    // A disk that failed a moment ago may still end a member, without which there may be no quorum.
    let keeper = tokio::task::spawn_local(restart(world.clone()));
    if let Some(changes) = changes {
        within(&world, "the members are replaced", changes).await;
    }
    if !damage::settle(&world).await {
        return false;
    }
    keeper.abort();
    recover(&world, &until, SUPERVISOR).await;
    if let Some(known) = v2 {
        let known = known.await.unwrap_or_default();
        let mut told = Err("a member does not answer".to_owned());
        let right = async {
            loop {
                told = v2::is_right(&world, &known).await;
                if told.is_ok() {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        if tokio::time::timeout(RECOVERS_WITHIN, right).await.is_err() {
            world.violate(format!("the v2 API: {told:?}"));
        }
    }
    for watcher in watchers {
        within(&world, "a watcher is told of everything", watcher).await;
    }
    leases::await_overdue(&world).await;
    // A long silence in each life would take long to simulate.
    if random.u32(0..8) == 0 {
        let durable = async {
            // Each by itself: there may be a write now and then, also right after a durable commit.
            let since = |at: usize| world.machines.borrow()[at].buffered_since();
            tokio::time::sleep(Duration::from_millis(100)).await;
            let mut waiting: Vec<_> =
                world.running().into_iter().filter_map(|at| Some((at, since(at)?))).collect();
            while !waiting.is_empty() {
                tokio::time::sleep(Duration::from_millis(100)).await;
                waiting.retain(|(at, first)| since(*at) == Some(*first));
            }
        };
        if tokio::time::timeout(DURABLE_WITHIN, durable).await.is_err() {
            world.violate("what was written last is not durable in an engine");
        }
        world.count("engines durable in silence");
    }
    if world.machines.borrow()[0].has_checkpoints() {
        within(&world, "a lease with a checkpoint is kept alive", leases::check(&world)).await;
    }
    // The same state has to come back from the disks.
    if !peace && random.u32(0..8) == 0 {
        world.count("fault: power lost at the end");
        (0..size).for_each(|at| world.crash(at, true));
        heal(&world);
        recover(&world, &until, SUPERVISOR + 1).await;
    }
    true
}

/// Waits for what has to come while all is well.
pub(crate) async fn within(world: &World, what: &str, wait: impl Future) {
    if tokio::time::timeout(RECOVERS_WITHIN, wait).await.is_err() {
        let members = states(world).await;
        world.violate(format!("not within {RECOVERS_WITHIN:?} without faults: {what}; {members}"));
    }
}

/// Waits for what has to come.
pub(crate) async fn until(world: &World, what: &str, has_come: impl Fn() -> bool) {
    let waiting = async {
        while !has_come() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    within(world, what, waiting).await;
}

/// Has leadership handed over to a member.
pub(crate) async fn elect(world: &World, at: usize) {
    let member = world.process(at).expect("it runs").access.member.clone();
    let leads = || {
        let running = world.running().into_iter().filter_map(|at| world.process(at));
        for leader in running.filter(|it| it.access.member.is_leading() && !member.is_leading()) {
            leader.actors.raft.do_send(TransferLeader(member.id()));
        }
        member.is_leading()
    };
    until(world, "the chosen member leads", leads).await;
}

/// What every member's raft says of itself.
async fn states(world: &World) -> String {
    let mut states = String::new();
    let size = world.machines.borrow().len();
    for at in 0..size {
        let asked = world.call(at, |access| async move { Ok(access.member.raft_status().await?) });
        states += &format!("\n  machine {at}: {:?}", asked.await);
        states += &format!(", {:?}", world.machines.borrow()[at].damage);
    }
    states
}

/// Ends all faults.
pub fn heal(world: &World) {
    world.network.set_weather(Weather::FAIR);
    world.network.heal();
    world.network.speed_up();
    let size = world.machines.borrow().len();
    for at in 0..size {
        world.machines.borrow()[at].disk.heal();
        world.machines.borrow()[at].tear.take();
        world.machines.borrow()[at].load(0);
        disks::set_free(world, at, disks::ROOMY);
        world.machines.borrow()[at].damage.power_lost_at.set(None);
        if world.is_down(at) {
            world.start(at);
        }
    }
}

/// Every member has to serve writes again, and all come to the same state, which is the one that
/// the history makes. The writes are in the name of `client`.
pub(crate) async fn recover(world: &Rc<World>, until: &Cell<i64>, client: usize) {
    let size = world.machines.borrow().len();
    // A disk that failed a moment ago may still end its member.
    let mut client = Client::new(world, client);
    let serve = async {
        for at in 0..size {
            while !client.put_at(at).await {
                // A leader that is short of space leaves the alarm of a removed member to the
                // operator.
                let now = world.process(at).map(|process| process.access.member.now());
                for removed in now.iter().flat_map(|now| now.members.removed()) {
                    disarm(world, at, Some(removed.0)).await;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
                if world.is_down(at) {
                    world.start(at);
                }
            }
        }
    };
    within(world, "every member acknowledges a write", serve).await;
    until.set(world.history.borrow().newest());
    let equal = async {
        loop {
            let members: Vec<_> = (0..size).filter_map(|at| world.process(at)).collect();
            let states: Vec<_> =
                members.iter().map(|process| process.access.member.now()).collect();
            let at = |state: &PublishedState| (state.applied, state.store.revision());
            if states.len() == size && states.iter().all(|state| at(state) == at(&states[0])) {
                for (process, state) in members.iter().zip(&states) {
                    let same = world.history.borrow_mut().compare_whole(&process.shared, state);
                    if let Err(what) = same {
                        world.violate(format!("member {}: {what}", process.access.member.id()));
                    }
                }
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    within(world, "all members have applied the same", equal).await;
    for at in 0..size {
        let asked = world.call(at, |access| async move {
            let mut voters = access.member.raft_status().await?.conf_state.voters;
            voters.sort_unstable();
            Ok((voters, access.member.published().members.conf_state().voters))
        });
        if let Ok((raft, shown)) = asked.await
            && raft != shown
        {
            world.violate(format!(
                "machine {at}: raft has voters {raft:x?}, and shown are {shown:x?}"
            ));
        }
    }
}

/// Starts members again that have ended.
pub(crate) async fn restart(world: Rc<World>) {
    let size = world.machines.borrow().len();
    loop {
        for at in 0..size {
            if world.is_down(at) {
                world.count("member started again");
                world.start(at);
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Faults, one after the other and several at a time, until `end`.
async fn faults(world: &Rc<World>, random: &mut fastrand::Rng, end: Instant) {
    let size = world.machines.borrow().len();
    // Some clusters live in peace for a while, some never.
    tokio::time::sleep(Duration::from_millis(random.u64(0..3000))).await;
    while Instant::now() < end {
        if world.calm.get() {
            heal(world);
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        }
        let at = random.usize(0..size);
        match random.u32(0..100) {
            0..14 => crash(world, random, at, true),
            14..24 => crash(world, random, at, false),
            24..28 => {
                world.count("fault: all members lose power");
                (0..size).for_each(|at| world.crash(at, true));
            }
            28..52 => {
                if let Some(down) = (0..size).find(|at| world.is_down(*at)) {
                    world.machines.borrow()[down].disk.heal();
                    world.count("member started again");
                    world.start(down);
                }
            }
            52..60 if size > 1 => partition(world, random),
            60..68 => {
                world.count("network mended");
                world.network.heal();
                world.network.set_weather(Weather::FAIR);
            }
            68..74 => {
                world.count("fault: bad weather");
                world.network.set_weather(Weather::bad(random));
            }
            74..80 => {
                world.count("fault: process paused");
                world.stop(at, None, Duration::from_millis(random.u64(10..5000)));
            }
            80..87 => {
                world.count("fault: thread hangs");
                let threads =
                    ["wal", "committer", "applier", "raft", "watch", "leases", "cold", "transport"];
                let name = threads[random.usize(0..threads.len())];
                world.stop(at, Some(name), Duration::from_millis(random.u64(10..4000)));
            }
            87..90 => fail_disk(world, random, at),
            90..92 => {
                world.count("fault: disk slow");
                let delay = Duration::from_millis(random.u64(5..200));
                world.slow_disk(at, delay, Duration::from_millis(random.u64(500..5000)));
            }
            92..94 => {
                world.count("fault: clock jumps");
                world.machines.borrow()[at].set_clock(random.u64(0..1 << 41));
            }
            94..97 => exceed_quota(world, random, at),
            97..99 => {
                if let (Some(leader), Some(to)) = (world.leader(), world.process(at)) {
                    world.count("leadership handed over");
                    let process = world.process(leader).expect("it leads");
                    process.actors.raft.do_send(TransferLeader(to.access.member.id()));
                }
            }
            _ if random.bool() => downgrade(world, at),
            _ => defragment(world, at),
        }
        tokio::time::sleep(Duration::from_millis(random.u64(20..1500))).await;
    }
}

pub(crate) fn crash(world: &Rc<World>, random: &mut fastrand::Rng, at: usize, power: bool) {
    if world.machines.borrow()[at].is_idle() {
        return;
    }
    world.count(if power { "fault: power lost" } else { "fault: process killed" });
    world.crash(at, power);
    // Some come back at once, as under a supervisor.
    if random.bool() {
        let (world, wait) = (world.clone(), Duration::from_millis(random.u64(1..300)));
        tokio::task::spawn_local(async move {
            tokio::time::sleep(wait).await;
            if world.is_down(at) {
                world.machines.borrow()[at].disk.heal();
                world.start(at);
            }
        });
    }
}

/// Cuts a minority off.
pub(crate) fn partition(world: &World, random: &mut fastrand::Rng) {
    let mut places: Vec<usize> = (0..world.machines.borrow().len()).collect();
    random.shuffle(&mut places);
    let (minority, others) = places.split_at(random.usize(1..=places.len() / 2));
    let one_way = random.u32(0..3) == 0;
    world.count(if one_way { "fault: one-way partition" } else { "fault: partition" });
    for &at in minority {
        for &other in others {
            world.network.cut(at, other);
            if !one_way {
                world.network.cut(other, at);
            }
        }
    }
}

fn fail_disk(world: &World, random: &mut fastrand::Rng, at: usize) {
    if world.process(at).is_none() {
        return;
    }
    let fault = if random.bool() { Fault::NoSpace } else { Fault::Io };
    world.count(match fault {
        Fault::NoSpace => "fault: disk full",
        Fault::Io => "fault: disk fails",
    });
    let machines = world.machines.borrow();
    let disk = &machines[at].disk;
    disk.fail_from(disk.changes() + random.u64(0..20), fault);
}

/// A member runs out of space, and has it again after a while.
fn exceed_quota(world: &Rc<World>, random: &mut fastrand::Rng, at: usize) {
    if world.process(at).is_none() {
        return;
    }
    world.count("fault: quota exceeded");
    // More than any real disk has free, because a donor compares the two.
    world.machines.borrow()[at].load(1 << 50);
    let (world, wait) = (world.clone(), Duration::from_millis(random.u64(1..4000)));
    let by_hand = random.u32(0..3) == 0;
    tokio::task::spawn_local(async move {
        tokio::time::sleep(wait).await;
        if by_hand {
            disarm(&world, at, None).await;
        }
        world.machines.borrow()[at].load(0);
    });
}

/// Somebody disarms the member's alarm by hand, whether it has space or not. `of` names another
/// member's alarm instead.
async fn disarm(world: &World, at: usize, of: Option<u64>) {
    let user = if world.users.get() { User::Root } else { User::Anyone };
    let disarmed = world.call(at, |access| async move {
        let request = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Deactivate as i32,
            member_id: of.unwrap_or(access.member.id().0),
            alarm: pb::AlarmType::Nospace as i32,
        };
        let maintenance = Maintenance::new(access, PathBuf::new());
        maintenance.alarm(user.asks(request)).await.map(tonic::Response::into_inner)
    });
    if disarmed.await.is_ok_and(|response| !response.alarms.is_empty()) {
        world.count("alarm disarmed by hand");
    }
}

/// Somebody prepares the cluster for the release before, or changes their mind.
fn downgrade(world: &Rc<World>, at: usize) {
    use pb::downgrade_request::DowngradeAction;
    let Some(process) = world.process(at) else { return };
    let user = if world.users.get() { User::Root } else { User::Anyone };
    let members = process.access.member.published().members.clone();
    let (action, what) = match members.downgrade {
        None => (DowngradeAction::Enable, "downgrade enabled"),
        Some(_) => (DowngradeAction::Cancel, "downgrade cancelled"),
    };
    let world = world.clone();
    tokio::task::spawn_local(async move {
        let asked = world.call(at, |access| async move {
            let request = pb::DowngradeRequest { action: action as i32, version: "3.6".into() };
            let maintenance = Maintenance::new(access, PathBuf::new());
            maintenance.downgrade(user.asks(request)).await.map(tonic::Response::into_inner)
        });
        if asked.await.is_ok() {
            world.count(what);
        }
    });
}

fn defragment(world: &World, at: usize) {
    let Some(process) = world.process(at) else { return };
    world.count("space given back");
    let member = process.access.member.clone();
    process.transport.tasks.spawn_local(async move {
        let engine = member.published().engine.clone();
        engine.reclaim().ok();
    });
}
