//! Tests that a follower gets a snapshot if the entries that it needs have been compacted from the
//! raft log.

use std::time::Instant;

use crate::kit::record::{Load, Recorder};
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::Node;
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, TIMEOUT, run, wait_for};
use crate::kit::scenario::{fill, metric, others, under_load, under_load_of};

/// A snapshot each hundred entries, and as few entries kept behind it as can be.
fn options() -> Options {
    let options = Options::default().with(&["--snapshot-count=100"]);
    match Program::from_env() {
        Program::Quorate => options.with(&["--snapshot-catchup-entries=20"]),
        Program::Etcd => options,
    }
}

/// Puts more entries than members keep.
async fn outgrow_the_log(cluster: &Cluster, away: Node) {
    let entries = match Program::from_env() {
        Program::Quorate => 50,
        // etcd 3.4 always keeps 5000 entries.
        Program::Etcd => 5500,
    };
    let leader = cluster.leader_among(&others(away)).await;
    fill(&cluster.client(leader), entries, 10).await;
}

/// Waits until `node` serves, which it can do only by a snapshot.
async fn catches_up(cluster: &mut Cluster, recorder: &Recorder, node: Node) {
    cluster.wait_serving(node).await;
    wait_for("a snapshot", || async {
        let received = metric(cluster, node, "etcd_network_snapshot_receive_success").await;
        if received > 0.0 { Ok(()) } else { Err(format!("{received} were received")) }
    })
    .await;
    if Program::from_env() == Program::Quorate {
        wait_for("the line that etcd's own tests wait for", || async {
            let log = cluster.members[node].log_text();
            let there = log.contains("applySnapshot: opened snapshot backend");
            if there { Ok(()) } else { Err(log) }
        })
        .await;
    }
    recorder.progress(30).await;
}

/// Lets a follower miss this many entries; returns the number of snapshots that it gets when it
/// comes back.
async fn snapshots_after(cluster: &mut Cluster, entries: usize) -> f64 {
    let away = cluster.follower().await;
    // Otherwise it would also lack what it has applied ahead of its WAL.
    cluster.wait_synced(away).await;
    cluster.kill(away);
    let leader = cluster.leader_among(&others(away)).await;
    fill(&cluster.client(leader), entries, 10).await;
    cluster.run(away);
    cluster.wait_serving(away).await;
    metric(cluster, away, "etcd_network_snapshot_receive_success").await
}

/// A log keeps exactly the configured number of entries. So a follower that lacks no more gets
/// entries, and only a follower that lacks more gets a snapshot.
#[test]
fn only_to_who_lacks_more_than_is_kept() {
    needs::require!(Slow);
    if Program::from_env() == Program::Etcd {
        needs::missing("etcd 3.4 keeps 5000 entries, whatever it is told");
        return;
    }
    run(async {
        let options = Options::default();
        let options = options.with(&["--snapshot-count=10", "--snapshot-catchup-entries=10"]);
        let mut cluster = Cluster::start(Program::Quorate, 3, options).await;
        assert_eq!(snapshots_after(&mut cluster, 5).await, 0.0);
        // A leader whose log was too short for a follower keeps more of it for a while.
        let deadline = Instant::now() + TIMEOUT;
        while snapshots_after(&mut cluster, 30).await == 0.0 {
            assert!(Instant::now() < deadline, "30 entries are sent instead of a snapshot");
        }
        assert_eq!(snapshots_after(&mut cluster, 5).await, 0.0);
    });
}

/// A single-node cluster keeps little of its raft log.
#[test]
fn to_the_second_member_of_a_cluster() {
    needs::require!(Slow);
    for is_learner in [false, true] {
        rig::run(async {
            let mut cluster = Cluster::start(Program::Quorate, 1, Options::default()).await;
            let first = cluster.client(0);
            fill(&first, 100, 2000).await;
            let revision = first.revision().await.unwrap();
            let expected = first.hash_kv(revision).await.unwrap().hash;
            let node = cluster.place_joining(&[0]);
            let id =
                first.member_add(&cluster.members[node].peer_url, is_learner).await.unwrap().id;
            cluster.run(node);
            if is_learner {
                let promote =
                    || async { first.member_promote(id).await.map_err(|e| e.to_string()) };
                wait_for("the learner to catch up", promote).await;
            }
            cluster.wait_serving(node).await;
            assert_eq!(cluster.client(node).hash_kv(revision).await.unwrap().hash, expected);
            assert!(metric(&cluster, node, "etcd_network_snapshot_receive_success").await > 0.0);
        });
    }
}

#[test]
fn after_a_partition() {
    needs::require!(Slow);
    under_load(options(), async |cluster, recorder| {
        let follower = cluster.follower().await;
        cluster.net.part(&[follower], &others(follower));
        outgrow_the_log(cluster, follower).await;
        cluster.net.heal();
        catches_up(cluster, recorder, follower).await;
        // The received data is enough for a restart.
        cluster.kill(follower);
        cluster.run(follower);
        cluster.wait_serving(follower).await;
    });
}

#[test]
fn after_its_death_and_in_the_middle_of_it() {
    needs::require!(Slow);
    under_load(options(), async |cluster, recorder| {
        let follower = cluster.follower().await;
        cluster.kill(follower);
        outgrow_the_log(cluster, follower).await;
        // Killed again at a few moments of taking it in.
        for moment_ms in [60, 120, 200, 300] {
            cluster.run(follower);
            tokio::time::sleep(std::time::Duration::from_millis(moment_ms)).await;
            cluster.kill(follower);
        }
        cluster.run(follower);
        cluster.wait_serving(follower).await;
        recorder.progress(30).await;
    });
}

#[test]
fn of_many_megabytes_while_writes_go_on() {
    needs::require!(Slow);
    let load = Load { pause_max: std::time::Duration::from_millis(100), ..Load::default() };
    under_load_of(load, options(), async |cluster, recorder| {
        let follower = cluster.follower().await;
        cluster.kill(follower);
        let leader = cluster.leader_among(&others(follower)).await;
        fill(&cluster.client(leader), 1000, 20_000).await;
        outgrow_the_log(cluster, follower).await;
        cluster.run(follower);
        catches_up(cluster, recorder, follower).await;
        vec![0, 1, 2]
    });
}
