//! Tests defragmentation on a volume that has no room for a copy.
//!
//! With `STORE_MIB=600`, the store takes 90 % of its volume. The test prints the time of each
//! defragmentation, and the latency of the writes meanwhile. `QUORATE_TEST_BINARY` names a release
//! build for that, and `SHRINK_RELEASE` an older release that has to open the shrunk files.

use std::env;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use quorate_proto::etcdserverpb as pb;
use seeded::{Random, env_number};

use super::{available, take_space};
use crate::features::migration::must;
use crate::kit::process::binary;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};
use crate::kit::scenario::metric;
use crate::kit::server::op;
use crate::kit::tmpfs::Tmpfs;
use crate::kit::{peers, raw};

const MIB: u64 = 1 << 20;

/// The start of each value that gets deleted.
const SECRET: &[u8] = b"a deleted secret";
const ONLY_SHRUNK: &str = "the files were shrunk in place, but deleted values may remain";

/// Asserts that a defragmentation has finished on each member, or has at least shrunk its files.
pub(super) fn assert_has_returned_space(output: &Output) {
    let errors = String::from_utf8_lossy(&output.stderr);
    let failures = Vec::from_iter(errors.lines().filter(|it| it.contains("Failed to defragment")));
    assert!(failures.iter().all(|line| line.contains(ONLY_SHRUNK)), "{output:?}");
    assert_eq!(output.status.success(), failures.is_empty(), "{output:?}");
}

/// Whether the engine's files have a deleted value.
fn has_secret(cluster: &Cluster) -> bool {
    let member = cluster.members[0].data.join("member");
    let redb = std::fs::read_dir(member.join("engine-redb")).into_iter().flatten();
    let files = redb.map(|file| file.unwrap().path()).chain([member.join("snap/db")]);
    let mut contents = files.filter_map(|file| std::fs::read(file).ok());
    contents.any(|bytes| memchr::memmem::find(&bytes, SECRET).is_some())
}

/// Runs `utl defrag` on a member, which is stopped for that. Returns what it has printed.
pub(super) async fn defragment_offline(cluster: &mut Cluster, node: usize) -> String {
    cluster.terminate(node).await;
    defragment_and_start(cluster, node).await
}

