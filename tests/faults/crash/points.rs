//! Kills a member at each failpoint (a panic ends the process at once). No acknowledged write is
//! lost, no entry is applied twice, revisions do not go back, and at the end all members have the
//! same hash.

use std::time::{Duration, Instant};

use quorate_proto::etcdserverpb::DefragmentRequest;
use seeded::{Random, env_number};

use super::v2::Queue;
use crate::kit::deadlines::ATTEMPT;
use crate::kit::process::use_debug_build;
use crate::kit::record::{Load, Recorder};
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::Node;
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, TIMEOUT, wait_for};
use crate::kit::scenario::{fill, others, under_load};

/// The action that brings a member to a point.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum By {
    Writes,
    /// Writes, while another member leads.
    Following,
    Starting,
    Compaction,
    Defragmentation,
    /// A snapshot that it is sent.
    Snapshot,
    /// Not tested here: the point lies on no path of stored data.
    Nothing,
}

const POINTS: [(&str, By); 49] = [
    ("afterCommit", By::Writes),
    ("afterStartDBTxn", By::Writes),
    ("afterWritebackBuf", By::Writes),
    ("applyAfterOpenSnapshot", By::Snapshot),
    ("applyBeforeOpenSnapshot", By::Snapshot),
    ("beforeApplyOneConfChange", By::Nothing),
    ("beforeApplyOneEntryNormal", By::Writes),
    ("beforeCheckpointInLeaseRenew", By::Nothing),
    ("beforeCommit", By::Writes),
    ("beforeLookupWhenForwardLeaseTimeToLive", By::Nothing),
    ("beforeLookupWhenLeaseTimeToLive", By::Nothing),
    ("beforePublishing", By::Starting),
    ("beforeSendWatchResponse", By::Writes),
    ("beforeServeHTTPLeaseRenew", By::Nothing),
    ("beforeStartDBTxn", By::Writes),
    ("beforeSyncWatchers", By::Nothing),
    ("beforeWritebackBuf", By::Writes),
    ("commitAfterPreCommitHook", By::Writes),
    ("commitBeforePreCommitHook", By::Writes),
    ("compactAfterAcquiredBatchTxLock", By::Compaction),
    ("compactAfterCommitBatch", By::Compaction),
    ("compactAfterCommitScheduledCompact", By::Compaction),
    ("compactAfterSetFinishedCompact", By::Compaction),
    ("compactBeforeCommitBatch", By::Compaction),
    ("compactBeforeCommitScheduledCompact", By::Compaction),
    ("compactBeforeSetFinishedCompact", By::Compaction),
    ("defragBeforeCopy", By::Defragmentation),
    ("defragBeforeRename", By::Defragmentation),
    ("defragOpenFileError", By::Nothing),
    ("defragdbFail", By::Nothing),
    ("raftAfterApplySnap", By::Snapshot),
    ("raftAfterSave", By::Writes),
    ("raftAfterSaveSnap", By::Snapshot),
    ("raftAfterWALRelease", By::Snapshot),
    ("raftBeforeAdvance", By::Writes),
    ("raftBeforeApplySnap", By::Snapshot),
    ("raftBeforeFollowerSend", By::Following),
    ("raftBeforeLeaderSend", By::Writes),
    ("raftBeforeSave", By::Writes),
    ("raftBeforeSaveSnap", By::Snapshot),
    ("raftBeforeWALSaveSnaphot", By::Writes),
    ("raftDropHeartbeat", By::Nothing),
    ("snapshotAfterWrite", By::Snapshot),
    ("snapshotBeforePublish", By::Snapshot),
    ("snapshotBeforeSend", By::Nothing),
    ("snapshotBeforeStep", By::Snapshot),
    ("snapshotBetweenRenames", By::Snapshot),
    ("walAfterSync", By::Writes),
    ("walBeforeSync", By::Writes),
];

/// Snapshots and batches of few writes, so that members come past every point often.
fn options() -> Options {
    Options { is_on_disk: true, ..Options::brisk() }.with(&[
        "--snapshot-count=100",
        "--snapshot-catchup-entries=20",
        "--backend-batch-limit=20",
        "--compaction-batch-limit=5",
        "--compaction-sleep-interval=1ms",
        "--enable-v2",
    ])
}

/// Puts more than the raft log of the leader keeps, while member `away` does not run.
async fn outgrow_the_log(cluster: &Cluster, away: Node) {
    let rest = others(away);
    let last = cluster.leader_among(&rest).await;
    // A member that has sent a snapshot lately keeps its raft log, in case it must send another. A
    // new leader does not.
    let leader = rest[usize::from(rest[0] == last)];
    let id = cluster.id(leader).await;
    let client = cluster.client_within(last, ATTEMPT);
    wait_for("another leader", || async {
        // Raft gives the transfer up after an election timeout, and then the call waits without
        // effect.
        drop(client.move_leader(id).await);
        let status = client.status().await.map_err(|error| error.to_string())?;
        if status.leader == id { Ok(()) } else { Err("it still leads".to_string()) }
    })
    .await;
    fill(&cluster.client(leader), 100, 10).await;
}

