//! Pins the wake-ups and peer messages of one write on an idle cluster, as docs/performance.md
//! lists them.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::kv_server::Kv as _;
use quorate_server::api::grpc::kv::Kv;
use quorate_sim::world::World;
use tokio::time::sleep;

use super::{A_WHILE, operate_three};

const MESSAGES: &str = "peer messages";

/// Returns the peer messages, and the wake-ups of each kind of thread in the whole cluster.
fn totals(world: &World) -> BTreeMap<&'static str, u64> {
    let mut totals = BTreeMap::from([(MESSAGES, world.network.summary().0.0["message sent"])]);
    for thread in (0..3).flat_map(|at| world.process(at).unwrap().threads.clone()) {
        // Only the simulator gives the peer network a thread of its own.
        if thread.name != "peers" {
            *totals.entry(thread.name).or_default() += thread.sleeps.get();
        }
    }
    totals
}

/// Returns the counts of a put at a member. Timers add to some puts, so each count is the lowest
/// of several.
async fn counts_of_a_put(world: &World, at: usize) -> Vec<(&'static str, u64)> {
    let mut least = BTreeMap::new();
    for n in 0..50 {
        let before = totals(world);
        // The simulator takes a repeated value for a write that was applied twice.
        let value = format!("lone {at} {n}").into();
        let request = pb::PutRequest { key: "lone".into(), value, ..Default::default() };
        let put = async move |access| Kv(access).put(tonic::Request::new(request)).await;
        world.call(at, put).await.unwrap();
        sleep(Duration::from_millis(7)).await;
        for (name, total) in totals(world) {
            let count = least.entry(name).or_insert(u64::MAX);
            *count = (total - before[name]).min(*count);
        }
    }
    least.into_iter().filter(|(_, count)| *count > 0).collect()
}

#[test]
fn a_lone_write_wakes_only_the_threads_that_have_work_for_it() {
    operate_three(async |operator| {
        let world = &operator.world;
        sleep(3 * A_WHILE).await;
        let leader = world.leader().unwrap();
        // Raft's count depends on which inputs arrive together, so it has only a bound. Each
        // member's raft wakes for the entry, for its WAL, and for each message that commits it.
        for (at, messages, raft_max) in [(leader, 6, 10), ((leader + 1) % 3, 7, 11)] {
            let mut counts = counts_of_a_put(world, at).await;
            let (_, raft) = counts.extract_if(.., |(name, _)| *name == "raft").next().unwrap();
            assert_eq!(
                counts,
                [("applier", 3), (MESSAGES, messages), ("transport", 2), ("wal", 3)]
            );
            assert!(raft <= raft_max, "raft woke {raft} times");
        }
    });
}
