//! Simulates a cluster that grows and shrinks while a member is away.
//!
//! The member's catch-up is torn, so its log has membership changes that its hard state does not
//! commit. Then it finds itself in a minority, which must not elect it.

use std::cell::Cell;
use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join;
use tokio::time::{sleep, timeout};

use super::lives::{beside, load, mend, pause, shuffled};
use super::{Layout, Operator};
use crate::machine::{Aim, Machine};
use crate::members;
use crate::report::{Report, Violation};
use crate::scenario::within;

/// With fewer voters, there is no quorum while one is away.
const VOTERS_MIN: usize = 3;
/// The member returns after this time at the latest. A change may need it, if a leader has removed
/// itself and the others have not learned that this is committed.
const AWAY_MAX: Duration = Duration::from_secs(10);
/// By when a member that has started has got its entries.
const CATCHES_UP_WITHIN: Duration = Duration::from_secs(2);

fn prepare(machine: &mut Machine) {
    // Most members should catch up by entries, and not by a snapshot.
    machine.config.raft.snapshot_count = 100;
    machine.config.raft.snapshot_catchup_entries = 50;
    machine.config.cluster.strict_reconfig_check = false;
    machine.skip_checks();
}

struct Cluster<'a> {
    operator: &'a Operator,
    /// Whether the member of each machine is a voter. The others are removed, but may not know it.
    is_voter: Vec<Cell<bool>>,
}

impl Cluster<'_> {
    fn places(&self, is_voter: bool) -> Vec<usize> {
        self.operator.all().filter(|at| self.is_voter[*at].get() == is_voter).collect()
    }

    /// Lets a new member join on a machine that has no voter.
    async fn grow(&self, at: usize, as_learner: bool) {
        let (operator, world) = (self.operator, &self.operator.world);
        operator.stop([at]);
        let name = format!("{}.1", operator.machine(at).name);
        let names = members::add(world, at, &name, as_learner).await;
        let mut heir = operator.machine(at).heir(&name, &names);
        prepare(&mut heir);
        *operator.machine(at) = heir;
        operator.start([at]);
        if as_learner {
            members::promote(world, at, &name).await;
        }
        self.is_voter[at].set(true);
        operator.await_serving([at]).await;
    }

    /// Removes a voter, which keeps running until it learns of that.
    async fn shrink(&self, at: usize) {
        let url = self.operator.machine(at).peer_url();
        members::remove(&self.operator.world, at, &url, None).await;
        self.is_voter[at].set(false);
    }

    /// Makes a few changes that leave `away` a voter. Most go in one direction, because two such
    /// changes give majorities that need not overlap.
    async fn change(&self, away: usize, mut random: Rng) {
        let (before, mut grows) = (self.places(true).len(), random.bool());
        for _ in 0..[1, 2, 2, 2, 2, 3][random.usize(0..6)] {
            let (mut voters, spares) = (self.places(true), self.places(false));
            grows ^= random.u32(0..6) == 0;
            grows = voters.len() == VOTERS_MIN || (grows && !spares.is_empty());
            voters.retain(|at| *at != away);
            match grows {
                true => self.grow(spares[random.usize(0..spares.len())], random.bool()).await,
                false => self.shrink(voters[random.usize(0..voters.len())]).await,
            }
        }
        match self.places(true).len() as isize - before as isize {
            2.. => self.operator.world.count("grown by two without a member"),
            ..=-2 => self.operator.world.count("shrunk by two without a member"),
            _ => {}
        }
    }

    /// Cuts these machines off from all others.
    fn split_off(&self, side: &[usize]) {
        let network = &self.operator.world.network;
        network.heal();
        for other in self.operator.all().filter(|at| !side.contains(at)) {
            for &at in side {
                network.cut(at, other);
                network.cut(other, at);
            }
        }
    }

    /// Starts `away`, and cuts its power while it catches up. Then it joins a minority of the
    /// voters that was cut off just before, so that their logs are no longer than its own. It has
    /// mostly `known` them before it went away.
    async fn bring_back(&self, away: usize, known: &[usize], random: &mut Rng) {
        let (operator, world) = (self.operator, &self.operator.world);
        let voters = self.places(true);
        let mut side = shuffled(voters.iter().copied().filter(|at| *at != away), random);
        if random.u32(0..4) > 0 {
            side.sort_by_key(|at| !known.contains(at));
        }
        side.truncate((voters.len() / 2).saturating_sub(1));
        side.extend(self.places(false));
        self.split_off(&side);
        let tear = operator.machine(away).tear.clone();
        tear.arm(Aim::Change, random.fork());
        operator.start([away]);
        let torn = async {
            while tear.is_armed() {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(CATCHES_UP_WITHIN, torn).await.ok();
        side.push(away);
        self.split_off(&side);
        sleep(Duration::from_secs(2)).await;
        pause(random, 3000).await;
        mend(world);
    }

    async fn round(&self, random: &mut Rng) {
        let operator = self.operator;
        let known = self.places(true);
        let away = *random.choice(&known).expect("there are voters");
        operator.world.crash(away, random.bool());
        operator.stop([away]);
        let (is_changed, own) = (Cell::new(false), random.fork());
        let changes = async {
            within(&operator.world, "the members change", self.change(away, own)).await;
            is_changed.set(true);
        };
        let absence = async {
            timeout(AWAY_MAX, operator.until("the changes", || is_changed.get())).await.ok();
            self.bring_back(away, &known, random).await;
        };
        join(changes, absence).await;
        for at in self.places(true) {
            operator.put(at, 1).await;
        }
    }
}

pub(crate) fn life(seed: u64) -> Result<Report, Violation> {
    let mut random = Rng::with_seed(seed);
    let layout =
        if random.u32(0..4) == 0 { Layout::Founded(5) } else { Layout::Grown { spares: 2 } };
    super::run(seed, layout, prepare, async move |operator: &Operator| {
        let is_voter = operator.all().map(|at| Cell::new(operator.serves(at))).collect();
        let cluster = Cluster { operator, is_voter };
        for _ in 0..random.u32(1..3) {
            beside(load(operator), cluster.round(&mut random)).await;
        }
        for at in cluster.places(false) {
            within(&operator.world, "a member joins", cluster.grow(at, false)).await;
        }
        operator.finish().await;
    })
}
