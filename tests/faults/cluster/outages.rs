//! Tests that writes go on after a member fails, and that only the loss of the leader costs a term.
//!
//! The simulator bounds how long each fault interrupts them. Each test names its counterpart in
//! `tests/faults/sim/tests/seeds`.

use std::time::{Duration, Instant};

use super::links::useless_until_healed;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::{Node, Rule};
use crate::kit::rig::program::Program;
use crate::kit::rig::wait_for;
use crate::kit::scenario::{others, under_load, wait_metric, wait_writable, with_patient_peers};

const ISOLATED: &str = "reaches neither a leader nor a quorum";

async fn term(cluster: &Cluster, node: Node) -> u64 {
    cluster.client(node).status().await.expect("a status").raft_term
}

/// Returns a member, and a term in which it has led. A stall may cause an election at any time, so
/// both are from one response.
async fn leader_and_term(cluster: &Cluster) -> (Node, u64) {
    wait_for("a leader", async || {
        let leader = cluster.leader().await;
        let status = cluster.client(leader).status().await.expect("a status");
        let leads = status.header.is_some_and(|header| header.member_id == status.leader);
        if leads { Ok((leader, status.raft_term)) } else { Err(format!("{status:?}")) }
    })
    .await
}

/// Waits until the others take writes without the leader of `old_term`, in a later term.
async fn is_succeeded(cluster: &Cluster, leader: Node, old_term: u64) -> Node {
    wait_writable(cluster, &others(leader)).await;
    let successor = cluster.leader_among(&others(leader)).await;
    assert!(term(cluster, successor).await > old_term);
    successor
}

/// Lets member 1 of [`with_patient_peers`] lead, and checks that `event` does not depose it.
async fn keeps_its_leader(cluster: &mut Cluster, event: impl AsyncFnOnce(&mut Cluster)) {
    cluster.let_lead(1).await;
    // A status has the term of the last applied entry.
    wait_writable(cluster, &[1]).await;
    let before = term(cluster, 1).await;
    event(cluster).await;
    assert_eq!((cluster.leader().await, term(cluster, 1).await), (1, before));
}

/// `failover::calls_ride_through_the_death_of_the_leader` has the bound.
#[test]
fn the_leader_is_killed() {
    needs::require!(Slow);
    let options = with_patient_peers(Options { is_direct: true, ..Options::stock() });
    under_load(options, async |cluster, recorder| {
        // Fast elections need the announcements of all voters.
        for node in others(0) {
            wait_metric(cluster, node, "etcd_network_active_peers", 2.0).await;
        }
        cluster.let_lead(0).await;
        let before = term(cluster, 0).await;
        cluster.kill(0);
        let successor = is_succeeded(cluster, 0, before).await;
        if cluster.program == Program::Quorate {
            cluster.wait_logged(successor, 0, r#""cause":"link_down""#).await;
        }
        recorder.progress(30).await;
        cluster.run(0);
        cluster.wait_serving(0).await;
    });
}

/// `outages::calls_do_not_wait_for_a_follower_that_fails` has the bound.
#[test]
fn a_follower_is_killed_again_and_again() {
    needs::require!(Slow);
    under_load(with_patient_peers(Options::brisk()), async |cluster, recorder| {
        keeps_its_leader(cluster, async |cluster| {
            for _ in 0..3 {
                cluster.kill(0);
                wait_writable(cluster, &others(0)).await;
                recorder.progress(30).await;
                cluster.run(0);
                cluster.wait_serving(0).await;
            }
        })
        .await;
    });
}

/// `outages::calls_wait_at_most_two_election_timeouts_for_a_silent_leader` has the bound.
#[test]
fn the_leader_stands_still_and_wakes_up() {
    needs::require!(Slow);
    under_load(Options::brisk(), async |cluster, recorder| {
        let (leader, before) = leader_and_term(cluster).await;
        cluster.pause(leader);
        is_succeeded(cluster, leader, before).await;
        recorder.progress(30).await;
        // The old leader hears its clients first, and still thinks that it leads. The judges check
        // that no client gets an old answer.
        cluster.resume(leader);
        recorder.progress(60).await;
        cluster.wait_serving(leader).await;
    });
}

/// `outages::calls_wait_at_most_two_election_timeouts_for_a_silent_leader` has the bound.
#[test]
fn the_leader_is_cut_off() {
    needs::require!(Slow);
    under_load(Options::brisk(), async |cluster, recorder| {
        let (leader, before) = leader_and_term(cluster).await;
        cluster.net.part(&[leader], &others(leader));
        is_succeeded(cluster, leader, before).await;
        if cluster.program == Program::Quorate {
            wait_metric(cluster, leader, "quorate_isolated", 1.0).await;
            cluster.wait_logged(leader, 0, ISOLATED).await;
        }
        useless_until_healed(cluster, recorder, leader).await;
    });
}

/// `outages::calls_do_not_wait_for_a_follower_that_fails` has the bound.
#[test]
fn a_follower_is_cut_off() {
    needs::require!(Slow);
    under_load(with_patient_peers(Options::brisk()), async |cluster, recorder| {
        keeps_its_leader(cluster, async |cluster| {
            cluster.net.part(&[0], &others(0));
            wait_writable(cluster, &others(0)).await;
            if cluster.program == Program::Quorate {
                wait_metric(cluster, 0, "quorate_isolated", 1.0).await;
            }
            useless_until_healed(cluster, recorder, 0).await;
        })
        .await;
    });
}

/// `outages::slow_links_depose_no_leader` has the default election timeout on all members.
#[test]
fn slow_links() {
    needs::require!(Slow);
    under_load(with_patient_peers(Options::stock()), async |cluster, recorder| {
        keeps_its_leader(cluster, async |cluster| {
            let delay = Duration::from_millis(200);
            cluster.net.set_all(3, Rule { delay, ..Rule::default() });
            recorder.progress(60).await;
            let asked = Instant::now();
            cluster.client(1).put("!slow", "").await.unwrap();
            assert!(asked.elapsed() >= 2 * delay, "the links are not slow: {:?}", asked.elapsed());
        })
        .await;
    });
}
