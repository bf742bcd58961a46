//! Tests the cases that automatic repair cannot handle. A member that gives up keeps its files and
//! prints recovery commands, which these tests run.

use std::fs;
use std::process::Command;

use super::faults::{self, engine_files, files_in, find, flip_entry, flip_value, wipe};
use super::table::ENGINES;
use super::{
    A, B, C, DAMAGED, WAITING, all_agree, ctl, direct, fill, filled, gives_up, is_repaired,
    repairs, restart_with,
};
use crate::kit::rig::cluster::{Cluster, Initial, Options};
use crate::kit::rig::net::Node;
use crate::kit::rig::program::Program;
use crate::kit::rig::{self, wait_for};
use crate::kit::scenario::metric;
use crate::kit::tmpfs::Tmpfs;

/// Runs the command in `said` that begins with `start`, against member A. Returns its output.
async fn follow(cluster: &Cluster, said: &str, start: &str) -> String {
    let line = said.split('`').find(|part| part.starts_with(start));
    let line = line.unwrap_or_else(|| panic!("no `{start}` in: {said}"));
    // Changes of the members are refused until all have been connected for a while.
    wait_for(line, || async {
        let mut shell = Command::new("sh");
        shell.args(["-c", line]).current_dir(cluster.path()).env("PATH", crate::kit::tools::path());
        shell.env("ETCDCTL_ENDPOINTS", format!("127.0.0.1:{}", cluster.members[A].client_port));
        let output = shell.output().unwrap();
        if !output.status.success() {
            tokio::time::sleep(cluster.options.election()).await;
            return Err(String::from_utf8_lossy(&output.stderr).into_owned());
        }
        Ok(String::from_utf8(output.stdout).unwrap())
    })
    .await
}

async fn add_as_told(cluster: &mut Cluster, node: Node, said: &str) {
    let printed = follow(cluster, said, "etcdctl member add ").await;
    let initial = printed.lines().find_map(|line| line.strip_prefix("ETCD_INITIAL_CLUSTER="));
    let member = &mut cluster.members[node];
    member.initial_cluster = initial.expect("it is printed").trim_matches('"').to_owned();
    member.initial = Initial::Existing;
    wipe(member);
    cluster.run(node);
    cluster.wait_serving(node).await;
}

pub async fn replace_as_told(cluster: &mut Cluster, node: Node, said: &str) {
    follow(cluster, said, "etcdctl member remove ").await;
    add_as_told(cluster, node, said).await;
}

#[test]
fn the_only_member_is_restored_from_a_backup() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = filled(1, direct("lmdb")).await;
        let backup = cluster.path().join("BACKUP");
        ctl(&cluster.members[A], &["snapshot", "save", backup.to_str().unwrap()]).unwrap();
        restart_with(&mut cluster, A, flip_value).await;
        gives_up(&mut cluster, A, "it knows no other member").await;
        cluster.run(A);
        let said = gives_up(&mut cluster, A, "it knows no other member").await;
        assert!(!find(&engine_files(&cluster.members[A]), b"value-0149").is_empty());

        fs::remove_dir_all(cluster.members[A].data.join("member")).unwrap();
        follow(&cluster, &said, "quorate utl snapshot restore").await;
        cluster.run(A);
        all_agree(&cluster).await;
    });
}

#[test]
fn without_auto_repair_a_member_stays_out_until_it_is_allowed_or_replaced() {
    needs::require!(Slow);
    const DISABLED: &str = "--auto-repair is false";
    rig::run(async {
        let mut cluster = filled(3, direct("redb").with(&["--auto-repair=false"])).await;
        restart_with(&mut cluster, B, flip_value).await;
        gives_up(&mut cluster, B, DISABLED).await;
        cluster.members[B].args.push("--auto-repair=true".to_owned());
        cluster.run(B);
        is_repaired(&mut cluster, B, 1).await;

        restart_with(&mut cluster, C, wipe).await;
        let said = gives_up(&mut cluster, C, DISABLED).await;
        replace_as_told(&mut cluster, C, &said).await;
        all_agree(&cluster).await;
    });
}

