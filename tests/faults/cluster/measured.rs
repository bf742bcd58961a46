//! Measures how long faults interrupt writes.
//!
//! These tests never run at the same time as other cluster tests. They are in one module, so that
//! they wait for the other tests only once.

use std::time::{Duration, Instant};

use super::links::useless_until_healed;
use crate::kit::rig::cluster::Options;
use crate::kit::rig::net::Rule;
use crate::kit::rig::{Pauses, TIMEOUT};
use crate::kit::scenario::{measured, others, outage_max};

#[test]
fn the_leader_is_killed() {
    needs::require!(Slow);
    measured(Options::stock(), async |cluster, recorder| {
        let leader = cluster.leader().await;
        cluster.kill(leader);
        let killed = Instant::now();
        let outage = cluster.writable_after(&others(leader), killed).await;
        println!("writable {outage:?} after the leader was killed");
        assert!(outage <= outage_max(&cluster.options), "no writes for {outage:?}");
        recorder.progress(30).await;
        cluster.run(leader);
        cluster.wait_serving(leader).await;
    });
}

#[test]
fn a_follower_is_killed_again_and_again() {
    needs::require!(Slow);
    measured(Options::brisk(), async |cluster, recorder| {
        for _ in 0..3 {
            let follower = cluster.follower().await;
            cluster.kill(follower);
            let killed = Instant::now();
            let outage = cluster.writable_after(&others(follower), killed).await;
            println!("writable {outage:?} after a follower was killed");
            assert!(outage <= outage_max(&cluster.options), "no writes for {outage:?}");
            recorder.progress(30).await;
            cluster.run(follower);
            cluster.wait_serving(follower).await;
        }
    });
}

#[test]
fn the_leader_stands_still_and_wakes_up() {
    needs::require!(Slow);
    measured(Options::brisk(), async |cluster, recorder| {
        let leader = cluster.leader().await;
        cluster.pause(leader);
        let paused = Instant::now();
        let rest = others(leader);
        let outage = cluster.writable_after(&rest, paused).await;
        println!("writable {outage:?} after the leader stood still");
        assert!(outage <= outage_max(&cluster.options), "no writes for {outage:?}");
        let until = paused + 5 * cluster.options.election();
        tokio::time::sleep(until.saturating_duration_since(Instant::now())).await;
        let successor = cluster.leader().await;
        assert_ne!(successor, leader);
        // The old leader hears its clients first, and still thinks that it leads. The judges check
        // that no client gets an old answer.
        cluster.resume(leader);
        recorder.progress(60).await;
        cluster.wait_serving(leader).await;
    });
}

#[test]
fn the_leader_is_cut_off() {
    needs::require!(Slow);
    measured(Options::stock(), async |cluster, recorder| {
        let leader = cluster.leader().await;
        let rest = others(leader);
        cluster.net.part(&[leader], &rest);
        let parted = Instant::now();
        let outage = cluster.writable_after(&rest, parted).await;
        println!("writable {outage:?} after the leader was cut off");
        assert!(outage <= outage_max(&cluster.options), "no writes for {outage:?}");
        assert_ne!(cluster.leader_among(&rest).await, leader);
        useless_until_healed(cluster, recorder, leader).await;
    });
}

#[test]
fn a_follower_is_cut_off() {
    needs::require!(Slow);
    measured(Options::brisk(), async |cluster, recorder| {
        let follower = cluster.follower().await;
        cluster.net.part(&[follower], &others(follower));
        let parted = Instant::now();
        let outage = cluster.writable_after(&others(follower), parted).await;
        assert!(outage <= outage_max(&cluster.options), "no writes for {outage:?}");
        useless_until_healed(cluster, recorder, follower).await;
    });
}

#[test]
fn slow_links() {
    needs::require!(Slow);
    measured(Options::stock(), async |cluster, recorder| {
        let delay = Duration::from_millis(200);
        cluster.net.set_all(3, Rule { delay, ..Rule::default() });
        let deadline = Instant::now() + TIMEOUT;
        let leader = loop {
            let pauses = Pauses::watch();
            let leader = cluster.leader().await;
            let term = cluster.client(leader).status().await.unwrap().raft_term;
            // Takes some election timeouts.
            recorder.progress(60).await;
            // A round takes 400 ms, less than half of the time after which an election begins.
            let status = cluster.client(leader).status().await.unwrap();
            if (status.raft_term, cluster.leader().await) == (term, leader) {
                break leader;
            }
            // Nobody hears of the leader while the machine pauses.
            let has_paused = pauses.total() >= cluster.options.election() / 2;
            assert!(has_paused && Instant::now() < deadline, "an election");
        };
        let asked = Instant::now();
        cluster.client(leader).put("!slow", "").await.unwrap();
        assert!(asked.elapsed() >= 2 * delay, "the links are not slow: {:?}", asked.elapsed());
    });
}
