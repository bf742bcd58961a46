//! Simulates an operator's procedures: late mounts, restores, and rollbacks of an entire cluster.
//!
//! [`Operator`] provides the steps, which tests script and [`lives`] chooses at random. A restore
//! or a rollback discards part of the history. Members that still have that part are
//! [`Standing::Former`], and all others must pass the usual checks.

pub(crate) mod backups;
pub mod founders;
pub mod leases;
pub mod lives;
pub mod locks;
pub mod membership;
pub mod priorities;
mod restore;
mod rollback;
mod volumes;
pub mod witnesses;

use std::cell::{Cell, RefMut};
use std::rc::Rc;
use std::time::Duration;

use quorate_config::ClusterState;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::kv_server::Kv as _;
use quorate_server::api::grpc::kv::Kv;
use tokio::task::spawn_local;
use tokio::time::sleep;

pub use self::restore::Snapshot;
pub use self::rollback::Image;
use crate::client::{Client, SUPERVISOR};
use crate::damage::inject;
use crate::history::Puts;
use crate::machine::{Machine, Record, Standing, Volume};
use crate::members;
use crate::report::{Report, Violation};
use crate::scenario::{elect, heal, recover, simulate, until, within};
use crate::world::World;

/// The pause of the supervisor, which starts members again that have ended.
const RESTART: Duration = Duration::from_millis(300);

/// How a cluster came about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Layout {
    /// This many members have founded it.
    Founded(usize),
    /// It has grown from its first member to three, as with kubeadm. Further machines wait.
    Grown { spares: usize },
}

pub struct Operator {
    pub world: Rc<World>,
    /// The number of clients so far, which keeps their values apart.
    clients: Cell<usize>,
}

/// Runs `steps` in a cluster that has some keys. `prepare` gets each machine before its first
/// start.
///
/// # Errors
/// The first violation.
pub fn run(
    seed: u64,
    layout: Layout,
    prepare: impl Fn(&mut Machine) + Send + 'static,
    steps: impl AsyncFnOnce(&Operator) + Send + 'static,
) -> Result<Report, Violation> {
    let (founders, members, size) = match layout {
        Layout::Founded(size) => (size, size, size),
        Layout::Grown { spares } => (1, 3, 3 + spares),
    };
    let set_up = move || {
        let names: Vec<String> = (0..size).map(|at| format!("m{at}")).collect();
        let machine = |name: &String| {
            let mut machine = Machine::new(name, &names[..founders], false);
            // A few dozen writes purge the beginning of a WAL.
            machine.segment_bytes = 1 << 10;
            let raft = &mut machine.config.raft;
            (raft.snapshot_count, raft.snapshot_catchup_entries, raft.max_wals) = (25, 10, 1);
            // Each addition would wait five seconds.
            machine.config.cluster.strict_reconfig_check = false;
            prepare(&mut machine);
            machine
        };
        let world = World::new(names.iter().map(machine).collect(), seed);
        (world.clone(), async move {
            let operator = Operator { world, clients: Cell::new(0) };
            operator.stop(founders..size);
            spawn_local(supervise(operator.world.clone()));
            operator.await_serving(0..founders).await;
            for at in founders..members {
                operator.join(at).await;
            }
            for at in 0..members {
                operator.put(at, 2).await;
            }
            steps(&operator).await;
        })
    };
    crate::on_own_thread(seed, move || simulate(seed, Duration::ZERO, set_up))
}

async fn supervise(world: Rc<World>) {
    let size = world.machines.borrow().len();
    loop {
        (0..size).filter(|at| world.is_down(*at)).for_each(|at| world.start(at));
        sleep(RESTART).await;
    }
}

impl Operator {
    /// The places of all machines.
    pub fn all(&self) -> std::ops::Range<usize> {
        0..self.world.machines.borrow().len()
    }