#[test]
fn two_damaged_wals_of_three_need_an_operator() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = filled(3, direct("redb")).await;
        for node in [B, C] {
            cluster.wait_synced(node).await;
            cluster.kill(node);
            flip_entry(&cluster.members[node]);
        }
        cluster.heal();
        // The first to give up no longer answers, so the other may go on waiting.
        let first = crate::kit::process::wait_for("a refusal", || {
            let has_refused =
                |node: &Node| cluster.members[*node].log_text().contains("cannot repair itself");
            [B, C].into_iter().find(has_refused).ok_or_else(String::new)
        });
        let said = gives_up(&mut cluster, first, "are no majority").await;
        assert!(said.contains("--force-new-cluster"), "{said}");
        cluster.kill(B + C - first);
        assert_eq!(cluster.members.iter().map(repairs).sum::<usize>(), 0);

        cluster.members[A].args.push("--force-new-cluster".to_owned());
        restart_with(&mut cluster, A, |_| ()).await;
        add_as_told(&mut cluster, first, &said).await;
        all_agree(&cluster).await;
    });
}

#[test]
fn a_forced_member_takes_no_copy_from_its_old_cluster() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = filled(3, direct("redb")).await;
        [B, C].into_iter().for_each(|node| cluster.kill(node));
        cluster.members[A].args.push("--force-new-cluster".to_owned());
        restart_with(&mut cluster, A, |_| ()).await;
        all_agree(&cluster).await;
        restart_with(&mut cluster, A, flip_value).await;
        gives_up(&mut cluster, A, "--force-new-cluster asks").await;

        cluster.members[A].args.pop();
        [B, C].into_iter().for_each(|node| cluster.run(node));
        cluster.wait_serving(B).await;
        cluster.run(A);
        gives_up(&mut cluster, A, "it knows no other member").await;
    });
}

#[test]
fn wiped_members_found_no_empty_cluster_after_a_peer_has_told_them() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = filled(3, direct("redb")).await;
        [B, C].into_iter().for_each(|node| cluster.kill(node));
        for node in [B, C] {
            wipe(&cluster.members[node]);
            cluster.run_until(node, WAITING).await;
            cluster.kill(node);
        }
        cluster.kill(A);
        cluster.run_until(B, DAMAGED).await;
        cluster.run_until(C, DAMAGED).await;
    });
}

#[test]
fn the_mark_of_an_empty_directory_spoils_no_remedy() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = filled(3, direct("redb")).await;
        cluster.wait_synced(C).await;
        [B, C].into_iter().for_each(|node| cluster.kill(node));
        faults::keep_copy(&cluster.members[C]);
        for node in [B, C] {
            wipe(&cluster.members[node]);
            cluster.members[node].initial = Initial::Existing;
            cluster.run_until(node, WAITING).await;
            cluster.kill(node);
            assert!(cluster.members[node].data.join("member/damaged.wal").exists());
        }
        // The files of one are found again.
        crate::kit::process::copy_dir(
            &cluster.members[C].dir.join("old"),
            &cluster.members[C].data,
        );
        cluster.run(C);
        all_agree(&cluster).await;

        // The other is added again, without emptying its directory a second time.
        cluster.kill(C);
        cluster.members[A].args.push("--force-new-cluster".to_owned());
        restart_with(&mut cluster, A, |_| ()).await;
        cluster.members[B].initial_cluster = cluster.initial_cluster(&[A, B]);
        super::wiped::add(&mut cluster, B, false).await;
        all_agree(&cluster).await;
        assert_eq!(cluster.members.iter().map(repairs).sum::<usize>(), 0);
    });
}

#[test]
fn two_damaged_engines_copy_from_the_third() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = filled(3, direct("redb")).await;
        for node in [B, C] {
            cluster.terminate(node).await;
            flip_value(&cluster.members[node]);
        }
        cluster.heal();
        is_repaired(&mut cluster, B, 1).await;
        is_repaired(&mut cluster, C, 1).await;
        assert!(metric(&cluster, A, "quorate_repair_copies_sent_total").await > 0.0);
    });
}

#[test]
fn a_wal_is_repaired_while_one_of_five_is_away_but_not_two() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = filled(5, direct("redb")).await;
        cluster.wait_synced(B).await;
        [B, 3, 4].into_iter().for_each(|node| cluster.kill(node));
        flip_entry(&cluster.members[B]);
        cluster.run_until(B, WAITING).await;
        assert_eq!(repairs(&cluster.members[B]), 0);
        cluster.run(3);
        is_repaired(&mut cluster, B, 1).await;
        // Now the quorum needs it.
        cluster.kill(A);
        all_agree(&cluster).await;
    });
}

