//! Tests a rolling migration in which Quorate takes over the data directories of a real etcd
//! cluster under load. No data is lost, and every voter stays a voter.

use std::path::Path;
use std::process::Command;

use engine_built_in::{BuiltIn, DEFAULT, etcds};

use super::engines::convert;
use super::members::{add, promote, remove};
use crate::kit::peers::release;
use crate::kit::record::{Load, Recorder};
use crate::kit::rig::client::Client;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::Node;
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};

/// A cluster of `release` as kubeadm makes one: all but the founder have joined as learners and
/// were promoted. The founder was replaced since.
async fn grown(release: &Path, args: &[&str]) -> (Cluster, Recorder, Vec<Node>) {
    // Otherwise each change waits until all connections are 5 s old.
    let options = Options::brisk().with(&["--strict-reconfig-check=false"]).with(args);
    let options = Options { binary: Some(release.join("etcd")), ..options };
    let mut cluster = Cluster::start(Program::Quorate, 1, options).await;
    let mut recorder = Recorder::start(&cluster, &[0], Load::default());
    let mut members = vec![0];
    for _ in 0..3 {
        let node = add(&mut cluster, &mut recorder, &members, true).await;
        promote(&mut cluster, &mut recorder, node).await;
        members.push(node);
    }
    remove(&cluster, 0).await;
    cluster.wait_end(0).await;
    recorder.progress(60).await;
    (cluster, recorder, members.split_off(1))
}

/// Waits until `asked` names exactly `members` as voters.
async fn all_vote(cluster: &Cluster, asked: Node, members: &[Node]) {
    let mut expected: Vec<&str> =
        members.iter().map(|node| &*cluster.members[*node].peer_url).collect();
    expected.sort_unstable();
    let client = cluster.client(asked);
    wait_for("all to vote", || async {
        let known = client.members().await.map_err(|error| error.to_string())?;
        let voters = known.iter().filter(|member| !member.is_learner);
        let mut voters: Vec<&str> = voters.flat_map(|m| &m.peer_ur_ls).map(|url| &**url).collect();
        voters.sort_unstable();
        if known.len() == members.len() && voters == expected {
            Ok(())
        } else {
            Err(format!("member {asked} knows {known:?}"))
        }
    })
    .await;
}

/// Stops a member and starts it again as `binary`, on the same directory and with the same flags.
pub async fn exchange(
    cluster: &mut Cluster,
    recorder: &Recorder,
    node: Node,
    binary: Option<&Path>,
) {
    cluster.terminate(node).await;
    cluster.members[node].binary = binary.map(Path::to_path_buf);
    cluster.run(node);
    cluster.wait_serving(node).await;
    recorder.progress(30).await;
}

/// As [`exchange`], but the member is killed, and its directory gets another engine.
async fn exchange_converted(
    cluster: &mut Cluster,
    recorder: &Recorder,
    node: Node,
    engine: &'static BuiltIn,
    binary: Option<&Path>,
) {
    // The WAL has the changes that have not reached the database.
    cluster.kill(node);
    convert(cluster, node, engine).await;
    cluster.members[node].args.clear();
    cluster.members[node].binary = binary.map(Path::to_path_buf);
    cluster.run(node);
    cluster.wait_serving(node).await;
    recorder.progress(30).await;
}

/// The members of the cluster become Quorate's, one of them with another engine. Then each member
/// is away once.
async fn taken_over(release: &Path, args: &[&str]) {
    let (mut cluster, recorder, members) = grown(release, args).await;
    let etcd = release.join("etcd");
    for (turn, &node) in members.iter().enumerate() {
        if turn == 1 {
            exchange_converted(&mut cluster, &recorder, node, DEFAULT, None).await;
        } else {
            exchange(&mut cluster, &recorder, node, None).await;
        }
        all_vote(&cluster, node, &members).await;
        if turn == 0 {
            // The cluster keeps the version of the others, so this member can still go back.
            exchange(&mut cluster, &recorder, node, Some(&etcd)).await;
            all_vote(&cluster, node, &members).await;
            exchange(&mut cluster, &recorder, node, None).await;
        }
    }
    for &node in &members {
        cluster.kill(node);
        recorder.progress(30).await;
        cluster.run(node);
        cluster.wait_serving(node).await;
    }
    for &node in &members {
        all_vote(&cluster, node, &members).await;
    }
    recorder.progress(30).await;
    recorder.verify(&cluster, &members).await;
}