    pub fn machine(&self, at: usize) -> RefMut<'_, Machine> {
        RefMut::map(self.world.machines.borrow_mut(), |machines| &mut machines[at])
    }

    /// Kills members, and keeps the supervisor from starting them.
    pub fn stop(&self, places: impl IntoIterator<Item = usize>) {
        for at in places {
            self.world.changing.borrow_mut().insert(at);
            self.world.crash(at, false);
            self.world.network.reset(at);
        }
    }

    pub fn start(&self, places: impl IntoIterator<Item = usize>) {
        for at in places {
            self.world.changing.borrow_mut().remove(&at);
            self.world.start(at);
        }
    }

    /// Whether a member of the present cluster serves there.
    pub fn serves(&self, at: usize) -> bool {
        self.world.is_current(at) && self.world.process(at).is_some_and(|it| it.is_ready.get())
    }

    /// Waits until members serve. From then on, no earlier fault excuses a finding of theirs.
    pub async fn await_serving(&self, places: impl IntoIterator<Item = usize>) {
        for at in places {
            self.until(&format!("machine {at} serves"), || self.serves(at)).await;
            self.machine(at).damage = Record::default();
        }
    }

    /// Waits until a member ends with an error that contains `text`, and leaves it stopped.
    pub async fn await_refusal(&self, at: usize, text: &'static str) {
        self.machine(at).damage.expected_error = Some(text);
        self.start([at]);
        let has_ended = || self.machine(at).damage.expected_error.is_none();
        self.world.changing.borrow_mut().insert(at);
        self.until(&format!("machine {at} ends with {text:?}"), has_ended).await;
    }

    pub async fn until(&self, what: &str, has_come: impl Fn() -> bool) {
        until(&self.world, what, has_come).await;
    }

    pub async fn elect(&self, at: usize) {
        elect(&self.world, at).await;
    }

    pub fn client(&self) -> Client {
        Client::new(&self.world, self.clients.replace(self.clients.get() + 1))
    }

    /// Has this many puts acknowledged by a member.
    pub async fn put(&self, at: usize, count: usize) {
        let mut client = self.client();
        let puts = async {
            for _ in 0..count {
                while !client.put_at(at).await {
                    sleep(Duration::from_millis(100)).await;
                }
            }
        };
        within(&self.world, &format!("machine {at} acknowledges writes"), puts).await;
    }

    /// Sends a put to each former member that runs. It must never reach the present cluster.
    pub fn put_at_former_members(&self) {
        self.world.history.borrow_mut().refused.insert("former".into());
        let former = self.all().filter(|at| !self.world.is_current(*at));
        for process in former.filter_map(|at| self.world.process(at)) {
            let put =
                pb::PutRequest { key: "k0".into(), value: "former".into(), ..Default::default() };
            let kv = Kv(process.access.clone());
            process
                .transport
                .tasks
                .spawn_local(async move { kv.put(tonic::Request::new(put)).await.ok() });
        }
    }

    /// Stops a member, and gives the machine an empty volume, with which it belongs to the present
    /// cluster.
    pub fn clear(&self, at: usize) {
        self.stop([at]);
        let mut machine = self.machine(at);
        machine.mount(Volume::default());
        machine.set_standing(Standing::Current);
    }

    /// Adds the member of a machine unless the cluster lists it, and configures it to join.
    pub async fn add(&self, at: usize) {
        let name = self.machine(at).name.clone();
        let names = members::add(&self.world, at, &name, false).await;
        let cluster = &mut self.machine(at).config.cluster;
        cluster.initial = Machine::new(&name, &names, true).config.cluster.initial;
        cluster.state = ClusterState::Existing;
    }

    /// Removes the member of a machine, and waits until the others have applied that.
    pub async fn remove(&self, at: usize) {
        self.stop([at]);
        let url = self.machine(at).peer_url();
        members::remove(&self.world, at, &url, None).await;
        for other in self.world.running() {
            self.put(other, 1).await;
        }
    }

    /// Lets a machine join with an empty directory.
    pub async fn join(&self, at: usize) {
        self.clear(at);
        if !self.all().all(|other| self.world.is_current(other)) {
            // A former member may tell it that it has run before.
            inject::wipe(&self.world, at);
        }
        self.add(at).await;
        self.start([at]);
        self.await_serving([at]).await;
    }

    /// From now on, all members are former members.
    fn give_up_cluster(&self) {
        for at in self.all() {
            self.machine(at).set_standing(Standing::Former);
        }
        self.world.network.restart_audit(self.all());
        self.world.lineage.set(None);
    }

    /// Lets the history go on from `kept`. No client may be waiting for an answer.
    fn rewind(&self, kept: &Puts) {
        self.give_up_cluster();
        if let Err(what) = self.world.history.borrow_mut().rewind(kept) {
            self.world.violate(what);
        }
    }

    /// Ends the faults and starts all machines. All have to serve, with the state that the history
    /// implies.
    pub async fn finish(&self) {
        self.start(self.all());
        heal(&self.world);
        self.await_serving(self.all()).await;
        recover(&self.world, &Cell::new(0), SUPERVISOR + self.client().name).await;
    }
}