async fn beside(a: Program, c: Program) -> Cluster {
    filled(3, Options { own_programs: vec![a, Program::Quorate, c], ..Options::brisk() }).await
}

#[test]
fn among_members_of_etcd_it_has_to_be_replaced() {
    needs::require!(Slow, Etcd34);
    rig::run(async {
        let mut cluster = beside(Program::Etcd, Program::Etcd).await;
        restart_with(&mut cluster, B, flip_value).await;
        let said = gives_up(&mut cluster, B, "run etcd or an older Quorate").await;
        replace_as_told(&mut cluster, B, &said).await;
        all_agree(&cluster).await;
    });
}

#[test]
fn one_peer_of_quorate_is_enough_under_a_leader_of_etcd() {
    needs::require!(Slow, Etcd34);
    rig::run(async {
        let mut cluster = beside(Program::Etcd, Program::Quorate).await;
        for (before, fault) in [flip_entry, flip_value, wipe].into_iter().enumerate() {
            cluster.let_lead(A).await;
            restart_with(&mut cluster, B, fault).await;
            is_repaired(&mut cluster, B, before + 1).await;
        }
    });
}

#[test]
fn a_full_disk_is_no_damage_and_a_repair_needs_space() {
    needs::require!(Slow);
    for engine in ENGINES {
        rig::run(async {
            let place = tempfile::tempdir().unwrap();
            let Some(_disk) = Tmpfs::mount(place.path(), 300) else { return };
            let mut cluster = Cluster::prepare(Program::Quorate, 3, direct(engine));
            cluster.members[B].data = place.path().join("data");
            // Otherwise the member would free space of its own, and not find the disk full.
            cluster.members[B].args.push("--disk-reserve-bytes=0".to_owned());
            cluster.heal();
            fill(&cluster).await;
            cluster.let_lead(A).await;
            let ballast = place.path().join("ballast");
            let leave_free = |bytes| {
                std::io::copy(&mut std::io::repeat(1), &mut fs::File::create(&ballast).unwrap())
                    .unwrap_err();
                faults::cut(&ballast, faults::length(&ballast) - bytes);
            };

            leave_free(0);
            cluster.client(A).put("large", vec![b'v'; 1 << 20]).await.unwrap();
            cluster.client(B).revision().await.ok();
            cluster.terminate(B).await;
            fs::remove_file(&ballast).unwrap();
            cluster.run(B);
            all_agree(&cluster).await;
            let log = cluster.members[B].log_text();
            assert!(log.contains("No space left") && !log.contains(DAMAGED), "{engine}");

            restart_with(&mut cluster, B, |member| {
                flip_value(member);
                leave_free(4 << 20);
            })
            .await;
            gives_up(&mut cluster, B, "bytes of disk space").await;
            fs::remove_file(&ballast).unwrap();
            cluster.run(B);
            is_repaired(&mut cluster, B, 1).await;
        });
    }
}

#[test]
fn repairs_in_a_row_end_and_only_the_last_damaged_files_are_kept() {
    needs::require!(Slow);
    rig::run(async {
        let mut cluster = filled(3, direct("lmdb")).await;
        let dir = cluster.members[B].data.join("member");
        for round in 1..=3 {
            let marker = &format!("round-{round}");
            cluster.by_any("a put", |client| async move { client.put(marker, "").await }).await;
            cluster.wait_serving(B).await;
            restart_with(&mut cluster, B, |member| {
                faults::at_each(&faults::wal_files(member), marker.as_bytes(), faults::flip)
            })
            .await;
            is_repaired(&mut cluster, B, round).await;
            assert!(!find(&files_in(&dir.join("damaged")), marker.as_bytes()).is_empty());
            assert!(
                !find(&files_in(&dir.join("wal/damaged.tmp")), &marker.as_bytes()[1..]).is_empty()
            );
        }
        for extension in ["mdb", "wal"] {
            let mut files = files_in(&dir);
            files.retain(|path| path.extension().is_some_and(|it| it == extension));
            assert_eq!(files.len(), 2, "{files:?}");
        }
        assert_eq!(metric(&cluster, B, "quorate_repairs_total").await, 3.0);

        restart_with(&mut cluster, B, flip_value).await;
        let said = gives_up(&mut cluster, B, "its disk is probably failing").await;
        follow(&cluster, &said, "rm ").await;
        cluster.run(B);
        is_repaired(&mut cluster, B, 4).await;
    });
}