async fn defragment_and_start(cluster: &mut Cluster, node: usize) -> String {
    let mut command = Command::new(binary());
    command.args(["utl", "defrag", "--data-dir"]).arg(&cluster.members[node].data);
    let output = launcher::run(command, "");
    assert_has_returned_space(&output);
    cluster.run(node);
    cluster.wait_serving(node).await;
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

async fn size(cluster: &Cluster) -> u64 {
    cluster.client(0).status().await.unwrap().db_size as u64
}

/// Fills the store to `bytes`, deletes half of its keys at random, and compacts.
async fn fill_and_halve(cluster: &Cluster, bytes: u64, value_bytes: usize) {
    let (client, mut random, mut keys) = (cluster.client(0), Random::new(1), 0);
    let txn = async |success| client.txn(pb::TxnRequest { success, ..Default::default() }).await;
    let mut doomed = Vec::new();
    while size(cluster).await < bytes {
        let put = |n| {
            let mut value = random.bytes(value_bytes);
            doomed.push(random.one_in(2));
            if doomed[n] {
                value[..SECRET.len()].copy_from_slice(SECRET);
            }
            let put = raw::put(format!("/{n:08}").as_bytes(), value);
            op::any(pb::request_op::Request::RequestPut(put))
        };
        txn((keys..keys + 128).map(put).collect()).await.unwrap();
        keys += 128;
    }
    for first in (0..keys).step_by(128) {
        let gone = (first..first + 128).filter(|n| doomed[*n]);
        txn(gone.map(|n| op::delete(&format!("/{n:08}"), "", false)).collect()).await.unwrap();
    }
    let revision = client.revision().await.unwrap();
    must(&cluster.client_ports(), &format!("compaction --physical {revision}"));
}

/// Defragments while a client writes. Returns whether that has succeeded, the time that it took,
/// and the p99 of the writes.
async fn defragment_under_writes(cluster: &Cluster) -> (bool, Duration, Duration) {
    let (mut client, began, mut times) = (cluster.client(0), Instant::now(), Vec::new());
    let write = async {
        loop {
            let sent = Instant::now();
            cluster.client(0).put("/busy", vec![7; 500]).await.unwrap();
            times.push(sent.elapsed());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let failure = tokio::select! {
        done = client.maintenance.defragment(pb::DefragmentRequest {}) => done.err(),
        () = write => None,
    };
    assert!(failure.as_ref().is_none_or(|it| it.message().contains(ONLY_SHRUNK)), "{failure:?}");
    times.sort();
    (
        failure.is_none(),
        began.elapsed(),
        times.get(times.len() * 99 / 100).copied().unwrap_or_default(),
    )
}

/// Restarts the member with `binary`, which has to find this `hash` at `revision`.
async fn restart_as(cluster: &mut Cluster, binary: Option<PathBuf>, revision: i64, hash: u32) {
    cluster.terminate(0).await;
    cluster.members[0].binary = binary;
    cluster.run(0);
    cluster.wait_serving(0).await;
    assert_eq!(cluster.client(0).hash_kv(revision).await.unwrap().hash, hash);
}

async fn shrinks(engine: &str, value_bytes: usize) {
    let store = env_number("STORE_MIB", 60) * MIB;
    let (left, reserve) = ((store / 9).max(30 * MIB), (store / 16).min(64 * MIB));
    let flags = [&format!("--engine={engine}"), &format!("--disk-reserve-bytes={reserve}")];
    let options = Options::default().with(&flags.map(String::as_str));
    let mut cluster = Cluster::prepare(Program::Quorate, 1, options.with(&["--auto-defrag=false"]));
    let data = cluster.members[0].data.clone();
    let Some(_disk) = Tmpfs::mount_ext(&data, 2 * store / MIB + 300, "ext4", &["-m0"]) else {
        return;
    };
    cluster.heal();
    cluster.wait_ready().await;
    fill_and_halve(&cluster, store, value_bytes).await;
    // The WAL shrinks once the disk is low, and the other program takes that space too.
    for _ in 0..3 {
        take_space(&data.join("other"), left);
        cluster.client(0).put("/busy", "").await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    take_space(&data.join("other"), left);
    let (full, free) = (size(&cluster).await, available(&data));
    wait_for("a measurement", async || {
        let room = metric(&cluster, 0, "quorate_disk_snapshot_room_bytes").await;
        if room < (left + reserve) as f64 { Ok(()) } else { Err(format!("{room} bytes")) }
    })
    .await;

    let promised = metric(&cluster, 0, "quorate_disk_returnable_bytes").await;
    assert!(has_secret(&cluster));
    let (has_finished, took, p99) = defragment_under_writes(&cluster).await;
    assert!(if has_finished { !has_secret(&cluster) } else { engine == "redb" });
    let returned = full.saturating_sub(size(&cluster).await) + MIB;
    assert!((0.0..1.1 * returned as f64).contains(&promised), "{promised} for {returned} bytes");
    let log = cluster.members[0].log_text();
    assert!(log.contains("shrinking the files in place"), "{log}");
    assert_eq!(log.contains(ONLY_SHRUNK), !has_finished);
    let began = Instant::now();
    if engine == "redb" && value_bytes < 2000 {
        // A member that stops removes its spare WAL segment.
        cluster.terminate(0).await;
        take_space(&data.join("other"), left / 2);
        let printed = defragment_and_start(&mut cluster, 0).await;
        assert!(printed.contains(ONLY_SHRUNK) || !has_secret(&cluster), "{printed}");
    }
    let (shrunk, offline) = (size(&cluster).await, began.elapsed());
    assert!(available(&data) > free / 2 + (full - shrunk) / 2, "the disk has not got it back");

    std::fs::remove_file(data.join("other")).unwrap();
    let revision = cluster.client(0).revision().await.unwrap();
    let hash = cluster.client(0).hash_kv(revision).await.unwrap().hash;
    if let Some(peers) = peers::followed().filter(|_| engine == "bbolt") {
        let own = std::mem::take(&mut cluster.options.args);
        restart_as(&mut cluster, Some(peers.join("etcd")), revision, hash).await;
        cluster.options.args = own;
    }
    if let Some(release) = env::var_os("SHRINK_RELEASE") {
        restart_as(&mut cluster, Some(release.into()), revision, hash).await;
    }
    restart_as(&mut cluster, None, revision, hash).await;
    assert!(!defragment_offline(&mut cluster, 0).await.contains("in place"));
    assert!(!has_secret(&cluster));
    let copied = size(&cluster).await;
    let [full, shrunk, copied] = [full, shrunk, copied].map(|bytes| bytes as f64 / MIB as f64);
    println!(
        "{engine}, values of {value_bytes} bytes: {full:.0} to {shrunk:.0} MiB, a copy has \
         {copied:.0}; {took:.1?} with a write p99 of {p99:.1?}, and {offline:.1?} offline"
    );
    assert!(shrunk <= 1.3 * copied);
    drop(cluster);
}

#[test]
fn bbolt_shrinks_close_to_a_copy() {
    needs::require!(Slow);
    [600, 5000].into_iter().for_each(|bytes| rig::run(shrinks("bbolt", bytes)));
}

#[test]
fn redb_shrinks_close_to_a_copy() {
    needs::require!(Slow);
    [600, 5000].into_iter().for_each(|bytes| rig::run(shrinks("redb", bytes)));
}
