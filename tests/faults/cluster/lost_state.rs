//! Tests members that have lost acknowledged state while automatic repair is off. They must stay
//! out of the cluster and log what to do, and the cluster must keep every write.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use quorate_storage::disk::OsDisk;
use quorate_storage::initial_log::FOUNDING_TERM;
use quorate_storage::wal::verify_tail;

use crate::kit::deadlines::TIMEOUT;
use crate::kit::process::files;
use crate::kit::rig::cluster::{Cluster, Options};
use crate::kit::rig::net::Node;
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};

const A: Node = 0;
const B: Node = 1;
const C: Node = 2;
const PUTS: usize = 40;
const WIPED: &str = "has already been bootstrapped";
const RESTORED: &str = "was restored from a backup";

fn without_repair() -> Options {
    Options::default().with(&["--auto-repair=false"])
}

async fn three(options: Options) -> Cluster {
    let cluster = Cluster::start(Program::Quorate, 3, options).await;
    // C has applied that B has run.
    wait_for("a put", || async {
        cluster.client(C).put("first", "1").await.map_err(|e| e.to_string())
    })
    .await;
    cluster
}

async fn put_all(cluster: &Cluster) {
    for n in 0..PUTS {
        let key = &format!("key-{n}");
        cluster.by_any("a put", |client| async move { client.put(key, [b'v'; 400]).await }).await;
    }
}

/// A cluster that is down. Only A and B have the puts, and both were killed.
async fn only_two_have_the_puts() -> Cluster {
    let mut cluster = three(without_repair()).await;
    cluster.terminate(C).await;
    put_all(&cluster).await;
    cluster.kill(A);
    cluster.kill(B);
    cluster
}

async fn has_all_puts(cluster: &mut Cluster, node: Node) {
    cluster.wait_serving(node).await;
    for n in 0..PUTS {
        let (client, key) = (cluster.client(node), format!("key-{n}"));
        let found =
            wait_for("a read", || async { client.get(&key).await.map_err(|e| e.to_string()) });
        assert!(found.await.is_some(), "{key} is lost");
    }
}

/// Checks that B does not start, and names `why` and the way out. Returns whether all its files but
/// its lock are unchanged.
async fn b_is_refused(cluster: &mut Cluster, why: &str) -> bool {
    let data = cluster.members[B].data.clone();
    let kept = || files(&data).into_iter().filter(|(name, _)| name != Path::new("member/lock"));
    let before = kept();
    let (status, log) = cluster.refused(B).await;
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(log.contains(why) && log.contains("etcdctl member remove"), "{log}");
    kept().eq(before)
}

/// B is refused as wiped before it changes a file. It waits only a second for its peers before it
/// goes on, and is then refused later. So it starts on the same files until a peer is in time.
async fn b_is_refused_at_once(cluster: &mut Cluster) {
    let (data, saved) = (cluster.members[B].data.clone(), cluster.path().join("saved"));
    let copy = |from: &Path, to: &Path| tool(&["cp", "-a"], &[from.to_str().unwrap()], to);
    copy(&data, &saved);
    let began = Instant::now();
    while !b_is_refused(cluster, WIPED).await {
        assert!(began.elapsed() < TIMEOUT, "each start changes a file");
        fs::remove_dir_all(&data).unwrap();
        copy(&saved, &data);
    }
    fs::remove_dir_all(saved).unwrap();
}

/// B starts while no peer answers, twice, and ends when C comes.
async fn b_ends_at_its_first_contact(cluster: &mut Cluster, why: &str) {
    cluster.run_until(B, "waiting for a quorum").await;
    cluster.kill(B);
    cluster.run_until(B, "waiting for a quorum").await;
    let from = cluster.members[B].log_text().len();
    cluster.run(C);
    assert_eq!(cluster.wait_end(B).await.code(), Some(1));
    cluster.wait_logged(B, from, why).await;
}

fn wipe(cluster: &Cluster, node: Node) {
    fs::remove_dir_all(cluster.members[node].data.join("member")).unwrap();
}

fn tool(program: &[&str], args: &[&str], file: &Path) {
    let output =
        Command::new(program[0]).args(&program[1..]).args(args).arg(file).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

fn save(cluster: &Cluster) -> PathBuf {
    let backup = cluster.path().join("backup.db");
    let endpoint = format!("--endpoints=127.0.0.1:{}", cluster.members[A].client_port);
    tool(&[Program::Quorate.path(), "ctl"], &[&endpoint, "snapshot", "save"], &backup);
    backup
}

/// Restores a member with the names and the token of before, so it gets its old IDs.
fn restore(cluster: &Cluster, node: Node, backup: &Path) {
    restore_by(&[Program::Quorate.path(), "utl"], cluster, node, backup);
}

fn restore_by(program: &[&str], cluster: &Cluster, node: Node, backup: &Path) {
    let member = &cluster.members[node];
    fs::remove_dir_all(&member.data).unwrap();
    let args = [
        "snapshot",
        "restore",
        &format!("--name={}", member.name),
        &format!("--data-dir={}", member.data.display()),
        &format!("--initial-cluster={}", cluster.initial_cluster(&[A, B, C])),
        &format!("--initial-cluster-token={}", member.token),
        &format!("--initial-advertise-peer-urls={}", member.peer_url),
    ];
    tool(program, &args, backup);
}

#[test]
fn a_hole_in_the_wal_loses_no_write() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = only_two_have_the_puts().await;
        let path = cluster.members[B].data.join("member/wal/0000000000000000-0000000000000000.wal");
        let mut bytes = fs::read(&path).unwrap();
        let block = bytes.windows(6).position(|key| key == b"key-10").unwrap() / 4096 * 4096;
        bytes[block..block + 4096].fill(0);
        fs::write(&path, bytes).unwrap();
        cluster.run(C);
        assert!(b_is_refused(&mut cluster, "member is damaged").await, "a file has changed");
        cluster.run(A);
        has_all_puts(&mut cluster, C).await;
    });
}

