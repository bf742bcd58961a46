//! Kills the sender and the receiver of a snapshot at each step, and disturbs its stream.

use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};
use crate::kit::scenario::{fill, metric, page};

const LEADER: usize = 0;
const LEARNER: usize = 1;

/// The steps of the receiver, in their order.
const STEPS: [&str; 10] = [
    "snapshotAfterWrite",
    "snapshotBeforePublish",
    "snapshotBeforeStep",
    "raftBeforeSaveSnap",
    "raftAfterSaveSnap",
    "raftBeforeApplySnap",
    "applyBeforeOpenSnapshot",
    "snapshotBetweenRenames",
    "applyAfterOpenSnapshot",
    "raftAfterWALRelease",
];

/// A leader with a store of several chunks, and a learner that is stopped.
async fn pair(engine: &str) -> Cluster {
    crate::kit::process::use_debug_build();
    let engine = format!("--engine={engine}");
    let flags = [&*engine, "--snapshot-count=10", "--snapshot-catchup-entries=5"];
    let options = Options { is_direct: true, ..Options::brisk() }.with(&flags);
    let mut cluster = Cluster::start(Program::Quorate, 1, options).await;
    fill(&cluster.client(LEADER), 50, 100_000).await;
    assert_eq!(cluster.place_joining(&[LEADER]), LEARNER);
    cluster.client(LEADER).member_add(&cluster.members[LEARNER].peer_url, true).await.unwrap();
    cluster.run(LEARNER);
    catches_up(&cluster).await;
    cluster.terminate(LEARNER).await;
    cluster
}

/// Makes the stopped learner need a snapshot. A restart ends the leader's hold on its raft log.
async fn leave_behind(cluster: &mut Cluster) {
    cluster.terminate(LEADER).await;
    cluster.run(LEADER);
    cluster.wait_serving(LEADER).await;
    fill(&cluster.client(LEADER), 40, 10).await;
}

async fn catches_up(cluster: &Cluster) {
    let revision = cluster.client(LEADER).revision().await.unwrap();
    wait_for("the learner", async || {
        let keys = cluster.client(LEARNER).local_revision().await.map_err(|it| it.to_string())?;
        if keys == revision { Ok(()) } else { Err(format!("it is at {keys} of {revision}")) }
    })
    .await;
    // A learner refuses `HashKV`, but not on its peer port.
    let hash = |node: usize| {
        let url = format!("{}/members/hashkv", cluster.members[node].peer_url);
        let body = format!("{{\"revision\":{revision}}}");
        let mut curl = std::process::Command::new("curl");
        let output = curl.args(["-sf", "-XGET", "-d", &body, &url]).output().unwrap();
        serde_json::from_slice::<serde_json::Value>(&output.stdout).unwrap()["hash"]
            .as_u64()
            .unwrap()
    };
    assert_eq!(hash(LEARNER), hash(LEADER));
    assert!(!cluster.members[LEARNER].log_text().contains("member is damaged"));
}

/// The files and directories of snapshots that are not installed.
fn leftovers(cluster: &Cluster) -> Vec<String> {
    let member = cluster.members[LEARNER].data.join("member");
    let entries = [member.join("snap"), member].map(|dir| std::fs::read_dir(dir).unwrap());
    let names =
        entries.into_iter().flatten().map(|it| it.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.contains(".receiv") || name.ends_with(".snap.db")).collect()
}

async fn dies_at_each_step(engine: &str) {
    let mut cluster = pair(engine).await;
    for step in STEPS {
        println!("the receiver dies at {step}");
        leave_behind(&mut cluster).await;
        cluster.members[LEARNER].failpoints = format!("{step}=panic");
        let (_, log) = cluster.refused(LEARNER).await;
        assert!(log.contains(&format!("failpoint panic: {step}")), "{log}");
        cluster.members[LEARNER].failpoints.clear();
        cluster.run(LEARNER);
        catches_up(&cluster).await;
        cluster.terminate(LEARNER).await;
        assert_eq!(leftovers(&cluster), [""; 0]);
    }
    for chunks in [0, 12] {
        println!("the sender dies after {chunks} chunks");
        leave_behind(&mut cluster).await;
        let term = if chunks == 0 { "panic".to_owned() } else { format!("{chunks}*off->panic") };
        cluster.fail(LEADER, "snapshotBeforeSend", &term).await;
        cluster.run(LEARNER);
        cluster.wait_end(LEADER).await;
        let is_clean = async || Some(leftovers(&cluster)).filter(|it| !it.is_empty());
        wait_for("the removal", async || is_clean().await.map_or(Ok(()), |it| Err(it.join(" "))))
            .await;
        cluster.run(LEADER);
        cluster.wait_serving(LEADER).await;
        catches_up(&cluster).await;
        cluster.terminate(LEARNER).await;
    }
}

#[test]
fn redb_survives_a_kill_at_each_step() {
    needs::require!(Slow);
    rig::run(dies_at_each_step("redb"));
}

#[test]
fn bbolt_survives_a_kill_at_each_step() {
    needs::require!(Slow);
    rig::run(dies_at_each_step("bbolt"));
}

#[test]
fn lmdb_survives_a_kill_at_each_step() {
    needs::require!(Slow);
    rig::run(dies_at_each_step("lmdb"));
}

#[test]
fn fjall_survives_a_kill_at_each_step() {
    needs::require!(Slow);
    rig::run(dies_at_each_step("fjall"));
}

#[test]
fn a_stalled_stream_shows_its_progress_and_changes_nothing() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = pair("redb").await;
        leave_behind(&mut cluster).await;
        cluster.fail(LEADER, "snapshotBeforeSend", "12*off->sleep(600000)").await;
        cluster.run(LEARNER);
        wait_for("the progress", async || {
            let bytes = metric(&cluster, LEADER, "quorate_snapshot_transfer_bytes").await;
            if bytes == f64::from(12 << 18) { Ok(()) } else { Err(format!("{bytes} bytes")) }
        })
        .await;
        assert!(metric(&cluster, LEADER, "quorate_snapshot_transfer_size_bytes").await > 5e6);
        cluster.wait_logged(LEARNER, 0, "nothing arrived for").await;
        cluster.terminate(LEARNER).await;
        assert_eq!(leftovers(&cluster), [""; 0]);
        assert_eq!(page(&cluster, LEADER, "/health").await.0, 200);
        cluster.kill(LEADER);
        cluster.run(LEADER);
        cluster.wait_serving(LEADER).await;
        cluster.run(LEARNER);
        catches_up(&cluster).await;
    });
}

/// Earlier releases and etcd do not know the directory of a received engine.
#[test]
fn a_stop_leaves_no_received_engine() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = pair("redb").await;
        for step in ["snapshotAfterWrite", "snapshotBeforeStep", "raftAfterSaveSnap"] {
            leave_behind(&mut cluster).await;
            // A pause after each of the many writes could outlast the stop's wait for the receiver.
            cluster.members[LEARNER].failpoints = format!("{step}=1*sleep(1000)");
            let wanted = if step == "snapshotAfterWrite" { ".receiving-" } else { ".received-" };
            let from = cluster.members[LEARNER].log_text().len();
            cluster.run(LEARNER);
            wait_for("the engine", async || {
                let is_there = leftovers(&cluster).iter().any(|name| name.contains(wanted));
                let is_past = cluster.members[LEARNER].log_text()[from..].contains("applySnapshot");
                (is_there || is_past).then_some(()).ok_or(step.to_owned())
            })
            .await;
            cluster.terminate(LEARNER).await;
            assert_eq!(leftovers(&cluster), [""; 0], "at {step}");
        }
    });
}
