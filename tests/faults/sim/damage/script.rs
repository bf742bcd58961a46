//! Scripted runs of three members, in which a test chooses each fault and its timing. The checks
//! are the same as in a random run.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::sleep;

use crate::client::{Client, SUPERVISOR};
use crate::machine::Machine;
use crate::report::{Report, Violation};
use crate::scenario::{elect, heal, recover, restart, simulate, until};
use crate::world::World;

/// The places of the members. `A` leads at first.
pub const A: usize = 0;
pub const B: usize = 1;
pub const C: usize = 2;

/// Whether members remember the progress of their peers. Without ledgers, the other checks are on
/// their own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ledgers {
    With,
    Without,
}

/// The cluster that a test steers.
pub struct Script {
    pub world: Rc<World>,
    pub client: Client,
}

/// Runs `steps` in a cluster that has some keys. Then the faults end, and all members have to serve
/// again.
pub fn run(
    seed: u64,
    ledgers: Ledgers,
    steps: impl AsyncFnOnce(&mut Script) + Send + 'static,
) -> Result<Report, Violation> {
    let set_up = move || {
        let names = ["a", "b", "c"].map(String::from);
        let mut machines: Vec<_> =
            names.iter().map(|name| Machine::new(name, &names, false)).collect();
        machines.iter_mut().for_each(|machine| machine.reports_progress = ledgers == Ledgers::With);
        let world = World::new(machines, seed);
        (world.clone(), async move {
            let mut script = Script::begin(world).await;
            steps(&mut script).await;
            script.end().await;
        })
    };
    crate::on_own_thread(seed, move || simulate(seed, Duration::ZERO, set_up))
}

impl Script {
    async fn begin(world: Rc<World>) -> Script {
        super::prepare(&world);
        heal(&world);
        let mut script = Script { client: Client::new(&world, 0), world };
        script.until("all serve", || [A, B, C].iter().all(|at| script.serves(*at))).await;
        script.elect(A).await;
        script.put(A, 5).await;
        // Until the engines have the keys.
        sleep(Duration::from_millis(300)).await;
        script
    }

    async fn end(self) {
        heal(&self.world);
        tokio::task::spawn_local(restart(self.world.clone()));
        super::settle(&self.world).await;
        recover(&self.world, &Cell::new(0), SUPERVISOR).await;
    }

    pub fn serves(&self, at: usize) -> bool {
        self.world.process(at).is_some_and(|process| process.is_ready.get())
    }

    pub async fn until(&self, what: &str, has_come: impl Fn() -> bool) {
        until(&self.world, what, has_come).await;
    }

    pub async fn elect(&self, at: usize) {
        elect(&self.world, at).await;
    }

    /// Has this many puts acknowledged by a member.
    pub async fn put(&mut self, at: usize, count: usize) {
        for _ in 0..count {
            while !self.client.put_at(at).await {
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}