#[test]
fn a_wiped_member_does_not_vote_under_its_old_id() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = only_two_have_the_puts().await;
        wipe(&cluster, B);
        // Without pre-vote, a campaign would raise the term in B's log, and the next start would
        // trust this log.
        cluster.members[B].args.push("--pre-vote=false".to_owned());
        b_ends_at_its_first_contact(&mut cluster, WIPED).await;
        b_is_refused_at_once(&mut cluster).await;
        wipe(&cluster, B);
        b_is_refused_at_once(&mut cluster).await;
        cluster.members[B].args.push("--initial-cluster-state=existing".to_owned());
        b_is_refused_at_once(&mut cluster).await;
        cluster.run(A);
        has_all_puts(&mut cluster, C).await;
    });
}

#[test]
fn a_member_is_restored_only_together_with_the_others() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = three(Options::default()).await;
        put_all(&cluster).await;
        has_all_puts(&mut cluster, A).await;
        let backup = save(&cluster);
        cluster.kill(B);
        restore(&cluster, B, &backup);
        // Former members cannot stop it. It stays out, and waits for their restore.
        cluster.run_until(B, RESTORED).await;
        put_all(&cluster).await;
        let wal = cluster.members[B].data.join("member/wal");
        assert_eq!(verify_tail(&OsDisk, &wal).unwrap().term, FOUNDING_TERM, "B has taken part");

        for node in [A, C] {
            cluster.kill(node);
            restore(&cluster, node, &backup);
            cluster.run(node);
        }
        has_all_puts(&mut cluster, B).await;
        has_all_puts(&mut cluster, C).await;

        // Its second restore would lose what it has acknowledged since.
        cluster.kill(B);
        restore(&cluster, B, &backup);
        cluster.kill(A);
        cluster.terminate(C).await;
        b_ends_at_its_first_contact(&mut cluster, RESTORED).await;
    });
}

#[test]
fn an_empty_member_does_not_found_a_cluster_with_a_restored_one() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = three(Options::default()).await;
        put_all(&cluster).await;
        has_all_puts(&mut cluster, A).await;
        let backup = save(&cluster);
        [A, B, C].into_iter().for_each(|node| cluster.kill(node));
        restore(&cluster, A, &backup);
        cluster.run_until(A, "waiting for a quorum").await;
        wipe(&cluster, B);
        let (_, log) = cluster.refused(B).await;
        assert!(log.contains("this member begins at revision 1, but"), "{log}");

        restore(&cluster, C, &backup);
        cluster.run(C);
        has_all_puts(&mut cluster, C).await;
        wipe(&cluster, B);
        cluster.members[B].args.push("--initial-cluster-state=existing".to_owned());
        cluster.run(B);
        has_all_puts(&mut cluster, B).await;
    });
}

/// This release leaves the old client URLs in the database.
#[test]
fn a_cluster_that_etcdctl_3_4_has_restored_with_its_old_ids_starts() {
    needs::require!(Slow, Etcd34);
    rig::run(async {
        let mut cluster = three(Options::default()).await;
        put_all(&cluster).await;
        has_all_puts(&mut cluster, A).await;
        let backup = save(&cluster);
        for node in [A, B, C] {
            cluster.kill(node);
            restore_by(&["etcdctl"], &cluster, node, &backup);
        }
        cluster.heal();
        for node in [A, B, C] {
            has_all_puts(&mut cluster, node).await;
        }
    });
}

#[test]
fn the_wiped_first_member_of_a_grown_cluster_does_not_found_it_again() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = Cluster::start(Program::Quorate, 1, without_repair()).await;
        let second = cluster.place_joining(&[A]);
        cluster.client(A).member_add(&cluster.members[second].peer_url, false).await.unwrap();
        cluster.run(second);
        cluster.wait_serving(second).await;
        cluster.kill(A);
        wipe(&cluster, A);
        // So the other member dials in time on a busy machine too.
        let slow = ["--heartbeat-interval=1500", "--election-timeout=15000"];
        cluster.members[A].args.extend(slow.map(str::to_owned));
        for _ in 0..2 {
            let (status, log) = cluster.refused(A).await;
            assert!(status.code() == Some(1) && log.contains(WIPED), "{log}");
        }
    });
}