/// Kills member `node` at a point, and starts it again.
async fn die(cluster: &mut Cluster, recorder: &Recorder, node: Node, (point, by): (&str, By)) {
    println!("member {node} dies at {point}");
    let client = cluster.client(node);
    let panics = format!("{point}=panic");
    match by {
        By::Starting => {
            cluster.kill(node);
            cluster.members[node].failpoints = panics;
            cluster.run(node);
        }
        By::Snapshot => {
            cluster.kill(node);
            outgrow_the_log(cluster, node).await;
            cluster.members[node].failpoints = panics;
            cluster.run(node);
        }
        _ => cluster.fail(node, point, "panic").await,
    }
    let deadline = Instant::now() + TIMEOUT;
    while !cluster.has_ended(node) {
        assert!(Instant::now() < deadline, "member {node} does not come to {point}");
        match by {
            By::Compaction => {
                // Enough revisions are superseded meanwhile to need several batches. The revisions
                // that watchers have not seen yet must stay.
                tokio::time::sleep(Duration::from_millis(300)).await;
                drop(client.compact(recorder.watched() - 1).await);
            }
            By::Defragmentation => {
                let asked = client.maintenance.clone();
                drop(asked.clone().defragment(DefragmentRequest {}).await);
            }
            By::Snapshot => {
                // If the leadership has moved back meanwhile, the member has got entries, and
                // serves.
                let client = cluster.client_within(node, ATTEMPT);
                if client.revision().await.is_ok() {
                    cluster.kill(node);
                    outgrow_the_log(cluster, node).await;
                    cluster.run(node);
                }
            }
            _ => {}
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let said = format!("failpoint panic: {point}");
    assert!(cluster.members[node].log_text().contains(&said), "it ended of something else");
    cluster.members[node].failpoints.clear();
    cluster.run(node);
    cluster.wait_serving(node).await;
    if point == "applyBeforeOpenSnapshot" {
        // The start finishes the work. etcd's own tests wait for this line.
        let log = cluster.members[node].log_text();
        assert!(log.contains("Recovering from snapshot backend"), "{log}");
    }
    recorder.progress(20).await;
}

#[test]
fn a_member_alone_dies_everywhere() {
    needs::require!(Slow);
    use_debug_build();
    rig::run(async {
        let mut cluster = Cluster::start(Program::Quorate, 1, options()).await;
        assert_eq!(cluster.failpoints(0).await, POINTS.map(|(name, _)| name));
        // The test waits for answers again and again.
        let load = Load { pause_max: Duration::from_millis(10), ..Load::default() };
        let recorder = Recorder::start(&cluster, &[0], load);
        let queue = Queue::start(&cluster.client_ports());
        // Compactions need a past.
        recorder.progress(100).await;
        for point in POINTS {
            if !matches!(point.1, By::Following | By::Snapshot | By::Nothing) {
                die(&mut cluster, &recorder, 0, point).await;
            }
        }
        // No member sends this one a snapshot, and its own snapshots do not pass these points.
        for (point, _) in POINTS.iter().filter(|(_, by)| *by == By::Snapshot) {
            cluster.fail(0, point, "panic").await;
        }
        recorder.progress(500).await;
        recorder.verify(&cluster, &[0]).await;
        queue.verify();
    });
}

#[test]
fn members_of_a_cluster_die_anywhere() {
    needs::require!(Slow);
    use_debug_build();
    let seed = seeded::seed("CRASH_SEED");
    let rounds = env_number("CRASH_ROUNDS", 3);
    println!("CRASH_ROUNDS={rounds}");
    let mut random = Random::new(seed);
    under_load(Options { seed, ..options() }, async |cluster, recorder| {
        let queue = Queue::start(&cluster.client_ports());
        let mut left = Vec::new();
        for _ in 0..rounds {
            if left.is_empty() {
                left = POINTS.to_vec();
                left.retain(|(_, by)| *by != By::Nothing);
            }
            let point = left.swap_remove(random.below(left.len() as u64) as usize);
            let leader = cluster.leader().await;
            let follower = random.pick(&others(leader));
            let follows = matches!(point.1, By::Following | By::Snapshot);
            let leads = point.0 == "raftBeforeLeaderSend";
            let node = if leads || !follows && random.percent(50) { leader } else { follower };
            die(cluster, recorder, node, point).await;
        }
        queue.verify();
    });
}
