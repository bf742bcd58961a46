//! Tests members whose data directory was replaced by an older copy.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use quorate_core::repair::progress::ProgressLedger;
use quorate_core::types::MemberId;
use quorate_storage::disk::OsDisk;
use quorate_storage::ledger_file::LedgerFile;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::kit::rig;

const RECORDED: &str = "has recorded that this member applied";

async fn three(engine: &str) -> Cluster {
    Cluster::start(Program::Quorate, 3, options(engine)).await
}

/// Copies the directory of a member that is stopped or paused.
fn copy(member: &Member) -> PathBuf {
    let copy = member.dir.join("copy");
    let mut cp = Command::new("cp");
    assert!(
        cp.args(["-a", "--sparse=always"]).arg(&member.data).arg(&copy).status().unwrap().success()
    );
    copy
}

async fn copy_stopped(cluster: &mut Cluster, node: Node) -> PathBuf {
    cluster.terminate(node).await;
    let copy = copy(&cluster.members[node]);
    cluster.run(node);
    cluster.wait_serving(node).await;
    copy
}

fn roll_back(member: &Member, copy: &Path) {
    faults::wipe(member);
    fs::rename(copy, &member.data).unwrap();
}

fn ledger(member: &Member) -> ProgressLedger {
    LedgerFile::new(Arc::new(OsDisk), &member.data).read().unwrap_or_default()
}

/// Has `node` apply a put, and waits until the disk of C shows that.
pub async fn c_records_progress(cluster: &Cluster, node: Node) {
    records_progress(cluster, C, node).await;
}

async fn records_progress(cluster: &Cluster, keeper: Node, node: Node) {
    let (client, id) = (cluster.client(node), MemberId(cluster.id(node).await));
    wait_for("a put", || async { client.put("seen", "").await.map_err(|e| e.to_string()) }).await;
    let applied = client.status().await.unwrap().raft_applied_index;
    wait_for("a report", || async {
        let ledger = ledger(&cluster.members[keeper]);
        let known = ledger.reports.get(&id).is_some_and(|it| it.applied.index.0 >= applied);
        known.then_some(()).ok_or(format!("{ledger:?}"))
    })
    .await;
}

/// C is down. Only A and B get the keys, and then B loses them.
async fn b_waits_for_a(cluster: &mut Cluster, copy: &Path) {
    fill(cluster).await;
    cluster.kill(A);
    cluster.kill(B);
    roll_back(&cluster.members[B], copy);
    let from = [B, C].map(|node| cluster.members[node].log_text().len());
    cluster.run(C);
    cluster.run_until(B, WAITING).await;
    cluster.wait_logged(B, from[0], RECORDED).await;
    for (node, from) in [B, C].into_iter().zip(from) {
        assert!(!cluster.members[node].log_text()[from..].contains("elected leader"));
    }
    cluster.run(A);
    is_repaired(cluster, B, 1).await;
}

pub fn none_is_damaged(cluster: &Cluster) {
    for member in &cluster.members {
        assert!(!member.log_text().contains(DAMAGED), "{}", member.log_text());
    }
}

#[test]
fn the_copy_of_a_stopped_member_elects_no_leader() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = three("redb").await;
        let copy = copy_stopped(&mut cluster, B).await;
        // B reports only synced entries, here to the last exchange of C.
        cluster.wait_synced(B).await;
        cluster.terminate(C).await;
        b_waits_for_a(&mut cluster, &copy).await;
    });
}

#[test]
fn the_copy_of_a_running_member_elects_no_leader() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = three("redb").await;
        // A copy with only the founding entries would be that of a member that has never run.
        cluster.wait_synced(B).await;
        cluster.pause(B);
        let copy = copy(&cluster.members[B]);
        cluster.resume(B);
        c_records_progress(&cluster, B).await;
        cluster.kill(C);
        b_waits_for_a(&mut cluster, &copy).await;
    });
}

/// A copy of C's engine would bring B's log as far as C's ledger says.
#[test]
fn the_repair_of_an_engine_does_not_hide_a_rollback() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = three("redb").await;
        let copy = copy_stopped(&mut cluster, B).await;
        faults::zero(&copy.join("member/engine-redb/data.redb"), 0);
        c_records_progress(&cluster, B).await;
        cluster.terminate(C).await;
        b_waits_for_a(&mut cluster, &copy).await;
    });
}

#[test]
fn a_ledger_ahead_of_the_wal_is_a_finding_and_stays() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = filled(3, options("redb")).await;
        let copy = copy_stopped(&mut cluster, C).await;
        // C's ledger names only what its WAL has, and that has to be more than the copy has.
        put(&cluster, C, "later").await;
        cluster.wait_synced(C).await;
        c_records_progress(&cluster, B).await;
        [A, B, C].into_iter().for_each(|node| cluster.kill(node));
        let later = ledger(&cluster.members[C]);
        fs::write(copy.join("member/witnessed"), later.encode()).unwrap();
        roll_back(&cluster.members[C], &copy);
        cluster.run_until(C, "records that this member applied").await;
        assert_eq!(ledger(&cluster.members[C]), later);
        cluster.heal();
        is_repaired(&mut cluster, C, 1).await;
    });
}