#[test]
fn of_etcd_3_5_whose_log_has_the_promotions() {
    needs::require!(Slow);
    let Some(release) = release("3.5.18") else { return };
    rig::run(taken_over(&release, &[]));
}

#[test]
fn of_etcd_3_5_whose_snapshots_have_them() {
    needs::require!(Slow);
    let Some(release) = release("3.5.18") else { return };
    rig::run(taken_over(&release, &["--snapshot-count=20"]));
}

#[test]
fn of_etcd_3_6() {
    needs::require!(Slow);
    let Some(release) = release("3.6.14") else { return };
    rig::run(taken_over(&release, &["--snapshot-count=20"]));
}

#[test]
fn of_etcd_3_7_which_takes_them_back() {
    needs::require!(Slow);
    let Some(release) = release("3.7.5") else { return };
    rig::run(async {
        let (mut cluster, recorder, members) = grown(&release, &["--snapshot-count=20"]).await;
        let etcd = release.join("etcd");
        let shared = etcds().expect("it is always built in");
        for (binary, engine) in [(None, DEFAULT), (Some(&*etcd), shared)] {
            for (turn, &node) in members.iter().enumerate() {
                if turn == 1 {
                    exchange_converted(&mut cluster, &recorder, node, engine, binary).await;
                } else {
                    exchange(&mut cluster, &recorder, node, binary).await;
                }
                all_vote(&cluster, node, &members).await;
            }
        }
        recorder.verify(&cluster, &members).await;
    });
}

/// Runs one of etcd's tools.
fn run(program: &Path, args: &[String]) {
    let output = Command::new(program).env_clear().env("ETCDCTL_API", "3").args(args).output();
    let output = output.expect("it can be run");
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn that_etcdutl_has_restored() {
    needs::require!(Slow);
    for release in ["3.5.18", "3.6.14", "3.7.5"].into_iter().filter_map(release) {
        rig::run(async {
            let mut old = Cluster::start(Program::Quorate, 1, Options::brisk()).await;
            for n in 0..50 {
                let (key, value) = (format!("k{n}"), format!("v{n}"));
                let put = |client: Client| {
                    let (key, value) = (key.clone(), value.clone());
                    async move { client.put(&key, value).await }
                };
                old.by_any("a put", put).await;
            }
            let backup = old.path().join("backup.db").display().to_string();
            let endpoint = format!("--endpoints=127.0.0.1:{}", old.members[0].client_port);
            let save = ["snapshot", "save", &backup, &endpoint].map(ToOwned::to_owned);
            run(&release.join("etcdctl"), &save);
            old.terminate(0).await;

            let mut cluster = Cluster::prepare(Program::Quorate, 3, Options::brisk());
            let initial = cluster.initial_cluster(&[0, 1, 2]);
            for member in &cluster.members {
                let restore = [
                    "snapshot".to_owned(),
                    "restore".to_owned(),
                    backup.clone(),
                    format!("--data-dir={}", member.data.display()),
                    format!("--name={}", member.name),
                    format!("--initial-cluster={initial}"),
                    format!("--initial-cluster-token={}", member.token),
                    format!("--initial-advertise-peer-urls={}", member.peer_url),
                ];
                run(&release.join("etcdutl"), &restore);
            }
            (0..3).for_each(|node| cluster.run(node));
            cluster.wait_ready().await;
            for node in 0..3 {
                let client = cluster.client(node);
                let read = || async { client.get("k49").await.map_err(|error| error.to_string()) };
                let found = wait_for("a read", read).await.expect("it was put");
                assert_eq!(&found.value[..], b"v49");
                all_vote(&cluster, node, &[0, 1, 2]).await;
            }
            let put = |client: Client| async move { client.put("after", "").await };
            let last = cluster.by_any("a put", put).await;
            cluster.equal_hashes(&[0, 1, 2], last).await;
        });
    }
}
