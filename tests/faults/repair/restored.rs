//! Tests members of the old cluster running alongside a restored cluster that has the same IDs.

use std::path::Path;
use std::sync::Arc;

use quorate_core::repair::lineage::RestoreId;
use quorate_storage::disk::OsDisk;
use quorate_storage::lineage_file::LineageFile;

use super::wiped::{changeable, grow};
use super::*;
use crate::kit::rig;

const REFUSED: &str = "refused raft messages of a peer";

/// Saves the keys, puts `later`, and kills all members.
async fn disaster(cluster: &mut Cluster) -> PathBuf {
    let backup = cluster.path().join("backup.db");
    ctl(&cluster.members[A], &["snapshot", "save", backup.to_str().unwrap()]).unwrap();
    put(cluster, A, "later").await;
    all_agree(cluster).await;
    cluster.running().into_iter().for_each(|node| cluster.kill(node));
    backup
}

fn restore_by(
    mut tool: Command,
    cluster: &Cluster,
    node: Node,
    founders: &[Node],
    backup: &Path,
    more: &[&str],
) {
    let member = &cluster.members[node];
    faults::wipe(member);
    tool.args(["snapshot", "restore", "--name", &member.name, "--data-dir"])
        .args([&member.data, backup]);
    tool.args([
        "--initial-cluster",
        &cluster.initial_cluster(founders),
        "--initial-cluster-token",
        &member.token,
    ]);
    let output =
        tool.args(["--initial-advertise-peer-urls", &member.peer_url]).args(more).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

fn restore(cluster: &Cluster, node: Node, founders: &[Node], backup: &Path) {
    let mut tool = Command::new(binary());
    tool.arg("utl");
    restore_by(tool, cluster, node, founders, backup, &["--engine=redb"]);
}

fn identity(member: &Member) -> RestoreId {
    let saved = LineageFile::new(Arc::new(OsDisk), &member.data).read().unwrap();
    saved.lineage.restore.expect("the member has an identity")
}

async fn serves_the_backup(cluster: &Cluster, node: Node) {
    put(cluster, node, "probe").await;
    assert!(has(cluster, node, &key(0)).await && !has(cluster, node, "later").await);
    assert!(!cluster.members[node].log_text().contains(DAMAGED));
}

#[test]
fn a_member_that_is_restored_alone_outlasts_its_former_cluster() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = changeable(1).await;
        grow(&mut cluster, false).await;
        grow(&mut cluster, false).await;
        let backup = disaster(&mut cluster).await;
        restore(&cluster, A, &[A], &backup);
        [B, C].into_iter().for_each(|node| cluster.run(node));
        cluster.wait_serving(B).await;
        cluster.run_until(A, REFUSED).await;
        serves_the_backup(&cluster, A).await;

        // It takes no copy from them, whatever is damaged.
        cluster.terminate(A).await;
        for fault in [faults::flip_value, |member: &Member| {
            faults::at_each(&faults::wal_files(member), b"probe", faults::flip)
        }] {
            faults::keep_copy(&cluster.members[A]);
            fault(&cluster.members[A]);
            cluster.run(A);
            gives_up(&mut cluster, A, "it knows no other member").await;
            faults::roll_back(&cluster.members[A]);
        }

        cluster.run(A);
        let new = cluster.place_joining(&[A]);
        super::wiped::add(&mut cluster, new, false).await;
        serves_the_backup(&cluster, new).await;
        assert_eq!(identity(&cluster.members[new]), identity(&cluster.members[A]));
    });
}

#[test]
fn a_restored_majority_serves_beside_a_former_member_and_beside_another_restore() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = filled(3, direct("redb")).await;
        let backup = disaster(&mut cluster).await;
        cluster.run(C);
        for node in [A, B] {
            restore(&cluster, node, &[A, B, C], &backup);
            cluster.run_until(node, REFUSED).await;
        }
        serves_the_backup(&cluster, B).await;

        cluster.kill(C);
        let mut tool = Command::new(binary());
        tool.arg("utl");
        let bumped = ["--engine=redb", "--bump-revision=1000", "--mark-compacted"];
        restore_by(tool, &cluster, C, &[A, B, C], &backup, &bumped);
        cluster.run_until(C, "restored from different backups").await;
        serves_the_backup(&cluster, A).await;

        cluster.kill(C);
        restore(&cluster, C, &[A, B, C], &backup);
        cluster.run(C);
        all_agree(&cluster).await;
        restart_with(&mut cluster, B, faults::wipe).await;
        is_repaired(&mut cluster, B, 1).await;
        assert_eq!(identity(&cluster.members[B]), identity(&cluster.members[C]));
    });
}

#[test]
fn a_restored_member_is_refused_on_its_old_directory() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = filled(3, direct("redb")).await;
        let backup = disaster(&mut cluster).await;
        // As in a directory of etcd.
        std::fs::remove_file(cluster.members[C].data.join("member/witnessed")).ok();
        faults::keep_copy(&cluster.members[C]);
        [A, B, C].into_iter().for_each(|node| restore(&cluster, node, &[A, B, C], &backup));
        cluster.heal();
        all_agree(&cluster).await;
        for node in [C, B, A] {
            cluster.terminate(node).await;
        }
        faults::roll_back(&cluster.members[C]);
        cluster.run(C);
        for node in [A, B] {
            cluster.run_until(node, "has lost the identity of its restore").await;
        }
        serves_the_backup(&cluster, A).await;

        // A copy for its engine alone would leave it the old WAL.
        cluster.kill(C);
        std::fs::write(cluster.members[C].data.join("member/damaged.engine"), "").unwrap();
        cluster.run(C);
        is_repaired(&mut cluster, C, 1).await;
        assert_eq!(identity(&cluster.members[C]), identity(&cluster.members[A]));
    });
}

/// etcd names no identity, whether it is a former member or a restored one.
#[test]
fn etcd_is_refused_as_a_former_member_and_admitted_as_a_restored_one() {
    needs::require!(Slow);
    let Some(etcd) = crate::kit::peers::followed() else { return };
    rig::run(async {
        let mut cluster =
            Cluster::prepare(Program::Quorate, 3, Options { is_direct: true, ..Options::stock() });
        cluster.members[C].binary = Some(etcd.join("etcd"));
        cluster.heal();
        fill(&cluster).await;
        let backup = disaster(&mut cluster).await;
        let by_etcdutl = |cluster: &Cluster, node| {
            let same = ["--bump-revision=1000000000", "--mark-compacted"];
            restore_by(
                Command::new(etcd.join("etcdutl")),
                cluster,
                node,
                &[A, B, C],
                &backup,
                &same,
            );
        };
        restore(&cluster, A, &[A, B, C], &backup);
        by_etcdutl(&cluster, B);
        cluster.heal();
        for node in [A, B] {
            cluster.wait_logged(node, 0, REFUSED).await;
            serves_the_backup(&cluster, node).await;
        }
        assert_eq!(identity(&cluster.members[A]), identity(&cluster.members[B]));

        [B, C].into_iter().for_each(|node| cluster.kill(node));
        by_etcdutl(&cluster, C);
        cluster.run(C);
        serves_the_backup(&cluster, C).await;
    });
}
