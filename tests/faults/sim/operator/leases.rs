//! Simulates clients that keep leases alive, while the links of the leader get slow and break.

use fastrand::Rng;
use futures_util::future::join_all;
use quorate_server::actors::raft::TransferLeader;
use tokio::time::{Duration, sleep};

use super::Operator;
use super::lives::{beside, founded, mend, pause};
use crate::machine::Machine;
use crate::report::{Report, Violation};
use crate::scenario::{crash, partition};
use crate::{leases, links};

const HOLDERS: usize = 6;

/// Slows links down, then disturbs the leadership, and leaves time for leases to expire.
async fn fail_over(operator: &Operator, random: &mut Rng) {
    let world = &operator.world;
    pause(random, 1500).await;
    let at = links::target(world, random);
    sleep(links::slow_down(world, random, at).mul_f64(0.5 + random.f64())).await;
    match random.u32(0..10) {
        0 => crash(world, random, at, false),
        1 => world.stop(at, None, Duration::from_millis(random.u64(100..4000))),
        2 => partition(world, random),
        3 => {
            let to = operator.machine(random.usize(operator.all())).id.expect("it has run");
            world.process(at).inspect(|it| it.actors.raft.do_send(TransferLeader(to)));
        }
        kind => {
            links::isolate_behind(world, at);
            if kind < 7 {
                world.network.close_links(operator.machine(at).id.expect("it has run"));
            }
        }
    }
    sleep(Duration::from_millis(random.u64(3000..9000))).await;
    mend(world);
}

pub(crate) fn life(seed: u64) -> Result<Report, Violation> {
    let mut random = Rng::with_seed(seed);
    let (fast_failover, gates) = (random.u32(0..3) > 0, random.choice([None, None, Some(true)]));
    let prepare = move |machine: &mut Machine| {
        machine.config.fast_failover = fast_failover;
        gates.flatten().into_iter().for_each(|on| machine.set_gates(on));
        machine.skip_checks();
    };
    super::run(seed, founded(&mut random), prepare, async move |operator: &Operator| {
        let holders = join_all((0..HOLDERS).map(|_| operator.client().hold_leases()));
        let faults = async {
            for _ in 0..random.u32(1..3) {
                fail_over(operator, &mut random).await;
            }
        };
        beside(holders, faults).await;
        operator.finish().await;
        leases::await_overdue(&operator.world).await;
    })
}