#[test]
fn a_new_cluster_can_be_forced_from_an_old_copy_while_peers_with_ledgers_run() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = three("redb").await;
        let copy = copy_stopped(&mut cluster, B).await;
        c_records_progress(&cluster, B).await;
        cluster.kill(A);
        cluster.kill(B);
        roll_back(&cluster.members[B], &copy);
        cluster.members[B].args.push("--force-new-cluster".to_owned());
        cluster.run(B);
        cluster.wait_serving(B).await;
        cluster.client(B).put("alone", "").await.unwrap();
        none_is_damaged(&cluster);
    });
}

#[test]
fn neither_a_crash_nor_a_new_cluster_with_the_same_ids_is_a_rollback() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = filled(3, options("memory")).await;
        for refounded in [false, true] {
            c_records_progress(&cluster, B).await;
            for node in [A, B, C] {
                cluster.kill(node);
                if refounded {
                    fs::remove_dir_all(cluster.members[node].data.join("member/wal")).unwrap();
                }
            }
            cluster.heal();
            cluster.wait_ready().await;
            none_is_damaged(&cluster);
        }
    });
}

#[test]
fn a_member_without_fsync_reports_nothing() {
    needs::require!(Slow);
    rig::run(async {
        let own_args = vec![vec![], vec!["--unsafe-no-fsync".to_owned()], vec![]];
        let options = Options { own_args, ..options("redb") };
        let mut cluster = Cluster::start(Program::Quorate, 3, options).await;
        c_records_progress(&cluster, A).await;
        cluster.terminate(B).await;
        assert_eq!(ledger(&cluster.members[C]).reports.len(), 1);
    });
}

#[test]
fn a_heartbeat_of_etcd_shows_a_rollback_without_a_ledger() {
    needs::require!(Slow, Etcd34);
    rig::run(async {
        let own_programs = vec![Program::Etcd, Program::Quorate, Program::Quorate];
        let no_reports = vec!["--unsafe-no-fsync".to_owned()];
        let own_args = vec![vec![], no_reports, vec![]];
        let options = Options { own_programs, own_args, ..Options::default() };
        let mut cluster = Cluster::start(Program::Quorate, 3, options).await;
        cluster.let_lead(A).await;
        let copy = copy_stopped(&mut cluster, B).await;
        // Without C, each commit needs the acknowledgement of B.
        cluster.kill(C);
        fill(&cluster).await;
        cluster.run(C);
        cluster.wait_serving(C).await;
        cluster.kill(B);
        roll_back(&cluster.members[B], &copy);
        cluster.run_until(B, "is beyond the last entry").await;
        is_repaired(&mut cluster, B, 1).await;
    });
}

/// Without a stream, messages are posted. The test takes such a POST in B's place, and passes its
/// head on.
#[test]
fn a_post_with_a_report_shows_a_rollback_only_to_its_receiver() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = three("redb").await;
        let copy = copy_stopped(&mut cluster, B).await;
        // The POST comes from the leader, which may be either peer.
        for keeper in [A, C] {
            records_progress(&cluster, keeper, B).await;
        }
        let to = format!("x-raft-to: {:x}", cluster.id(B).await);
        cluster.kill(B);
        let address = ("127.0.0.1", cluster.members[B].peer_port);
        let listener = TcpListener::bind(address).await.unwrap();
        let head = wait_for("a POST", || async {
            let head = read_head(listener.accept().await.unwrap().0).await;
            if head.starts_with("POST /raft ") { Ok(head) } else { Err(head) }
        })
        .await;
        drop(listener);
        cluster.kill(A);
        cluster.kill(C);
        roll_back(&cluster.members[B], &copy);
        cluster.run(B);

        let post = async |head: &str| {
            let connect = || async { TcpStream::connect(address).await.map_err(|e| e.to_string()) };
            let mut stream = wait_for("the peer port", connect).await;
            let without_body = head.replace("content-length", "x-length");
            stream.write_all(without_body.as_bytes()).await.unwrap();
            read_head(stream).await
        };
        let answer = post(&head.replace(&to, "x-raft-to: 1")).await;
        assert!(answer.starts_with("HTTP/1.1 412"), "{answer}");
        assert!(!cluster.members[B].log_text().contains(RECORDED));
        post(&head).await;
        cluster.wait_logged(B, 0, RECORDED).await;
    });
}

async fn read_head(stream: TcpStream) -> String {
    let (mut stream, mut head) = (BufReader::new(stream), String::new());
    while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await.is_ok_and(|n| n > 0) {}
    head
}
