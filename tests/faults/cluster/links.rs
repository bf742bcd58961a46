//! Tests asymmetric partitions and packet loss between members.

use futures_util::future::join_all;

use crate::kit::record::Recorder;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::Rule;
use crate::kit::scenario::{cannot_serve, others, under_load, wait_writable};

#[test]
fn nobody_hears_the_leader() {
    needs::require!(Slow);
    under_load(Options::brisk(), async |cluster, recorder| {
        let leader = cluster.leader().await;
        let rest = others(leader);
        cluster.net.cut(&[leader], &rest);
        goes_on_without(cluster, recorder, leader).await;
    });
}

#[test]
fn the_leader_hears_nobody() {
    needs::require!(Slow);
    under_load(Options::brisk(), async |cluster, recorder| {
        let leader = cluster.leader().await;
        let rest = others(leader);
        cluster.net.cut(&rest, &[leader]);
        goes_on_without(cluster, recorder, leader).await;
    });
}

/// Checks that the others elect a leader and go on. The old leader steps down without answers, or
/// loses an election.
async fn goes_on_without(cluster: &mut Cluster, recorder: &mut Recorder, leader: usize) {
    let rest = others(leader);
    wait_writable(cluster, &rest).await;
    assert_ne!(cluster.leader_among(&rest).await, leader);
    useless_until_healed(cluster, recorder, leader).await;
}

/// A member that is cut off serves no client while the others go on, and serves again when its
/// links are back.
pub async fn useless_until_healed(cluster: &mut Cluster, recorder: &mut Recorder, node: usize) {
    cannot_serve(cluster, node).await;
    recorder.progress(30).await;
    cluster.net.heal();
    cluster.wait_serving(node).await;
}

#[test]
fn each_hears_only_one_other() {
    needs::require!(Slow);
    under_load(Options::brisk(), async |cluster, recorder| {
        // A ring: 0 to 1 to 2 to 0. No member gets answers from the members that it asks, so none
        // can lead.
        for node in 0..3 {
            cluster.net.cut(&[(node + 1) % 3], &[node]);
        }
        tokio::time::sleep(4 * cluster.options.election()).await;
        let ring = &*cluster;
        join_all((0..3).map(|node| cannot_serve(ring, node))).await;
        cluster.net.heal();
        cluster.wait_ready().await;
        recorder.progress(30).await;
    });
}

#[test]
fn links_that_lose_a_third() {
    needs::require!(Slow);
    under_load(Options::stock(), async |cluster, recorder| {
        cluster.net.set_all(3, Rule { loss_percent: 30, ..Rule::default() });
        recorder.progress(80).await;
    });
}
