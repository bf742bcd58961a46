//! Injects faults that target the leader: real and falsely reported link failures, and proposals
//! that outlast a term.

use std::rc::Rc;
use std::time::Duration;

use quorate_server::actors::raft::TransferLeader;
use tokio::time::{Instant, sleep};

use crate::scenario::crash;
use crate::world::World;

/// Gives some clusters priorities, and some a member that behaves like etcd.
pub fn prepare(world: &World, random: &mut fastrand::Rng) {
    let machines = &mut *world.machines.borrow_mut();
    if random.u32(0..4) == 0 {
        world.count("leader priorities");
        for machine in machines.iter_mut() {
            machine.config.leader_priority = random.i64(-1..=1);
        }
    }
    if random.u32(0..5) == 0 {
        world.count("member that announces nothing");
        machines[0].announces = false;
        let config = &mut machines[0].config;
        (config.fast_failover, config.leader_priority) = (false, 0);
    }
}

pub async fn strike(world: Rc<World>, mut random: fastrand::Rng, end: Instant) {
    let size = world.machines.borrow().len();
    loop {
        sleep(Duration::from_millis(random.u64(20..700))).await;
        world.network.delay_proposals(Duration::ZERO);
        if Instant::now() >= end {
            return;
        }
        let Some(at) = world.leader().filter(|_| !world.calm.get()) else { continue };
        let leader = world.process(at).expect("it leads");
        let (id, other) = (leader.shared.member_id, (at + random.usize(1..size)) % size);
        if random.bool() {
            world.count("fault: proposals delayed");
            world.network.delay_proposals(Duration::from_millis(random.u64(50..1500)));
        }
        match random.u32(0..7) {
            0 => {
                drop(leader);
                crash(&world, &mut random, at, false);
            }
            1 => {
                world.count("fault: all links to the leader down");
                world.isolate(at);
                world.network.close_links(id);
            }
            2 => {
                world.count("fault: one link to the leader down");
                world.network.cut(at, other);
                world.network.cut(other, at);
                world.network.report_link_down(other, id);
            }
            3 | 4 => {
                world.count("fault: links falsely reported down");
                world.network.close_links(id);
                world.stop(at, None, Duration::from_millis(random.u64(0..400)));
            }
            5 => {
                if let Some(to) = world.process(other) {
                    leader.actors.raft.do_send(TransferLeader(to.shared.member_id));
                }
            }
            _ => world.network.heal(),
        }
    }
}
