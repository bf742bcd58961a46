//! Tests a member whose WAL has two membership changes, but not the hard state that commits them.
//! If it counted the voters from before both, two of five members could elect it.
//!
//! `scripts/schedules` runs these tests, and shows the lines that they print.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::join_all;
use quorate_proto::raftpb::EntryType;
use quorate_storage::disk::OsDisk;
use quorate_storage::wal::{self, InspectedWal, WalOptions};
use tokio::time::{Instant, sleep};

use crate::kit::deadlines::{ATTEMPT, TIMEOUT};
use crate::kit::peers;
use crate::kit::rig::cluster::{Cluster, Initial, Options};
use crate::kit::rig::net::Node;
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};

const B: Node = 0;
const A: Node = 1;
const X: Node = 2;
const D: Node = 3;
const E: Node = 4;
const ALL: [Node; 5] = [B, A, X, D, E];

/// Puts `k`, and returns the revision.
async fn put(cluster: &Cluster, value: &str) -> i64 {
    cluster.by_any("a put", |client| async move { client.put("k", value).await }).await
}

/// Waits until `node`, which may be a learner, has applied `revision`.
async fn wait_applied(cluster: &Cluster, node: Node, revision: i64) {
    let client = cluster.client(node);
    wait_for("a member to catch up", async || match client.local_revision().await {
        Ok(applied) if applied >= revision => Ok(()),
        other => Err(format!("member {node}: {other:?}")),
    })
    .await;
}

/// Adds `node` as a learner, and returns its ID. An attempt that fails may still take effect.
async fn add_learner(cluster: &Cluster, node: Node) -> u64 {
    let (client, url) = (cluster.client_within(B, ATTEMPT), &cluster.members[node].peer_url);
    wait_for("a new learner", async || {
        let members = client.members().await.map_err(|error| error.to_string())?;
        match members.iter().find(|member| member.peer_ur_ls.contains(url)) {
            Some(member) => Ok(member.id),
            None => Err(format!("{:?}", client.member_add(url, true).await)),
        }
    })
    .await
}

async fn promote(cluster: &Cluster, id: u64) {
    let client = cluster.client_within(B, ATTEMPT);
    wait_for("a promotion", async || {
        let members = client.members().await.map_err(|error| error.to_string())?;
        if members.iter().any(|member| member.id == id && !member.is_learner) {
            return Ok(());
        }
        Err(format!("{:?}", client.member_promote(id).await))
    })
    .await;
}

/// Leaves X's WAL as a crash during its catch-up does: with the entries that only A has, and
/// without the hard state that follows them.
fn tear_catch_up(cluster: &Cluster) {
    let [from, to] = [A, X].map(|node| cluster.members[node].data.join("member/wal"));
    let has_mark = to.join(wal::SYNC_MARK).exists();
    let ahead = wal::read(&OsDisk, &from, wal::newest).unwrap().entries;
    let inspected = InspectedWal::read(Arc::new(OsDisk), &to, 0, wal::newest).unwrap();
    let options = WalOptions { prepare_ahead: false, cached: true, ..WalOptions::default() };
    let (mut log, own) = inspected.open(options).unwrap();
    let missing = Vec::from_iter(ahead.into_iter().skip_while(|it| own.entries.contains(it)));
    let changes = missing.iter().filter(|it| it.r#type == EntryType::EntryConfChange as i32);
    assert!(changes.count() >= 2, "the promotions are not among {missing:?}");
    log.append(&missing, None).unwrap();
    log.flush().unwrap();
    // A directory of etcd has no sync mark.
    if !has_mark {
        wal::remove_mark(&OsDisk, &to).unwrap();
    }
}

/// Returns a cluster that is down. B, D and E have acknowledged `k=new`, and X has a torn append.
async fn crashed(binary: Option<PathBuf>) -> Cluster {
    // The strict check would refuse each change until all members have been connected for 5 s.
    let options = Options::default().with(&["--max-learners=2", "--strict-reconfig-check=false"]);
    let options = Options { binary, is_direct: true, ..options };
    let mut cluster = Cluster::start(Program::Quorate, 3, options).await;
    let mut learners = Vec::new();
    for node in [D, E] {
        cluster.place(Initial::Existing);
        learners.push(add_learner(&cluster, node).await);
    }
    let old = put(&cluster, "old").await;
    // A learner gets the membership from any member that runs, so all of those have to know it.
    for node in ALL {
        if !cluster.members[node].runs() {
            cluster.members[node].initial_cluster = cluster.initial_cluster(&ALL);
            cluster.run(node);
        }
        wait_applied(&cluster, node, old).await;
    }
    cluster.terminate(X).await;

    for id in learners {
        promote(&cluster, id).await;
    }
    let promoted = put(&cluster, "old").await;
    for node in [A, D, E] {
        wait_applied(&cluster, node, promoted).await;
    }
    cluster.terminate(A).await;
    tear_catch_up(&cluster);

    put(&cluster, "new").await;
    for node in [B, D, E] {
        cluster.kill(node);
    }
    cluster
}

/// The value of `k` by a linearizable read, or else the last error.
async fn answer(cluster: &Cluster, node: Node) -> String {
    let (client, deadline) = (cluster.client_within(node, ATTEMPT), Instant::now() + TIMEOUT);
    loop {
        match client.get("k").await {
            Ok(Some(pair)) => return String::from_utf8_lossy(&pair.value).into_owned(),
            Ok(None) => return "no key".to_owned(),
            Err(status) if Instant::now() > deadline => return status.message().to_owned(),
            Err(_) => sleep(cluster.options.election() / 30).await,
        }
    }
}

/// Runs the schedule with one program until the crash, and with another after it. `None` is
/// Quorate. Returns what each member answers for `k` at the end.
fn run(title: &str, before: Option<&Path>, after: Option<&Path>) -> Vec<String> {
    let answers = rig::run(async {
        let mut cluster = crashed(before.map(|release| release.join("etcd"))).await;
        for member in &mut cluster.members {
            member.binary = after.map(|release| release.join("etcd"));
        }
        for node in [X, A] {
            cluster.run_until(node, "serving peer traffic").await;
        }
        // These two must not win an election, which takes two timeouts at most. A stall hides one.
        sleep(4 * cluster.options.election()).await;
        cluster.heal();
        join_all(ALL.map(|node| answer(&cluster, node))).await
    });
    let list = answers.join(", ");
    println!("outcome: {title}: after an acknowledged put of `new`, the members answer {list}");
    answers
}

#[test]
fn an_acknowledged_write_is_kept() {
    needs::require!(Slow);
    assert_eq!(run("Quorate", None, None), ["new"; 5]);
}

#[test]
fn an_acknowledged_write_is_kept_on_directories_of_etcd() {
    needs::require!(Slow);
    let Some(etcd) = peers::followed() else { return };
    let title = format!("Quorate on the directories of etcd {}", peers::FOLLOWED);
    assert_eq!(run(&title, Some(etcd), None), ["new"; 5]);
}

#[test]
#[ignore = "a control for scripts/schedules, which a busy machine can fail"]
fn on_etcd_an_acknowledged_write_is_lost() {
    let Some(etcd) = peers::followed() else { return };
    let answers = run(&format!("etcd {}", peers::FOLLOWED), Some(etcd), Some(etcd));
    assert!(answers.iter().any(|answer| answer == "old"));
}
