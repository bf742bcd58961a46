//! Tests that a member which has lost its volume rejoins with its old command line, however the
//! cluster has changed since.

use super::faults::{flip_value, wipe};
use super::{
    A, B, C, all_agree, direct, filled, gives_up, has, is_repaired, put, repairs, restart_with,
};
use crate::kit::rig::cluster::{Cluster, Initial};
use crate::kit::rig::net::Node;
use crate::kit::rig::{self, wait_for};

pub async fn changeable(members: usize) -> Cluster {
    filled(members, direct("redb").with(&["--strict-reconfig-check=false"])).await
}

pub async fn add(cluster: &mut Cluster, node: Node, is_learner: bool) {
    let (client, url) = (cluster.client(A), &cluster.members[node].peer_url);
    wait_for("an addition", || async {
        match client.member_add(url, is_learner).await {
            Err(status) if !status.message().contains("already exist") => Err(status.to_string()),
            _ => Ok(()),
        }
    })
    .await;
    cluster.run_until(node, "ready to serve client requests").await;
}

pub async fn grow(cluster: &mut Cluster, is_learner: bool) -> Node {
    let node = cluster.place_joining(&cluster.running());
    add(cluster, node, is_learner).await;
    node
}

async fn remove(cluster: &mut Cluster, node: Node) {
    let id = cluster.id(node).await;
    cluster.terminate(node).await;
    cluster
        .by_any("a removal", |client| async move {
            match client.member_remove(id).await {
                Err(status) if status.code() != tonic::Code::NotFound => Err(status),
                _ => Ok(()),
            }
        })
        .await;
    all_agree(cluster).await;
}

/// With either `--initial-cluster-state`.
async fn comes_back(cluster: &mut Cluster, node: Node) {
    let id = cluster.id(node).await;
    for state in [Initial::New, Initial::Existing] {
        let before = repairs(&cluster.members[node]);
        cluster.members[node].initial = state;
        restart_with(cluster, node, wipe).await;
        is_repaired(cluster, node, before + 1).await;
        assert_eq!(cluster.id(node).await, id, "{state:?}");
    }
}

#[test]
fn with_a_stale_initial_cluster() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = changeable(3).await;
        grow(&mut cluster, false).await;
        remove(&mut cluster, C).await;
        comes_back(&mut cluster, B).await;
    });
}

#[test]
fn after_a_replacement_under_a_new_id() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = changeable(3).await;
        remove(&mut cluster, B).await;
        wipe(&cluster.members[B]);
        cluster.members[B].initial = Initial::Existing;
        add(&mut cluster, B, false).await;
        comes_back(&mut cluster, B).await;
    });
}

#[test]
fn as_the_first_member_of_a_grown_cluster() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = changeable(1).await;
        grow(&mut cluster, false).await;
        grow(&mut cluster, false).await;
        // So the others dial in time on a busy machine too.
        let slow = ["--heartbeat-interval=1500", "--election-timeout=15000"];
        cluster.members[A].args.extend(slow.map(str::to_owned));
        comes_back(&mut cluster, A).await;
    });
}

#[test]
fn as_the_first_member_that_has_founded_the_cluster_again_while_the_others_were_down() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = changeable(1).await;
        grow(&mut cluster, false).await;
        grow(&mut cluster, false).await;
        super::rollback::c_records_progress(&cluster, A).await;
        [A, B, C].into_iter().for_each(|node| cluster.kill(node));
        wipe(&cluster.members[A]);
        cluster.run_until(A, "ready to serve client requests").await;
        cluster.heal();
        is_repaired(&mut cluster, A, 1).await;
    });
}

/// A grown cluster whose member B names only itself, as after `kubeadm upgrade`. So it computes new
/// IDs. All members are down, and B is wiped.
async fn upgraded_by_kubeadm() -> Cluster {
    let mut cluster = changeable(1).await;
    grow(&mut cluster, false).await;
    grow(&mut cluster, false).await;
    all_agree(&cluster).await;
    [A, B, C].into_iter().for_each(|node| cluster.kill(node));
    cluster.members[B].initial_cluster = cluster.initial_cluster(&[B]);
    cluster.members[B].initial = Initial::New;
    wipe(&cluster.members[B]);
    cluster
}

