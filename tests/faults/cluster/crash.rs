//! Tests clusters whose members crash and restart.

use crate::kit::rig::cluster::Options;
use crate::kit::scenario::{cannot_serve, others, under_load};

#[test]
fn a_majority_is_killed() {
    needs::require!(Slow);
    under_load(Options::brisk(), async |cluster, recorder| {
        let survivor = cluster.leader().await;
        let dead = others(survivor);
        for node in &dead {
            cluster.kill(*node);
        }
        cannot_serve(cluster, survivor).await;
        // One of the dead members is enough for a majority.
        cluster.run(dead[0]);
        cluster.wait_serving(survivor).await;
        recorder.progress(30).await;
        cluster.run(dead[1]);
        cluster.wait_serving(dead[1]).await;
    });
}

#[test]
fn all_are_restarted_at_once() {
    needs::require!(Slow);
    under_load(Options::brisk(), async |cluster, recorder| {
        for node in 0..3 {
            cluster.kill(node);
        }
        cluster.heal();
        cluster.wait_ready().await;
        recorder.progress(30).await;
        // In order, this time, each while the others end as well.
        for node in 0..3 {
            cluster.terminate(node).await;
        }
        cluster.heal();
        cluster.wait_ready().await;
    });
}

#[test]
fn one_after_the_other_is_restarted_in_order() {
    needs::require!(Slow);
    under_load(Options::brisk(), async |cluster, recorder| {
        for node in 0..3 {
            cluster.terminate(node).await;
            cluster.run(node);
            cluster.wait_serving(node).await;
            recorder.progress(20).await;
        }
    });
}