#[test]
fn as_a_lone_founder_with_new_ids() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = upgraded_by_kubeadm().await;
        cluster.members[B].args.push("--auto-repair-empty=false".to_owned());
        cluster.heal();
        gives_up(&mut cluster, B, "--auto-repair-empty is false").await;
        cluster.members[B].args.pop();
        cluster.run(B);
        is_repaired(&mut cluster, B, 1).await;
    });
}

#[test]
fn as_a_member_that_may_not_found_a_cluster() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = upgraded_by_kubeadm().await;
        cluster.members[B].args.push("--allow-new-cluster=false".to_owned());
        cluster.run(B);
        gives_up(&mut cluster, B, "--allow-new-cluster is false").await;
        // They have to be dialling when it looks for them.
        [A, C].into_iter().for_each(|node| cluster.run(node));
        cluster.wait_ready().await;
        cluster.run(B);
        is_repaired(&mut cluster, B, 1).await;
    });
}

#[test]
fn but_not_over_writes_that_it_has_acknowledged_alone() {
    needs::require!(Slow);
    rig::run(async {
        const CONTESTED: &str = "start it once with --force-new-cluster";
        let mut cluster = upgraded_by_kubeadm().await;
        cluster.run(B);
        put(&cluster, B, "apart").await;
        restart_with(&mut cluster, B, |_| {}).await;
        cluster.wait_serving(B).await;
        cluster.heal();
        gives_up(&mut cluster, B, CONTESTED).await;
        [A, C].into_iter().for_each(|node| cluster.kill(node));
        cluster.run(B);
        gives_up(&mut cluster, B, CONTESTED).await;

        cluster.members[B].args.push("--force-new-cluster".to_owned());
        cluster.run(B);
        assert!(has(&cluster, B, "apart").await);
        cluster.members[B].args.pop();
        [A, C].into_iter().for_each(|node| cluster.run(node));
        cluster.terminate(B).await;
        cluster.run_until(B, "request cluster ID mismatch").await;
        put(&cluster, B, "later").await;
        assert_eq!(repairs(&cluster.members[B]), 0);
    });
}

#[test]
fn before_its_peers_are_up() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = changeable(3).await;
        [A, B, C].into_iter().for_each(|node| cluster.kill(node));
        wipe(&cluster.members[B]);
        cluster.run_until(B, "waiting for a quorum").await;
        cluster.heal();
        is_repaired(&mut cluster, B, 1).await;
    });
}

#[test]
fn a_learner_stays_a_learner() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = changeable(1).await;
        let learner = grow(&mut cluster, true).await;
        let id = cluster.id(learner).await;
        cluster.terminate(learner).await;
        wipe(&cluster.members[learner]);
        cluster.run_until(learner, "ready to serve client requests").await;
        assert!(cluster.client(learner).status().await.unwrap().is_learner);
        cluster
            .by_any("the promotion", |client| async move { client.member_promote(id).await })
            .await;
        is_repaired(&mut cluster, learner, 1).await;
    });
}

#[test]
fn a_removed_member_gets_no_copy() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = changeable(3).await;
        remove(&mut cluster, B).await;
        flip_value(&cluster.members[B]);
        let (_, log) = cluster.refused(B).await;
        assert!(log.contains("permanently removed from the cluster"), "{log}");
        for (state, why) in
            [(Initial::New, "permanently removed"), (Initial::Existing, "member count is unequal")]
        {
            wipe(&cluster.members[B]);
            cluster.members[B].initial = state;
            let (_, log) = cluster.refused(B).await;
            assert!(log.contains(why), "{log}");
        }
        assert_eq!(repairs(&cluster.members[B]), 0);
        all_agree(&cluster).await;
    });
}

#[test]
fn a_member_that_restarts_itself_forces_no_new_cluster_again() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = changeable(1).await;
        cluster.members[A]
            .args
            .extend(["--force-new-cluster", "--scrub-interval=200ms"].map(str::to_owned));
        restart_with(&mut cluster, A, |_| ()).await;
        grow(&mut cluster, false).await;
        flip_value(&cluster.members[A]);
        is_repaired(&mut cluster, A, 1).await;
    });
}
